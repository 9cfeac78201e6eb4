//! How far the restart of a guest is (docs/design/restarts.md#a-restart). The format is in docs/format/guests.md.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_types::NodeId;

/// The part of a guest's record that concerns its restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restart {
    /// Whether its host has prepared for them; `None` while they are off. The error says why its files are not stored.
    pub guard: Option<Result<(), String>>,
    /// It must be started.
    pub due: Option<Due>,
    /// The hosts that may have a copy which they must end.
    pub former: BTreeSet<NodeId>,
    /// The attempts since it has last run for some minutes, the oldest first.
    pub attempts: Vec<Attempt>,
    /// It is a copy in a drill, which no plan or rule selects. Its former hosts delete it.
    pub is_drill: bool,
}

/// How a guest is to be started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Due {
    /// Lower orders are started first.
    pub order: u16,
    /// Since when it is due, in milliseconds since 1970.
    pub since_millis: u64,
    /// It comes from another site, so no host has its present state.
    pub is_imported: bool,
    /// It is only defined.
    pub stays_off: bool,
}

/// An attempt to start a guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The successor.
    pub node: NodeId,
    /// When it ended, or else began, in milliseconds since 1970.
    pub millis: u64,
    /// `None` while it runs.
    pub outcome: Option<Outcome>,
}

/// How an attempt has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The guest was started.
    Started,
    /// The hypervisor has failed, or the successor itself.
    Failed(String),
    /// Its volumes or its former hosts were not ready. The next attempt replaces it.
    Postponed(String),
}

impl Restart {
    /// Whether its host stores its files, and pauses it without a lease.
    pub fn is_guarded(&self) -> bool {
        self.guard == Some(Ok(()))
    }

    /// The attempt that runs.
    pub fn running(&self) -> Option<&Attempt> {
        self.attempts.last().filter(|attempt| attempt.outcome.is_none())
    }

    /// Whether the stored definition and files are newer than those of any host.
    pub fn is_imported(&self) -> bool {
        self.due.is_some_and(|due| due.is_imported)
    }
}
