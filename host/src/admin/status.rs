//! The truth about a cluster, computed from its parts when asked; nothing here is echoed from what was believed before.

use super::api::{
    AddressInfo, ClusterStatus, DeviceInfo, DeviceIo, EngineStatus, MoveStatus, NodeStatus, PoolRoom, PoolStatus,
    ProcessCounters, VolumeInfo,
};
use super::homes::pool_move;
use super::jobs;
use super::problems::{self, Filling, Seen};
use super::snapshots::SetSchedule;
use crate::moves::carry::CarryReport;
use crate::moves::lacks_nothing_at;
use crate::repair::absence;
use crate::repair::condition::{Condition, Fault, Known};
use crate::repair::what_if::{lacking, most_of_a_group};
use crate::report::{DeviceReport, NodeFacts, is_full};
use crate::serving::addresses::NBD_PORT;
use crate::serving::export::KeptOut;
use crate::serving::schedule::late_by;
use crate::storage::room::Room;
use crate::{Cluster, Facts};
use raft_meta::{Job, Schedule};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, NodeId};

/// Looks at everything.
pub async fn cluster_status(cluster: &dyn Cluster, nbd: &[String]) -> ClusterStatus {
    let facts = cluster.facts().await;
    let view = &facts.view;
    let known = Known::new(view, facts.reports());
    let mut nodes: Vec<NodeStatus> = facts.nodes.iter().map(|node| node_status(&facts, node)).collect();
    tell_rebuilds(&facts, &mut nodes);
    let volumes = volume_infos(&facts, &known, cluster.env().wall_millis());
    let rooms: Vec<Room> = view.pools.values().map(|pool| Room::of(view, &known, pool)).collect();
    let pools = pool_statuses(&facts, &known, &volumes, &rooms);
    let filling: Vec<Filling<'_>> =
        view.pools.values().zip(&rooms).map(|(pool, room)| filling(&facts, pool, room)).collect();
    let moves = move_statuses(&facts, &known);
    let paused: Vec<Job> = [Job::Moves, Job::Scrub].into_iter().filter(|job| facts.view.is_paused(*job)).collect();
    let kept_out: Vec<(&str, &KeptOut)> = facts
        .reports()
        .flat_map(|report| &report.kept_out)
        .filter_map(|kept_out| Some((view.volume(kept_out.volume)?.name.as_str(), kept_out)))
        .collect();
    let tiers = super::tiers::infos(&facts);
    let problems = problems::all(&Seen {
        nodes: &nodes,
        pools: &pools,
        filling: &filling,
        volumes: &volumes,
        moves: &moves,
        paused: &paused,
        tiers: &tiers,
        kept_out: &kept_out,
        reservable: super::policies::Reservable::of(view),
        metadata_answers: facts.metadata_answers,
        now_millis: cluster.env().wall_millis(),
    });
    let has = |severity: &str| problems.iter().any(|problem| problem.severity == severity);
    let health = match (has("error"), has("warning"), problems.is_empty()) {
        (true, ..) => "stalled",
        (_, true, _) => "degraded",
        (.., false) => "settling",
        (.., true) => "ok",
    };
    ClusterStatus {
        health: health.to_owned(),
        reasons: problems.iter().map(|problem| problem.message.clone()).collect(),
        problems,
        cluster: view.cluster.to_string(),
        single_host: view.single_host,
        epoch: view.epoch.0,
        io_backend: facts.io_backend.to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        nbd: nbd.to_vec(),
        counters: counters(&facts),
        jobs: jobs::all(&moves, &nodes, &volumes, &tiers, |job| view.is_paused(job)),
        moves,
        nodes,
        pools,
        volumes,
    }
}

