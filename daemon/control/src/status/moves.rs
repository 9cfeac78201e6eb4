//! The status of moves and rebuilds: how far they are, what they wait for, and what unblocks them.

use crate::survival::Survival;
use crate::survival::offline::{
    has_too_few_shards, has_unreadable_rows, is_offline, names_of_nodes, names_of_offline, offline_among,
    offline_devices, opening_waits_for,
};
use lsm_block::volume::UNREADABLE_ROWS;
use raft_meta::options::{REBUILD_PRIORITY, Target};
use raft_meta::{Job, MetaState, Pool, Volume};
use std::collections::BTreeSet;
use xsan_api::{EngineStatus, HealthCode, MoveStatus, command};
use xsan_cluster::capacity::PoolCapacity;
use xsan_cluster::maps::node_name;
use xsan_cluster::redundancy::{Condition, Known, lacks_nothing_at};
use xsan_cluster::report::{BackfillReport, Facts};
use xsan_cluster::reserve::{Limit, Usage};
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, PoolId, format_bytes};

const ADD_SPACE: &str = "add a host, add a device to each full host (`xsan device add PATH`), or delete data";

/// The node of a device that was removed before the end of its rebuild.
const REMOVED: &str = "(removed)";

/// Why a move makes no progress.
struct Wait {
    reason: String,
    /// `None`: it ends by itself.
    remedy: Option<String>,
}

/// What the status of moves is computed from.
struct Moves<'a> {
    facts: &'a Facts,
    known: &'a Known<'a>,
    survival: &'a Survival,
}

/// The value of a pool's option `rebuild-priority`.
pub(super) fn priority(view: &MetaState, pool: PoolId) -> String {
    REBUILD_PRIORITY.definition().format(view.option(Target::Pool(pool), REBUILD_PRIORITY), view)
}

/// One status for each device that a pool is leaving, and for each journal that is left on an emptied device.
pub(super) fn move_statuses(facts: &Facts, known: &Known<'_>, survival: &Survival) -> Vec<MoveStatus> {
    let (view, moves) = (&facts.view, Moves { facts, known, survival });
    let mut found = Vec::new();
    for pool in view.pools.values() {
        found.extend(view.devices_to_empty(pool).into_iter().map(|device| moves.of_shards(pool, device)));
    }
    let emptied = view.devices.values().filter(|device| device.state == DeviceState::Out && !view.is_placed(device.id));
    for device in emptied {
        found.extend(view.journals_on(device.id).filter_map(|volume| moves.of_journal(volume, device.id)));
    }
    found
}

