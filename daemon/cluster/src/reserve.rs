//! The space that a rebuild needs, and the limit that keeps guests out of it (docs/design/space.md#the-rebuild-reserve). No I/O.
//!
//! All figures are a pool's guest bytes, without redundancy, unless they are called raw.

use crate::capacity::{NEARFULL_PERCENT, PoolCapacity};
use crate::maps::domain;
use crate::redundancy::Known;
pub use crate::usage::Usage;
use raft_meta::options::{REBUILD_RESERVE, Target};
use raft_meta::records::{Record, Table, Transaction};
use raft_meta::{Command, MetaState, Pool};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use xsan_placement::FailureDomain;
use xsan_types::{DeviceId, PoolId};
use xsan_wire::node::available_bytes;

/// A rebuild or a drain may plan to fill this share of a device. Some space is always needed for open segments.
const FILL_PERCENT: u64 = 95;
/// Guests may use this share of what can be rebuilt. The rest takes what they write before they learn of the limit.
const USABLE_PERCENT: u64 = 98;

/// The recorded free space is replaced when it is wrong by more than its value divided by this.
const DRIFT_DIVISOR: u64 = 16;

/// Up to how many bytes a rebuild or a drain may plan to fill a device.
pub fn fill_limit(capacity: u64) -> u64 {
    available_bytes(capacity, 0) / 100 * FILL_PERCENT
}

/// Whether a pool has the option `rebuild-reserve`.
pub fn is_enabled(view: &MetaState, pool: PoolId) -> bool {
    view.flag(Target::Pool(pool), REBUILD_RESERVE)
}

#[derive(Clone, Copy)]
struct Disk {
    id: DeviceId,
    /// Decides its share of the positions.
    weight: u64,
    fill_limit: u64,
}

/// Disks by failure domain.
type Domains = Vec<Vec<Disk>>;

/// The disks that take data of a pool. They are in one part, unless zones share its positions equally.
fn parts(view: &MetaState, known: &Known<'_>, pool: &Pool) -> Vec<Domains> {
    let zones = view.zones_of(pool.id);
    let mut parts = vec![BTreeMap::<String, Vec<Disk>>::new(); zones.len().max(1)];
    for record in view.devices.values().filter(|record| view.is_in_for(pool.id, record.id) && record.capacity > 0) {
        let Some(node) = view.node(record.node).filter(|node| node.state.takes_data()) else { continue };
        // The metadata knows the first disk of a device: it may have grown, or been replaced.
        let capacity = known.device(record.id).map_or(record.capacity, |report| report.capacity);
        let disk = Disk { id: record.id, weight: record.capacity, fill_limit: fill_limit(capacity) };
        let domains = &mut parts[view.zone_among(&zones, record.id).unwrap_or(0)];
        domains.entry(domain(node, record.id, pool.failure_domain)).or_default().push(disk);
    }
    parts.into_iter().map(|domains| domains.into_values().collect()).collect()
}

/// How much fits when the disks that are not `lost` have all positions of a pool, and all placement groups are equally full.
///
/// A disk gets its share by weight, rounded up, and a failure domain at most one position of each group. Running the placement
/// itself for every loss would be too slow for the status.
fn bytes_without(pool: &Pool, parts: &[Domains], lost: &BTreeSet<DeviceId>) -> u64 {
    let width = pool.scheme.width() / parts.len();
    parts.iter().map(|domains| bytes_in_part(pool, width, domains, lost)).min().unwrap_or(0)
}

fn bytes_in_part(pool: &Pool, width: usize, domains: &[Vec<Disk>], lost: &BTreeSet<DeviceId>) -> u64 {
    let is_left = |disk: &&Disk| !lost.contains(&disk.id);
    let weight_of = |disks: &[Disk]| disks.iter().filter(is_left).map(|disk| u128::from(disk.weight)).sum::<u128>();
    let mut weighted: Vec<_> = domains.iter().map(|disks| (weight_of(disks), disks)).collect();
    weighted.sort_by_key(|(weight, _)| Reverse(*weight));
    let groups = pool.places().positions.len() as u64;
    let (mut shards, mut total) = (width as u128, weighted.iter().map(|(weight, _)| weight).sum::<u128>());
    let mut shard_bytes = None::<u64>;
    for (weight, disks) in weighted.into_iter().filter(|(weight, _)| *weight > 0) {
        let is_capped = weight * shards >= total;
        let (shared_shards, shared_by) = if is_capped { (1, weight) } else { (shards, total) };
        for disk in disks.iter().filter(is_left) {
            let positions = (u128::from(groups) * shared_shards * u128::from(disk.weight)).div_ceil(shared_by);
            let each = disk.fill_limit / u64::try_from(positions).unwrap_or(u64::MAX).max(1);
            shard_bytes = Some(shard_bytes.map_or(each, |least| least.min(each)));
        }
        if is_capped {
            (shards, total) = (shards - 1, total - weight);
        }
    }
    shard_bytes.unwrap_or(0).saturating_mul(groups * pool.scheme.k() as u64)
}

