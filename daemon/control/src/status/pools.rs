//! The status of pools: their capacity, and how many more failures they survive.

use crate::health::Filling;
use crate::survival::Survival;
use crate::survival::offline::{has_too_few_shards, names_of_offline, needs_redundancy, offline_devices};
use raft_meta::Pool;
use std::collections::BTreeSet;
use xsan_api::text::counted;
use xsan_api::{PoolStatus, PoolUsage, VolumeInfo};
use xsan_cluster::budget::Fit;
use xsan_cluster::capacity::PoolCapacity;
use xsan_cluster::redundancy::{Known, most_of_a_group};
use xsan_cluster::report::{Facts, Growth};
use xsan_cluster::reservations::Reservations;
use xsan_cluster::reserve::{self, Limit, RebuildSpace, Usage};
use xsan_cluster::usage::without_overhead;
use xsan_types::DeviceId;

pub(super) fn growth(facts: &Facts, pool: &Pool) -> Option<Growth> {
    // A leader before this one may have measured for longer.
    facts.reports().filter_map(|report| report.growths.get(&pool.id)).max_by_key(|growth| growth.seconds).copied()
}

/// A pool is full if it refuses a write of this size.
const LARGE_WRITE_BYTES: u64 = 4 << 20;

/// Whether needed data certainly leaves no free space. The margin above the usable bytes may still admit small writes.
fn is_used_up(PoolCapacity { usable_bytes, budget, .. }: &PoolCapacity) -> bool {
    let refuses = budget.fit(LARGE_WRITE_BYTES.min(usable_bytes / 50)) == Fit::Full;
    *usable_bytes > 0 && (refuses || budget.least_bytes >= *usable_bytes)
}

/// Whether needed data has reached the limit, or new data fits into no placement group and cleaning is known not to help.
fn is_full(facts: &Facts, pool: &Pool, sizes: &PoolCapacity) -> bool {
    if is_used_up(sizes) {
        return true;
    }
    // During an outage, stand-ins may yet give way.
    let is_counted = sizes.all_answer
        && sizes.volumes.is_some()
        && sizes.budget.most_bytes - sizes.budget.least_bytes <= sizes.usable_bytes / 100;
    if sizes.free_bytes > 0 || !is_counted && !sizes.keeps_garbage {
        return false;
    }
    let full = facts.reports().flat_map(|report| &report.devices).filter(|device| device.is_full());
    let full: BTreeSet<DeviceId> = full.map(|device| device.id).collect();
    pool.places().positions.iter().all(|group| group.iter().flatten().any(|device| full.contains(device)))
}

/// The side effects of overwrites take at most this fraction of a pool.
const TEMPORARY_DIVISOR: u64 = 16;

/// What is taken of a pool, without the side effects of overwrites: journals, the cleaner's copies, and unevenly filled devices.
/// The allowance for them is bounded, so that devices that fill up for another reason are reported.
fn lasting_bytes(sizes: &PoolCapacity, needed_bytes: u64, garbage_bytes: u64) -> u64 {
    let unclassified = sizes.volumes.map_or(0, |space| space.unclassified_stored_bytes());
    let temporary = garbage_bytes.min(unclassified + sizes.usable_bytes / TEMPORARY_DIVISOR);
    sizes.taken_bytes().saturating_sub(temporary).max(needed_bytes.min(sizes.taken_bytes()))
}

