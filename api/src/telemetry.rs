//! What consoles and dashboards poll: the shared overview, the performance history and the health of disks
//! (docs/design/management.md#telemetry).

mod compliance;
mod explain;

pub use compliance::*;
pub use explain::*;

use crate::{ApiError, ClusterStatus, PolicyInfo, SnapshotInfo};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use xsan_placement::FailureDomain;
use xsan_types::Scheme;

/// The status of the cluster, shared by the requests that a host receives within two seconds.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Overview {
    /// The time since the host began to collect it.
    pub age_millis: u64,
    /// The cluster's time, in milliseconds since 1970.
    pub now_millis: Option<u64>,
    /// The host reached a metadata quorum. Otherwise everything here may be stale.
    pub has_quorum: bool,
    /// The node that responds; null if all nodes share a process.
    pub node: Option<String>,
    /// The status.
    pub status: ClusterStatus,
    /// How many more failures the cluster survives.
    pub tolerance: Tolerance,
    /// The rack and zone of each node, in the order of `status.nodes`.
    pub locations: Vec<NodeLocation>,
    /// The health of each device.
    pub disks: Vec<DiskHealth>,
    /// The pools whose usage has grown, measured over at least ten minutes.
    pub forecasts: Vec<Forecast>,
    /// All policies.
    pub policies: Vec<PolicyInfo>,
    /// The problems that cause no notifications.
    #[serde(default)]
    pub mutes: Vec<crate::MuteInfo>,
}

/// How many more failures the cluster survives now, whichever they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Tolerance {
    /// The pool that survives the fewest, among those with data, or among all if there is no volume; null: there is no pool.
    pub pool: Option<String>,
    /// What counts as one failure in that pool.
    #[schemars(with = "Option<crate::schema::FailureDomain>")]
    pub failure_domain: Option<FailureDomain>,
    /// The failures that its data survives; null: unknown, because volumes are being checked or there is no quorum.
    pub data: Option<usize>,
    /// The failures that the metadata quorum survives; null: all nodes share a process, or there is no pool.
    pub quorum: Option<usize>,
}

impl Tolerance {
    /// The tolerance of the weakest pool.
    pub fn of(status: &ClusterStatus, has_quorum: bool) -> Self {
        let is_used = |name: &str| {
            let reads =
                |one: &crate::VolumeInfo| one.has_data_in(name) || one.borrowed_from.iter().any(|it| it == name);
            status.volumes.is_empty() || status.volumes.iter().any(reads)
        };
        // A pool that is known to survive nothing is worse than an unknown one.
        let rank = |survives: Option<usize>| survives.map_or(1, |count| count.saturating_mul(2));
        let weakest = status.pools.iter().filter(|pool| is_used(&pool.name)).min_by_key(|pool| rank(pool.survives));
        weakest.map_or_else(Self::default, |pool| Self {
            pool: Some(pool.name.clone()),
            failure_domain: Some(pool.failure_domain),
            data: pool.survives.filter(|count| has_quorum || *count == 0),
            quorum: if has_quorum { pool.quorum_survives } else { Some(0) },
        })
    }
}

/// Where a node is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeLocation {
    /// Its name.
    pub node: String,
    /// The rack of its host.
    pub rack: Option<String>,
    /// The zone of that rack.
    pub zone: Option<String>,
}

/// How quickly a pool fills.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Forecast {
    /// Its name.
    pub pool: String,
    /// The average growth of its used space.
    pub bytes_per_day: u64,
    /// The period of that average, up to a week.
    pub measured_seconds: u64,
    /// When it will be full at that rate; null: its free space is unknown.
    pub full_in_seconds: Option<u64>,
    /// When it will have too little space for a rebuild at that rate; null: unknown, or no loss can be rebuilt.
    pub rebuildable_for_seconds: Option<u64>,
}

/// The kind of a device's disk. Only disks of one kind are compared with each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DiskKind {
    /// A rotating disk.
    Hdd,
    /// A SATA or SAS SSD.
    Ssd,
    /// An NVMe SSD.
    Nvme,
    /// A file.
    File,
    /// A block device that is no physical disk, such as a logical volume.
    Virtual,
    /// Its host has not reported it.
    #[default]
    #[serde(other)]
    Unknown,
}

impl DiskKind {
    /// Whether it is a physical disk.
    pub fn is_physical(self) -> bool {
        matches!(self, Self::Hdd | Self::Ssd | Self::Nvme)
    }

    /// Its name in text.
    pub fn in_text(self) -> &'static str {
        match self {
            Self::Hdd => "HDD",
            Self::Ssd => "SSD",
            Self::Nvme => "NVMe",
            Self::File => "file",
            Self::Virtual => "virtual",
            Self::Unknown => "unknown",
        }
    }
}

/// What a disk's SMART data says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SmartState {
    /// The disk reports no problem.
    Passed,
    /// It is too hot, worn or has unreadable sectors, but does not predict its failure.
    Warning,
    /// It predicts its failure.
    Failing,
    /// The data could not be read. This says nothing about the disk.
    #[default]
    #[serde(other)]
    NotChecked,
}

impl SmartState {
    /// Its name in text.
    pub fn in_text(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Warning => "warning",
            Self::Failing => "failing",
            Self::NotChecked => "not checked",
        }
    }
}

/// The result of a SMART check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Smart {
    /// The verdict.
    pub state: SmartState,
    /// What the disk reports, or why it was not checked; null if it passed.
    pub reason: Option<String>,
    /// When `smartctl` was run, in milliseconds since 1970; null: it was not.
    pub checked_millis: Option<u64>,
}

