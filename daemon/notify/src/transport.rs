//! Delivers messages over SMTP and HTTP. No error contains a URL, a secret or the body of a response.

use crate::message::Message;
use crate::records::{Mail, Target};
use lettre::message::header::ContentType;
use lettre::transport::smtp;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::transport::smtp::response::Category;
use lettre::{AsyncSmtpTransport, AsyncTransport, Tokio1Executor};
use reqwest::Url;
use reqwest::header::{CONTENT_TYPE, RETRY_AFTER};
use ring::{digest, hmac};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::error::Error;
use std::time::Duration;
use xsan_api::{MailSecurity, NotificationKind};
use xsan_env::Env;
use xsan_env::blocking::Queue;
use xsan_env::runtime::BoxFuture;
use xsan_objects::causes::{root_cause, tls_fault};

const SIGNATURE_HEADER: &str = "xsan-signature";
const REASON_CHARS_MAX: usize = 400;

/// How long a mail server may take to accept the connection.
const CONNECT_WITHIN: Duration = Duration::from_secs(15);
/// The pause after a refused login, because servers lock accounts.
const LOGIN_AGAIN_AFTER: Duration = Duration::from_mins(10);
const RETRY_AFTER_MAX: Duration = Duration::from_hours(1);
const CA_SETTING: &str = "the target's --ca-file";

/// Why a message has not reached all of its receivers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Undelivered {
    /// For people.
    pub reason: String,
    /// What may still succeed.
    pub retry: Retry,
}

/// Whether and when a message is sent again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Retry {
    /// The fault may pass at any time, or be one of this host.
    Soon,
    /// The receiver has asked for this pause.
    After(Duration),
    /// The receiver will never accept this message.
    Never,
    /// Some recipients have it. These may accept it later, and the others never will.
    Only(Vec<String>),
}

impl<T: Into<String>> From<T> for Undelivered {
    fn from(reason: T) -> Self {
        Self { reason: reason.into(), retry: Retry::Soon }
    }
}

/// The result of one attempt.
pub type Delivery = Result<(), Undelivered>;

/// Reaches receivers. The simulator has its own.
pub trait Transport: Send + Sync + 'static {
    /// Delivers a message, or a heartbeat if there is none. The caller limits the time.
    fn send<'a>(&'a self, target: &'a Target, message: Option<&'a Message>) -> BoxFuture<'a, Delivery>;
}

pub(crate) struct Network(pub Env);

impl Transport for Network {
    fn send<'a>(&'a self, target: &'a Target, message: Option<&'a Message>) -> BoxFuture<'a, Delivery> {
        Box::pin(async move {
            // This fails only if a provider is installed already.
            #[expect(deprecated, reason = "ring needs no second library of ciphers")]
            drop(rustls::crypto::ring::default_provider().install_default());
            let result = match target.mail.as_ref().zip(message) {
                Some((mail, message)) => self.mail(target, mail, message).await,
                None => self.request(target, message).await,
            };
            result.map_err(|Undelivered { reason, retry }| {
                // A mail server can quote what it was sent.
                let reason = target.secret.iter().fold(reason, |reason, secret| reason.replace(secret, "(withheld)"));
                Undelivered {
                    reason: reason.replace(char::is_control, " ").chars().take(REASON_CHARS_MAX).collect(),
                    retry,
                }
            })
        })
    }
}

pub(crate) fn certificates(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().unwrap_or_default()
}

pub(crate) fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok_and(|it| it.is_loopback())
}

/// RFC 9110, 10.2.3: seconds, or a date.
fn retry_after(value: &str, now_millis: u64) -> Option<Duration> {
    let until =
        || jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(value).ok()?.as_millisecond().try_into().ok();
    let seconds = value.parse().ok().or_else(|| Some(u64::saturating_sub(until()?, now_millis).div_ceil(1000)))?;
    Some(Duration::from_secs(seconds).min(RETRY_AFTER_MAX))
}