/// How much data a pool can hold so that the worst single loss can still be rebuilt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RebuildSpace {
    /// What may be lost: one of the pool's failure domains, or [`FailureDomain::Device`] if there is no spare one.
    pub covers: FailureDomain,
    /// The data that fits after that loss.
    pub capacity_bytes: u64,
}

impl RebuildSpace {
    /// `None` if no loss can be rebuilt, however empty the pool is.
    pub fn of(view: &MetaState, known: &Known<'_>, pool: &Pool) -> Option<Self> {
        if pool.scheme.tolerates() == 0 {
            return None;
        }
        // Disks are marked out for all pools at once, so every pool must have enough failure domains without them.
        let all: Vec<_> = view.pools.values().map(|one| (one.scheme.width(), parts(view, known, one))).collect();
        let can_rebuild = |lost: &BTreeSet<DeviceId>| {
            let remains = |disks: &&Vec<Disk>| disks.iter().any(|disk| !lost.contains(&disk.id));
            all.iter()
                .all(|(width, parts)| parts.iter().all(|it| it.iter().filter(remains).count() >= width / parts.len()))
        };
        let own = parts(view, known, pool);
        let mut covers = pool.failure_domain;
        let mut losses: Vec<BTreeSet<DeviceId>> =
            own.iter().flatten().map(|disks| disks.iter().map(|disk| disk.id).collect()).collect();
        if view.uses_classes() && !view.are_classes_separate() {
            let domain_of =
                |id: &DeviceId| Some(domain(view.node(view.devices.get(id)?.node)?, *id, pool.failure_domain));
            let mut by_domain: BTreeMap<_, BTreeSet<DeviceId>> = BTreeMap::new();
            view.devices.keys().for_each(|id| _ = by_domain.entry(domain_of(id)).or_default().insert(*id));
            losses = losses.iter().filter_map(|lost| by_domain.remove(&domain_of(lost.first()?))).collect();
        }
        if !losses.iter().all(can_rebuild) {
            let largest = own.iter().flatten().filter_map(|disks| disks.iter().max_by_key(|disk| disk.weight));
            losses = largest.map(|disk| BTreeSet::from([disk.id])).filter(can_rebuild).collect();
            covers = FailureDomain::Device;
        }
        let capacity_bytes = losses.iter().map(|lost| bytes_without(pool, &own, lost)).min()?;
        Some(Self { covers, capacity_bytes })
    }

    /// What guests can use of it.
    pub fn usable_bytes(&self) -> u64 {
        self.capacity_bytes / 100 * USABLE_PERCENT
    }
}

/// The limit on the data of a pool with a rebuild reserve. The leader records it; see docs/format/records.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// The pool counts as full for guests when it needs this much.
    pub limit_bytes: u64,
    /// About how much is left; 0 exactly if the limit is reached.
    pub free_bytes: u64,
    /// The cleaner treats devices as if they had this share of their capacity, so that garbage stays out of the reserve.
    /// It is 100 once the reserve is used up.
    pub fill_percent: u8,
}

impl Record for Limit {
    const TABLE: Table = Table::PoolLimits;
}

impl Limit {
    /// The limit that is in force.
    pub fn of(view: &MetaState, pool: PoolId) -> Option<Self> {
        // An unreadable record must not block guests. The leader replaces it.
        is_enabled(view, pool).then(|| view.record(None, &pool.0.to_string()).ok().flatten()).flatten()
    }

    /// `bytes` as a percentage of the limit.
    pub fn percent(&self, bytes: u64) -> u64 {
        bytes.saturating_mul(100).checked_div(self.limit_bytes).unwrap_or(100)
    }

