//! Deleting volumes, and restoring them from the trash.

use serde::{Deserialize, Serialize};

/// How a volume is deleted.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct DeleteVolume {
    /// Cut clients off.
    #[serde(default)]
    pub force: bool,
    /// Its snapshots may go with it.
    #[serde(default)]
    pub with_snapshots: bool,
    /// For good; else it waits in the trash for a while.
    #[serde(default)]
    pub now: bool,
}

/// What became of a volume that was to be deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeletedVolume {
    /// For how many seconds it can be had back at least; null: it is gone.
    pub kept_seconds: Option<u64>,
    /// Its pool is short of room: the trash is being emptied now, this volume may go within seconds.
    pub is_short_of_room: bool,
    /// It is gone though that was not asked for: these hosts are of an older release, which has no trash.
    pub older_hosts: Option<String>,
}

/// A volume in the trash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashedVolume {
    /// Its name there: an older one of the same name gets a number behind it.
    pub name: String,
    /// Its identity.
    pub id: u64,
    /// Its pool.
    pub pool: String,
    /// Bytes.
    pub size: u64,
    /// What is stored of it, without parity and copies; `None`: not known.
    pub stored_bytes: Option<u64>,
    /// Its snapshots.
    pub snapshots: usize,
    /// When it was deleted, milliseconds since 1970.
    pub deleted_millis: u64,
    /// For how long it stays, unless its pool gets short of room; 0: until nobody needs it.
    pub seconds_left: u64,
    /// Clones that read its data: it stays until they have copied it or are gone.
    pub clones: Vec<String>,
    /// A snapshot of it is locked until then, milliseconds since 1970; `None`: none is.
    pub locked_until_millis: Option<u64>,
}

/// Brings a volume back.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RestoreVolume {
    /// Its name from now on; `None`: the one that it has in the trash.
    #[serde(default)]
    pub name: Option<String>,
}

/// A volume that is back.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoredVolume {
    /// Its name.
    pub name: String,
    /// Its service address, if another volume has that by now.
    pub lost_address: Option<String>,
}
