//! Whether the missing shards of a volume are being repaired, and what the repair waits for otherwise. No I/O.

use crate::admin::api::EngineStatus;
use serde::{Deserialize, Serialize};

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
    pub(crate) fn advice(self) -> &'static str {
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

/// What is known about a volume whose missing shards do not all belong on offline or full devices.
pub(super) struct RepairFacts<'a> {
    /// The engine, if a node has the volume open, for guests or for repair.
    pub(super) engine: Option<&'a EngineStatus>,
    /// A placement group of its pools has a position without a device.
    pub(super) lacks_target: bool,
    pub(super) is_held: bool,
    pub(super) has_quorum: bool,
}

impl RepairFacts<'_> {
    /// `None` only if the owner has measured progress. An online device is no proof: reads of the other shards may fail, and the
    /// device may reject the writes.
    pub(super) fn wait(&self) -> Option<RepairWait> {
        Some(match self.engine {
            Some(engine) if engine.repair_rate > 0 && engine.segments_with_holes > 0 => return None,
            Some(engine) if engine.unchecked || engine.segments_with_holes == 0 => RepairWait::Checking,
            Some(_) if self.lacks_target => RepairWait::NoTarget,
            Some(_) => RepairWait::NoProgress,
            None if self.is_held => RepairWait::Held,
            None if !self.has_quorum => RepairWait::NoQuorum,
            None => RepairWait::Queued,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: RepairFacts<'static> =
        RepairFacts { engine: None, lacks_target: false, is_held: false, has_quorum: true };

    #[test]
    fn repair_is_in_progress_only_if_the_owner_has_measured_progress() {
        let wait = |repair_rate, unchecked, lacks_target| {
            let engine = EngineStatus { segments_with_holes: 3, repair_rate, unchecked, ..EngineStatus::default() };
            RepairFacts { engine: Some(&engine), lacks_target, ..IDLE }.wait()
        };
        assert_eq!(wait(1 << 20, false, false), None);
        assert_eq!(wait(0, false, false), Some(RepairWait::NoProgress));
        assert_eq!(wait(0, false, true), Some(RepairWait::NoTarget));
        assert_eq!(wait(0, true, false), Some(RepairWait::Checking));
    }

    #[test]
    fn an_idle_volume_is_never_reported_as_being_repaired() {
        assert_eq!(IDLE.wait(), Some(RepairWait::Queued));
        assert_eq!(RepairFacts { is_held: true, ..IDLE }.wait(), Some(RepairWait::Held));
        assert_eq!(RepairFacts { has_quorum: false, ..IDLE }.wait(), Some(RepairWait::NoQuorum));
    }
}