fn node_status(facts: &Facts, node: &NodeFacts) -> NodeStatus {
    let record = facts.view.nodes.get(&node.id);
    let told: &[DeviceReport] = node.report.as_ref().map_or(&[], |report| &report.devices);
    let mut devices: Vec<DeviceInfo> = told
        .iter()
        .map(|device| DeviceInfo {
            id: device.id.to_string(),
            capacity: device.capacity,
            used: device.used,
            failed: device.failed,
            lacks_room: device.lacks_room,
            missing: false,
            state: device_state(facts, device.id),
            io: device.io,
        })
        .collect();
    let untold = facts.view.devices_of(node.id).filter(|device| !told.iter().any(|known| known.id == device.id));
    devices.extend(untold.map(|device| DeviceInfo {
        id: device.id.to_string(),
        capacity: device.capacity,
        used: 0,
        failed: false,
        lacks_room: false,
        missing: facts.is_missing(device.id),
        state: device_state(facts, device.id),
        io: DeviceIo::default(),
    }));
    let sum = |field: fn(&DeviceReport) -> u64| node.report.iter().flat_map(|report| &report.devices).map(field).sum();
    NodeStatus {
        name: record.map_or_else(|| node.id.to_string(), |record| record.name.to_string()),
        id: node.id.0,
        state: node.state.to_string(),
        since_millis: node.since_millis,
        reason: node.reason.clone(),
        answers: node.report.is_some(),
        host: record.map_or_else(String::new, |record| record.host.to_string()),
        address: node.address.clone(),
        metadata: node.metadata,
        device: devices.first().map_or_else(String::new, |device| device.id.clone()),
        capacity: sum(|device| device.capacity),
        used: sum(|device| device.used),
        shards: sum(|device| device.shards),
        members: sum(|device| device.members),
        failed: devices.iter().any(|device| device.failed),
        unopened: node.report.as_ref().map_or_else(Vec::new, |report| report.unopened.clone()),
        rebuild: None,
        scrub: node.report.as_ref().and_then(|report| report.scrub.clone()),
        maintenance_seconds: facts.view.maintenance(node.id).map(|time| time.as_secs()),
        devices,
    }
}

/// What becomes of data that is away.
fn tell_rebuilds(facts: &Facts, nodes: &mut [NodeStatus]) {
    let mut away: BTreeMap<DeviceId, Duration> = BTreeMap::new();
    for (&device, &seconds) in facts.reports().flat_map(|report| &report.away) {
        let told = away.entry(device).or_default();
        *told = Duration::from_secs(seconds).max(*told);
    }
    let prospect = absence::prospect(&facts.view, &facts.reports().collect::<Vec<_>>(), &away);
    for (node, told) in facts.nodes.iter().zip(nodes) {
        let devices: Vec<DeviceId> = facts.view.devices_of(node.id).map(|device| device.id).collect();
        told.rebuild = absence::rebuild(&facts.view, &away, &prospect, &devices);
    }
}

fn device_state(facts: &Facts, id: DeviceId) -> String {
    match facts.view.devices.get(&id).map(|device| device.state) {
        Some(DeviceState::In) => "in",
        Some(DeviceState::Out) if facts.view.is_in_use(id) => "leaving",
        Some(DeviceState::Out) | None => "empty",
    }
    .to_owned()
}

/// What moves, from where, how far it is.
fn move_statuses(facts: &Facts, known: &Known<'_>) -> Vec<MoveStatus> {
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
            let stuck = (is_away && is_stuck).then(|| "too little is left of the rest".to_owned());
            let no_place = || new_place_is_away(facts, pool, device).filter(|_| is_away && rate == 0);
            let waits_for = carry.waits_for.or(stuck).or_else(no_place);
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
                is_rebuilt: is_away,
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
            waits_for: Some(format!("the journal of volume {} is still there", volume.name)),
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
    (!places.is_empty())
        .then(|| format!("a part is to go where nobody answers: {}", names_of_away(facts, &places).join(", ")))
}

/// Of the volumes of a pool that have an owner.
fn engines<'a>(facts: &'a Facts, pool: &'a raft_meta::Pool) -> impl Iterator<Item = &'a EngineStatus> {
    let is_own = |id| facts.view.volume(id).is_some_and(|volume| volume.pool == pool.id);
    facts.reports().flat_map(|report| &report.volumes).filter(move |(id, _)| is_own(**id)).map(|(_, told)| &told.engine)
}

fn repairing<'a>(facts: &'a Facts, pool: &'a raft_meta::Pool) -> impl Iterator<Item = &'a EngineStatus> {
    engines(facts, pool).filter(|engine| engine.segments_with_holes > 0)
}