pub(super) fn filling<'a>(facts: &Facts, pool: &'a Pool, sizes: &PoolCapacity, usage: &Usage) -> Filling<'a> {
    let (is_full, needed_bytes) = (is_full(facts, pool, sizes), usage.needed_bytes(pool));
    let is_known = usage.is_complete && sizes.all_answer && !is_full;
    let garbage_bytes = if is_known { usage.stored_bytes(pool).saturating_sub(needed_bytes) } else { 0 };
    let taken_bytes = lasting_bytes(sizes, needed_bytes, garbage_bytes);
    let limit = Limit::of(&facts.view, pool.id).filter(|_| !is_full);
    let taken_percent = taken_bytes.saturating_mul(100) / sizes.usable_bytes.max(1);
    let limit = limit.filter(|limit| limit.free_bytes == 0 || limit.percent(needed_bytes) > taken_percent);
    let (taken_bytes, usable_bytes) = limit
        .map_or((taken_bytes, sizes.usable_bytes), |limit| (needed_bytes.min(limit.limit_bytes), limit.limit_bytes));
    // A large write is refused a little below the limit.
    let mut served = facts.reports().flat_map(|report| &report.volumes);
    let is_refused = served
        .any(|(id, report)| report.is_refused && facts.view.volume(*id).is_some_and(|volume| volume.pool == pool.id));
    let is_used = facts.view.volumes_in(pool.id).next().is_some();
    Filling {
        pool: pool.name.as_str(),
        taken_bytes,
        usable_bytes,
        growth: growth(facts, pool),
        is_used,
        is_full: is_full || is_refused || limit.is_some_and(|limit| limit.free_bytes == 0),
        excludes_reserve: limit.is_some(),
        has_trash: facts.view.trashed().any(|(volume, _)| volume.pool == pool.id),
        keeps_garbage: sizes.keeps_garbage,
    }
}

fn pool_usage(pool: &Pool, sizes: &PoolCapacity, volumes: &[&VolumeInfo], trash_bytes: Option<u64>) -> PoolUsage {
    let volume_bytes = volumes.iter().map(|volume| volume.size).sum::<u64>();
    let filled_bytes = (sizes.usable_bytes / pool.scheme.k() as u64).saturating_mul(pool.scheme.width() as u64);
    PoolUsage {
        raw_bytes: Some(sizes.raw_bytes),
        reserved_bytes: Some(sizes.reserved_bytes),
        unusable_bytes: Some(sizes.raw_bytes.saturating_sub(sizes.reserved_bytes).saturating_sub(filled_bytes)),
        usable_bytes: Some(sizes.usable_bytes),
        // What clones share is there once.
        live_bytes: sizes.volumes.map(|space| space.live_bytes.saturating_sub(space.borrowed_bytes)),
        saved_bytes: sizes.volumes.map(|space| space.saved_bytes),
        garbage_bytes: sizes.volumes.map(|space| space.garbage_bytes()),
        snapshot_bytes: sizes.volumes.map(|space| space.held_bytes),
        cold_bytes: sizes.volumes.map(|space| space.cold_live_bytes),
        trash_bytes,
        free_bytes: sizes.all_answer.then_some(sizes.free_bytes),
        volume_bytes: Some(volume_bytes),
        committed_percent: volume_bytes.saturating_mul(100).checked_div(sizes.usable_bytes),
        ..PoolUsage::default()
    }
}

/// Adds the figures about the space for a rebuild.
fn with_rebuild_space(totals: PoolUsage, facts: &Facts, known: &Known<'_>, pool: &Pool, usage: &Usage) -> PoolUsage {
    if facts.view.data_pool(pool.id).is_some() {
        // Volumes do not report their index by pool.
        return PoolUsage { live_bytes: None, garbage_bytes: None, snapshot_bytes: None, ..totals };
    }
    let (space, limit) = (RebuildSpace::of(&facts.view, known, pool), Limit::of(&facts.view, pool.id));
    // A rebuild copies garbage too, and only a limit makes the cleaner remove it in time.
    let used = if limit.is_some() { usage.needed_bytes(pool) } else { usage.stored_bytes(pool) };
    let counted = space.filter(|_| usage.is_complete);
    // Guests are refused by the record, which lags behind the usage.
    let allowed = limit
        .map(|limit| if limit.free_bytes == 0 { 0 } else { without_overhead(limit.limit_bytes).saturating_sub(used) });
    PoolUsage {
        free_bytes: totals.free_bytes.map(|free| free.min(allowed.unwrap_or(u64::MAX))),
        rebuild_covers: space.map(|space| space.covers),
        rebuildable_bytes: space.map(|space| space.usable_bytes()),
        rebuildable_free_bytes: counted.map(|space| space.usable_bytes().saturating_sub(used)),
        rebuild_shortfall_bytes: counted.map(|space| used.saturating_sub(space.capacity_bytes)),
        limit_bytes: limit.map(|limit| limit.limit_bytes),
        ..totals
    }
}