impl Moves<'_> {
    /// A status without progress.
    fn status(&self, pool: &Pool, device: DeviceId, wait: Option<Wait>) -> MoveStatus {
        let view = &self.facts.view;
        let (waits_for, remedy) = wait.map_or((None, None), |wait| (Some(wait.reason), wait.remedy));
        let is_throttled = self.facts.reports().any(|report| report.throttled_pools.contains(&pool.id));
        MoveStatus {
            pool: pool.name.to_string(),
            device: device.to_string(),
            node: view.devices.get(&device).map_or_else(|| REMOVED.into(), |record| node_name(view, record.node)),
            gives_way: is_throttled && waits_for.is_none() && !view.prefers_redundancy(pool.id),
            priority: Some(priority(view, pool.id)),
            waits_for,
            remedy,
            ..MoveStatus::default()
        }
    }

    fn of_shards(&self, pool: &Pool, device: DeviceId) -> MoveStatus {
        let (facts, view) = (self.facts, &self.facts.view);
        let of_it = |backfill: &&BackfillReport| backfill.pool == pool.id && backfill.device == device;
        let backfill = facts.reports().flat_map(|report| &report.backfills).find(of_it).cloned().unwrap_or_default();
        let is_offline = is_offline(facts, device);
        let ((done_bytes, total_bytes), rate) = match is_offline {
            // Volumes do not report their index by pool.
            true if view.data_pool(pool.id).is_some() => ((0, 0), 0),
            true => (rebuilt_bytes(facts, pool, device), rebuild_rate(facts, pool)),
            false => ((backfill.done_bytes, backfill.total_bytes), backfill.rate()),
        };
        let left_bytes = total_bytes.saturating_sub(done_bytes);
        // A device that is in keeps its other positions: the cluster still depends on it.
        let is_rebuilt = is_offline && view.devices.get(&device).is_none_or(|record| record.state == DeviceState::Out);
        let full = self.full_destination(pool, device, left_bytes);
        let lacks_room = full.is_some();
        // Other volumes are rebuilt meanwhile, but the end cannot be predicted.
        let blocker = is_rebuilt.then(|| self.blocking_volume(pool, device)).flatten();
        let has_end = blocker.is_none();
        let slowest_target = backfill.eta_seconds.filter(|_| !is_offline).unwrap_or(0);
        let wait = match (is_offline, is_rebuilt) {
            (false, _) => self.of_backfill(pool, backfill, full),
            (true, false) => {
                let reason = "the device is offline and is still needed".to_owned();
                Some(Wait { reason, remedy: self.bring_back(&[device].into()) })
            }
            (true, true) => {
                let wait = self.only_losses(pool).or_else(|| self.offline_destination(pool, device, left_bytes));
                wait.or(full).or(blocker.filter(|_| rate == 0))
            }
        };
        let runs = wait.is_none();
        let rate = if runs { rate } else { 0 };
        MoveStatus {
            done_bytes,
            total_bytes,
            rate,
            eta_seconds: left_bytes.checked_div(rate).filter(|_| has_end).map(|seconds| seconds.max(slowest_target)),
            lacks_room,
            is_rebuilt,
            ..self.status(pool, device, wait)
        }
    }

    /// Only an owner moves a journal, and only to as many devices that are online and have free space.
    fn of_journal(&self, volume: &Volume, device: DeviceId) -> Option<MoveStatus> {
        let pool = self.facts.view.pools.get(&volume.pool)?;
        let has_full_device = || !self.full(&pool.places().devices()).is_empty();
        let remedy = self.remedy_for(volume).or_else(|| self.bring_back(&offline_devices(self.facts, pool)));
        let remedy = remedy.or_else(|| has_full_device().then(|| ADD_SPACE.to_owned()));
        let reason = format!("the device still holds the journal of volume {}", volume.name);
        Some(self.status(pool, device, Some(Wait { reason, remedy })))
    }

    /// Adds a remedy to the reason that the device's node gives.
    fn of_backfill(&self, pool: &Pool, backfill: BackfillReport, full: Option<Wait>) -> Option<Wait> {
        let reason = backfill.waits_for?;
        if self.facts.view.is_paused(Job::Moves) {
            return Some(Wait { reason, remedy: Some("run `xsan job resume moves`".to_owned()) });
        }
        if backfill.open_volumes.is_empty() && full.is_some() {
            return full;
        }
        let mut unsealed = backfill.open_volumes.iter().filter_map(|id| self.facts.view.volume(*id));
        let remedy = unsealed.find_map(|volume| self.remedy_for(volume));
        let mut offline = offline_devices(self.facts, pool);
        offline.remove(&backfill.device);
        Some(Wait { reason, remedy: remedy.or_else(|| self.bring_back(&offline)) })
    }

    /// What lets a volume leave a device. Nobody moves the open rows or the journal of a lost volume that does not open, and a
    /// salvage still reads them.
    fn remedy_for(&self, volume: &Volume) -> Option<String> {
        let name = &volume.name;
        if !self.known.is_lost(volume) || self.known.is_served(volume) {
            return self.obstacle(volume)?.remedy;
        }
        let (restore, delete) = (command!("volume restore {}", name), command!("volume delete {} --now", name));
        let salvage = command!("volume salvage {} {}-salvaged", name, name);
        let steps = match self.facts.view.is_trashed(volume.id) {
            true => format!("restore it (`{restore}`), then salvage and delete it"),
            false => format!("copy its data with `{salvage}`, check the copy, then run `{delete}`"),
        };
        Some(format!("volume {name} is lost; if it does not open, {steps}"))
    }

    /// `None` if none of the `devices` can return.
    fn bring_back(&self, devices: &BTreeSet<DeviceId>) -> Option<String> {
        let devices: &BTreeSet<_> = &devices.iter().copied().filter(|id| !self.facts.view.is_given_up(*id)).collect();
        let code = |device: &DeviceId| match (self.facts.is_missing(*device), self.facts.has_failed(*device)) {
            (true, _) => HealthCode::DEVICE_MISSING.as_str(),
            (_, true) => HealthCode::DEVICE_FAILED.as_str(),
            _ => HealthCode::NODE_DOWN.as_str(),
        };
        let codes = Vec::from_iter(BTreeSet::from_iter(devices.iter().map(code))).join(" and ");
        let names = names_of_offline(self.facts, devices).join(", ");
        (!devices.is_empty())
            .then(|| format!("bring {names} back online; if that is not possible, follow the advice for {codes}"))
    }

    fn offline_destination(&self, pool: &Pool, device: DeviceId, left_bytes: u64) -> Option<Wait> {
        let places = &self.facts.view.new_places_of(pool, device) & &offline_devices(self.facts, pool);
        // A destination that was given up is replaced by the next plan, or else stays empty.
        let remedy = self.bring_back(&places)?;
        let (names, unconfirmed) = (names_of_offline(self.facts, &places).join(", "), " (it must confirm its shards)");
        let reason = format!("the destination is offline: {names}{}", if left_bytes == 0 { unconfirmed } else { "" });
        Some(Wait { reason, remedy: Some(remedy) })
    }

    fn full(&self, devices: &BTreeSet<DeviceId>) -> BTreeSet<DeviceId> {
        devices.iter().copied().filter(|id| self.known.device(*id).is_some_and(|report| report.is_full())).collect()
    }

    /// Assumes that all `left_bytes` go to full devices: when the move stops, the others have received their share.
    fn full_destination(&self, pool: &Pool, device: DeviceId, left_bytes: u64) -> Option<Wait> {
        let full = names_of_nodes(self.facts, &self.full(&self.facts.view.new_places_of(pool, device)));
        if full.is_empty() {
            return None;
        }
        let awaits_cleaning = self.fits_without_garbage(pool);
        let missing = match left_bytes {
            _ if awaits_cleaning => " (the data fits once garbage is cleaned)".to_owned(),
            0 => String::new(),
            bytes => format!(" (about {} more is needed)", format_bytes(bytes)),
        };
        let reason = format!("the destination is full: {}{missing}", full.join(", "));
        let remedy = match is_offline(self.facts, device) && !self.facts.view.is_given_up(device) {
            true => {
                format!("bring {} back online, {ADD_SPACE}", names_of_offline(self.facts, &[device].into()).concat())
            }
            false => ADD_SPACE.to_owned(),
        };
        let first = if awaits_cleaning { "wait for cleaning; if no progress is made, " } else { "" };
        Some(Wait { reason, remedy: Some(format!("{first}{remedy}")) })
    }

    /// With a rebuild reserve, a rebuild starts before the garbage is freed (docs/design/space.md#the-rebuild-reserve).
    fn fits_without_garbage(&self, pool: &Pool) -> bool {
        let (view, known) = (&self.facts.view, self.known);
        Limit::of(view, pool.id).is_some() && {
            let usage = Usage::of(view, known);
            usage.is_complete && usage.needed_bytes(pool) <= PoolCapacity::of(view, known, pool).budget.limit_bytes
        }
    }

    /// A rebuild that only has lost segments left waits for devices that may still hold them.
    fn only_losses(&self, pool: &Pool) -> Option<Wait> {
        only_losses_are_left(self.facts, self.known, pool).then(|| {
            let reason = "too few shards remain to rebuild the rest".to_owned();
            Wait { reason, remedy: self.bring_back(&offline_devices(self.facts, pool)) }
        })
    }

    /// A rebuild ends only when every volume has been checked, however few bytes are left.
    fn blocking_volume(&self, pool: &Pool, device: DeviceId) -> Option<Wait> {
        let (view, known) = (&self.facts.view, self.known);
        let places = view.new_places_of(pool, device);
        let is_done = |volume: &Volume| {
            lacks_nothing_at(&places, &known.condition(volume))
                || view.is_given_up(device) && known.is_beyond_repair(volume)
        };
        let waits = view.volumes_in(pool.id).filter(|volume| !is_done(volume)).filter_map(|it| self.obstacle(it));
        waits.min_by_key(|wait| wait.remedy.is_none())
    }

    /// Why no owner can repair a volume, seal its rows or move its journal.
    fn obstacle(&self, volume: &Volume) -> Option<Wait> {
        let (facts, view, name) = (self.facts, &self.facts.view, &volume.name);
        let wait = |reason, remedy| Some(Wait { reason, remedy });
        if view.is_held(volume.id) {
            let restore = format!("it is in the trash: run `{}`, and ", command!("volume restore {}", name));
            let first = if view.is_trashed(volume.id) { restore.as_str() } else { "" };
            let remedy = format!("{first}follow the advice for VOLUME_SUSPECT");
            return wait(format!("a cluster recovery keeps volume {name} closed"), Some(remedy));
        }
        if let Some(needed) = self.survival.needed_by(volume.id) {
            let names = names_of_offline(facts, needed).join(", ");
            return wait(format!("volume {name} needs {names}"), self.bring_back(needed));
        }
        if has_unreadable_rows(facts, volume.id) {
            return wait(
                format!("volume {name}: {UNREADABLE_ROWS}"),
                Some("follow the advice for VOLUME_WAITS".to_owned()),
            );
        }
        if self.known.is_served(volume) {
            return None;
        }
        let delay = opening_waits_for(facts, volume.id).cloned();
        let fault = || match self.known.condition(volume) {
            Condition::Closed(fault) if !fault.is_lost => Some(fault.why),
            _ => None,
        };
        if let Some(why) = delay.or_else(fault) {
            let offline = offline_among(facts, view.pools_of(volume));
            let remedy = self.bring_back(&offline).unwrap_or_else(|| "follow the advice for VOLUME_WAITS".to_owned());
            return wait(format!("volume {name} cannot be opened: {why}"), Some(remedy));
        }
        let server = view.node(view.hosts.served.get(&volume.id)?.node)?;
        let needs_failover = self.known.lost_its_server(volume) && server.state == raft_meta::NodeState::Down;
        wait(format!("volume {name} is waiting for failover"), None).filter(|_| needs_failover)
    }
}