/// Whether a volume has lost so many shards that repair cannot help. (A loss in a bucket leaves no position missing.)
fn has_too_few_shards(facts: &Facts, known: &Known<'_>, volume: &raft_meta::Volume) -> bool {
    let has_cold = known.space(volume).is_some_and(|space| space.cold_bytes > 0);
    known.is_lost(volume) && facts.volume(volume.id).map_or(!has_cold, |told| told.engine.segments_with_holes > 0)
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

/// Whether nobody can carry what a device holds.
fn is_away(facts: &Facts, device: DeviceId) -> bool {
    let node = facts.view.devices.get(&device).map(|record| record.node);
    facts.is_missing(device) || facts.nodes.iter().any(|facts| Some(facts.id) == node && facts.report.is_none())
}

/// How much the others have of what a device held of a pool, and how much that is, about: data is spread evenly.
fn rebuilt_bytes(facts: &Facts, pool: &raft_meta::Pool, device: DeviceId) -> (u64, u64) {
    let mut known = Known::new(&facts.view, facts.reports());
    // What was found before its data got new places says nothing of those.
    known.since(pool.id, pool.map_epoch);
    let new_places = facts.view.new_places_of(pool, device);
    let positions = pool.table.positions.iter().flatten().filter(|at| **at == Some(device)).count() as u64;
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

fn filling<'a>(facts: &Facts, pool: &'a raft_meta::Pool, room: &Room) -> Filling<'a> {
    // A leader before this one may have measured for longer.
    let growth = facts.reports().filter_map(|report| report.growths.get(&pool.id)).max_by_key(|growth| growth.seconds);
    let (taken_bytes, usable_bytes) = (room.taken_bytes(), room.usable_bytes);
    let is_used = facts.view.volumes_in(pool.id).next().is_some();
    Filling {
        pool: pool.name.as_str(),
        taken_bytes,
        usable_bytes,
        growth: growth.copied(),
        is_used,
        has_trash: facts.view.trashed().any(|(volume, _)| volume.pool == pool.id),
        keeps_garbage: room.keeps_garbage,
    }
}

fn pool_room(room: &Room, volumes: &[&VolumeInfo], trash_bytes: Option<u64>) -> PoolRoom {
    let volume_bytes = volumes.iter().map(|volume| volume.size).sum::<u64>();
    PoolRoom {
        raw_bytes: Some(room.raw_bytes),
        reserved_bytes: Some(room.reserved_bytes),
        usable_bytes: Some(room.usable_bytes),
        // What clones share is there once.
        live_bytes: room.volumes.map(|space| space.live_bytes.saturating_sub(space.borrowed_bytes)),
        saved_bytes: room.volumes.map(|space| space.saved_bytes),
        garbage_bytes: room.volumes.map(|space| space.garbage_bytes()),
        snapshot_bytes: room.volumes.map(|space| space.held_bytes),
        cold_bytes: room.volumes.map(|space| space.cold_live_bytes),
        trash_bytes,
        free_bytes: room.all_answer.then_some(room.free_bytes),
        volume_bytes: Some(volume_bytes),
        committed_percent: volume_bytes.saturating_mul(100).checked_div(room.usable_bytes),
    }
}

fn pool_statuses(facts: &Facts, known: &Known<'_>, volumes: &[VolumeInfo], rooms: &[Room]) -> Vec<PoolStatus> {
    let view = &facts.view;
    let status = |(pool, room): (&raft_meta::Pool, &Room)| {
        let Away { devices: away, needed } = Away::of(facts, pool);
        let names = names_of_away(facts, &away);
        let own: Vec<&VolumeInfo> = volumes.iter().filter(|volume| volume.pool == pool.name.as_str()).collect();
        let with_leaving: Vec<&VolumeInfo> = volumes.iter().filter(|one| one.has_data_in(pool.name.as_str())).collect();
        let trashed = view.trashed().map(|(volume, _)| volume).filter(|volume| volume.pool == pool.id);
        let trash_bytes = trashed.map(|volume| known.space(volume).map(|space| space.stored_bytes)).sum();
        PoolStatus {
            name: pool.name.as_str().to_owned(),
            scheme: pool.scheme,
            placement_groups: pool.table.positions.len(),
            failure_domain: pool.failure_domain,
            tolerates: pool.scheme.tolerates(),
            worst_down: most_of_a_group(pool, &away),
            positions_down: pool.table.positions.iter().flatten().flatten().filter(|at| away.contains(at)).count(),
            positions: pool.table.positions.iter().flatten().count(),
            volumes: own.len(),
            survives: survives(facts, known, pool, &away),
            state: pool_state(&names, needed > 0, &with_leaving, with_leaving.len() - own.len()),
            away: names,
            needed_back: needed,
            on_full: view.on_full(pool.id),
            policy: view.policies.of_pools.get(&pool.id).map(ToString::to_string),
            rebuild_after_seconds: view.rebuild_after(pool.id).map(|time| time.as_secs()),
            room: pool_room(room, &own, trash_bytes),
        }
    };
    view.pools.values().zip(rooms).map(status).collect()
}

