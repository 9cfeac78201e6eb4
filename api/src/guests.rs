//! Guests, their recovery points and their protection (docs/design/guests.md).

use crate::{ChangeSchedule, FreezeMode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How well a guest is protected. The variants are ordered from the worst to the best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Protection {
    /// It has no readable recovery point.
    Unprotected,
    /// It has only snapshots, which are lost with the cluster.
    Local,
    /// The guest or its recovery point could not be checked.
    Unknown,
    /// Its backup or replica lacks something that it uses.
    Partial,
    /// Its backup or replica lacks nothing, but is overdue.
    Late,
    /// A recent backup or replica has everything that it uses.
    Protected,
}

/// Where a recovery point is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PointKind {
    /// In snapshots of this cluster.
    Snapshot,
    /// In a repository.
    Backup,
    /// At another site.
    Replica,
}

/// Whether a guest runs. It is also stored (docs/format/guests.md), so the variants keep their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum GuestState {
    /// No host defines it any more.
    #[default]
    Undefined,
    /// It has no process.
    Stopped,
    /// It is paused.
    Paused,
    /// It runs.
    Running,
}

/// The state of a guest at the instant of a recovery point. It is also stored, so the variants keep their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PointConsistency {
    /// The disks are as after a power failure.
    #[default]
    Crash,
    /// Its file systems were frozen.
    Frozen,
    /// It was shut off.
    ShutOff,
}

macro_rules! shown_as_in_json {
    ($($name:ident),+) => {$(
        impl std::fmt::Display for $name {
            fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.serialize(out)
            }
        }
    )+};
}
shown_as_in_json!(Protection, PointKind, GuestState, PointConsistency);

/// A guest of libvirt or Proxmox VE.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct GuestInfo {
    /// It stays the same when the guest is renamed, migrated or restored. Requests accept it in place of the name.
    pub id: String,
    /// Its name in libvirt, or its number in Proxmox VE.
    pub name: String,
    /// `libvirt` or `proxmox`.
    pub hypervisor: String,
    /// The node on which it runs, or ran last.
    pub node: Option<String>,
    /// Other nodes that define it.
    pub other_nodes: Vec<String>,
    /// Its state when that node last read it.
    pub state: GuestState,
    /// That node does not respond, so `state` may be out of date.
    pub is_unreachable: bool,
    /// Its disks and their backing volumes, as far as they are in this cluster.
    pub disks: Vec<GuestDiskInfo>,
    /// Its host stores UEFI variables for it.
    pub has_firmware: bool,
    /// It has an emulated TPM.
    pub has_tpm: bool,
    /// What has state of the guest, and cannot be in any recovery point or is excluded from them.
    pub omissions: Vec<String>,
    /// The sizes of its volumes together, in bytes.
    pub size: u64,
    /// Their data, in bytes; absent if that of one is unknown.
    pub live_bytes: Option<u64>,
    /// The best of its `plans`, unless the guest could not be checked.
    pub protection: Protection,
    /// Why it is not `protected`.
    pub reason: Option<String>,
    /// The schedules and replication groups that have the guest or one of its volumes.
    pub plans: Vec<Coverage>,
    /// Its restarts, unless they are off.
    pub restart: Option<crate::RestartInfo>,
}

impl GuestInfo {
    /// Its state, as far as that is known.
    pub fn state_in_text(&self) -> String {
        if self.is_unreachable { format!("unknown (was {})", self.state) } else { self.state.to_string() }
    }

    /// Whether one of its disks is this volume.
    pub fn has_volume(&self, name: &str) -> bool {
        self.disks.iter().any(|disk| disk.volume == name)
    }

    /// The guest with this ID or name. A guest that is defined takes precedence over former ones of its name.
    ///
    /// # Errors
    /// There is none, or the name is ambiguous.
    pub fn find<'a>(all: &'a [Self], name: &str) -> Result<&'a Self, crate::ApiError> {
        let candidates = all.iter().map(|it| (it.id.clone(), it.name.as_str(), it.state, it));
        select_guest(candidates, name)
    }
}

/// See [`GuestInfo::find`]. Each candidate has an ID, a name and a state.
///
/// # Errors
/// There is none, or the name is ambiguous.
pub fn select_guest<'a, T>(
    candidates: impl Iterator<Item = (String, &'a str, GuestState, T)>,
    name: &str,
) -> Result<T, crate::ApiError> {
    use xsan_types::ErrorKind::{Invalid, NotFound};
    let mut found = Vec::from_iter(candidates.filter(|(id, other, ..)| id == name || *other == name));
    if found.iter().any(|it| it.2 != GuestState::Undefined) {
        found.retain(|it| it.2 != GuestState::Undefined);
    }
    if found.len() > 1 {
        let ids = Vec::from_iter(found.iter().map(|it| it.0.as_str())).join(", ");
        let text = format!("several guests are named {name:?}");
        return Err(crate::ApiError::new(
            Invalid,
            text,
            &format!("specify one by its ID: {ids}; see `xsan virt list`"),
        ));
    }
    let unknown = || crate::ApiError::new(NotFound, format!("guest {name:?} does not exist"), "see `xsan virt list`");
    found.pop().map(|it| it.3).ok_or_else(unknown)
}

