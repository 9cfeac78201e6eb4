//! Delivers messages over SMTP and HTTP. No error contains a URL, a secret or the body of a response.

use crate::message::Message;
use crate::records::{Mail, Target};
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::{AsyncSmtpTransport, AsyncTransport, Tokio1Executor};
use reqwest::Url;
use reqwest::header::CONTENT_TYPE;
use ring::hmac;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::error::Error;
use xsan_api::{MailSecurity, NotificationKind};
use xsan_env::Env;
use xsan_env::blocking::Queue;
use xsan_env::runtime::BoxFuture;

const SIGNATURE_HEADER: &str = "xsan-signature";
const REASON_CHARS_MAX: usize = 300;

/// Reaches receivers. The simulator has its own.
pub trait Transport: Send + Sync + 'static {
    /// Delivers a message, or a heartbeat if there is none. The caller limits the time.
    fn send<'a>(&'a self, target: &'a Target, message: Option<&'a Message>) -> BoxFuture<'a, Result<(), String>>;
}

pub(crate) struct Network(pub Env);

impl Transport for Network {
    fn send<'a>(&'a self, target: &'a Target, message: Option<&'a Message>) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            // This fails only if a provider is installed already.
            #[expect(deprecated, reason = "ring needs no second library of ciphers")]
            drop(rustls::crypto::ring::default_provider().install_default());
            let result = match target.mail.as_ref().zip(message) {
                Some((mail, message)) => self.mail(target, mail, message).await,
                None => self.request(target, message).await,
            };
            result.map_err(|reason| {
                // A mail server can quote what it was sent.
                let reason = target.secret.iter().fold(reason, |reason, secret| reason.replace(secret, "(withheld)"));
                reason.replace(char::is_control, " ").chars().take(REASON_CHARS_MAX).collect()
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

fn root_cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error).to_string()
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

    async fn mail(&self, target: &Target, mail: &Mail, message: &Message) -> Result<(), String> {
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
        let failed = |error: lettre::transport::smtp::Error| format!("{}:{}: {error}", target.address, mail.port);
        let mut server = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(&target.address)
            .port(mail.port)
            .tls(tls.await.map_err(failed)?);
        if let Some((user, password)) = mail.user.clone().zip(target.secret.clone()) {
            server = server.credentials(Credentials::new(user, password));
        }
        let letter = self.letter(mail, message).map_err(|error| format!("cannot compose the mail: {error}"))?;
        server.build::<Tokio1Executor>().send(letter).await.map(drop).map_err(failed)
    }

    fn letter(&self, mail: &Mail, message: &Message) -> Result<lettre::Message, Box<dyn Error>> {
        let from: lettre::message::Mailbox = mail.from.parse()?;
        let id = format!("<{:032x}@{}>", self.0.random_u128(), from.email.domain());
        let mut letter = lettre::Message::builder().from(from).message_id(Some(id)).subject(&message.title);
        for recipient in &mail.to {
            letter = letter.to(recipient.parse()?);
        }
        Ok(letter.header(ContentType::TEXT_PLAIN).body(message.text.clone())?)
    }

    async fn request(&self, target: &Target, message: Option<&Message>) -> Result<(), String> {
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
        let failed = |error: reqwest::Error| format!("{server}: {}", root_cause(&error.without_url()));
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
                    (NotificationKind::Ntfy, Some(token)) => request.bearer_auth(token),
                    _ => request,
                }
                .body(post.body)
            }
        };
        match request.send().await.map_err(failed)?.status() {
            status if status.is_success() => Ok(()),
            status if status.is_redirection() => Err(format!("{server} redirects ({status}); use the final URL")),
            status => Err(format!("{server} responded with {status}")),
        }
    }
}
