//! What volumes store and need, summed for the disks of each pool. No I/O.
//!
//! All figures are a pool's guest bytes, without redundancy, unless they are called raw.

use crate::redundancy::Known;
use crate::report::{Account, Space};
use raft_meta::{MetaState, Name, Pool, Volume};
use std::collections::BTreeMap;
use xsan_types::PoolId;

/// The most that a shard takes beyond its size: its header, and the rest of an allocation unit. Small segments have much of that.
const SHARD_OVERHEAD_BYTES: u64 = 16 << 10;
/// Guest data is expected to take this fraction more. That covers footers, the index, and the margin of admission.
const OVERHEAD_DIVISOR: u64 = 32;

/// The stored bytes that are kept for a reservation of so many guest bytes.
#[must_use]
pub fn with_overhead(reserved_bytes: u64) -> u64 {
    reserved_bytes.saturating_add(reserved_bytes / OVERHEAD_DIVISOR)
}

/// The guest bytes that certainly fit below a limit.
pub fn without_overhead(limit_bytes: u64) -> u64 {
    limit_bytes - limit_bytes.div_ceil(OVERHEAD_DIVISOR + 1)
}

/// For each pool, what the volumes of all pools store on its disks. Unlike the usage of devices, it does not change while a host is
/// offline or data moves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// By [`Figure`].
    raw_bytes: [BTreeMap<PoolId, u64>; 5],
    /// The space of every volume is known. Otherwise the figures are lower bounds.
    pub is_complete: bool,
}

enum Figure {
    Stored,
    Needed,
    Least,
    Most,
    Unfilled,
}

impl Usage {
    /// As far as it is known.
    pub fn of(view: &MetaState, known: &Known<'_>) -> Self {
        Self::of_volumes(view, known, view.live_volumes())
    }

    /// The part that some volumes have in that.
    pub fn of_volumes<'a>(view: &MetaState, known: &Known<'_>, volumes: impl Iterator<Item = &'a Volume>) -> Self {
        let mut usage = Self { is_complete: true, ..Self::default() };
        for volume in volumes {
            let (pool, figures) = (view.pools.get(&volume.pool), known.space(volume).zip(known.account(volume)));
            usage.is_complete &= pool.is_some() && figures.is_some();
            let (Some(pool), (space, account)) = (pool, figures.unwrap_or_default()) else { continue };
            usage.add(pool, &space, &account, view.reserved_bytes(volume.id));
        }
        Self { raw_bytes: usage.raw_bytes.map(|own| with_neighbors(view, &own)), ..usage }
    }

    pub(crate) fn add(&mut self, pool: &Pool, space: &Space, account: &Account, reserved_bytes: u64) {
        let (width, k) = (pool.scheme.width() as u64, pool.scheme.k() as u64);
        let overhead = u128::from(space.stored_segments) * u128::from(width * SHARD_OVERHEAD_BYTES);
        let raw = |bytes: u64| {
            let share = overhead.saturating_mul(bytes.into()) / u128::from(space.stored_bytes.max(1));
            (bytes.saturating_mul(width) / k).saturating_add(u64::try_from(share).unwrap_or(u64::MAX))
        };
        let reserved = with_overhead(reserved_bytes).saturating_mul(width) / k;
        let needed_without = |bytes: u64| raw(account.needed_bytes.saturating_sub(bytes)).max(reserved);
        // The account may have classified some of it.
        let classified = space.account.map_or(0, |reported| reported.needed_bytes.saturating_sub(account.needed_bytes));
        let unclassified = space.unclassified_stored_bytes().saturating_sub(classified);
        let figures = [
            (Figure::Stored, raw(space.stored_bytes)),
            (Figure::Needed, needed_without(unclassified.min(account.uncounted_bytes))),
            (Figure::Least, needed_without(account.uncounted_bytes)),
            (Figure::Most, needed_without(0)),
            (Figure::Unfilled, reserved.saturating_sub(raw(account.needed_bytes))),
        ];
        for (figure, bytes) in figures {
            let sum = self.raw_bytes[figure as usize].entry(pool.id).or_default();
            *sum = sum.saturating_add(bytes);
        }
    }

    fn guest_bytes(&self, pool: &Pool, figure: Figure) -> u64 {
        let raw_bytes = self.raw_bytes[figure as usize].get(&pool.id).copied().unwrap_or(0);
        raw_bytes.saturating_mul(pool.scheme.k() as u64) / pool.scheme.width() as u64
    }

    /// How much of `pool` it takes, with all garbage.
    pub fn stored_bytes(&self, pool: &Pool) -> u64 {
        self.guest_bytes(pool, Figure::Stored)
    }

    /// The same without what the cleaner can free, and with reservations.
    pub fn needed_bytes(&self, pool: &Pool) -> u64 {
        self.guest_bytes(pool, Figure::Needed)
    }

    /// The lower and the upper bound of that.
    pub fn needed_bounds(&self, pool: &Pool) -> (u64, u64) {
        (self.guest_bytes(pool, Figure::Least), self.guest_bytes(pool, Figure::Most))
    }

    /// What is reserved and not written yet.
    pub fn unfilled_bytes(&self, pool: &Pool) -> u64 {
        self.guest_bytes(pool, Figure::Unfilled)
    }
}

/// Adds to the raw bytes of each pool those of the others on its disks. A pool without a class is spread over all disks by their
/// size, so it is as full as the fullest class.
fn with_neighbors(view: &MetaState, own: &BTreeMap<PoolId, u64>) -> BTreeMap<PoolId, u64> {
    let mut by_class: BTreeMap<Option<Name>, u128> = BTreeMap::new();
    for (pool, bytes) in own {
        *by_class.entry(view.classes_of(*pool).data).or_default() += u128::from(*bytes);
    }
    let capacity = |class: &Option<Name>| {
        let devices =
            view.devices.values().filter(|it| !view.is_given_up(it.id) && view.is_in_class(it.id, class.as_ref()));
        devices.map(|device| u128::from(device.capacity)).sum::<u128>().max(1)
    };
    let unrestricted = by_class.remove(&None).unwrap_or(0);
    let of_pool = |pool: &PoolId| {
        let class = view.classes_of(*pool).data;
        let scaled = |(of, bytes): (&Option<Name>, &u128)| bytes.saturating_mul(capacity(&class)) / capacity(of);
        let restricted = by_class.iter().filter(|(other, _)| class.is_none() || class == **other).map(scaled).max();
        let all = scaled((&None, &unrestricted)).saturating_add(restricted.unwrap_or(0));
        (*pool, u64::try_from(all).unwrap_or(u64::MAX))
    };
    view.pools.keys().map(of_pool).collect()
}