/// How many more failure domains a pool may lose, if that is known.
fn survives(facts: &Facts, known: &Known<'_>, pool: &raft_meta::Pool, away: &BTreeSet<DeviceId>) -> Option<usize> {
    let view = &facts.view;
    if view.volumes_in(pool.id).any(|volume| has_too_few_shards(facts, known, volume)) {
        return Some(0);
    }
    let without = |devices: &BTreeSet<DeviceId>| pool.scheme.tolerates().saturating_sub(most_of_a_group(pool, devices));
    // Who lacks anything counts as lost until it has it.
    let lacking = lacking(known, view.volumes_in(pool.id), away);
    // Devices that a rebuild fills lack those parts. It is not known whether they lack others, too.
    let filled: BTreeSet<DeviceId> = away.iter().flat_map(|device| view.new_places_of(pool, *device)).collect();
    let damaged = view.volumes_in(pool.id).flat_map(|volume| known.damaged(volume));
    let sure = lacking.difference(&filled).chain(away).copied().chain(damaged).collect();
    let (least, most) = (without(&lacking), without(&sure));
    let mut named = view.volumes_in(pool.id).filter(|volume| !view.is_trashed(volume.id));
    let is_checked = named.all(|volume| known.condition(volume) != Condition::Unchecked);
    (most == 0 || is_checked && least == most).then_some(least)
}

/// How a pool is, for people.
fn pool_state(away: &[String], is_stalled: bool, volumes: &[&VolumeInfo], leaving: usize) -> String {
    let count = |state: &str| volumes.iter().filter(|volume| volume.redundancy == state).count();
    let of_all = |some: usize, what: &str| format!("{some} of {} volumes {what}", volumes.len());
    match (count("lost"), away, count("mending"), count("unchecked")) {
        (lost @ 1.., ..) => of_all(lost, "lost"),
        _ if is_stalled && !volumes.is_empty() => format!("waits for {}", away.join(", ")),
        _ if count("damaged") > 0 => of_all(count("damaged"), "damaged"),
        (_, [_, ..], ..) => format!("without {}", away.join(", ")),
        (_, _, 0, _) if count("lacking") > 0 => "a disk is full, or failed".to_owned(),
        (_, _, some @ 1.., _) => of_all(some, "being mended"),
        (_, _, _, some @ 1..) => of_all(some, "being checked"),
        _ if leaving > 0 => format!("whole; {leaving} volume(s) move out"),
        _ => "whole".to_owned(),
    }
}

/// The URI of a volume on a unix socket.
#[must_use]
pub fn unix_uri(name: &str, socket: &std::path::Path) -> String {
    format!("nbd+unix:///{name}?socket={}", socket.display())
}

/// What is away of a pool, or of all that a volume has data in.
#[derive(Default)]
struct Away {
    /// Devices that have a position, and that nobody can read.
    devices: BTreeSet<DeviceId>,
    /// So many of them must return before every request is answered.
    needed: usize,
}

impl Away {
    fn of(facts: &Facts, pool: &raft_meta::Pool) -> Self {
        let all = facts.view.devices.keys().copied();
        let devices: BTreeSet<_> = all.filter(|device| is_away(facts, *device) && pool.table.holds(*device)).collect();
        let tolerates = pool.scheme.tolerates();
        let needed_by = |group: &Vec<Option<DeviceId>>| {
            let away = || group.iter().flatten().filter(|device| devices.contains(device));
            // If too many were given up, the data is lost: no request waits for it.
            let is_lost = away().filter(|device| facts.view.is_given_up(**device)).count() > tolerates;
            if is_lost { 0 } else { away().count().saturating_sub(tolerates) }
        };
        Self { needed: pool.table.positions.iter().map(needed_by).max().unwrap_or(0), devices }
    }

    fn and(self, other: &Self) -> Self {
        Self { devices: &self.devices | &other.devices, needed: self.needed.max(other.needed) }
    }
}

