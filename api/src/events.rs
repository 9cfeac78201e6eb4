//! Entries of the event log.

use crate::{HealthCode, Severity};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An entry of the event log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Event {
    /// A sequence number, starting at 1 on each node.
    pub number: u64,
    /// When this process saw the event, in milliseconds since 1970.
    pub at_millis: u64,
    /// The kind of event, such as `node_state`, `volume_made` or `problem_began`. All are listed in docs/protocol/admin.md.
    pub kind: String,
    /// The node, pool or volume.
    pub subject: String,
    /// A description for users.
    pub message: String,
    /// For the kind `node_state`: what has happened to the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<NodeChange>,
    /// For the kinds `problem_began` and `problem_ended`: the health problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<EventProblem>,
}

/// A change of the state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeChange {
    /// It is down, and has not shut down cleanly.
    Failed,
    /// It has shut down cleanly.
    Stopped,
    /// It is not down.
    #[serde(other)]
    Other,
}

/// With the subject of its event, this identifies a health problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EventProblem {
    /// Its health code.
    #[schemars(with = "String")]
    pub code: HealthCode,
    /// Its severity, as in `xsan health`.
    #[schemars(with = "String")]
    pub severity: Severity,
    /// The ID of the device, if it concerns exactly one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
}

/// How much attention an event deserves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum EventSeverity {
    /// A volume was opened or closed.
    Routine,
    /// The cluster has changed.
    Info,
    /// Redundancy or free space is reduced.
    Warning,
    /// Data is lost or suspect, or writes fail.
    Error,
}

impl Event {
    /// What has happened to a node, if this is a change of its state.
    pub fn node_change(&self) -> Option<NodeChange> {
        // Releases up to 0.2.0 have stored only these texts.
        let of_older_text = || match self.message.contains(" and is down") {
            true if self.message.ends_with("it shut down cleanly") => NodeChange::Stopped,
            true => NodeChange::Failed,
            false => NodeChange::Other,
        };
        (self.kind == "node_state").then(|| self.change.unwrap_or_else(of_older_text))
    }

    /// It is derived, so that stored events have one too.
    pub fn severity(&self) -> EventSeverity {
        match self.kind.as_str() {
            "volume_served" => EventSeverity::Routine,
            "data_lost" | "volume_suspect" | "volume_full" | "guest_start_failed" => EventSeverity::Error,
            "redundancy_lost" | "device_full" | "damage_found" | "rebuild_began" | "job_failed" | "guest_lost" => {
                EventSeverity::Warning
            }
            "node_state" if self.node_change() != Some(NodeChange::Other) => EventSeverity::Warning,
            "problem_began" => match self.problem.as_ref().map(|problem| problem.severity) {
                Some(Severity::Info | Severity::Notice) => EventSeverity::Info,
                Some(Severity::Warning) => EventSeverity::Warning,
                _ => EventSeverity::Error,
            },
            _ => EventSeverity::Info,
        }
    }
}
