//! Targets of notifications, and muted problems (docs/design/notifications.md).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How a target is reached. The metadata stores it, so new variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum NotificationKind {
    /// Mail over SMTP.
    Mail,
    /// A webhook with XSAN's own JSON.
    Json,
    /// An incoming webhook of Slack, or a compatible one.
    Slack,
    /// The message URL of a Gotify server.
    Gotify,
    /// The URL of an ntfy topic.
    Ntfy,
    /// A URL that is requested regularly while the cluster has a quorum.
    Heartbeat,
}

impl NotificationKind {
    /// All kinds, with their names.
    pub const NAMED: [(&str, Self); 6] = [
        ("mail", Self::Mail),
        ("json", Self::Json),
        ("slack", Self::Slack),
        ("gotify", Self::Gotify),
        ("ntfy", Self::Ntfy),
        ("heartbeat", Self::Heartbeat),
    ];

    /// Its name.
    pub fn in_text(self) -> &'static str {
        Self::NAMED[self as usize].0
    }
}

/// How the connection to a mail server is protected. The metadata stores it, so new variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MailSecurity {
    /// TLS after STARTTLS, which the server must offer.
    Starttls,
    /// TLS from the first byte.
    Tls,
    /// No TLS.
    None,
}

impl MailSecurity {
    /// All values, with their names.
    pub const NAMED: [(&str, Self); 3] = [("starttls", Self::Starttls), ("tls", Self::Tls), ("none", Self::None)];
}

/// The settings of a mail target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MailSettings {
    /// `HOST` or `HOST:PORT`. The default port is 587, or 465 for `tls` and 25 for `none`.
    pub server: String,
    /// By default `tls` for port 465, and otherwise `starttls`.
    pub security: Option<MailSecurity>,
    /// The name to log in with.
    pub user: Option<String>,
    /// The address of the sender.
    pub from: String,
    /// The addresses of the recipients.
    pub to: Vec<String>,
}

/// Adds a target. It has no `Debug`, because it contains secrets.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CreateNotificationTarget {
    /// Its name.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub name: String,
    /// How it is reached.
    pub kind: NotificationKind,
    /// For all kinds but `mail`. It is kept secret.
    pub url: Option<String>,
    /// For the kind `mail`.
    pub mail: Option<MailSettings>,
    /// The SMTP password, the key that signs JSON, or the token of Gotify or ntfy.
    pub secret: Option<String>,
    /// CA certificates in PEM that replace those of the system.
    pub ca: Option<String>,
    /// What titles call the cluster. By default, they name its first hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub cluster_name: Option<String>,
    /// Send only incidents with an error.
    #[serde(default)]
    pub errors_only: bool,
    /// How long a problem must last before it is reported; 20 by default. For a heartbeat, its interval; 60 by default.
    pub seconds: Option<u32>,
}

/// A target, without its secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NotificationTargetInfo {
    /// Its name.
    pub name: String,
    /// How it is reached.
    pub kind: NotificationKind,
    /// The server, and the recipients of mail.
    pub destination: String,
    /// It gets only incidents with an error.
    pub errors_only: bool,
    /// Its delay, or the interval of a heartbeat.
    pub seconds: u32,
    /// When it last accepted a message about an incident, in milliseconds since 1970.
    pub last_sent_millis: Option<u64>,
    /// Why deliveries fail, if they do.
    pub failure: Option<String>,
}

impl NotificationTargetInfo {
    /// What it is sent.
    pub fn sends_in_text(&self) -> String {
        let time = crate::text::exact_duration(self.seconds.into());
        match (self.kind, self.errors_only) {
            (NotificationKind::Heartbeat, _) => format!("every {time}"),
            (_, true) => format!("errors after {time}"),
            (_, false) => format!("warnings and errors after {time}"),
        }
    }
}

/// Sends a test message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TestNotification {
    /// Send one from every host, and not only from the one that receives this request.
    pub all_hosts: bool,
}

/// The result of a test message from one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NotificationTest {
    /// The host.
    pub node: String,
    /// Why the receiver has not accepted it; null if it has.
    pub error: Option<String>,
}

/// Mutes a problem, or ends that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MuteProblem {
    /// Its health code.
    pub code: String,
    /// Only the problem with this subject.
    pub subject: Option<String>,
    /// For how long; 0 ends it.
    pub seconds: u32,
}

/// A problem that causes no notifications.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MuteInfo {
    /// Its health code.
    pub code: String,
    /// Its subject; null for all.
    pub subject: Option<String>,
    /// The end, in milliseconds since 1970.
    pub until_millis: u64,
}

impl MuteInfo {
    /// Whether it applies to this problem.
    pub fn covers(&self, problem: &crate::Problem) -> bool {
        self.code == problem.code.as_str() && self.subject.as_ref().is_none_or(|subject| *subject == problem.subject)
    }
}
