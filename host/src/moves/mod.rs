//! Where data should be: while this node leads, it plans moves, and ends those of lost devices (RFC 0006). And the checks before a device or
//! node is emptied.

pub mod carry;
pub mod maps;

use crate::Facts;
use crate::error::ClusterError;
use crate::keeper::{Keeper, Reports};
use crate::moves::carry::awaits_its_positions;
use crate::moves::maps::answers;
use crate::repair::condition::{Condition, Known};
use crate::report::NodeReport;
use crate::words::names;
use raft_meta::format::TURN_BACK_SINCE;
use raft_meta::{Command, Consensus, Job, MetaError, MetaState, NodeState, Pool};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use xsan_placement::{DeviceState, assign_with_holes};
use xsan_types::{DeviceId, Epoch, PoolId, format_bytes};
use xsan_wire::node::room_bytes;

/// The map is quiet for this long before a move is planned: three new hosts are one move.
const QUIET_FOR: Duration = Duration::from_secs(2);
/// How often a leader looks while something is to be done.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long a device that is left may be away before its data is rebuilt from others; at once if it is out.
const AWAY_MAX: Duration = Duration::from_secs(600);

/// Plans moves until it is aborted, while this process leads.
pub async fn plan(keeper: Arc<dyn Keeper>) {
    let mut applied = keeper.group().subscribe();
    let mut status = keeper.group().status();
    let (mut epoch, mut since) = (Epoch::default(), keeper.env().now());
    // Whatever came of it: until more is known it would be the same again.
    let mut tried: BTreeMap<PoolId, (Epoch, usize)> = BTreeMap::new();
    loop {
        applied.borrow_and_update();
        let own = keeper.group().replica();
        if status.wait_for(|status| status.leader == Some(own)).await.is_err() {
            return;
        }
        let (view, now) = (keeper.group().view(), keeper.env().now());
        if view.epoch != epoch {
            (epoch, since) = (view.epoch, now);
        }
        let known = |pool: &Pool| (epoch, view.emptied.get(&pool.id).map_or(0, BTreeSet::len));
        let untried = view.pools.values().filter(|pool| tried.get(&pool.id) != Some(&known(pool)));
        let wanted: Vec<(&Pool, Command)> = untried.filter_map(|pool| Some((pool, next_plan(&view, pool)?))).collect();
        if now.since(since) >= QUIET_FOR {
            for (pool, plan) in &wanted {
                tried.insert(pool.id, known(pool));
                match keeper.propose(plan.clone()).await {
                    Ok(_) => tracing::info!(pool = %pool.name, "data moves to where the cluster's devices want it"),
                    Err(ClusterError::Meta(MetaError::NoAnswer)) => drop(tried.remove(&pool.id)),
                    Err(error) => tracing::warn!(pool = %pool.name, %error, "no move can be planned"),
                }
            }
        }
        let moving = view.pools.values().any(|pool| pool.next.is_some());
        if moving {
            let reports = keeper.reports(Arc::clone(&view)).await;
            end_lost(&*keeper, &view, &reports).await;
            if wanted.is_empty() && now.since(since) >= QUIET_FOR {
                divert(&*keeper, &view, &reports).await;
            }
        }
        let changed = applied.changed();
        if moving || !wanted.is_empty() {
            let _ = keeper.env().timeout(LOOK_EVERY, changed).await;
        } else if changed.await.is_err() {
            return;
        }
    }
}

/// What brings the data of a pool closer to where its devices want it.
fn next_plan(view: &MetaState, pool: &Pool) -> Option<Command> {
    if view.is_paused(Job::Moves) {
        return None;
    }
    if view.version() >= TURN_BACK_SINCE && view.turned_back(pool).is_some() {
        return Some(Command::TurnBack { pool: pool.id });
    }
    wants_move(view, pool).then_some(match pool.next {
        None => Command::PlanMove { pool: pool.id, holes_allowed: false },
        Some(_) => Command::RedirectMove { pool: pool.id },
    })
}

