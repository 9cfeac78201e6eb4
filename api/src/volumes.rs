//! The status of volumes.

use crate::{EngineStatus, GuestLatency, SetSchedule};
use serde::{Deserialize, Serialize};

/// A volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeInfo {
    /// Its name.
    pub name: String,
    /// Its identity.
    pub id: u64,
    /// Its pool.
    pub pool: String,
    /// How far it is if it changes its pool; `None`: all of it is there.
    #[serde(default)]
    pub pool_move: Option<PoolMove>,
    /// Bytes.
    pub size: u64,
    /// What guests have written and not discarded, at most; `None`: not known.
    #[serde(default)]
    pub live_bytes: Option<u64>,
    /// What is stored of it, without parity and copies; `None`: not known.
    #[serde(default)]
    pub stored_bytes: Option<u64>,
    /// By so much live data takes less of it, because it is compressed; `None`: not known.
    #[serde(default)]
    pub saved_bytes: Option<u64>,
    /// Of what is stored, what only snapshots need; `None`: not known.
    #[serde(default)]
    pub snapshot_bytes: Option<u64>,
    /// Live data that lies in the pool's bucket; `None`: not known.
    #[serde(default)]
    pub cold_bytes: Option<u64>,
    /// Live data that is stored with other volumes, because this one is a clone; `None`: it is none, or not known.
    #[serde(default)]
    pub borrowed_bytes: Option<u64>,
    /// Other pools in which that is: as safe as they are.
    #[serde(default)]
    pub borrowed_from: Vec<String>,
    /// It copies that, because somebody asked for it.
    #[serde(default)]
    pub flattens: bool,
    /// Its snapshots.
    #[serde(default)]
    pub snapshots: usize,
    /// When it is snapshotted by itself; `None`: it is not.
    #[serde(default)]
    pub schedule: Option<SetSchedule>,
    /// For how many seconds the schedule's next snapshot is late; `None`: it is not.
    #[serde(default)]
    pub snapshot_late_seconds: Option<u64>,
    /// Most that may be live; `None`: no limit.
    #[serde(default)]
    pub quota_bytes: Option<u64>,
    /// What it is held to; `None`: nothing.
    #[serde(default)]
    pub policy: Option<String>,
    /// `replicated` or `persisted`.
    pub ack: String,
    /// `idle` (no client yet), `serving`, `waiting` or `closed`.
    pub state: String,
    /// Why it waits, or cannot be served.
    pub reason: Option<String>,
    /// Whether every host has its part of it: `empty` (there is nothing of it), `whole`, `unchecked` (it is being checked), `mending` (shards are
    /// missing on online devices; see `repair_waits`), `lacking` (until hosts return), `waiting` (requests that need them wait),
    /// `damaged` (a scrub could not mend a part) or `lost`.
    #[serde(default)]
    pub redundancy: String,
    /// Why a `mending` or `lacking` volume is not being repaired; `None`: repair is making progress, or the volume is neither.
    #[serde(default)]
    pub repair_waits: Option<crate::RepairWait>,
    /// Why it may lack flushed writes although reads succeed; `None`: it is not suspect.
    #[serde(default)]
    pub suspect: Option<String>,
    /// A recovery found newer data on the disks: it is closed, and nothing of it is freed, until the suspicion is cleared.
    #[serde(default)]
    pub held: bool,
    /// Nodes that lack parts of it.
    #[serde(default)]
    pub lacks: Vec<String>,
    /// The node that serves it.
    pub node: Option<String>,
    /// Its NBD clients.
    pub clients: usize,
    /// Several clients may write to it at a time.
    #[serde(default)]
    pub shared: bool,
    /// Ownership.
    pub generation: u64,
    /// URI on the unix socket of the node that serves it; if none does, of the node that was asked.
    pub uri: String,
    /// Where it is reached on the network, whichever node serves it.
    #[serde(default)]
    pub address: Option<AddressInfo>,
    /// The engine, if it serves.
    pub engine: Option<EngineStatus>,
    /// How long its guests waited since it is served there; `None`: nobody serves it.
    #[serde(default)]
    pub latency_us: Option<GuestLatency>,
    /// Its policy has what is written compressed.
    #[serde(default)]
    pub compress: bool,
    /// Reads and writes a second that its policy reserves for it.
    #[serde(default)]
    pub reserved_iops: Option<u64>,
    /// It has lately got less than its policy reserves, though all others gave way.
    #[serde(default)]
    pub reservation_missed: bool,
}

