//! Whether the missing shards of a volume are being repaired, and what the repair waits for otherwise. No I/O.

use xsan_api::EngineStatus;
use xsan_api::RepairWait;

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