/// The engines of a pool's volumes that have degraded segments.
fn repairing<'a>(facts: &'a Facts, pool: &'a Pool) -> impl Iterator<Item = &'a EngineStatus> {
    let is_own = |id| facts.view.volume(id).is_some_and(|volume| volume.pool == pool.id);
    let served = facts.reports().flat_map(|report| &report.volumes).filter(move |(id, _)| is_own(**id));
    served.map(|(_, reported)| &reported.engine).filter(|engine| engine.segments_with_holes > 0)
}

/// Whether there is something to repair in a pool, and none of it can be.
fn only_losses_are_left(facts: &Facts, known: &Known<'_>, pool: &Pool) -> bool {
    let (lost, others): (Vec<_>, Vec<_>) =
        facts.view.volumes_in(pool.id).partition(|volume| has_too_few_shards(facts, known, volume));
    !lost.is_empty()
        && others.iter().all(|volume| matches!(known.condition(volume), Condition::Blank | Condition::Whole))
        && repairing(facts, pool).all(|engine| engine.segments_lost >= engine.segments_with_holes)
}

/// Bytes a second that are rebuilt for each device of a pool that is offline: they go on side by side.
fn rebuild_rate(facts: &Facts, pool: &Pool) -> u64 {
    let devices = facts.view.devices_to_empty(pool).into_iter().filter(|device| is_offline(facts, *device)).count();
    repairing(facts, pool).map(|engine| engine.repair_rate).sum::<u64>() / (pool.scheme.k() * devices.max(1)) as u64
}

