//! The status of moves and rebuilds: how far they are, and what they wait for.

use crate::survival::offline::{has_too_few_shards, is_away, names_of_away, names_of_nodes};
use xsan_api::{EngineStatus, MoveStatus};
use xsan_cluster::redundancy::{Condition, Known, lacks_nothing_at};
use xsan_cluster::report::{CarryReport, Facts};
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, NodeId};

/// What moves, from where, how far it is.
pub(super) fn move_statuses(facts: &Facts, known: &Known<'_>) -> Vec<MoveStatus> {
    let view = &facts.view;
    let mut found = Vec::new();
    let name_of = |node: NodeId| view.node(node).map_or_else(String::new, |node| node.name.to_string());
    for pool in view.pools.values() {
        let is_stuck = only_losses_are_left(facts, known, pool);
        for device in view.devices_to_empty(pool) {
            let node = view.devices.get(&device).map(|record| record.node);
            let of_it = |carry: &&CarryReport| carry.pool == pool.id && carry.device == device;
            let carry = facts.reports().flat_map(|report| &report.carries).find(of_it).cloned().unwrap_or_default();
            let is_away = is_away(facts, device);
            let ((done_bytes, total_bytes), rate) = match is_away {
                true => (rebuilt_bytes(facts, pool, device), rebuild_rate(facts, pool)),
                false => ((carry.done_bytes, carry.total_bytes), carry.rate()),
            };
            // One that is in keeps its other positions: the cluster still counts on it.
            let is_rebuilt = is_away && view.devices.get(&device).is_none_or(|record| record.state == DeviceState::Out);
            let silent = (is_away && !is_rebuilt).then(|| "the device is offline and is still needed".to_owned());
            let stuck = (is_away && is_stuck).then(|| "too few shards remain to rebuild the rest".to_owned());
            let no_room = new_place_is_full(facts, pool, device);
            let no_place =
                || new_place_is_away(facts, pool, device).or(no_room.clone()).filter(|_| is_away && rate == 0);
            let no_owner = || volume_without_owner(facts, known, pool).filter(|_| is_away && rate == 0);
            let waits_for = carry.waits_for.or(silent).or(stuck).or_else(no_place).or_else(no_owner);
            // What was brought quickly before says nothing of how long it waits.
            let rate = if waits_for.is_some() { 0 } else { rate };
            found.push(MoveStatus {
                pool: pool.name.to_string(),
                device: device.to_string(),
                node: node.map_or_else(String::new, name_of),
                done_bytes,
                total_bytes,
                rate,
                eta_seconds: total_bytes.saturating_sub(done_bytes).checked_div(rate),
                waits_for,
                lacks_room: no_room.is_some(),
                is_rebuilt,
                gives_way: is_away && repairing(facts, pool).any(|engine| engine.repair_gives_way),
            });
        }
    }
    // What is left when all shards have gone.
    let emptied = view.devices.values().filter(|device| device.state == DeviceState::Out && !view.is_placed(device.id));
    for device in emptied {
        found.extend(view.journals_on(device.id).map(|volume| MoveStatus {
            pool: view.pools.get(&volume.pool).map_or_else(String::new, |pool| pool.name.to_string()),
            device: device.id.to_string(),
            node: name_of(device.node),
            done_bytes: 0,
            total_bytes: 0,
            rate: 0,
            eta_seconds: None,
            waits_for: Some(format!("the device still holds the journal of volume {}", volume.name)),
            lacks_room: false,
            is_rebuilt: false,
            gives_way: false,
        }));
    }
    found
}

/// Why not all that a device held can be rebuilt now.
fn new_place_is_away(facts: &Facts, pool: &raft_meta::Pool, device: DeviceId) -> Option<String> {
    let mut places = facts.view.new_places_of(pool, device);
    places.retain(|place| is_away(facts, *place));
    (!places.is_empty()).then(|| format!("the destination is offline: {}", names_of_away(facts, &places).join(", ")))
}

