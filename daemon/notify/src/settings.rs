//! Adds, lists and removes targets and mutes. Changes are added to a transaction.

use crate::records::{ClusterName, Failure, Mail, Mute, MutedObject, Sent, Stored, Target};
use crate::transport::{certificates, is_loopback};
use lettre::message::Mailbox;
use raft_meta::copy::lost_targets;
use raft_meta::{MetaState, Name, Transaction};
use reqwest::Url;
use xsan_api::text::time_of;
use xsan_api::{
    ApiError, CreateNotificationTarget, HealthCode, MailSecurity, MailSettings, MuteInfo, MuteProblem,
    NotificationKind, NotificationTargetInfo, ObjectKind, Problem, command,
};
use xsan_cluster::ClusterError;
use xsan_types::ErrorKind::{Exists, Invalid, NotFound};

const TARGETS_MAX: usize = 32;
const RECIPIENTS_MAX: usize = 32;
const MUTES_MAX: usize = 256;
const TEXT_BYTES_MAX: usize = 2048;
const CA_BYTES_MAX: usize = 32 << 10;
const SUBJECT_BYTES_MAX: usize = 200;
const DELAY_SECONDS: u32 = 20;
const HEARTBEAT_SECONDS: u32 = 60;
const SECONDS_MAX: u32 = 3600;
const MUTE_SECONDS_MAX: u32 = 365 * 86_400;

fn invalid<T>(message: impl Into<String>, next_step: &str) -> Result<T, ApiError> {
    Err(ApiError::new(Invalid, message.into(), next_step))
}

pub(crate) fn find(view: &MetaState, name: &str) -> Result<Target, ApiError> {
    let unknown = || ApiError::new(NotFound, format!("target {name:?} does not exist"), "see `xsan notify list`");
    Target::find(view, name).ok_or_else(unknown)
}

/// The server's name, and the other settings.
fn mail(settings: &MailSettings, has_password: bool) -> Result<(String, Mail), ApiError> {
    let is_plain = !settings.server.contains(['/', '@', '?', '#']);
    let server = Url::parse(&format!("smtp://{}", settings.server)).ok().filter(|_| is_plain);
    let Some((host, port)) = server.as_ref().and_then(|url| Some((url.host_str()?, url.port()))) else {
        return invalid("the mail server is not valid", "specify HOST or HOST:PORT, for example smtp.example.com:587");
    };
    let security =
        settings.security.unwrap_or(if port == Some(465) { MailSecurity::Tls } else { MailSecurity::Starttls });
    let port = port.unwrap_or(match security {
        MailSecurity::Starttls => 587,
        MailSecurity::Tls => 465,
        MailSecurity::None => 25,
    });
    if !(1..=RECIPIENTS_MAX).contains(&settings.to.len()) {
        return invalid(format!("a mail target needs 1 to {RECIPIENTS_MAX} recipients"), "");
    }
    let is_valid = |it: &&String| it.len() < 256 && !it.contains(char::is_control) && it.parse::<Mailbox>().is_ok();
    if let Some(wrong) = settings.to.iter().chain([&settings.from]).find(|address| !is_valid(address)) {
        return invalid(format!("{:?} is not a mail address", format!("{wrong:.80}")), "use the form name@example.com");
    }
    if settings.user.is_some() != has_password {
        return invalid("a user and a password are needed together", "specify both, or neither");
    }
    if has_password && security == MailSecurity::None && !is_loopback(host) {
        return invalid("the password would be sent without encryption", "use the security starttls or tls");
    }
    let MailSettings { user, from, to, .. } = settings.clone();
    Ok((host.trim_matches(['[', ']']).to_owned(), Mail { port, security, user, from, to }))
}