/// A volume's redundancy in a word, and the devices that lack parts of it.
fn redundancy(
    condition: &Condition,
    away: Away,
    damaged: BTreeSet<DeviceId>,
    takes_parts: impl Fn(DeviceId) -> bool,
) -> (&'static str, BTreeSet<DeviceId>) {
    // Until its owner has asked who lacks the parts, they are taken for those of the devices that are away.
    let is_mending = |lacks: &BTreeSet<DeviceId>| match lacks.is_empty() {
        true => away.devices.is_empty(),
        false => lacks.iter().copied().any(takes_parts),
    };
    match condition {
        Condition::Blank => ("empty", BTreeSet::new()),
        Condition::Closed(fault) if fault.is_lost => ("lost", BTreeSet::new()),
        _ if away.needed > 0 => ("waiting", away.devices),
        Condition::Closed(_) => ("waiting", BTreeSet::new()),
        _ if !damaged.is_empty() => ("damaged", damaged),
        Condition::Unchecked => ("unchecked", BTreeSet::new()),
        Condition::Whole if away.devices.is_empty() => ("whole", BTreeSet::new()),
        Condition::Whole => ("lacking", away.devices),
        Condition::Lacks(lacks) if is_mending(lacks) => ("mending", lacks.clone()),
        Condition::Lacks(lacks) => ("lacking", lacks | &away.devices),
    }
}

/// Whether what a device lacks can be filled in now.
fn takes_parts(known: &Known<'_>, device: DeviceId) -> bool {
    let has_room = |told: &DeviceReport| !told.lacks_room && !is_full(told.capacity, told.used);
    known.is_present(device) && known.device(device).is_some_and(has_room)
}

/// The nodes of these devices, each once.
fn names_of_nodes(facts: &Facts, devices: &BTreeSet<DeviceId>) -> Vec<String> {
    let node = |device: &DeviceId| facts.view.node(facts.view.devices.get(device)?.node);
    let nodes: BTreeSet<String> = devices.iter().filter_map(node).map(|node| node.name.to_string()).collect();
    nodes.into_iter().collect()
}

/// Devices that are away, for people: `n2`, or `a disk of n3` if its node answers.
fn names_of_away(facts: &Facts, devices: &BTreeSet<DeviceId>) -> Vec<String> {
    let (missing, silent) = devices.iter().partition(|device| facts.is_missing(**device));
    let disks = names_of_nodes(facts, &missing).into_iter().map(|node| format!("a disk of {node}"));
    names_of_nodes(facts, &silent).into_iter().chain(disks).collect()
}

fn closed_because(condition: &Condition) -> Option<String> {
    match condition {
        Condition::Closed(fault) => Some(fault.why.clone()),
        _ => None,
    }
}

/// What the take-over of a volume waits for. Its guests wait too, long before it gives up.
fn take_over_fault(facts: &Facts, volume: &raft_meta::Volume) -> Option<Fault> {
    let why = facts.reports().find_map(|report| report.take_overs_waiting.get(&volume.id))?;
    Some(Fault { is_lost: false, why: format!("its take-over was held up: {why}") })
}

/// What a clone shares with a volume that has lost data.
fn origin_fault(known: &Known<'_>, volume: &raft_meta::Volume) -> Option<Fault> {
    let origin = known.lost_origin(volume).filter(|_| !known.is_lost(volume))?;
    Some(Fault { is_lost: true, why: shares_a_loss(volume, origin) })
}

fn shares_a_loss(clone: &raft_meta::Volume, origin: &raft_meta::Volume) -> String {
    let (clone, origin) = (&clone.name, &origin.name);
    format!("volume {clone} is a clone of {origin}, which has lost data: what they share may be lost")
}

/// Why more of a volume may be lost than its owner knows, one sentence each.
pub(super) fn doubts(facts: &Facts, name: &str) -> Vec<String> {
    let Some(volume) = facts.view.volume_named(name) else { return Vec::new() };
    let known = Known::new(&facts.view, facts.reports());
    let damaged = names_of_nodes(facts, &known.damaged(volume)).join(", ");
    let damage = (!damaged.is_empty()).then(|| format!("parts on {damaged} are damaged, and could not be mended"));
    let pools = facts.view.pools_of(volume).filter_map(|pool| facts.view.pools.get(&pool));
    let away = pools.map(|pool| Away::of(facts, pool)).fold(Away::default(), |all, one| all.and(&one));
    let names = names_of_away(facts, &away.devices).join(", ");
    let silent = (away.needed > 0).then(|| format!("without {names} not all of it can be read"));
    let shared = known.lost_origin(volume).map(|origin| shares_a_loss(volume, origin));
    [shared, damage, silent].into_iter().flatten().collect()
}

