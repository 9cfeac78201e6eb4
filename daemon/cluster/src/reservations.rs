//! Whether the space reservations of volumes fit into their pools. No I/O.
//!
//! All figures are a pool's guest bytes, without redundancy, unless they are called raw.

use crate::capacity::PoolCapacity;
use crate::redundancy::Known;
use crate::reserve::{Limit, Usage};
use raft_meta::{MetaState, Name, Pool, Volume};
use std::collections::BTreeMap;
use xsan_types::PoolId;

/// Admission lets needed data exceed the limit by less than this, so a pool that is merely full has no shortfall.
const TOLERANCE_PERCENT: u64 = 3;

/// The sums of the reservations in the pools that have any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reservations(BTreeMap<PoolId, u64>);

/// What the disks of a pool must hold, and what they can.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Demand {
    /// The pool.
    pub pool: Name,
    /// Needed data and reservations, of all pools on its disks.
    pub needed_bytes: u64,
    /// Its usable space, or the limit of its rebuild reserve if that is lower.
    pub limit_bytes: u64,
}

impl Reservations {
    /// Adds up the reservations of all volumes.
    pub fn of(view: &MetaState) -> Self {
        let mut sums = BTreeMap::<PoolId, u64>::new();
        for volume in view.live_volumes() {
            if let bytes @ 1.. = view.reserved_bytes(volume.id) {
                let sum = sums.entry(volume.pool).or_default();
                *sum = sum.saturating_add(bytes);
            }
        }
        Self(sums)
    }

    /// What the volumes of a pool reserve.
    pub fn bytes(&self, pool: PoolId) -> u64 {
        self.0.get(&pool).copied().unwrap_or(0)
    }

    fn pools<'a>(&self, view: &'a MetaState) -> impl Iterator<Item = &'a Pool> {
        self.0.keys().filter_map(|id| view.pools.get(id))
    }

    fn raw_bytes(&self, view: &MetaState, counts: impl Fn(PoolId) -> bool) -> u128 {
        let raw = |pool: &Pool| u128::from(self.bytes(pool.id)) * pool.scheme.width() as u128 / pool.scheme.k() as u128;
        self.pools(view).filter(|pool| counts(pool.id)).map(raw).sum()
    }

    /// The raw reservations of the pools that use no other disks than those of `pool`.
    fn raw_bytes_within(&self, view: &MetaState, pool: PoolId) -> u128 {
        let class = view.classes_of(pool).data;
        self.raw_bytes(view, |other| class.is_none() || view.classes_of(other).data == class)
    }

    fn demand(&self, view: &MetaState, pool: &Pool, space: &PoolCapacity, usage: &Usage) -> Demand {
        // Unlike the usage, this sum does not depend on the reports of hosts.
        let reserved = self.raw_bytes_within(view, pool.id) * pool.scheme.k() as u128 / pool.scheme.width() as u128;
        Demand {
            pool: pool.name.clone(),
            needed_bytes: usage.needed_bytes(pool).max(u64::try_from(reserved).unwrap_or(u64::MAX)),
            limit_bytes: Limit::of(view, pool.id)
                .map_or(u64::MAX, |limit| limit.limit_bytes)
                .min(space.budget.limit_bytes),
        }
    }

    /// The space that a pool lacks to keep the reservations that its volumes have not filled yet.
    pub fn shortfall_bytes(
        &self,
        view: &MetaState,
        known: &Known<'_>,
        pool: &Pool,
        space: &PoolCapacity,
        usage: &Usage,
    ) -> u64 {
        let Demand { needed_bytes, limit_bytes, .. } = self.demand(view, pool, space, usage);
        let excess = needed_bytes.saturating_sub(limit_bytes);
        let is_unfilled = |volume: &Volume| {
            let filled = known.space(volume).map_or(0, |it| it.stored_bytes.saturating_sub(it.cleanable_bytes()));
            volume.pool == pool.id && filled < view.reserved_bytes(volume.id)
        };
        if excess > limit_bytes / 100 * TOLERANCE_PERCENT && view.live_volumes().any(is_unfilled) { excess } else { 0 }
    }
}

/// A change of the metadata that raises the reservations on the disks of some pools.
pub struct Increase {
    after: MetaState,
    reservations: Reservations,
    pools: Vec<PoolId>,
}

impl Increase {
    /// `None` if the change raises none. It is then allowed even in an overbooked pool.
    pub fn between(before: &MetaState, after: &MetaState) -> Option<Self> {
        let (before, after) = (with_policies_applied(before), with_policies_applied(after));
        let (old, reservations) = (Reservations::of(&before), Reservations::of(&after));
        let rises = |pool: &PoolId| {
            let shared =
                |sums: &Reservations, view: &MetaState| sums.raw_bytes(view, |other| view.share_devices(*pool, other));
            shared(&reservations, &after) > shared(&old, &before)
                || reservations.raw_bytes_within(&after, *pool) > old.raw_bytes_within(&before, *pool)
        };
        let pools: Vec<PoolId> = reservations.0.keys().copied().filter(rises).collect();
        (!pools.is_empty()).then_some(Self { after, reservations, pools })
    }

    /// The metadata after the change.
    pub fn after(&self) -> &MetaState {
        &self.after
    }

    /// Checks that the reservations fit. `known` refers to [`Self::after`].
    ///
    /// # Errors
    /// The demand on a pool that is too small.
    pub fn check(&self, known: &Known<'_>) -> Result<(), Demand> {
        let (view, usage) = (&self.after, Usage::of(&self.after, known));
        let pools = self.pools.iter().filter_map(|id| view.pools.get(id));
        let mut demands =
            pools.map(|pool| self.reservations.demand(view, pool, &PoolCapacity::of(view, known, pool), &usage));
        demands.find(|demand| demand.needed_bytes > demand.limit_bytes).map_or(Ok(()), Err)
    }
}

/// The leader moves volumes to the pools of their policies later, when no request can be refused any more.
fn with_policies_applied(view: &MetaState) -> MetaState {
    let mut after = view.clone();
    // If a step is refused, the volume stays where it is.
    view.policy_steps().iter().for_each(|step| _ = after.apply(step));
    after
}