/// A disk of a guest.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct GuestDiskInfo {
    /// The target device, such as `vda`, or `vda[1]` for its backing volume.
    pub target: String,
    /// The name of its volume.
    pub volume: String,
    /// No volume has that name.
    pub is_missing: bool,
}

/// What one schedule or replication group has of a guest.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Coverage {
    /// Where its recovery points are.
    pub kind: PointKind,
    /// The name of the backup schedule or the group, or what the snapshot schedule selects.
    pub plan: String,
    /// Its repository or its peer.
    pub place: Option<String>,
    /// The protection that it gives.
    pub protection: Protection,
    /// The time of its newest recovery point, in milliseconds since 1970.
    pub point_millis: Option<u64>,
    /// What that point lacks, or why it does not count.
    pub gaps: Vec<String>,
}

/// A recovery point of a guest in snapshots.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct GuestPoint {
    /// The name of its snapshots.
    pub name: String,
    /// Its time, in milliseconds since 1970.
    pub created_millis: u64,
    /// A schedule has created it, and will delete it.
    pub is_scheduled: bool,
    /// The guest's state at that time.
    pub consistency: PointConsistency,
    /// The present names of its volumes.
    pub volumes: Vec<String>,
    /// It has the guest's definition, UEFI variables and TPM state.
    pub has_definition: bool,
    /// What it lacks of what the guest had then.
    pub omissions: Vec<String>,
}

/// Options for reading guests.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GuestQuery {
    /// Have all hosts read their guests first. They also do that every minute.
    pub refresh: bool,
}

/// Creates a recovery point of a guest in snapshots.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreateGuestPoint {
    /// Its name. Default: the current time.
    pub name: Option<String>,
    /// Whether the guest is frozen for the snapshots.
    pub freeze: FreezeMode,
}

/// What a hypervisor needs to define a guest.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct GuestDefinition {
    /// `libvirt` or `proxmox`.
    pub hypervisor: String,
    /// The guest's name at that time.
    pub name: String,
    /// libvirt's domain XML or Proxmox's configuration, including passwords.
    pub definition: String,
    /// Pairs of a target device and the present name of its volume.
    pub disks: Vec<(String, String)>,
    /// Its UEFI variables, TPM state and firewall rules.
    pub files: Vec<HostFile>,
}

/// A file that a host stores for a guest.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct HostFile {
    /// What it is, such as `nvram`.
    pub name: String,
    /// Its size in bytes. Those after `content` are zeroes.
    pub size: u64,
    /// Its first bytes.
    pub content: Vec<u8>,
}

/// Begins to roll a stopped guest back. Its volumes refuse clients until the rollback is finished.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BeginRollback {
    /// Roll the volumes back to this recovery point.
    pub point: Option<String>,
    /// Instead, only mark these volumes and those of the guest. The caller then writes a backup to them.
    pub volumes: Vec<String>,
}

/// A rollback that has begun.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Rollback {
    /// The token of its incomplete volumes.
    pub token: u64,
    /// The recovery point that has the guest's previous content.
    pub before: String,
}

/// Creates, changes or removes the snapshot schedule that has this selection. Exactly one of the first four fields is required.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SetSnapshotSchedule {
    /// Volumes, which get their snapshots at one instant.
    pub volumes: Option<Vec<String>>,
    /// The volumes that have this label, as `KEY` or `KEY=VALUE`.
    pub volume_label: Option<String>,
    /// A guest.
    pub guest: Option<String>,
    /// Every guest of every host, including future ones.
    pub all_guests: bool,
    /// The guests that `all_guests` omits. They replace the previous list.
    pub excluded_guests: Option<Vec<String>>,
    /// Whether guests are frozen for their snapshots.
    pub freeze: Option<FreezeMode>,
    /// Its interval and retention.
    pub rule: ChangeSchedule,
}

/// The `operation` of the volumes that a [`BeginRollback`] has made incomplete.
pub const GUEST_ROLLBACK: &str = "guest rollback";

/// The start of the names of the snapshots that the schedules of guests, labels and several volumes create.
pub const SCHEDULED_POINT: &str = "auto-";
