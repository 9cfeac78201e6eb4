//! When the devices of a host keep their garbage for another history of the metadata (docs/design/history.md).

use raft_meta::{Consensus, RaftGroup};
use xsan_cluster::reserve::Limit;
use xsan_node::GarbagePolicy;
use xsan_pool::BucketGuard;
use xsan_types::SegmentName;
use xsan_wire::node::DeviceStatus;

/// Keeps garbage while a host is unmet, on each device that has space to spare, or on all if a pool prefers to stop its writes.
pub(crate) struct WhileUnmet(pub RaftGroup);

impl GarbagePolicy for WhileUnmet {
    fn keeps(&self, device: &DeviceStatus) -> bool {
        self.0.may_be_outdated() && {
            let view = self.0.view();
            let pools = view.pools.keys().filter(|pool| view.is_eligible(**pool, device.device));
            let percent = pools.filter_map(|pool| Limit::of(&view, *pool)).map(|limit| limit.fill_percent).min();
            let percent = percent.unwrap_or(100);
            // Garbage stays out of a rebuild reserve.
            DeviceStatus { capacity: device.capacity / 100 * u64::from(percent), ..*device }.pressure() <= 0.0
                || view.waiting_pools().next().is_some()
        }
    }

    fn is_reusable(&self, name: SegmentName) -> bool {
        lsm_block::store::stand_ins::original(name).is_some()
    }
}

/// The same for the cold tier.
pub(crate) fn bucket_guard(group: &RaftGroup) -> BucketGuard {
    match group.may_be_outdated() {
        false => BucketGuard::Off,
        true if group.view().waiting_pools().next().is_some() => BucketGuard::Strict,
        true => BucketGuard::Yielding,
    }
}