/// Sends data that is on its way to full devices to those that have none of its pool yet (RFC 0028).
async fn divert(keeper: &dyn Keeper, view: &MetaState, reports: &Reports) {
    if view.is_paused(Job::Moves) || view.version() < TURN_BACK_SINCE {
        return;
    }
    let served = || reports.all().flat_map(|report| &report.devices).filter(|told| !told.failed);
    let from: BTreeSet<DeviceId> = served().filter(|told| told.is_full()).map(|told| told.id).collect();
    let to: BTreeSet<DeviceId> = served().filter(|told| !told.is_full()).map(|told| told.id).collect();
    for pool in view.pools.values().filter(|pool| view.diverted(pool, &from, &to).is_some()) {
        match keeper.propose(Command::Divert { pool: pool.id, from: from.clone(), to: to.clone() }).await {
            Ok(_) => tracing::info!(pool = %pool.name, "data that finds no room goes to new devices instead"),
            Err(error) => tracing::debug!(pool = %pool.name, %error, "not diverted"),
        }
    }
}

/// Whether positions of a pool have their place on a device that is out. Also, unless its data moves already, whether a device
/// that could hold data has none, or is back after it was set aside.
fn wants_move(view: &MetaState, pool: &Pool) -> bool {
    let placed: BTreeSet<DeviceId> = pool.places().positions.iter().flatten().flatten().copied().collect();
    let node_of = |device: &DeviceId| view.devices.get(device).and_then(|record| view.node(record.node));
    if placed.iter().any(|device| node_of(device).is_some_and(|node| node.state == NodeState::Joining)) {
        // A replaced host: its devices are as good as there.
        return false;
    }
    view.devices.values().any(|device| match device.state {
        DeviceState::Out => placed.contains(&device.id),
        DeviceState::In => {
            let is_up = || view.node(device.node).is_some_and(|node| node.state == NodeState::Up);
            let lacks_share = !placed.contains(&device.id) || view.has_former_positions(pool.id, device.id);
            pool.next.is_none() && lacks_share && is_up()
        }
    })
}

/// Devices that carry nothing themselves because their node is away, or they were given up as lost, and whose data is to be rebuilt at the new
/// places.
fn lost_places(keeper: &dyn Keeper, view: &MetaState, pool: &Pool, reports: &Reports) -> Vec<DeviceId> {
    let absences = keeper.memory().absences.lock().unwrap_or_else(PoisonError::into_inner);
    let now = keeper.env().now();
    let is_lost = |device: &DeviceId| {
        let Some(record) = view.devices.get(device) else { return true };
        let Some(node) = view.node(record.node) else { return true };
        if let Some(report) = reports.nodes.get(&node.id).filter(|_| answers(node.state)) {
            // One that failed may still be read: it brings what it holds.
            let is_served = report.devices.iter().any(|served| served.id == *device);
            return !is_served && (view.lost_devices.contains(device) || view.set_aside.contains(device));
        }
        node.state == NodeState::Down && (record.state == DeviceState::Out || absences.of(now, *device) > AWAY_MAX)
    };
    view.devices_to_empty(pool).into_iter().filter(is_lost).collect()
}

/// Devices whose data is rebuilt elsewhere, by pool, and the map since which it is they.
pub(crate) type Rebuilds = BTreeMap<PoolId, (Vec<DeviceId>, Epoch)>;

/// Of pools with lost places: the map under which, or under a newer one, volumes must have been found whole before those are forgotten. Under
/// it the lost devices did not answer any more.
pub fn rebuilt_since(keeper: &dyn Keeper, view: &MetaState, reports: &Reports) -> BTreeMap<PoolId, Epoch> {
    let lost = view.pools.values().map(|pool| (pool.id, lost_places(keeper, view, pool, reports)));
    let lost: BTreeMap<PoolId, Vec<DeviceId>> = lost.filter(|(_, lost)| !lost.is_empty()).collect();
    let mut rebuilds = keeper.memory().rebuilds.lock().unwrap_or_else(PoisonError::into_inner);
    rebuilds.retain(|pool, (known, _)| lost.get(pool) == Some(known));
    for (pool, lost) in lost {
        rebuilds.entry(pool).or_insert((lost, view.epoch));
    }
    // What was found before the last plan says nothing of the present places.
    let planned = |pool: &PoolId| view.pools.get(pool).map(|pool| pool.map_epoch).unwrap_or_default();
    rebuilds.iter().map(|(pool, (_, epoch))| (*pool, planned(pool).max(*epoch))).collect()
}

