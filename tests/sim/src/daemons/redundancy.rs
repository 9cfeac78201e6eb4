//! The redundancy of a block that no guest has rewritten falls only by the faults themselves (R1).
//!
//! The oracle asks the owners only where a block is. It counts the shards and stand-ins on the disks itself, also on offline ones.

use super::fleet::Fleet;
use lsm_block::index::{Found, Index};
use lsm_block::store::stand_ins::original;
use std::collections::{BTreeMap, BTreeSet};
use xsan_types::{BlockRange, Lba, SegmentName, ShardIndex, Version, VolumeId};

/// One in so many blocks is followed.
const STRIDE: u64 = 16;

/// The shards of each segment, with the numbers of their machines.
type Shards = BTreeMap<SegmentName, Vec<(ShardIndex, u64)>>;

/// The versions of the blocks that had their full redundancy when it was created.
pub(super) struct Oracle(BTreeMap<VolumeId, Vec<(Lba, Version)>>);

impl Oracle {
    /// Follows the open volumes of a healthy cluster, up to their first so many blocks.
    pub(super) async fn of(fleet: &Fleet, blocks: u64) -> Self {
        let mut versions = BTreeMap::new();
        for daemon in fleet.machines().iter().filter_map(|machine| machine.daemon()) {
            let view = daemon.host.view();
            for owner in view.live_volumes().filter_map(|volume| daemon.host.volumes().serving(volume.id)) {
                let end = blocks.min(owner.volume.size() / xsan_types::BLOCK_BYTES);
                let followed: &mut Vec<_> = versions.entry(owner.id).or_default();
                for lba in (0..end).step_by(STRIDE as usize).map(Lba) {
                    followed.extend(look_up(owner.volume.index(), lba).await.map(|(version, _)| (lba, version)));
                }
            }
        }
        Self(versions)
    }

    /// Fails the run unless each unchanged block, and the root of its index, survives the losses that its pool tolerates.
    pub(super) async fn check(&self, fleet: &Fleet) {
        for daemon in fleet.machines().iter().filter_map(|machine| machine.daemon()) {
            for (id, blocks) in &self.0 {
                let Some(owner) = daemon.host.volumes().serving(*id) else { continue };
                let (index, mut numbers) = (owner.volume.index(), BTreeSet::new());
                for (lba, old) in blocks {
                    numbers.extend(look_up(index, *lba).await.filter(|(now, _)| now == old).map(|(_, number)| number));
                }
                // Nothing waits from here on, so the list and the disks are of one moment. Open segments are not listed.
                let stored = numbers.into_iter().filter_map(|number| index.locate(number)).map(|it| it.stored.name);
                let root = index.checkpoint().map(|checkpoint| checkpoint.segment);
                let (view, shards) = (daemon.host.view(), shards_on_disks(fleet, *id));
                for name in stored.chain(root) {
                    let (scheme, held) =
                        (view.pools[&name.pg.pool].scheme, shards.get(&name).map_or(&[][..], Vec::as_slice));
                    if !survives(held, scheme.k(), scheme.tolerates()) {
                        fleet.executor.fail(format!(
                            "unchanged data needs {name}, which has only these shards and hosts: {held:?}"
                        ));
                    }
                }
            }
        }
    }
}

/// The version of a block, and the number of its segment.
async fn look_up(index: &Index, lba: Lba) -> Option<(Version, u64)> {
    let mut found = Vec::new();
    index.lookup(BlockRange { start: lba, count: 1 }, &mut found).await.ok()?;
    match found.first()? {
        Found::Data { place, version } => Some((*version, place.number)),
        Found::Hole | Found::Unfetched => None,
    }
}

fn shards_on_disks(fleet: &Fleet, id: VolumeId) -> Shards {
    let mut all = Shards::new();
    for machine in fleet.machines() {
        for shard in machine.storage.shards().into_keys().filter(|shard| shard.segment.volume == id) {
            let shard = original(shard.segment).unwrap_or(shard);
            all.entry(shard.segment).or_default().push((shard.index, machine.number));
        }
    }
    all
}

/// Whether `k` different shards remain, whichever so many machines are lost.
fn survives(held: &[(ShardIndex, u64)], k: usize, losses: usize) -> bool {
    let without = |lost: u64| Vec::from_iter(held.iter().copied().filter(|(_, machine)| *machine != lost));
    held.iter().map(|(index, _)| index).collect::<BTreeSet<_>>().len() >= k
        && (losses == 0 || held.iter().all(|(_, machine)| survives(&without(*machine), k, losses - 1)))
}