impl Smart {
    /// No verdict, for this reason.
    pub fn not_checked(reason: impl Into<String>) -> Self {
        Self { reason: Some(reason.into()), ..Self::default() }
    }
}

/// The health of a device's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DiskHealth {
    /// The device's ID.
    pub device: String,
    /// The name of its node.
    pub node: String,
    /// The kind of its disk.
    pub kind: DiskKind,
    /// The mean latency of its reads in the last minute; null: it had none, or its node does not report it.
    pub read_latency_us: Option<u64>,
    /// The same for writes.
    pub write_latency_us: Option<u64>,
    /// The reads that it has failed in the last 24 hours, or since it was opened; null: its node does not report them.
    pub read_errors: Option<u64>,
    /// How often damaged data was found or rewritten on it in that time.
    pub damage_found: Option<u64>,
    /// Why it counts as slow; null: it does not.
    pub slow: Option<String>,
    /// Its SMART data.
    pub smart: Smart,
}

impl DiskHealth {
    /// Its errors, in words; `None` if none are known.
    pub fn errors_in_words(&self) -> Option<String> {
        let counts = [(self.read_errors, "read error"), (self.damage_found, "report")];
        let [reads, damage] =
            counts.map(|(count, noun)| Some(crate::text::counted(count.filter(|it| *it > 0)? as usize, noun)));
        let parts: Vec<String> =
            reads.into_iter().chain(damage.map(|reports| format!("{reports} of damaged data"))).collect();
        (!parts.is_empty()).then(|| format!("{} in the last 24 hours", parts.join(" and ")))
    }
}

/// The period of a [`History`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum HistoryRange {
    /// 360 steps of 10 seconds.
    #[default]
    Hour,
    /// 288 steps of 5 minutes.
    Day,
}

/// The guest I/O of the cluster over time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct History {
    /// The start of the first step, in milliseconds since 1970.
    pub from_millis: u64,
    /// The end of the last step.
    pub to_millis: u64,
    /// The length of a step.
    pub step_seconds: u64,
    /// The steps for which any host has data, oldest first. A step that is absent is a gap, not zero.
    pub points: Vec<HistoryPoint>,
    /// The nodes that did not send their history.
    pub silent_nodes: Vec<String>,
}

/// The averages of one step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HistoryPoint {
    /// Its start, in milliseconds since 1970.
    pub at_millis: u64,
    /// Some host has no data for all or part of the step, so the rates may be too low.
    pub partial: bool,
    /// Reads per second.
    pub read_iops: u64,
    /// Writes per second.
    pub write_iops: u64,
    /// Bytes read per second.
    pub read_bytes_per_second: u64,
    /// Bytes written per second.
    pub write_bytes_per_second: u64,
    /// The mean latency of reads; null: there were none.
    pub read_latency_us: Option<u64>,
    /// The mean latency of writes; null: there were none.
    pub write_latency_us: Option<u64>,
}

/// The common redundancy schemes, compared on the present devices.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Schemes {
    /// The failure domain that a new pool would get.
    #[schemars(with = "crate::schema::FailureDomain")]
    pub failure_domain: FailureDomain,
    /// How many of them have a device that accepts data.
    pub domains: usize,
    /// The schemes, replicas first.
    pub schemes: Vec<SchemeOutlook>,
}

/// What a new pool with one scheme would offer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SchemeOutlook {
    /// The scheme.
    #[schemars(with = "String")]
    pub scheme: Scheme,
    /// The option of `xsan pool create` that selects it, such as `--ec 4+2`.
    pub option: String,
    /// How many failure domains its data can lose.
    pub tolerates: usize,
    /// The raw space that it uses for each byte of data.
    pub overhead: f64,
    /// The data that fits if no other pool uses the devices; null: the pool cannot be created.
    pub usable_bytes: Option<u64>,
    /// The data that fits beside what the devices hold now; null if a device does not respond, too.
    pub free_bytes: Option<u64>,
    /// Why the pool cannot be created.
    pub refusal: Option<String>,
    /// It is redundant, and a spare failure domain lets it restore its redundancy after the loss of one.
    pub can_rebuild: bool,
    /// It is the default for this number of failure domains.
    pub recommended: bool,
}

/// Who uses a volume, and where its latency goes.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct VolumeActivity {
    /// Descriptions of its connected and disconnected clients.
    pub clients: Vec<String>,
    /// Its snapshots, without the space that they hold.
    pub snapshots: Vec<SnapshotInfo>,
    /// The latency since an earlier overview; null: there is none yet, so ask again in two seconds.
    pub latency: Option<Explanation>,
    /// The period that `latency` covers.
    pub measured_millis: u64,
}

/// The backups that schedules have made of a volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct VolumeBackups {
    /// Its backups in the repositories of its schedules, oldest first.
    pub backups: Vec<VolumeBackup>,
    /// Why some of these repositories could not be listed.
    pub errors: Vec<ApiError>,
}

/// A backup of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeBackup {
    /// Its ID.
    pub id: String,
    /// Its repository.
    pub place: String,
    /// When it was made, in milliseconds since 1970.
    pub made_at_millis: u64,
    /// The size of the volume then.
    pub size: u64,
    /// The bytes that it added to the repository.
    pub sent_bytes: u64,
    /// A verification has found missing data.
    pub damaged: bool,
}

/// The libvirt definition of a volume as a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LibvirtDisk {
    /// The `<disk>` element, for a guest on the host that responds.
    pub xml: String,
}