/// The same for each attempt, so that mail systems recognize a repetition.
fn message_id(target: &Target, message: &Message) -> String {
    let Message { node, at_millis, incident, change, .. } = message;
    let hash =
        digest::digest(&digest::SHA256, format!("{} {node} {at_millis} {incident} {change:?}", target.id).as_bytes());
    data_encoding::HEXLOWER.encode(&hash.as_ref()[..16])
}

fn refusal(server: &str, error: &smtp::Error) -> Undelivered {
    let retry = match error.status() {
        Some(code) if error.is_permanent() && code.category == Category::Unspecified3 => {
            Retry::After(LOGIN_AGAIN_AFTER)
        }
        _ if error.is_permanent() => Retry::Never,
        _ => Retry::Soon,
    };
    Undelivered {
        reason: format!("{server}: {}", tls_fault(error, CA_SETTING).unwrap_or_else(|| error.to_string())),
        retry,
    }
}

/// `refused`: some of so many recipients, each with the response to a mail of its own.
fn sum_up(recipients: usize, refused: Vec<(&String, Undelivered)>) -> Delivery {
    if refused.is_empty() {
        return Ok(());
    }
    let reasons: Vec<String> =
        refused.iter().map(|(name, it)| format!("mail to {name} was refused by {}", it.reason)).collect();
    let later: Vec<String> =
        refused.iter().filter(|(_, it)| it.retry != Retry::Never).map(|(name, _)| (*name).clone()).collect();
    let retry = match (refused.len() < recipients, later.is_empty()) {
        (true, _) => Retry::Only(later),
        (false, true) => Retry::Never,
        (false, false) => Retry::Soon,
    };
    let reason = format!("{} of {recipients} recipients got it; {}", recipients - refused.len(), reasons.join("; "));
    Err(Undelivered { reason, retry })
}

fn signature(key: &str, body: &str) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), body.as_bytes());
    format!("sha256={}", data_encoding::HEXLOWER.encode(tag.as_ref()))
}