/// How much the others have of what leaves a device that is offline, and how much that is, about: data is spread evenly.
fn rebuilt_bytes(facts: &Facts, pool: &Pool, device: DeviceId) -> (u64, u64) {
    let mut known = Known::new(&facts.view, facts.reports());
    // What was found before its data got new places says nothing of those.
    known.since(pool.id, pool.map_epoch);
    let new_places = facts.view.new_places_of(pool, device);
    let places = pool.table.positions.iter().flatten().zip(pool.places().positions.iter().flatten());
    let positions = places.filter(|(from, to)| **from == Some(device) && from != to).count() as u64;
    let on_it = |all: u64| all.saturating_mul(positions).div_ceil(pool.table.positions.len().max(1) as u64);
    // An owner counts the segments that lack any shard, so all offline devices progress together.
    let (offline, groups) = (offline_devices(facts, pool), &pool.table.positions);
    let is_offline = |holder: &DeviceId| *holder == device || offline.contains(holder);
    let degraded_groups = groups.iter().filter(|group| group.iter().flatten().any(is_offline)).count();
    let of_volume = |volume: &Volume| {
        let total = on_it(known.space(volume).map_or(0, |space| space.stored_bytes)) / pool.scheme.k() as u64;
        // While devices are asked anew, what was found missing before still counts.
        let is_checked = |engine: &EngineStatus| engine.checked_epoch >= pool.map_epoch.0;
        let is_counted = |engine: &&EngineStatus| !engine.unchecked || engine.repair_rate > 0 || is_checked(engine);
        let left = match facts.volume(volume.id).map(|reported| &reported.engine).filter(is_counted) {
            _ if lacks_nothing_at(&new_places, &known.condition(volume)) => 0,
            Some(engine) if engine.segments_with_holes > 0 => {
                let degraded = engine.segments.saturating_mul(degraded_groups).div_ceil(groups.len().max(1));
                let each = total.div_ceil(degraded.max(1) as u64);
                each.saturating_mul(engine.segments_with_holes as u64).min(total)
            }
            Some(engine) if is_checked(engine) => 0,
            _ => total,
        };
        (total - left, total)
    };
    facts.view.volumes_in(pool.id).map(of_volume).fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
}

#[cfg(test)]
mod tests;