/// Why an idle volume is not as its guests left it.
fn idle_because(facts: &Facts, known: &Known<'_>, volume: &raft_meta::Volume, condition: &Condition) -> Option<String> {
    if let why @ Some(_) = closed_because(condition) {
        return why;
    }
    let server = facts.view.hosts.served.get(&volume.id).and_then(|served| facts.view.node(served.node));
    // The metadata names a taker before it serves.
    let is_taking = |node: NodeId| {
        let report = facts.nodes.iter().find(|one| one.id == node).and_then(|one| one.report.as_ref());
        report.is_some_and(|report| report.taking.contains(&volume.id))
    };
    known.lost_its_server(volume).then(|| match server {
        Some(server) if is_taking(server.id) => format!("{} is taking it over", server.name),
        Some(server) => format!("{}, which served it, has ended", server.name),
        None => "the process that served it has ended".to_owned(),
    })
}

fn volume_infos(facts: &Facts, known: &Known<'_>, now_millis: u64) -> Vec<VolumeInfo> {
    let view = &facts.view;
    let socket = facts.dir.join("nbd.sock");
    let away: BTreeMap<_, _> = view.pools.values().map(|pool| (pool.id, Away::of(facts, pool))).collect();
    let info = |volume: &raft_meta::Volume| {
        let name = volume.name.as_str().to_owned();
        // What is only looked after is nobody's.
        let told = facts.volume(volume.id).filter(|told| !told.in_care);
        let waits = || take_over_fault(facts, volume).filter(|_| !known.is_served(volume));
        let fault = origin_fault(known, volume).or_else(waits);
        let condition = fault.map_or_else(|| known.condition(volume), Condition::Closed);
        let space = known.space(volume);
        let away = view.pools_of(volume).filter_map(|pool| away.get(&pool)).fold(Away::default(), Away::and);
        let (redundancy, lacks) =
            redundancy(&condition, away, known.damaged(volume), |device| takes_parts(known, device));
        let server = facts.nodes.iter().find(|node| {
            node.report
                .as_ref()
                .and_then(|report| report.volumes.get(&volume.id))
                .is_some_and(|v| v.state != "closed" && !v.in_care)
        });
        let served_at = server.and_then(|node| node.report.as_ref()?.nbd_socket.as_deref());
        VolumeInfo {
            id: volume.id.0,
            pool: view.pools.get(&volume.pool).map_or_else(String::new, |pool| pool.name.as_str().to_owned()),
            pool_move: pool_move(view, volume, facts.volume(volume.id)),
            size: told.map_or(volume.register().size, |told| told.size),
            live_bytes: space.map(|space| space.live_bytes),
            stored_bytes: space.map(|space| space.stored_bytes),
            saved_bytes: space.map(|space| space.saved_bytes),
            snapshot_bytes: space.map(|space| space.held_bytes),
            cold_bytes: space.map(|space| space.cold_live_bytes),
            borrowed_bytes: space.filter(|_| view.is_clone(volume.id)).map(|space| space.borrowed_bytes),
            borrowed_from: {
                let pools = view.pools_read_by(volume).into_iter().filter_map(|pool| view.pools.get(&pool));
                pools.map(|pool| pool.name.to_string()).collect()
            },
            flattens: view.flattening.contains(&volume.id),
            snapshots: view.snapshots_of(volume.id).count(),
            schedule: view.schedules.get(&volume.id).map(|&Schedule { every_seconds, keep, daily, weekly }| {
                SetSchedule { every_seconds, keep, daily, weekly }
            }),
            snapshot_late_seconds: told.and_then(|_| {
                let snapshots: Vec<_> = view.snapshots_of(volume.id).map(|(_, _, snapshot)| snapshot.clone()).collect();
                late_by(view.schedules.get(&volume.id)?, &snapshots, now_millis)
            }),
            quota_bytes: view.quota(volume.id),
            policy: view.policy_of(volume.id).map(|(name, _)| name.to_string()),
            ack: volume.ack.to_string(),
            state: told.map_or("idle", |told| told.state.as_str()).to_owned(),
            reason: match told {
                Some(told) if redundancy != "lost" => told.reason.clone(),
                Some(_) => closed_because(&condition),
                None => idle_because(facts, known, volume, &condition),
            },
            redundancy: redundancy.to_owned(),
            lacks: names_of_nodes(facts, &lacks),
            node: server
                .filter(|node| !node.address.is_empty())
                .and_then(|node| view.node(node.id))
                .map(|node| node.name.to_string()),
            clients: told.map_or(0, |told| told.clients),
            shared: view.is_shared(volume.id),
            generation: volume.register().generation.0,
            uri: unix_uri(&name, served_at.unwrap_or(&socket)),
            address: address_info(facts, volume),
            engine: told.map(|told| told.engine.clone()),
            latency_us: told.map(|told| told.latency_us.clone()),
            compress: view.compresses(volume.id),
            reserved_iops: view.reservation(volume.id),
            reservation_missed: told.is_some_and(|told| told.reservation_missed),
            name,
        }
    };
    view.volume_names.values().filter_map(|&id| view.volume(id)).map(info).collect()
}