impl Network {
    /// Loading the system's certificates reads files.
    async fn prepare<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.0.blocking_in(&Queue::named("notifications"), work).await
    }

    async fn mail(&self, target: &Target, mail: &Mail, message: &Message) -> Delivery {
        let (host, ca, security) = (target.address.clone(), target.ca.as_deref().map(certificates), mail.security);
        let tls = self.prepare(move || {
            let mut parameters = TlsParameters::builder(host);
            for certificate in ca.into_iter().flatten() {
                let certificate = Certificate::from_der(certificate.to_vec())?;
                parameters = parameters.certificate_store(CertificateStore::None).add_root_certificate(certificate);
            }
            match security {
                MailSecurity::Starttls => parameters.build().map(Tls::Required),
                MailSecurity::Tls => parameters.build().map(Tls::Wrapper),
                MailSecurity::None => Ok(Tls::None),
            }
        });
        let failed = |error: smtp::Error| refusal(&format!("{}:{}", target.address, mail.port), &error);
        let mut server = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(&target.address)
            .port(mail.port)
            .timeout(Some(CONNECT_WITHIN))
            .tls(tls.await.map_err(failed)?);
        if let Some((user, password)) = mail.user.clone().zip(target.secret.clone()) {
            server = server.credentials(Credentials::new(user, password));
        }
        let server = server.build::<Tokio1Executor>();
        let send = async |to: &[String]| {
            let letter = Self::letter(target, &mail.from, to, message)
                .map_err(|error| format!("cannot compose the mail: {error}"))?;
            Ok::<_, String>(server.send(letter).await)
        };
        match send(&mail.to).await? {
            // Such a response may concern one recipient, and does not say which.
            Err(error) if mail.to.len() > 1 && error.status().is_some_and(|it| it.category == Category::MailSystem) => {
            }
            result => return result.map(drop).map_err(failed),
        }
        let mut refused = Vec::new();
        for recipient in &mail.to {
            refused.extend(send(std::slice::from_ref(recipient)).await?.err().map(|error| (recipient, failed(error))));
        }
        sum_up(mail.to.len(), refused)
    }

    fn letter(
        target: &Target,
        from: &str,
        to: &[String],
        message: &Message,
    ) -> Result<lettre::Message, Box<dyn Error>> {
        let from: lettre::message::Mailbox = from.parse()?;
        let id = format!("<{}@{}>", message_id(target, message), from.email.domain());
        let mut letter = lettre::Message::builder().from(from).message_id(Some(id)).subject(&message.title);
        for recipient in to {
            letter = letter.to(recipient.parse()?);
        }
        Ok(letter.header(ContentType::TEXT_PLAIN).body(message.text.clone())?)
    }

    async fn request(&self, target: &Target, message: Option<&Message>) -> Delivery {
        let mut url = Url::parse(&target.address).map_err(|error| error.to_string())?;
        let (server, is_local) = (url.origin().ascii_serialization(), url.host_str().is_some_and(is_loopback));
        let ca = target.ca.as_deref().map(certificates).or_else(|| (url.scheme() == "http").then(Vec::new));
        let client = self.prepare(move || {
            let mut client = reqwest::Client::builder()
                .user_agent(concat!("xsan/", env!("CARGO_PKG_VERSION")))
                .redirect(reqwest::redirect::Policy::none());
            if let Some(ca) = ca {
                let ca: Result<Vec<_>, _> = ca.iter().map(|der| reqwest::Certificate::from_der(der)).collect();
                client = client.tls_certs_only(ca?);
            }
            if is_local { client.no_proxy() } else { client }.build()
        });
        let failed = |error: reqwest::Error| {
            let error = error.without_url();
            format!("{server}: {}", tls_fault(&error, CA_SETTING).unwrap_or_else(|| root_cause(&error)))
        };
        let client = client.await.map_err(failed)?;
        let request = match message.map(|message| message.post(target.kind)) {
            None => client.get(url),
            Some(post) => {
                for (name, value) in &post.query {
                    url.query_pairs_mut().append_pair(name, value);
                }
                let request = client.post(url).header(CONTENT_TYPE, post.content_type);
                match (target.kind, &target.secret) {
                    (NotificationKind::Json, Some(key)) => request.header(SIGNATURE_HEADER, signature(key, &post.body)),
                    (NotificationKind::Gotify, Some(token)) => request.header("x-gotify-key", token),
                    (NotificationKind::Ntfy, Some(token)) => request.bearer_auth(token.trim_start_matches("Bearer ")),
                    _ => request,
                }
                .body(post.body)
            }
        };
        let response = request.send().await.map_err(failed)?;
        let pause =
            response.headers().get(RETRY_AFTER).and_then(|it| retry_after(it.to_str().ok()?, self.0.wall_millis()));
        let status = response.status();
        let retry = match status.as_u16() {
            200..300 => return Ok(()),
            300..400 => return Err(format!("{server} redirects ({status}); use the final URL").into()),
            // A proxy also responds with 404 or 403 while its receiver restarts, so only these are final.
            400 | 410 | 413 | 422 => Retry::Never,
            _ => pause.map_or(Retry::Soon, Retry::After),
        };
        Err(Undelivered { reason: format!("{server} responded with {status}"), retry })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receiver_sets_the_pause_in_seconds_or_as_a_date_up_to_an_hour() {
        let seconds = |value| retry_after(value, 10_000).map(|pause| pause.as_secs());
        let pauses =
            ["120", "Thu, 01 Jan 1970 00:00:40 GMT", "Thu, 01 Jan 1970 00:00:01 GMT", "999999", "soon"].map(seconds);
        assert_eq!(pauses, [Some(120), Some(30), Some(0), Some(3600), None]);
    }
}