/// Whether a volume has at `new_places` all parts that belong there. Other parts may be lacking until the next move.
pub(crate) fn lacks_nothing_at(new_places: &BTreeSet<DeviceId>, condition: &Condition) -> bool {
    match condition {
        Condition::Blank | Condition::Whole => true,
        Condition::Lacks(devices) => !devices.is_empty() && devices.is_disjoint(new_places),
        Condition::Unchecked | Condition::Closed(_) => false,
    }
}

/// Says for lost devices that they are emptied, once every volume of the pool has what they held elsewhere. Those that nobody serves are taken over to
/// find out ([`crate::repair::care`]).
async fn end_lost(keeper: &dyn Keeper, view: &MetaState, reports: &Reports) {
    let mut known = Known::new(view, reports.all());
    for (pool, epoch) in rebuilt_since(keeper, view, reports) {
        known.since(pool, epoch);
        let Some(pool) = view.pools.get(&pool) else { continue };
        let conditions: Vec<Condition> = view.volumes_in(pool.id).map(|volume| known.condition(volume)).collect();
        let is_rebuilt = |device: &DeviceId| {
            let new_places = view.new_places_of(pool, *device);
            conditions.iter().all(|condition| lacks_nothing_at(&new_places, condition))
        };
        for device in lost_places(keeper, view, pool, reports).into_iter().filter(is_rebuilt) {
            let command = Command::PlaceEmptied { pool: pool.id, map_epoch: pool.map_epoch, device };
            match keeper.propose(command).await {
                Ok(_) => tracing::info!(pool = %pool.name, %device, "a lost device's data was rebuilt elsewhere"),
                Err(error) => tracing::debug!(pool = %pool.name, %device, %error, "not noted"),
            }
        }
    }
}

/// How many positions each device has, or is about to have.
fn positions(view: &MetaState) -> BTreeMap<DeviceId, u64> {
    let mut all = BTreeMap::new();
    for device in view.pools.values().flat_map(|pool| pool.places().positions.iter().flatten().flatten()) {
        *all.entry(*device).or_default() += 1;
    }
    all
}

/// How many positions each device would get back `after` that are on their way from it now. It has not freed them.
fn coming_back(view: &MetaState, after: &MetaState) -> BTreeMap<DeviceId, u64> {
    let mut all = BTreeMap::new();
    for (pool, after) in view.pools.values().zip(after.pools.values()) {
        let before = view.tables_before(pool);
        for (group, (now, then)) in pool.places().positions.iter().zip(&after.places().positions).enumerate() {
            let changed = now.iter().zip(then).enumerate().filter(|(_, (now, then))| now != then);
            for (index, device) in changed.filter_map(|(index, (_, then))| Some((index, (*then)?))) {
                let had_it = before
                    .iter()
                    .any(|table| table.positions.get(group).and_then(|group| group.get(index)) == Some(&Some(device)));
                *all.entry(device).or_default() += u64::from(had_it);
            }
        }
    }
    all
}

/// `view` with what these devices have placed elsewhere, as far as it fits there.
fn without(view: &MetaState, out: &BTreeSet<DeviceId>) -> MetaState {
    let mut after = view.clone();
    for record in after.devices.values_mut().filter(|record| out.contains(&record.id)) {
        record.state = DeviceState::Out;
    }
    if let Ok(topology) = after.topology() {
        for pool in after.pools.values_mut() {
            let table = pool.places();
            let placed = assign_with_holes(&topology, table.shape(), pool.scheme.k(), Some(table));
            pool.next = placed.ok().map(Arc::new);
        }
    }
    after
}

