//! Placement groups that grow with the cluster (docs/design/placement.md#placement-groups).

use crate::format::SCALE_SINCE;
use crate::state::{MetaState, NodeState, Pool};
use std::collections::BTreeSet;
use xsan_placement::assign::SUGGESTED_MIN;
use xsan_placement::suggested_pg_count;
use xsan_types::DeviceId;

impl MetaState {
    /// The number of placement groups that the next plan gives a pool, if that is more than it has.
    pub fn split_count(&self, pool: &Pool) -> Option<u32> {
        let count = pool.table.shape().pg_count;
        let up = self.devices.values().filter(|device| {
            self.is_in_for(pool.id, device.id) && self.node(device.node).is_some_and(|node| node.state == NodeState::Up)
        });
        let up: BTreeSet<DeviceId> = up.map(|device| device.id).collect();
        let wanted = suggested_pg_count(up.len(), pool.scheme.width());
        // A smaller count was chosen explicitly. Repairs and returns go first, so that they move no other data.
        let may_split = self.version >= SCALE_SINCE
            && (SUGGESTED_MIN..wanted).contains(&count)
            && pool.next.is_none()
            && !up.iter().any(|device| self.has_former_positions(pool.id, *device))
            && pool.table.devices().is_subset(&up);
        may_split.then(|| count * wanted.div_ceil(count).next_power_of_two())
    }
}
