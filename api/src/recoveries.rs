//! Failovers, handovers and drills of many guests (docs/design/restarts.md#sites).

use crate::JobInfo;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a recovery does. It is also stored, so the variants keep their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RecoveryKind {
    /// Promotes replication groups, and starts their guests here.
    Failover,
    /// Shuts the guests of replication groups down, and gives the groups to the other site.
    Handover,
    /// Starts copies of guests on an isolated network, and deletes them again.
    #[default]
    Drill,
}

/// Starts a recovery. It is also stored, so a changed field is a changed format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StartRecovery {
    /// What it does.
    pub kind: RecoveryKind,
    /// Its replication groups or, with `backup_schedule`, its guests. Default: all that are fit for it.
    pub names: Vec<String>,
    /// For a drill: use the newest backups of this schedule instead of replicas.
    pub backup_schedule: Option<String>,
    /// For a failover: do not wait for the other site. Its writes since the recovery points stay there.
    pub force: bool,
    /// For a drill of replicas or a forced failover: use the last points before this time, in milliseconds since 1970.
    pub before_millis: Option<u64>,
    /// For a drill: an isolated network that all hosts have. Default: one within each host.
    pub network: Option<String>,
    /// How long a guest may take to shut down, or to boot in a drill. Default: 300.
    pub wait_seconds: Option<u32>,
    /// Only return the plan.
    pub dry_run: bool,
}

/// How far a recovery is with one group or guest. It is also stored, so the variants keep their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RecoveryStage {
    /// Nothing has been done yet.
    #[default]
    Planned,
    /// The guest is shutting down.
    Stopping,
    /// The group waits for the other site.
    Demoted,
    /// The group is being promoted.
    Promoting,
    /// The guest waits for a host, or is being started.
    Starting,
    /// The copy runs, and its guest agent has not responded yet.
    Booting,
    /// The guest agent of the copy has responded.
    Booted,
    /// The guest was started. Whether it has booted is not known.
    Started,
    /// All that was planned is done, and no guest was started here.
    Done,
    /// It has failed.
    Failed,
}

impl RecoveryStage {
    /// Whether nothing more is done.
    pub fn has_ended(self) -> bool {
        self >= Self::Booted
    }
}

impl std::fmt::Display for RecoveryStage {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(out)
    }
}

impl std::fmt::Display for RecoveryKind {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(out)
    }
}

/// One group or guest of a recovery. It is also stored, so a changed field is a changed format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoveryItem {
    /// The replication group, or the ID of the backup.
    pub source: String,
    /// Its guest, if it has one.
    pub guest: Option<String>,
    /// Lower orders start first, and shut down last.
    pub order: u16,
    /// Whether the guest is started, here or at the other site.
    pub starts: bool,
    /// The recovery point, unless that is the final state of a planned failover.
    pub point: Option<String>,
    /// When the source was last known to have that content, in milliseconds since 1970.
    pub data_millis: Option<u64>,
    /// The node of the guest. In a plan, that is a prediction.
    pub node: Option<String>,
    /// How far it is.
    pub stage: RecoveryStage,
    /// From the start of the copy until its guest agent responded.
    pub boot_seconds: Option<u32>,
    /// What delays it.
    pub waits_for: Option<String>,
    /// Why it has failed, or what else the operator must know.
    pub note: Option<String>,
}

impl RecoveryItem {
    /// What is or would be done with its guest, for people.
    pub fn state_in_text(&self) -> String {
        match (self.stage, self.boot_seconds) {
            (RecoveryStage::Planned, _) if self.guest.is_some() => {
                if self.starts { "will start" } else { "will not start" }.to_owned()
            }
            (RecoveryStage::Booted, Some(seconds)) => format!("booted in {seconds} s"),
            (stage, _) => stage.to_string(),
        }
    }

    /// What delays it, and its note.
    pub fn remarks(&self) -> String {
        Vec::from_iter(self.waits_for.iter().chain(&self.note).map(String::as_str)).join("; ")
    }
}

/// A recovery, or its plan.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RecoveryInfo {
    /// What it does.
    pub kind: RecoveryKind,
    /// Its job; null for a plan.
    pub job: Option<JobInfo>,
    /// What the operator must know before confirming a plan.
    pub warnings: Vec<String>,
    /// Its groups or guests, in the order in which they start.
    pub items: Vec<RecoveryItem>,
}

/// A drill that is repeated. There is one for the replicas, and one for each backup schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DrillSchedule {
    /// The drill.
    pub drill: StartRecovery,
    /// Its interval; 0 removes the schedule.
    pub every_seconds: u32,
    /// When it was set or last began, in milliseconds since 1970. It is ignored in requests.
    pub last_millis: u64,
}

impl DrillSchedule {
    /// What it tests, for people.
    pub fn subject(&self) -> String {
        self.drill.backup_schedule.as_ref().map_or_else(|| "replicas".to_owned(), |name| format!("backups of {name}"))
    }
}