/// No error quotes the URL or the secret.
fn target(request: &CreateNotificationTarget, id: u64) -> Result<Target, ApiError> {
    let CreateNotificationTarget { kind, url, secret, ca, errors_only, seconds, .. } = request.clone();
    // Pasted text often has invisible spaces at its ends.
    let [url, secret] = [url, secret].map(|text| text.map(|text| text.trim().to_owned()));
    let mut texts = url.iter().chain(&secret).chain(request.mail.iter().flat_map(|mail| &mail.user));
    if texts.any(|text| !(1..=TEXT_BYTES_MAX).contains(&text.len()) || text.contains(char::is_control)) {
        return invalid(format!("a URL, a user or a secret must be one line of 1 to {TEXT_BYTES_MAX} bytes"), "");
    }
    let (address, mail) = match (kind, url, &request.mail) {
        (NotificationKind::Mail, None, Some(settings)) => {
            mail(settings, secret.is_some()).map(|(host, mail)| (host, Some(mail)))?
        }
        (NotificationKind::Mail, ..) => return invalid("a mail target needs a server, and has no URL", ""),
        (_, Some(url), None) if Url::parse(&url).is_ok_and(|url| matches!(url.scheme(), "http" | "https")) => {
            (url, None)
        }
        _ => return invalid("this target needs a URL that begins with https:// or http://", ""),
    };
    if secret.is_some() && matches!(kind, NotificationKind::Slack | NotificationKind::Heartbeat) {
        return invalid(format!("a target of the kind {} has no secret besides its URL", kind.in_text()), "omit it");
    }
    if ca.as_ref().is_some_and(|ca| ca.len() > CA_BYTES_MAX || certificates(ca).is_empty()) {
        return invalid("the CA must be certificates in PEM format, of at most 32 KiB", "");
    }
    let seconds =
        seconds.unwrap_or(if kind == NotificationKind::Heartbeat { HEARTBEAT_SECONDS } else { DELAY_SECONDS });
    if !(1..=SECONDS_MAX).contains(&seconds) {
        return invalid("the delay or the interval must be between 1 s and 1 h", "");
    }
    Ok(Target { id, kind, address, secret, ca, mail, errors_only, seconds })
}

/// Adds a target. `id` is random.
///
/// # Errors
/// A setting is invalid, or the name is taken.
pub fn add(
    view: &MetaState,
    records: &mut Transaction,
    request: &CreateNotificationTarget,
    id: u64,
) -> Result<NotificationTargetInfo, ClusterError> {
    let (name, target) = (request.name.parse::<Name>()?, target(request, id)?);
    if Target::find(view, name.as_str()).is_some() {
        let next_step = format!("to change it, run `{}` first", command!("notify remove {}", name));
        return Err(ApiError::new(Exists, format!("target {name} already exists"), &next_step).into());
    }
    if Target::all(view).count() >= TARGETS_MAX {
        invalid(format!("a cluster can have at most {TARGETS_MAX} targets"), "")?;
    }
    target.put(view, records, name.as_str());
    // An earlier target of this name may have left them.
    Sent::delete(view, records, name.as_str());
    Failure::delete(view, records, name.as_str());
    match &request.cluster_name {
        Some(shown) => ClusterName(shown.parse::<Name>()?.to_string()).put(view, records, name.as_str()),
        None => ClusterName::delete(view, records, name.as_str()),
    }

    Ok(info(view, name.as_str(), &target))
}

/// Removes a target.
///
/// # Errors
/// It does not exist.
pub fn remove(view: &MetaState, records: &mut Transaction, name: &str) -> Result<(), ClusterError> {
    if lost_targets(view).all(|lost| lost != name) {
        find(view, name)?;
    }
    Target::delete(view, records, name);
    Sent::delete(view, records, name);
    Failure::delete(view, records, name);
    ClusterName::delete(view, records, name);

    Ok(())
}

fn info(view: &MetaState, name: &str, target: &Target) -> NotificationTargetInfo {
    let destination = match &target.mail {
        Some(mail) => format!("{} through {}:{}", mail.to.join(", "), target.address, mail.port),
        None => Url::parse(&target.address).map(|url| url.origin().ascii_serialization()).unwrap_or_default(),
    };
    NotificationTargetInfo {
        name: name.to_owned(),
        kind: target.kind,
        destination,
        errors_only: target.errors_only,
        seconds: target.seconds,
        last_sent_millis: Sent::find(view, name).and_then(|sent| sent.0.values().map(|it| it.sent_millis).max()),
        failure: Failure::find(view, name).map(|failure| failure.reason),
    }
}

/// All targets, by name.
pub fn list(view: &MetaState) -> Vec<NotificationTargetInfo> {
    Target::all(view).map(|(name, target)| info(view, name, &target)).collect()
}