/// Where a volume is reached on the network, and by whom it is held there.
fn address_info(facts: &Facts, volume: &raft_meta::Volume) -> Option<AddressInfo> {
    let view = &facts.view;
    let record = view.addresses.get(&volume.id)?;
    let place = &record.place;
    let told = facts.nodes.iter().filter_map(|node| Some((node, node.report.as_ref()?.addresses.get(&volume.id)?)));
    let told: Vec<_> = told.collect();
    let name = |node: &NodeFacts| view.node(node.id).map_or_else(String::new, |node| node.name.to_string());
    let holder = told.iter().find(|(_, report)| report.interface.is_some());
    let fault = match holder {
        Some((_, report)) => report.fault.clone(),
        None => {
            let faults =
                told.iter().filter_map(|(node, report)| Some(format!("{}: {}", name(node), report.fault.as_ref()?)));
            let faults: Vec<String> = faults.collect();
            Some(if faults.is_empty() { "no node has it yet".to_owned() } else { faults.join("; ") })
        }
    };
    let port = holder.map_or(NBD_PORT, |(_, report)| report.port);
    Some(AddressInfo {
        address: place.to_string(),
        interface: place.interface.clone(),
        node: holder.map(|(node, _)| name(node)),
        uri: format!("nbd://{}/{}", std::net::SocketAddr::new(place.address, port), volume.name),
        fault,
        clients: record.clients.iter().map(ToString::to_string).collect(),
    })
}

fn counters(facts: &Facts) -> ProcessCounters {
    let mut sums = ProcessCounters::default();
    for told in facts.reports().map(|report| report.counters) {
        sums.guest_read_bytes += told.guest_read_bytes;
        sums.guest_write_bytes += told.guest_write_bytes;
        sums.device_read_bytes += told.device_read_bytes;
        sums.device_reads += told.device_reads;
        sums.device_write_bytes += told.device_write_bytes;
        sums.device_writes += told.device_writes;
        sums.device_flushes += told.device_flushes;
        sums.corrupt_found += told.corrupt_found;
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(condition: &Condition, away: &[u128], needed: usize) -> (&'static str, Vec<u128>) {
        let devices: BTreeSet<DeviceId> = away.iter().copied().map(DeviceId).collect();
        let is_present = |device: DeviceId| !away.contains(&device.0);
        let (word, lacks) = redundancy(condition, Away { devices, needed }, BTreeSet::new(), is_present);
        (word, lacks.into_iter().map(|device| device.0).collect())
    }

    #[test]
    fn parts_are_not_said_to_be_filled_in_when_their_device_may_be_away() {
        let not_asked = Condition::Lacks(BTreeSet::new());
        assert_eq!(told(&not_asked, &[3], 0), ("lacking", vec![3]));
        assert_eq!(told(&not_asked, &[], 0), ("mending", vec![]));
        assert_eq!(told(&Condition::Lacks([DeviceId(2)].into()), &[3], 0), ("mending", vec![2]));
    }

    #[test]
    fn every_volume_with_data_waits_when_more_is_away_than_its_pool_survives() {
        for condition in [Condition::Whole, Condition::Unchecked, Condition::Lacks([DeviceId(4)].into())] {
            assert_eq!(told(&condition, &[1, 2], 1), ("waiting", vec![1, 2]), "{condition:?}");
        }
        assert_eq!(told(&Condition::Blank, &[1, 2], 1).0, "empty");
        let lost = Condition::Closed(Fault { is_lost: true, why: String::new() });
        assert_eq!(told(&lost, &[1, 2], 1).0, "lost");
    }
}
