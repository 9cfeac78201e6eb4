//! When the devices of a host keep their garbage for another history of the metadata (docs/design/history.md).

use raft_meta::RaftGroup;
use xsan_node::GarbagePolicy;
use xsan_types::SegmentName;

/// Keeps garbage while a host is unmet, however full a device is.
pub(crate) struct WhileUnmet(pub RaftGroup);

impl GarbagePolicy for WhileUnmet {
    fn keeps(&self) -> bool {
        self.0.may_be_outdated()
    }

    fn is_reusable(&self, name: SegmentName) -> bool {
        lsm_block::store::stand_ins::original(name).is_some()
    }
}