/// The same because nobody rebuilds a volume before it is taken over.
fn volume_without_owner(facts: &Facts, known: &Known<'_>, pool: &raft_meta::Pool) -> Option<String> {
    let is_down = |volume: &raft_meta::Volume| {
        let server = facts.view.hosts.served.get(&volume.id).and_then(|served| facts.view.node(served.node));
        server.is_some_and(|node| node.state == raft_meta::NodeState::Down)
    };
    let volume = facts.view.volumes_in(pool.id).find(|volume| known.lost_its_server(volume) && is_down(volume))?;
    Some(format!("volume {} is waiting for failover", volume.name))
}

/// The same for want of room.
fn new_place_is_full(facts: &Facts, pool: &raft_meta::Pool, device: DeviceId) -> Option<String> {
    let places = facts.view.new_places_of(pool, device);
    let told = facts.reports().flat_map(|report| &report.devices).filter(|told| places.contains(&told.id));
    let full = told.filter(|told| told.is_full());
    let full = names_of_nodes(facts, &full.map(|told| told.id).collect());
    (!full.is_empty()).then(|| format!("the destination is full: {}", full.join(", ")))
}

/// Of the volumes of a pool that have an owner.
fn engines<'a>(facts: &'a Facts, pool: &'a raft_meta::Pool) -> impl Iterator<Item = &'a EngineStatus> {
    let is_own = |id| facts.view.volume(id).is_some_and(|volume| volume.pool == pool.id);
    facts.reports().flat_map(|report| &report.volumes).filter(move |(id, _)| is_own(**id)).map(|(_, told)| &told.engine)
}

fn repairing<'a>(facts: &'a Facts, pool: &'a raft_meta::Pool) -> impl Iterator<Item = &'a EngineStatus> {
    engines(facts, pool).filter(|engine| engine.segments_with_holes > 0)
}

/// Whether there is something to repair in a pool, and none of it can be.
fn only_losses_are_left(facts: &Facts, known: &Known<'_>, pool: &raft_meta::Pool) -> bool {
    let (lost, others): (Vec<_>, Vec<_>) =
        facts.view.volumes_in(pool.id).partition(|volume| has_too_few_shards(facts, known, volume));
    !lost.is_empty()
        && others.iter().all(|volume| matches!(known.condition(volume), Condition::Blank | Condition::Whole))
        && repairing(facts, pool).all(|engine| engine.segments_lost >= engine.segments_with_holes)
}

/// Bytes a second that are rebuilt for each device of a pool that is away: they go on side by side.
fn rebuild_rate(facts: &Facts, pool: &raft_meta::Pool) -> u64 {
    let devices = facts.view.devices_to_empty(pool).into_iter().filter(|device| is_away(facts, *device)).count();
    repairing(facts, pool).map(|engine| engine.repair_rate).sum::<u64>() / (pool.scheme.k() * devices.max(1)) as u64
}

/// How much the others have of what leaves a device that is away, and how much that is, about: data is spread evenly.
fn rebuilt_bytes(facts: &Facts, pool: &raft_meta::Pool, device: DeviceId) -> (u64, u64) {
    let mut known = Known::new(&facts.view, facts.reports());
    // What was found before its data got new places says nothing of those.
    known.since(pool.id, pool.map_epoch);
    let new_places = facts.view.new_places_of(pool, device);
    let places = pool.table.positions.iter().flatten().zip(pool.places().positions.iter().flatten());
    let positions = places.filter(|(from, to)| **from == Some(device) && from != to).count() as u64;
    let on_it = |all: u64| all.saturating_mul(positions).div_ceil(pool.table.positions.len().max(1) as u64);
    let of_volume = |volume: &raft_meta::Volume| {
        let total = on_it(known.space(volume).map_or(0, |space| space.stored_bytes)) / pool.scheme.k() as u64;
        // While devices are asked anew, what was found missing before still counts.
        let is_counted = |engine: &&EngineStatus| !engine.unchecked || engine.repair_rate > 0;
        let left = match facts.volume(volume.id).map(|told| &told.engine).filter(is_counted) {
            _ if lacks_nothing_at(&new_places, &known.condition(volume)) => 0,
            Some(engine) if engine.segments_with_holes > 0 => {
                let each = total.div_ceil(on_it(engine.segments as u64).max(1));
                each.saturating_mul(engine.segments_with_holes as u64).min(total)
            }
            _ => total,
        };
        (total - left, total)
    };
    facts.view.volumes_in(pool.id).map(of_volume).fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
}