/// Refuses what would leave a pool without enough devices: `out` will hold nothing any more. `facts` tell how full they are.
///
/// # Errors
/// Which pool does not fit on what is left, and what is missing.
pub fn check_without(facts: &Facts, out: &BTreeSet<DeviceId>) -> Result<(), ClusterError> {
    let view = &facts.view;
    let is_down = |node| view.node(node).is_some_and(|node| node.state == NodeState::Down);
    let away = view.devices.values().filter(|record| is_down(record.node) || facts.is_missing(record.id));
    // A new disk that is away is no room.
    let unused = away.map(|record| record.id).filter(|device| !view.is_placed(*device));
    let out = &out.iter().copied().chain(unused).collect::<BTreeSet<_>>();
    let mut after = MetaState::clone(view);
    for record in after.devices.values_mut().filter(|record| out.contains(&record.id)) {
        record.state = DeviceState::Out;
    }
    match after.pools.values().find_map(|pool| misfit(&after, pool)) {
        Some(why) => Err(format!("{why}; add hosts or devices first")),
        None => check_room(view, &facts.reports().collect::<Vec<_>>(), out),
    }
    .map_err(ClusterError::Invalid)
}

/// Why a pool does not fit on the devices that are in.
#[must_use]
pub fn misfit(view: &MetaState, pool: &Pool) -> Option<String> {
    let (topology, table) = (view.topology().ok()?, pool.places());
    let error = assign_with_holes(&topology, table.shape(), table.width, Some(table)).err()?;
    Some(format!("pool {} does not fit on what would be left: {error}", pool.name))
}

/// Whether a device keeps shards for its return that it frees when it is sent others. Not before its rebuild has ended.
fn keeps_spare_shards(view: &MetaState, device: DeviceId) -> bool {
    let awaited = || view.pools.values().filter(|pool| awaits_its_positions(view, pool, device));
    awaited().next().is_some() && !awaited().any(|pool| view.is_on(pool, device))
}

/// Whether what these devices hold has room on the others, at the places that it would get.
///
/// # Errors
/// How much would have to move, and how much is missing where.
pub fn check_room(view: &MetaState, reports: &[&NodeReport], out: &BTreeSet<DeviceId>) -> Result<(), String> {
    let reported = || reports.iter().flat_map(|report| &report.devices);
    // The metadata knows the first disk of a device: it may have grown, or been replaced.
    let known = view.devices.values().map(|record| (record.id, record.capacity));
    let capacities: BTreeMap<DeviceId, u64> = known.chain(reported().map(|told| (told.id, told.capacity))).collect();
    let told = reported().map(|told| (told.id, told.used));
    let told: BTreeMap<DeviceId, u64> = told.filter(|(device, _)| !keeps_spare_shards(view, *device)).collect();
    let after = without(view, out);
    let mut kept = coming_back(view, &after);
    // A full device has not got what was on its way to it.
    kept.retain(|device, _| !reported().any(|told| told.id == *device && told.is_full()));
    let (before, after) = (positions(view), positions(&after));
    let at = |places: &BTreeMap<DeviceId, u64>, device| places.get(&device).copied().unwrap_or(0);
    // Data is spread evenly: what a device holds that says nothing is what others hold for as many positions.
    let told_positions: u64 = told.keys().map(|&device| at(&before, device)).sum();
    let each = told.values().sum::<u64>().checked_div(told_positions).unwrap_or(0);
    let used = |device| told.get(&device).copied().unwrap_or_else(|| at(&before, device) * each);
    let missing = |(&device, &positions): (&DeviceId, &u64)| {
        let gets = positions.saturating_sub(at(&before, device) + at(&kept, device)) * each;
        let room = room_bytes(at(&capacities, device), 0);
        // A little is always needed for what is being written.
        if gets == 0 { 0 } else { (used(device) + gets).saturating_sub(room / 20 * 19) }
    };
    let mut of_nodes: BTreeMap<&str, u64> = BTreeMap::new();
    for (device, bytes) in after.iter().map(|place| (place.0, missing(place))).filter(|(_, bytes)| *bytes > 0) {
        let node = view.devices.get(device).and_then(|record| view.node(record.node));
        *of_nodes.entry(node.map_or("", |node| node.name.as_str())).or_default() += bytes;
    }
    if of_nodes.is_empty() {
        return Ok(());
    }
    let (leaves, missing) =
        (format_bytes(out.iter().map(|device| used(*device)).sum()), format_bytes(of_nodes.values().sum()));
    Err(format!(
        "{leaves} would have to move, and {missing} more must be free on {}: add devices there first, or delete data \
         (`xsan volume trash` lists deleted volumes that still take room)",
        names(&of_nodes.keys().copied().collect::<Vec<_>>())
    ))
}