    /// The limit that a pool with the option should have now.
    fn next(view: &MetaState, known: &Known<'_>, usage: &Usage, pool: &Pool) -> Option<Self> {
        let (old, space, needed) =
            (Self::of(view, pool.id), RebuildSpace::of(view, known, pool), usage.needed_bytes(pool));
        let mut disks = view.devices.values().filter(|record| view.is_in_for(pool.id, record.id));
        let is_settled = usage.is_complete
            && view.auto_out.is_empty()
            && pool.next.is_none()
            && disks.all(|record| known.is_present(record.id));
        // A loss uses the reserve up. The limit falls only after the outage, and only if that leaves guests enough space.
        let limit_bytes = match (old.map(|old| old.limit_bytes), space.map(|space| space.usable_bytes())) {
            (None, new) => new.filter(|_| space.is_some_and(|space| needed <= space.capacity_bytes))?,
            (Some(old), Some(new)) if new >= old || is_settled && needed < new / 100 * NEARFULL_PERCENT => new,
            (Some(_), None) if is_settled => return None,
            (Some(old), _) => old,
        };
        let free_bytes = limit_bytes.saturating_sub(needed);
        let is_close = |old: &u64| old.abs_diff(free_bytes) <= old / DRIFT_DIVISOR;
        let free_bytes = old.map(|old| old.free_bytes).filter(is_close).unwrap_or(free_bytes);
        let (capacity_bytes, usable) =
            (limit_bytes / USABLE_PERCENT * 100, PoolCapacity::of(view, known, pool).with_headroom());
        // The share of the disks that remains after the loss. The cleaner keeps about as much of it free as a rebuild does.
        let share = capacity_bytes.saturating_mul(100 * 100 / FILL_PERCENT).saturating_add(usable / 2) / usable.max(1);
        // Cleaning cannot restore a reserve that needed data has filled. Only the lower bound proves that: without pressure, nothing
        // would count the overwrites that the upper one includes.
        let is_restorable = usage.needed_bounds(pool).0 / 100 <= capacity_bytes / FILL_PERCENT;
        let fill_percent = u8::try_from(share).ok().filter(|_| is_restorable).unwrap_or(100).min(100);
        Some(Self { limit_bytes, free_bytes, fill_percent })
    }
}

/// A pool with a reserve that a change of classes leaves nearly full, and fuller than it is.
pub fn crowded_by<'a>(before: &'a MetaState, after: &MetaState, known: &Known<'_>) -> Option<&'a Pool> {
    let percent = |view: &MetaState, pool: &Pool| {
        let usable_bytes = RebuildSpace::of(view, known, pool)?.usable_bytes();
        Usage::of(view, known).needed_bytes(pool).saturating_mul(100).checked_div(usable_bytes)
    };
    let mut pools = before.pools.values().filter(|pool| is_enabled(before, pool.id));
    pools.find(|pool| percent(after, pool) > percent(before, pool).max(Some(NEARFULL_PERCENT - 1)))
}

/// The share of each device's capacity within which the cleaner keeps the data of a pool.
pub fn fill_percent(view: &MetaState, pool: PoolId) -> u8 {
    let neighbors = view.pools.keys().filter(|other| is_enabled(view, **other) && view.share_devices(pool, **other));
    neighbors.filter_map(|pool| Limit::of(view, *pool)).map(|limit| limit.fill_percent).min().unwrap_or(100)
}

/// The limits of the pools that have volumes. The data of all pools on the same disks counts against each.
pub fn limits_in_use(view: &MetaState) -> impl Iterator<Item = (&Pool, Limit)> {
    let limits = view.pools.values().filter_map(|pool| Some((pool, Limit::of(view, pool.id)?)));
    limits.filter(|(pool, _)| view.volumes_in(pool.id).next().is_some())
}

/// The `lost` devices, without those for which a reserve was kept and whose needed data still fits on the remaining disks.
pub fn uncovered(view: &MetaState, known: &Known<'_>, lost: &BTreeSet<DeviceId>) -> BTreeSet<DeviceId> {
    let mut left = lost.clone();
    for (pool, limit) in limits_in_use(view) {
        if limit.fill_percent < 100 && limit.limit_bytes <= bytes_without(pool, &parts(view, known, pool), lost) {
            left.retain(|device| !view.is_eligible(pool.id, *device));
        }
    }
    left
}

/// The command that brings the recorded limits up to date, if they are not.
pub fn update(view: &MetaState, known: &Known<'_>) -> Option<Command> {
    let (mut usage, mut wanted, mut changes) = (None, BTreeSet::new(), Transaction::default());
    for pool in view.pools.values().filter(|pool| is_enabled(view, pool.id)) {
        let usage = usage.get_or_insert_with(|| Usage::of(view, known));
        let Some(limit) = Limit::next(view, known, usage, pool) else { continue };
        let name = pool.id.0.to_string();
        if Limit::of(view, pool.id) != Some(limit) {
            changes.put(view, None, &name, &limit);
        }
        wanted.insert(name);
    }
    for (name, _) in view.records::<Limit>(None).filter(|(name, _)| !wanted.contains(*name)) {
        changes.delete::<Limit>(view, None, name);
    }
    (!changes.is_empty()).then(|| changes.into())
}

#[cfg(test)]
mod tests;
