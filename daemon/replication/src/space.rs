//! Keeps replication from taking the last space of a pool (docs/design/replication.md#holds-and-space).

use crate::Result;
use crate::records::{Group, Named, Role};
use crate::store::update;
use raft_meta::MetaState;
use std::collections::{BTreeMap, BTreeSet};
use xsan_serving::Serving;
use xsan_types::{PoolId, VolumeId};

/// Below these percentages of free space, holds are weighed, a replica receives nothing, and a primary holds nothing.
pub const TIGHT_PERCENT: u64 = 10;
const REPLICA_PERCENT: u64 = 5;
const PRIMARY_PERCENT: u64 = 1;

/// The space of a pool, in guest bytes.
#[derive(Clone, Copy, Debug)]
pub struct PoolSpace {
    /// What fits into the empty pool.
    pub usable_bytes: u64,
    /// What is left of it.
    pub free_bytes: u64,
}

impl PoolSpace {
    /// Whether less than so many percent are free.
    pub fn is_below(self, percent: u64) -> bool {
        u128::from(self.free_bytes) * 100 < u128::from(self.usable_bytes) * u128::from(percent)
    }
}

/// Whether the cluster has a replication group.
pub fn has_groups(view: &MetaState) -> bool {
    Group::all(view).next().is_some()
}

fn pools_of(view: &MetaState, group: &Group) -> BTreeSet<PoolId> {
    group.members.values().filter_map(|member| Some(view.volume(member.volume)?.pool)).collect()
}

/// The group whose holds must go first, if all together take more than is free.
pub(crate) fn largest_hold<'a>(space: PoolSpace, holds: &[(&'a str, u64)]) -> Option<&'a str> {
    let total = holds.iter().fold(0_u64, |sum, (_, bytes)| sum.saturating_add(*bytes));
    let largest = holds.iter().max_by_key(|(_, bytes)| *bytes).map(|(name, _)| *name);
    largest.filter(|_| space.is_below(TIGHT_PERCENT) && total > space.free_bytes)
}

/// The bytes in a pool that releasing the holds of a group frees at least.
async fn held_bytes(
    serving: &Serving,
    view: &MetaState,
    (group, pool): (&Group, PoolId),
    snapshot_bytes: &BTreeMap<VolumeId, u64>,
) -> u64 {
    let mut sum = 0;
    for volume in group.members.values().filter_map(|it| view.volume(it.volume)).filter(|it| it.pool == pool) {
        let own = group.points.iter().filter(|point| point.received_millis.is_none()).flat_map(|it| it.pins.values());
        let roots: BTreeSet<u64> = own.filter(|pin| pin.volume == volume.id).map(|pin| pin.root).collect();
        sum += if view.snapshots_of(volume.id).all(|(root, ..)| roots.contains(&root)) {
            snapshot_bytes.get(&volume.id).copied().unwrap_or(0)
        } else {
            let alone = serving.snapshot_space(volume.name.as_str()).await.unwrap_or_default();
            roots.iter().filter_map(|root| alone.get(root)).sum()
        };
    }
    sum
}

/// Suspends and resumes groups, and releases holds. `tight` has the pools below [`TIGHT_PERCENT`], and `snapshot_bytes` what only
/// the snapshots of each of their volumes keep.
///
/// # Errors
/// There is no quorum.
pub async fn protect(
    serving: &Serving,
    tight: &BTreeMap<PoolId, PoolSpace>,
    snapshot_bytes: &BTreeMap<VolumeId, u64>,
) -> Result<()> {
    let view = serving.member().view();
    let groups: Vec<(&str, Group)> = Group::all(&view).collect();
    let mut released = BTreeSet::new();
    for (&pool, &space) in tight {
        let mut holds = Vec::new();
        for (name, group) in groups.iter().filter(|(_, group)| group.role == Role::Primary) {
            holds.push((*name, held_bytes(serving, &view, (group, pool), snapshot_bytes).await));
        }
        released.extend(largest_hold(space, &holds));
    }
    for (name, known) in &groups {
        let limit = match known.role {
            Role::Primary => PRIMARY_PERCENT,
            // Its holds no longer grow, and guests must be able to leave a full pool.
            Role::Demoted { .. } => 0,
            Role::Replica { .. } => REPLICA_PERCENT,
        };
        let is_full = pools_of(&view, known).iter().any(|pool| tight.get(pool).is_some_and(|it| it.is_below(limit)));
        let has_holds = known.points.iter().any(|point| point.received_millis.is_none());
        let releases = has_holds && !known.role.is_replica() && (is_full || released.contains(name));
        if is_full == known.is_suspended && !releases {
            continue;
        }
        let changed = update(serving.member(), name, |_, group, _| {
            group.is_suspended = is_full;
            if releases && group.role == known.role {
                group.release_own_points();
            }
            Ok(())
        });
        changed.await?;
        if releases {
            tracing::warn!(
                group = name,
                "released the recovery points of a replication group, because its pool is nearly full"
            );
        }
    }
    Ok(())
}