impl VolumeInfo {
    /// Whether a pool is its own, or one that it moves out of.
    #[must_use]
    pub fn has_data_in(&self, pool: &str) -> bool {
        self.pool == pool || self.pool_move.iter().flat_map(|told| &told.from).any(|from| from == pool)
    }
}

/// A volume's service address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressInfo {
    /// `ADDRESS/PREFIX`.
    pub address: String,
    /// The interface that was asked for.
    pub interface: Option<String>,
    /// The node that has it now.
    pub node: Option<String>,
    /// Its URI there.
    pub uri: String,
    /// Why no node has it, or what does not work.
    pub fault: Option<String>,
    /// Clients there, as noted for whoever serves it next.
    pub clients: Vec<String>,
}

/// Why the missing shards of a volume are not being repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepairWait {
    /// The devices that should hold them are offline or unreachable.
    Offline,
    /// The devices that should hold them are full.
    NoSpace,
    /// The pool has shard positions without a device.
    NoTarget,
    /// A cluster recovery keeps the volume closed, and only an open volume is repaired.
    Held,
    /// The volume is idle, and opening it needs the metadata.
    NoQuorum,
    /// The volume is idle, and the leader has not opened it yet.
    Queued,
    /// The owner is asking the devices which shards they hold.
    Checking,
    /// Nothing is known to be in the way, but the owner has measured no progress.
    NoProgress,
}

impl RepairWait {
    /// The cause, as a clause.
    #[must_use]
    pub fn reason(self) -> &'static str {
        match self {
            Self::Offline => "redundancy is restored when the devices return or are rebuilt",
            Self::NoSpace => "repair is waiting for free space",
            Self::NoTarget => "repair is waiting for a device that can hold the shards",
            Self::Held => "repair cannot start while a cluster recovery keeps the volume closed",
            Self::NoQuorum => "repair cannot start until the metadata has quorum",
            Self::Queued => "repair is queued",
            Self::Checking => "XSAN is checking which shards need repair",
            Self::NoProgress => "repair has not made measurable progress recently",
        }
    }

    /// What the administrator can do.
    pub fn advice(self) -> &'static str {
        match self {
            Self::Offline => "a disk is missing or has failed (see `xsan device list`): reconnect it or replace it",
            Self::NoSpace => "add a device to each full host (`xsan device add PATH`), or delete data",
            Self::NoTarget => "add a host or a device: each shard needs its own failure domain",
            Self::Held => "follow the advice for VOLUME_SUSPECT",
            Self::NoQuorum => "follow the advice for METADATA_SILENT",
            Self::Queued => {
                "idle volumes are repaired a few at a time; if the volume stays queued, check the log of the metadata leader"
            }
            Self::Checking => "no action is needed; the check usually takes a few seconds",
            Self::NoProgress => {
                "wait one minute; if this persists, check `xsan device list` for full or failed disks, and the log of the node \
                 that serves the volume (for an idle volume, the metadata leader)"
            }
        }
    }
}

/// A volume that changes its pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolMove {
    /// The pools that still have data of it.
    pub from: Vec<String>,
    /// Live data that was there when its host began; `None`: not known.
    pub total_bytes: Option<u64>,
    /// Of that, what is left.
    pub left_bytes: Option<u64>,
    /// Bytes a second.
    pub rate: Option<u64>,
    /// Seconds until it is done, at this rate.
    pub eta_seconds: Option<u64>,
    /// Why it does not go on, or is not over.
    pub waits_for: Option<String>,
}

/// The NBD port of service addresses, if the settings name none.
pub const NBD_PORT: u16 = 10809;