pub(super) fn pool_statuses(
    facts: &Facts,
    known: &Known<'_>,
    survival: &Survival,
    volumes: &[VolumeInfo],
    trash: &[VolumeInfo],
    capacities: &[PoolCapacity],
    usage: &Usage,
) -> Vec<PoolStatus> {
    let view = &facts.view;
    let reservations = Reservations::of(view);
    let status = |(pool, sizes): (&Pool, &PoolCapacity)| {
        let (down, verdict) = (offline_devices(facts, pool), survival.pools.get(&pool.id).cloned().unwrap_or_default());
        let has_losses = view
            .volumes_in(pool.id)
            .any(|volume| has_too_few_shards(facts, known, volume) && needs_redundancy(view, known, volume));
        let waits_for = names_of_offline(facts, &verdict.waits_for);
        let names = names_of_offline(facts, &down);
        let own: Vec<&VolumeInfo> = volumes.iter().filter(|volume| volume.pool == pool.name.as_str()).collect();
        let with_leaving: Vec<&VolumeInfo> = volumes.iter().filter(|one| one.has_data_in(pool.name.as_str())).collect();
        let (classes, owner) = (view.classes_of(pool.id), view.data_pool(pool.id).and_then(|id| view.pools.get(&id)));
        let leaving = if owner.is_some() { 0 } else { with_leaving.len() - own.len() };
        let in_trash = trash.iter().filter(|volume| volume.pool == pool.name.as_str());
        let counted_trash = in_trash.clone().count();
        let with_trash: Vec<&VolumeInfo> = with_leaving.into_iter().chain(in_trash).collect();
        let trashed = view.trashed().map(|(volume, _)| volume).filter(|volume| volume.pool == pool.id);
        let trash_bytes = trashed.map(|volume| known.space(volume).map(|space| space.stored_bytes)).sum();
        let (state, fault) = pool_state(&names, &waits_for, &with_trash, leaving, counted_trash);
        PoolStatus {
            name: pool.name.as_str().to_owned(),
            scheme: pool.scheme,
            class: classes.data.map(|class| class.to_string()),
            journal_class: classes.journal.map(|class| class.to_string()),
            index_of: owner.map(|owner| owner.name.to_string()),
            placement_groups: pool.table.positions.len(),
            failure_domain: pool.failure_domain,
            zones: view.zones_of(pool.id).iter().map(ToString::to_string).collect(),
            tolerates: pool.scheme.tolerates(),
            worst_down: most_of_a_group(pool, &down),
            positions_down: pool.table.positions.iter().flatten().flatten().filter(|at| down.contains(at)).count(),
            positions: pool.table.positions.iter().flatten().count(),
            volumes: own.len(),
            survives: if has_losses { Some(0) } else { verdict.spare },
            quorum_survives: survival.quorum.spare(view, pool.failure_domain),
            state,
            fault,
            leaving_volumes: leaving,
            condition: None,
            away: names,
            needed_back: verdict.needed_back,
            on_full: view.on_full(pool.id),
            unprotected_writes: view.unprotected_writes(pool.id),
            encrypt: view.flag(raft_meta::options::Target::Pool(pool.id), raft_meta::options::POOL_ENCRYPT),
            policy: view.policies.of_pools.get(&pool.id).map(ToString::to_string),
            rebuild_after_seconds: view.rebuild_after(pool.id).map(|time| time.as_secs()),
            rebuild_priority: Some(super::moves::priority(view, pool.id)),
            rebuild_reserve: reserve::is_enabled(view, pool.id),
            space: PoolUsage {
                space_reservation_bytes: Some(reservations.bytes(pool.id)),
                reservation_shortfall_bytes: Some(reservations.shortfall_bytes(view, known, pool, sizes, usage)),
                ..with_rebuild_space(pool_usage(pool, sizes, &own, trash_bytes), facts, known, pool, usage)
            },
        }
    };
    view.pools.values().zip(capacities).map(status).collect()
}

