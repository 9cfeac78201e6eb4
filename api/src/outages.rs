//! Planned stops of one node, and of the cluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The journals that are leaving a node in maintenance mode.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct MovingJournals {
    /// How many volumes would still have to copy their journals if the node stopped now, and will not later.
    pub volumes: usize,
    /// The online nodes that did not report theirs.
    pub silent: Vec<String>,
}

/// Stops all daemons of the cluster in order.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ShutDown {
    /// Disconnects clients. Otherwise they cause a refusal.
    #[serde(default)]
    pub force: bool,
    /// The time limit, from 1 to 3600 seconds.
    pub timeout_seconds: u32,
    /// How long a node that starts late may be offline before its data is rebuilt.
    pub maintenance_seconds: u32,
}

/// The response to [`ShutDown`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ShutdownReport {
    /// Every host that was online has stopped cleanly.
    pub is_complete: bool,
    /// Those hosts are in maintenance mode. That needs a quorum.
    pub is_in_maintenance: bool,
    /// What became of each node.
    pub nodes: Vec<StoppedNode>,
    /// The volumes that were not handed over. They are recovered from their journals when they are next opened.
    pub open_volumes: Vec<String>,
}

impl ShutdownReport {
    /// The result, with a line for each node.
    pub fn describe(&self) -> String {
        let mut lines = vec![match self.is_complete {
            true => "the cluster is shut down; start its hosts in any order".to_owned(),
            false => "the shutdown is incomplete".to_owned(),
        }];
        for node in &self.nodes {
            let result = match node.result {
                StopResult::Stopped => "stopped",
                StopResult::DiskFailed => "stopped, but a failed or stalled disk may not be flushed",
                StopResult::Stopping => "is still stopping; wait until its daemon has ended",
                StopResult::Witness => "is the witness, and was not stopped",
                StopResult::Offline => "was already down",
                StopResult::NoResponse => "did not respond, or runs an older release; run `systemctl stop xsan` on it",
            };
            lines.push(format!("  {} {result}", node.name));
        }
        if !self.open_volumes.is_empty() {
            let volumes = crate::text::names(&self.open_volumes);
            lines.push(format!("not handed over, and recovered from the journal when next opened: {volumes}"));
        }
        if !self.is_in_maintenance {
            lines
                .push("maintenance mode was not set, so the data of a host that starts late may be rebuilt".to_owned());
        }
        lines.join("\n")
    }
}

/// A node in a [`ShutdownReport`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct StoppedNode {
    /// Its name.
    pub name: String,
    /// How far it has come.
    pub result: StopResult,
}

/// The result of a shutdown on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum StopResult {
    /// Its disks are flushed and closed.
    Stopped,
    /// It has stopped, but a disk has failed or stalled, and may not be flushed.
    DiskFailed,
    /// It had not finished within the time limit, and continues by itself.
    Stopping,
    /// It is the witness, which keeps running: it may have its own power supply, and would then not be restarted.
    Witness,
    /// It is marked down, and did not respond.
    Offline,
    /// It did not respond, or runs an older release. It may still be running.
    NoResponse,
}

/// The response to a confirmation that no host was restored from an image.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConfirmedHistory {
    /// The missing nodes for which garbage was kept.
    pub nodes: Vec<String>,
}

impl ConfirmedHistory {
    /// What an operator must know first.
    pub const RISK: &str = "If a host was restored from an image, a snapshot or a backup, the newer volumes that a missing host \
         knows can lose their data.";

    /// For people.
    pub fn describe(&self) -> String {
        match self.nodes.is_empty() {
            true => "no data is kept for a missing host; nothing was changed".to_owned(),
            false => format!("the data that was kept for {} is being freed", self.nodes.join(", ")),
        }
    }
}