/// A problem for each target that does not accept its messages, or that a recovery has lost.
pub fn problems(view: &MetaState) -> Vec<Problem> {
    let problem = |(name, Failure { since_millis, node, reason }): (&str, Failure)| {
        let since = time_of(since_millis);
        let message = format!("{node} has been unable to notify target {name} since {since}: {reason}");
        let advice = format!(
            "correct that at the receiver, or remove the target and add it again; then run `{}`",
            command!("notify test {} --all-hosts", name)
        );
        HealthCode::NOTIFICATION_FAILED.problem(name, message, advice)
    };
    let lost = |name: &str| {
        let message = format!(
            "target {name} gets no messages: the cluster was recovered from data disks, which lack its settings"
        );
        let advice = format!(
            "add it again under the same name (see `xsan notify --help`), or run `{}`",
            command!("notify remove {}", name)
        );
        HealthCode::NOTIFICATION_FAILED.problem(name, message, advice)
    };
    let failing = Failure::all(view).filter(|(name, _)| Target::find(view, name).is_some());
    // A host whose replica is being repaired also uses a copy.
    failing.map(problem).chain(lost_targets(view).filter(|_| view.recoveries() > 0).map(lost)).collect()
}

/// The object that the name of a mute refers to now.
fn muted_object(view: &MetaState, name: &str) -> Option<MutedObject> {
    let (code, subject) = name.split_once('/')?;
    Some(MutedObject(match HealthCode::ALL.iter().find(|known| known.as_str() == code)?.subject_kind()? {
        ObjectKind::Node | ObjectKind::Device => view.node_named(subject)?.id.0.into(),
        ObjectKind::Pool => view.pool_named(subject)?.id.0.into(),
        ObjectKind::Volume => view.volume_named(subject)?.id.0,
    }))
}

/// A mute also ends with its object, so that it never silences a successor of the same name.
fn lasts(view: &MetaState, (name, Mute(until_millis)): &(&str, Mute), now_millis: u64) -> bool {
    *until_millis > now_millis && MutedObject::find(view, name).is_none_or(|it| Some(it) == muted_object(view, name))
}

/// The mutes that have not ended.
pub fn mutes(view: &MetaState, now_millis: u64) -> Vec<MuteInfo> {
    let info = |(name, Mute(until_millis)): (&str, Mute)| {
        let (code, subject) = name.split_once('/')?;
        let subject = Some(subject.to_owned()).filter(|subject| !subject.is_empty());
        Some(MuteInfo { code: code.to_owned(), subject, until_millis })
    };
    Mute::all(view).filter(|mute| lasts(view, mute, now_millis)).filter_map(info).collect()
}

fn bind_mute(view: &MetaState, records: &mut Transaction, name: &str, object: Option<MutedObject>) {
    match object {
        Some(object) => object.put(view, records, name),
        None if MutedObject::find(view, name).is_some() => MutedObject::delete(view, records, name),
        None => {}
    }
}

/// Mutes a problem, or ends that. It also deletes the mutes that have ended.
///
/// # Errors
/// The code is unknown; there is nothing to end; a limit is reached.
pub fn mute(
    view: &MetaState,
    records: &mut Transaction,
    MuteProblem { code, subject, seconds }: &MuteProblem,
    now_millis: u64,
) -> Result<MuteInfo, ApiError> {
    let (code, shown) = (code.to_ascii_uppercase(), subject.as_deref().unwrap_or_default());
    if HealthCode::ALL.iter().all(|known| known.as_str() != code) {
        return invalid(format!("{:?} is not a health code", format!("{code:.80}")), "`xsan health` shows the codes");
    }
    if shown.len() > SUBJECT_BYTES_MAX || shown.contains(char::is_control) {
        return invalid("the subject is not valid", "`xsan health --output json` shows the subjects");
    }
    if *seconds > MUTE_SECONDS_MAX {
        return invalid("a problem can be muted for at most 365 days", "");
    }
    let (name, until_millis) = (format!("{code}/{shown}"), now_millis + u64::from(*seconds) * 1000);
    let others = Mute::all(view).filter(|(other, _)| *other != name);
    let (current, ended): (Vec<_>, Vec<_>) = others.partition(|mute| lasts(view, mute, now_millis));
    for (name, _) in ended {
        Mute::delete(view, records, name);
        bind_mute(view, records, name, None);
    }
    match seconds {
        0 if Mute::find(view, &name).is_none() => {
            return Err(ApiError::new(NotFound, "this problem is not muted", "see `xsan notify list`"));
        }
        0 => Mute::delete(view, records, &name),
        _ if current.len() >= MUTES_MAX => return invalid(format!("at most {MUTES_MAX} problems can be muted"), ""),
        _ => Mute(until_millis).put(view, records, &name),
    }
    bind_mute(view, records, &name, muted_object(view, &name).filter(|_| *seconds > 0));
    Ok(MuteInfo { code, subject: subject.clone(), until_millis })
}