/// [`PoolStatus::state`] and [`PoolStatus::fault`]. The former keeps its older words, because scripts compare them.
fn pool_state(
    down: &[String],
    waits_for: &[String],
    volumes: &[&VolumeInfo],
    leaving: usize,
    trashed: usize,
) -> (String, Option<String>) {
    let count = |state: &str| volumes.iter().filter(|volume| volume.redundancy == state).count();
    // The list of volumes omits the trash, so the totals would seem to disagree.
    let trash = if trashed > 0 { format!(" (including {trashed} in the trash)") } else { String::new() };
    let of_all = |some: usize, what: &str| format!("{some} of {} volumes{trash} {what}", volumes.len());
    let unconfirmed = volumes.iter().filter(|volume| volume.loss_unconfirmed).count();
    let (lost, down, waits_for) = (count("lost").saturating_sub(unconfirmed), down.join(", "), waits_for.join(", "));
    let fault = match (lost, count("damaged"), count("mending"), count("unchecked")) {
        (1.., ..) if unconfirmed > 0 => format!("{}, {unconfirmed} more possibly", of_all(lost, "lost")),
        (1.., ..) => of_all(lost, "lost"),
        _ if unconfirmed > 0 => of_all(unconfirmed, "possibly lost"),
        _ if !waits_for.is_empty() && !volumes.is_empty() => {
            return (format!("waits for {waits_for}"), Some(format!("waiting for {waits_for}")));
        }
        (_, some @ 1.., ..) => of_all(some, "damaged"),
        _ if !down.is_empty() => {
            return (format!("without {down}"), Some(format!("degraded (missing {down})")));
        }
        (_, _, 0, _) if count("lacking") > 0 => "degraded: a disk is full or has failed".to_owned(),
        (_, _, some @ 1.., _) => of_all(some, "degraded"),
        (.., some @ 1..) => of_all(some, "being checked"),
        _ if leaving > 0 => return (format!("whole; {} migrating to another pool", counted(leaving, "volume")), None),
        _ => return ("whole".to_owned(), None),
    };
    (fault.clone(), Some(fault))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(usable_bytes: u64, free_bytes: u64) -> PoolCapacity {
        PoolCapacity {
            raw_bytes: 0,
            reserved_bytes: 0,
            usable_bytes,
            free_bytes,
            keeps_garbage: false,
            all_answer: true,
            volumes: None,
            budget: <_>::default(),
            are_devices_full: false,
        }
    }

    /// The reported fill of a pool, from percentages of its usable space.
    fn fill(taken: u64, needed: u64, garbage: u64) -> u64 {
        lasting_bytes(&sizes(100, 100 - taken), needed, garbage)
    }

    #[test]
    fn a_pool_without_free_space_is_full_although_its_margin_admits_small_writes() {
        let is_full = |least: u64, most: u64| {
            let budget = xsan_cluster::budget::Budget {
                limit_bytes: 1010 << 30,
                least_bytes: least << 30,
                most_bytes: most << 30,
            };
            is_used_up(&PoolCapacity { budget, ..sizes(1000 << 30, 0) })
        };
        assert!(is_full(1000, 1000));
        assert!(!is_full(900, 1000), "a recount may find garbage");
    }

    #[test]
    fn overwrites_do_not_make_a_pool_nearly_full_and_do_not_hide_full_devices() {
        assert_eq!(fill(88, 83, 12), 83, "80 % live, and overwritten");
        assert_eq!(fill(95, 50, 20), 89, "the devices hold something else, or are filled unevenly");
        assert_eq!(fill(90, 50, 1), 89, "few overwrites explain little");
        assert_eq!(fill(90, 90, 5), 90);
    }
}
