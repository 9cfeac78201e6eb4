//! What differs between two versions of the state, so that a follower does not scan all volumes (docs/design/metadata.md#large-clusters).

use crate::options::Target;
use crate::state::MetaState;
use std::collections::BTreeSet;
use xsan_types::VolumeId;

impl MetaState {
    /// The volumes of which anything differs from `before`, including created and deleted ones. A deleted one may be missing from
    /// [`MetaState::volumes`]. The cost follows the number of changes, unless `before` is unrelated or hundreds of changes older.
    pub fn changed_volumes(&self, before: &Self) -> BTreeSet<VolumeId> {
        let mut ids = BTreeSet::new();
        macro_rules! compare {
            ($($($field:ident).+),+) => {
                $(ids.extend(self.$($field).+.changed_keys(&before.$($field).+));)+
            };
        }
        compare!(volumes, hosts.served, addresses, pins, origins, flattening, schedules, trash, leaving);
        compare!(policies.of_volumes, safeguards.suspects, safeguards.recoveries.held, attachments, incomplete);
        for (target, _) in self.options.changed_keys(&before.options) {
            if let Target::Volume(id) = target {
                ids.insert(*id);
            }
        }
        ids.extend(self.changed_records(before).filter_map(|key| key.volume));
        // A clone that appears or goes changes which pins of its origins are needed.
        ids.extend(self.clones.changed_keys(&before.clones).into_iter().map(|(pin, _)| pin.volume));
        ids.extend(self.tombstones.compacted_since(&before.tombstones));
        // Compacting a tombstone changes nothing.
        ids.retain(|id| !(before.is_deleted(*id) && self.is_deleted(*id)));
        ids
    }

    /// Whether everything that does not belong to one volume equals `before`. Disk stamps, join tokens and records are ignored.
    pub fn same_cluster(&self, before: &Self) -> bool {
        macro_rules! same {
            ($($($field:ident).+),+) => {
                $(self.$($field).+ == before.$($field).+)&&+
            };
        }
        let is_of_volume = |(target, _): &(Target, _)| matches!(target, Target::Volume(_));
        same!(epoch, version, nodes, devices, pools, hosts.nodes, hosts.authority, emptied, removed_devices)
            && same!(lost_devices, auto_out, maintenance, paused, redirected, tiers, reservable_iops, former_positions)
            && same!(policies.named, policies.of_pools, backup_schedules)
            && self.recoveries() == before.recoveries()
            && self.options.changed_keys(&before.options).into_iter().all(is_of_volume)
    }
}
