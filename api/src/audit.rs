//! The audit log, and the history of events.

use crate::{Event, Role};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The most entries or events in one page.
pub const PAGE_MAX: usize = 1000;

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum AuditResult {
    /// It is still running, its client disconnected, or its host failed. It may have taken effect.
    Unknown,
    /// It succeeded.
    Ok,
    /// It returned an error.
    Failed,
    /// The caller lacks the permission.
    Denied,
    /// The caller has no valid credentials.
    Unauthenticated,
}

impl AuditResult {
    /// All results.
    pub const ALL: [Self; 5] = [Self::Unknown, Self::Ok, Self::Failed, Self::Denied, Self::Unauthenticated];

    /// Its name in JSON and in queries.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Ok => "ok",
            Self::Failed => "failed",
            Self::Denied => "denied",
            Self::Unauthenticated => "unauthenticated",
        }
    }
}

impl fmt::Display for AuditResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// One request. Hosts also store and exchange it in this form (docs/format/logs.md).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditEntry {
    /// Unique in the cluster. The log is sorted by it.
    pub id: String,
    /// When the request arrived, in milliseconds since 1970 on the clock of its node.
    pub at_millis: u64,
    /// The node that received it; empty for `xsan dev` in a single process.
    pub node: String,
    /// How it arrived: `socket`, `https`, `http`, `console` or `nbd`.
    pub via: String,
    /// Who sent it, for example `uid 0`, `token deploy` or `anonymous`.
    pub actor: String,
    /// The role of the sender, if it was authenticated by the admin API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// The sender's network address, if it has one.
    pub address: Option<String>,
    /// The method and path, for example `DELETE /v1/volumes/vm1`.
    pub request: String,
    /// The request's body and query as JSON text, without secrets. Long text continues in further entries.
    pub parameters: String,
    /// The ID of the volume that the path named when the request was executed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_id: Option<u64>,
    /// How it ended.
    pub result: AuditResult,
    /// Why it did not succeed.
    pub error: Option<String>,
}

/// Selects entries of the audit log. All given conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditQuery {
    /// The `next` of the previous page.
    pub before: Option<String>,
    /// The size of the page: 100 by default, at most 1000.
    pub limit: Option<usize>,
    /// The earliest time, in milliseconds since 1970.
    pub since_millis: Option<u64>,
    /// The actor, or only the name of its token or the number of its user.
    pub actor: Option<String>,
    /// The result.
    pub result: Option<AuditResult>,
    /// Text in the request, its parameters, its error or its address.
    pub search: Option<String>,
}

/// A page of the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditPage {
    /// What the requests of the entries do, in words, by request.
    pub summaries: std::collections::BTreeMap<String, String>,
    /// The newest first.
    pub entries: Vec<AuditEntry>,
    /// The value of `before` for the next page, if there are older entries.
    pub next: Option<String>,
    /// Why entries may be missing.
    pub warnings: Vec<String>,
}

/// Selects events. All given conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EventQuery {
    /// The `next` of the previous page.
    pub before: Option<u64>,
    /// The size of the page: 100 by default, at most 1000.
    pub limit: Option<usize>,
    /// The earliest time, in milliseconds since 1970.
    pub since_millis: Option<u64>,
    /// The kind of event, or the code of its problem.
    pub kind: Option<String>,
    /// The lowest severity.
    pub severity: Option<crate::EventSeverity>,
    /// Text in the subject or the message.
    pub search: Option<String>,
}

/// A page of a node's events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EventPage {
    /// The newest first.
    pub events: Vec<Event>,
    /// The value of `before` for the next page, if there are older events.
    pub next: Option<u64>,
}

impl AuditEntry {
    /// Its parameters as a list for people. Those that are null are left out.
    pub fn parameters_in_text(&self) -> String {
        let Ok(serde_json::Value::Object(fields)) = serde_json::from_str(&self.parameters) else {
            return self.parameters.clone();
        };
        let given = fields.iter().filter(|(_, value)| !value.is_null());
        given.map(|(name, value)| format!("{}: {value}", name.replace('_', " "))).collect::<Vec<_>>().join(", ")
    }
}
