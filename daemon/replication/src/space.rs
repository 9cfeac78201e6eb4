//! Keeps replication from taking the last space of a pool (docs/design/replication.md#holds-and-space).

use crate::Result;
use crate::records::{Group, Key, Named, Peer, Point, PointId, Role};
use crate::store::update;
use raft_meta::MetaState;
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::text::counted;
use xsan_serving::Serving;
use xsan_types::{PoolId, VolumeId};

/// Below these percentages of free space, holds are weighed, a replica receives nothing, and all holds go.
pub const TIGHT_PERCENT: u64 = 10;
const REPLICA_PERCENT: u64 = 5;
const FULL_PERCENT: u64 = 1;
/// A member is omitted only if that frees this percentage of its pool.
const OMITTED_PERCENT: u64 = 1;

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

fn pool_of(view: &MetaState, group: &Group, key: Key) -> Option<PoolId> {
    Some(view.volume(group.members.get(&key)?.volume)?.pool)
}

fn pools_of(view: &MetaState, group: &Group) -> BTreeSet<PoolId> {
    group.members.keys().filter_map(|key| pool_of(view, group, *key)).collect()
}

/// The group whose holds must go first, if all together take more than is free.
pub(crate) fn largest_hold<'a>(space: PoolSpace, holds: &[(&'a str, u64)]) -> Option<&'a str> {
    let total = holds.iter().fold(0_u64, |sum, (_, bytes)| sum.saturating_add(*bytes));
    let largest = holds.iter().max_by_key(|(_, bytes)| *bytes).map(|(name, _)| *name);
    largest.filter(|_| space.is_below(TIGHT_PERCENT) && total > space.free_bytes)
}

/// The order in which points are released.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    History,
    /// The next round needs a comparison without them.
    Current,
    /// It may be the only one from before an attack.
    Oldest,
}

/// The points that a group can give up, and those of them that go first. `is_reached`: its peer responds.
pub(crate) fn holds(group: &Group, is_full: bool, is_reached: bool) -> (Vec<PointId>, Vec<PointId>) {
    let rank = |(at, point): (usize, &Point)| {
        let is_current = point.received_millis.is_none() || group.needs(point.id) || at + 1 == group.points.len();
        // Otherwise no comparison would ever finish.
        let is_compared = group.common.is_none() && point.received_millis.is_none() && is_reached;
        let rank = match is_current {
            true => (group.role == Role::Primary && (is_full || !is_compared)).then_some(Rank::Current),
            false if at == 0 => is_full.then_some(Rank::Oldest),
            false => Some(Rank::History),
        };
        Some((rank?, point.id))
    };
    let ranked: Vec<_> = group.points.iter().enumerate().filter_map(rank).collect();
    let first = ranked.iter().map(|(rank, _)| *rank).min();
    let first = ranked.iter().filter(|(rank, _)| Some(*rank) == first).map(|(_, point)| *point);
    (ranked.iter().map(|(_, point)| *point).collect(), first.collect())
}

/// Whether an omitted member gets another attempt. It has failed with `bytes` to spare.
pub(crate) fn may_fit(space: PoolSpace, bytes: u64) -> bool {
    !PoolSpace { free_bytes: space.free_bytes.saturating_sub(bytes), ..space }.is_below(TIGHT_PERCENT)
}

/// What only the snapshots of a volume keep.
type SnapshotBytes<'a> = &'a (dyn Fn(VolumeId) -> Option<u64> + Sync);

/// About the bytes in a pool that releasing these points frees.
async fn held_bytes(
    serving: &Serving,
    view: &MetaState,
    (group, points, pool): (&Group, &[PointId], PoolId),
    snapshot_bytes: SnapshotBytes<'_>,
) -> u64 {
    let mut sum = 0;
    for volume in group.members.values().filter_map(|it| view.volume(it.volume)).filter(|it| it.pool == pool) {
        let roots_of = |is_released: bool| -> BTreeSet<u64> {
            let pins =
                group.points.iter().filter(|it| points.contains(&it.id) == is_released).flat_map(|it| it.pins.values());
            pins.filter(|pin| pin.volume == volume.id).map(|pin| pin.root).collect()
        };
        let (released, kept) = (roots_of(true), roots_of(false));
        let has_others =
            view.snapshots_of(volume.id).any(|(root, ..)| !released.contains(&root) && !kept.contains(&root));
        let alone = match has_others || !kept.is_empty() {
            true => serving.snapshot_space(volume.name.as_str()).await.unwrap_or_default(),
            false => BTreeMap::new(),
        };
        let alone = |roots: &BTreeSet<u64>| roots.iter().filter_map(|root| alone.get(root)).sum::<u64>();
        sum += if has_others {
            alone(&released)
        } else {
            snapshot_bytes(volume.id).unwrap_or(0).saturating_sub(alone(&kept))
        };
    }
    sum
}

/// What the leader changes in a group.
#[derive(Default)]
struct Relief {
    omits: Option<(Key, u64)>,
    releases: Vec<PointId>,
}

/// Decides what is freed in a nearly full pool: half-written data first, and then points.
async fn relieve<'a>(
    serving: &Serving,
    (view, groups): (&MetaState, &[(&'a str, Group)]),
    (pool, space): (PoolId, PoolSpace),
    snapshot_bytes: SnapshotBytes<'_>,
    reliefs: &mut BTreeMap<&'a str, Relief>,
) {
    let (is_full, mut largest) = (space.is_below(FULL_PERCENT), None);
    for (name, group) in groups.iter().filter(|_| space.is_below(REPLICA_PERCENT)) {
        for (key, bytes) in &group.marks.half_written {
            let is_large = u128::from(*bytes) * 100 >= u128::from(space.usable_bytes) * u128::from(OMITTED_PERCENT);
            // One that is omitted already is still being freed.
            let candidate = (group.marks.omitted.contains_key(key), *bytes, *name, *key);
            largest = largest.max((is_large && pool_of(view, group, *key) == Some(pool)).then_some(candidate));
        }
    }
    if let Some((false, bytes, name, key)) = largest {
        reliefs.entry(name).or_default().omits = Some((key, bytes));
    }
    // Without guests that need the space, a peer must not be able to displace the history.
    let has_guests = view.live_volumes().any(|volume| {
        volume.register().set.is_some() && !view.is_replica(volume.id) && view.share_devices(pool, volume.pool)
    });
    let (mut candidates, mut sizes) = (Vec::new(), Vec::new());
    for (name, group) in groups.iter().filter(|(_, group)| pools_of(view, group).contains(&pool)) {
        let may_release = match group.role {
            Role::Primary => true,
            Role::Demoted { .. } => false,
            Role::Replica { .. } => has_guests && space.is_below(REPLICA_PERCENT) && largest.is_none(),
        };
        let is_reached = Peer::get(view, &group.peer).is_ok_and(|peer| peer.is_some_and(|peer| peer.is_reached));
        let (all, first) = holds(group, is_full, is_reached);
        if may_release && !all.is_empty() {
            let bytes = held_bytes(serving, view, (group, &all, pool), snapshot_bytes).await;
            sizes.push((*name, bytes));
            candidates.push((*name, first, is_full && (bytes > 0 || group.role == Role::Primary)));
        }
    }
    let largest = largest_hold(space, &sizes);
    for (name, first, _) in candidates.into_iter().filter(|(name, _, must_go)| *must_go || largest == Some(name)) {
        reliefs.entry(name).or_default().releases = first;
    }
}

/// Suspends and resumes groups, omits members, and releases points. `publish` gets the kind, the group and the text of each event.
///
/// # Errors
/// There is no quorum.
pub async fn protect(
    serving: &Serving,
    pools: &BTreeMap<PoolId, PoolSpace>,
    snapshot_bytes: SnapshotBytes<'_>,
    publish: &(dyn Fn(&str, &str, String) + Sync),
) -> Result<()> {
    let view = serving.member().view();
    let (groups, mut reliefs): (Vec<(&str, Group)>, _) = (Group::all(&view).collect(), BTreeMap::new());
    for (&pool, &space) in pools {
        if space.is_below(TIGHT_PERCENT) {
            relieve(serving, (&view, &groups), (pool, space), snapshot_bytes, &mut reliefs).await;
        }
    }
    for (name, known) in &groups {
        let limit = match known.role {
            Role::Primary => FULL_PERCENT,
            // Its holds no longer grow, and guests must be able to leave a full pool.
            Role::Demoted { .. } => 0,
            Role::Replica { .. } => REPLICA_PERCENT,
        };
        let is_full = pools_of(&view, known).iter().any(|pool| pools.get(pool).is_some_and(|it| it.is_below(limit)));
        let space_of = |key| pools.get(&pool_of(&view, known, key)?);
        let Relief { omits, releases } = reliefs.remove(name).unwrap_or_default();
        let relieve = |group: &mut Group| {
            group.is_suspended = is_full;
            group.marks.omitted.retain(|key, bytes| !space_of(*key).is_some_and(|space| may_fit(*space, *bytes)));
            group.marks.omitted.extend(omits);
            // A round or a promotion may have made a point a base meanwhile.
            let is_same = (group.role, group.promotion) == (known.role, known.promotion);
            let allowed = holds(group, true, false).0;
            let released = Vec::from_iter(releases.iter().copied().filter(|it| is_same && allowed.contains(it)));
            group.release(&released);
            released.len()
        };
        let (mut after, mut released) = (known.clone(), 0);
        relieve(&mut after);
        if after != *known {
            let changed = update(serving.member(), name, |_, group, _| {
                released = relieve(group);
                Ok(())
            });
            changed.await?;
        }
        if released > 0 {
            let points = counted(released, "recovery point");
            publish(
                "points_released",
                name,
                format!("released {points} of group {name}, because its pool is nearly full"),
            );
        }
    }
    Ok(())
}
