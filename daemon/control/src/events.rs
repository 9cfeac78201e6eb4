//! Derives events from two states of the metadata.

use crate::health::suspects;
use raft_meta::detector::Reason;
use raft_meta::options::Target;
use raft_meta::{Job, MetaState, NodeState, PinId, Snapshot, Volume};
use std::collections::{BTreeSet, VecDeque};
use xsan_api::text::exact_duration;
use xsan_api::{Event, NodeChange};
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, PoolId, VolumeId, format_bytes};

type Happened = (&'static str, String, String);

/// The kind, the subject and the message of each change from one state to another.
pub fn differences(before: &MetaState, now: &MetaState) -> Vec<Happened> {
    let mut reported = Vec::new();
    let (is_same_cluster, mut changed) = (now.same_cluster(before), now.changed_volumes(before));
    if !is_same_cluster {
        nodes(before, now, &mut reported);
        devices(before, now, &mut reported);
        jobs(before, now, &mut reported);
        pools(before, now, &mut reported);
    }
    if before.policies.of_pools != now.policies.of_pools {
        // Volumes inherit the policy of their pool.
        changed.extend(now.live_volumes().map(|volume| volume.id));
    }
    // A deleted volume's record may be gone already.
    for record in changed.iter().filter_map(|id| now.volumes.get(id).or_else(|| before.volumes.get(id))) {
        volume(before, now, record, |kind, message| reported.push((kind, record.name.to_string(), message)));
    }
    suspicions(before, now, &changed, &mut reported);
    clones(before, now, &mut reported);
    cluster_key(before, now, &mut reported);
    crate::guests::restart_status::events(before, now, &mut reported);
    if !is_same_cluster {
        crate::backups::status::events(before, now, &mut reported);
    }
    reported
}

/// The event for one of the [`differences`] that have led to `now`.
pub fn event(now: &MetaState, (kind, subject, message): Happened) -> Event {
    let node = now.nodes.values().find(|node| node.name.as_str() == subject && node.state != NodeState::Removed);
    let change = node.filter(|_| kind == "node_state").map(|node| {
        let reason = now.hosts.nodes.get(&node.id).and_then(|record| Reason::of_down(&record.reason));
        match (node.state, reason) {
            (NodeState::Down, Some(Reason::Left)) => NodeChange::Stopped,
            (NodeState::Down, _) => NodeChange::Failed,
            _ => NodeChange::Other,
        }
    });
    Event { kind: kind.to_owned(), subject, message, change, ..Event::default() }
}

fn nodes(before: &MetaState, now: &MetaState, reported: &mut Vec<Happened>) {
    for node in now.nodes.values() {
        let name = node.name.to_string();
        let Some(old) = before.nodes.get(&node.id) else {
            reported.push(("node_joined", name.clone(), format!("node {name} joined")));
            continue;
        };
        if old.name != node.name {
            reported.push(("node_renamed", name.clone(), format!("node {} was renamed to {name}", old.name)));
        }
        if old.state != node.state {
            // What was noted of an earlier change says nothing of this one.
            let record =
                |view: &MetaState| view.hosts.nodes.get(&node.id).map(|it| (it.since_millis, it.reason.clone()));
            let noted = change(before, now, record).flatten();
            let why = noted.map_or_else(String::new, |(_, reason)| format!(": {reason}"));
            let is_given_up =
                node.state == NodeState::Draining && now.devices_of(node.id).all(|it| now.is_given_up(it.id));
            let state = if is_given_up { "without usable disks".to_owned() } else { node.state.to_string() };
            let kind = if now.node(node.id).is_none() { "node_removed" } else { "node_state" };
            reported.push((kind, name.clone(), format!("node {name} was {} and is {state}{why}", old.state)));
        }
    }
}

fn devices(before: &MetaState, now: &MetaState, reported: &mut Vec<Happened>) {
    for (kind, what, with, without) in
        [("device_added", "added", now, before), ("device_removed", "removed", before, now)]
    {
        for device in with.devices.values().filter(|device| !without.devices.contains_key(&device.id)) {
            let node = with.nodes.get(&device.node).map_or_else(String::new, |node| node.name.to_string());
            reported.push((kind, node.clone(), format!("device {} of {node} was {what}", device.id)));
        }
    }
}

/// What the cluster does by itself, or is kept from.
fn jobs(before: &MetaState, now: &MetaState, reported: &mut Vec<Happened>) {
    let name = |device: &DeviceId| {
        let node = now.devices.get(device).and_then(|record| now.node(record.node));
        node.map_or_else(String::new, |node| node.name.to_string())
    };
    for device in now.auto_out.difference(&before.auto_out).filter(|device| before.is_placed(**device)) {
        let text = format!(
            "device {device} of {} was marked out because it was offline or failed for too long: its data will \
             be rebuilt on other devices",
            name(device)
        );
        reported.push(("rebuild_began", name(device), text));
    }
    let was_rebuilt = |device: &&DeviceId| before.is_placed(**device) && !now.is_placed(**device);
    for device in now.auto_out.iter().filter(was_rebuilt) {
        let text = format!("the rebuild of device {device} of {} is complete", name(device));
        reported.push(("rebuild_ended", name(device), text));
    }
    let is = |state, view: &MetaState, device: &DeviceId| {
        view.devices.get(device).is_some_and(|record| record.state == state)
    };
    for device in
        now.devices.keys().filter(|device| is(DeviceState::Out, before, device) && is(DeviceState::In, now, device))
    {
        let text = format!("device {device} of {} was marked in and receives data again", name(device));
        reported.push(("device_taken_in", name(device), text));
    }
    for node in now.nodes.values().filter(|node| before.maintenance(node.id) != now.maintenance(node.id)) {
        let name = &node.name;
        let text = match now.maintenance(node.id).map(|time| exact_duration(time.as_secs())) {
            Some(time) => format!("node {name} entered maintenance mode and may be offline for {time}"),
            None => format!("node {name} left maintenance mode"),
        };
        reported.push(("maintenance", node.name.to_string(), text));
    }
    for job in
        [Job::Moves, Job::Scrub, Job::Fetch].into_iter().filter(|job| before.is_paused(*job) != now.is_paused(*job))
    {
        let work = match job {
            Job::Moves => "rebalancing",
            Job::Scrub => "scrubbing",
            Job::Fetch => "the copying of sources",
        };
        let text = format!("{work} was {}", if now.is_paused(job) { "paused" } else { "resumed" });
        reported.push(("job", job.to_string(), text));
    }
}

/// The options of an object that have changed, each with its new value.
fn changed_options(before: &MetaState, now: &MetaState, target: Target) -> impl Iterator<Item = String> {
    target.scope().options().filter_map(move |option| {
        let value = change(before, now, |view| view.option(target.clone(), option.tag))?;
        Some(format!("{} set to {}", option.name, option.format(value, now)))
    })
}

/// The settings of a pool that are no options, as its events describe them.
fn pool_settings(view: &MetaState, pool: PoolId) -> [String; 2] {
    let classes = view.classes_of(pool);
    let data = classes.data.as_ref().map_or("any", |class| class.as_str());
    let journal = classes.journal.as_ref().map_or("none", |class| class.as_str());
    let cold = match view.tiers.get(&pool) {
        None => "stays on its hosts".to_owned(),
        Some(tier) if tier.cold_after_seconds == 0 => format!("is being recalled from {}", tier.place),
        Some(tier) => format!("moves to {} after {}", tier.place, exact_duration(tier.cold_after_seconds.into())),
    };
    [format!("class set to {data}, journal class to {journal}"), format!("cold data {cold}")]
}

fn pools(before: &MetaState, now: &MetaState, reported: &mut Vec<Happened>) {
    for pool in now.pools.values().filter(|pool| !before.pools.contains_key(&pool.id)) {
        reported.push(("pool_made", pool.name.to_string(), format!("pool {} was created: {}", pool.name, pool.scheme)));
    }
    for pool in now.pools.values().filter(|pool| before.pools.contains_key(&pool.id)) {
        let settings = pool_settings(before, pool.id).into_iter().zip(pool_settings(now, pool.id));
        // The class of an index pool is a setting of its data pool.
        let changed = settings.skip(now.data_pool(pool.id).is_some().into()).filter(|(old, new)| old != new);
        for setting in changed.map(|(_, new)| new).chain(changed_options(before, now, Target::Pool(pool.id))) {
            reported.push(("pool_set", pool.name.to_string(), format!("pool {}: {setting}", pool.name)));
        }
    }
    for pool in before.pools.values().filter(|pool| !now.pools.contains_key(&pool.id)) {
        reported.push(("pool_removed", pool.name.to_string(), format!("pool {} was removed", pool.name)));
    }
}

/// Passes the kind and the message of each change of a volume to `add`.
fn volume(before: &MetaState, now: &MetaState, volume: &Volume, mut add: impl FnMut(&'static str, String)) {
    let (id, name) = (volume.id, &volume.name);
    let Some(old) = before.volumes.get(&id) else { return add("volume_made", format!("volume {name} was created")) };
    if now.volume(id).is_none() {
        if !old.is_deleted() {
            let from = if before.is_trashed(id) { " from the trash" } else { "" };
            add("volume_removed", format!("volume {name} was removed{from}"));
        }
        return;
    }
    match (before.is_trashed(id), now.is_trashed(id)) {
        (false, true) => add("volume_trashed", format!("volume {name} was moved to the trash")),
        (true, false) => add("volume_restored", format!("volume {name} was restored from the trash")),
        _ => {}
    }
    for (kind, what, with, without) in
        [("snapshot_made", "created", now, before), ("snapshot_removed", "removed", before, now)]
    {
        let others: BTreeSet<u64> = without.snapshots_of(id).map(|(root, ..)| root).collect();
        for (root, _, snapshot) in with.snapshots_of(id).filter(|(root, ..)| !others.contains(root)) {
            if !is_routine(with, PinId { volume: id, root }, snapshot) {
                add(kind, format!("snapshot {name}@{} was {what}", snapshot.name));
            }
        }
    }
    if old.name != *name {
        add("volume_renamed", format!("volume {} was renamed to {name}", old.name));
    }
    if old.register().size != volume.register().size {
        add("volume_resized", format!("volume {name} was resized to {}", format_bytes(volume.register().size)));
    }
    for setting in changed_options(before, now, Target::Volume(id)) {
        add("volume_set", format!("volume {name}: {setting}"));
    }
    if old.pool != volume.pool {
        let pool = now.pools.get(&volume.pool).map_or("", |pool| pool.name.as_str());
        add("volume_set", format!("volume {name}: pool set to {pool}"));
    }
    if before.leaving.contains_key(&id) && !now.leaving.contains_key(&id) {
        add("volume_moved", format!("volume {name} finished migrating to its new pool"));
    }
    if let Some(policy) = change(before, now, |view| view.policy_of(id).map(|(name, _)| name.to_string())) {
        add("volume_set", format!("volume {name}: policy set to {}", policy.as_deref().unwrap_or("none")));
    }
    match change(before, now, |view| view.addresses.get(&id).map(|record| record.place.to_string())) {
        Some(Some(place)) => add("volume_address", format!("volume {name} has the service address {place}")),
        Some(None) => add("volume_address", format!("volume {name} no longer has a service address")),
        None => {}
    }
    if let Some(server) = change(before, now, |view| view.hosts.served.get(&id).map(|served| served.node)) {
        match server.and_then(|node| now.node(node)) {
            Some(node) => add("volume_served", format!("volume {name} is served by {}", node.name)),
            None => add("volume_served", format!("volume {name} is no longer served")),
        }
    }
}

/// The snapshots of schedules and of replication would displace all other events.
fn is_routine(view: &MetaState, pin: PinId, snapshot: &Snapshot) -> bool {
    snapshot.is_scheduled
        || snapshot.name.as_str().starts_with("backup-schedule-")
        || snapshot.name.as_str().starts_with(xsan_api::SCHEDULED_POINT)
        || xsan_cluster::points::is_state_volume(view, pin.volume)
        || view.replicated(pin.volume).is_some_and(|member| member.roots.contains(&pin.root))
}

/// The new value of a property, if it has changed.
fn change<T: PartialEq>(before: &MetaState, now: &MetaState, property: impl Fn(&MetaState) -> T) -> Option<T> {
    Some(property(now)).filter(|new| *new != property(before))
}

const SUSPECT: &str = "volume_suspect";
const CLEARED: &str = "volume_suspect_cleared";

fn suspicions(before: &MetaState, now: &MetaState, changed: &BTreeSet<VolumeId>, reported: &mut Vec<Happened>) {
    for volume in changed.iter().filter_map(|id| now.volume(*id)) {
        let name = volume.name.as_str();
        match (before.suspicion(volume.id), now.suspicion(volume.id)) {
            (None, Some(reason)) => reported.push((SUSPECT, name.to_owned(), suspects::describe(name, reason))),
            (Some(_), None) => reported.push((CLEARED, name.to_owned(), format!("volume {name} is no longer suspect"))),
            _ => {}
        }
    }
}

/// The suspect volumes that a log does not report as such. A cluster recovery marks them while no daemon runs.
pub fn unreported_suspects(view: &MetaState, log: &VecDeque<Event>) -> Vec<Happened> {
    let unreported = |volume: &Volume| {
        let (name, reason) = (volume.name.as_str(), view.suspicion(volume.id)?);
        let last = log.iter().rfind(|event| event.subject == name && [SUSPECT, CLEARED].contains(&event.kind.as_str()));
        let message = suspects::describe(name, reason);
        last.is_none_or(|last| last.message != message).then(|| (SUSPECT, name.to_owned(), message))
    };
    view.live_volumes().filter_map(unreported).collect()
}

/// The first field of the record of the cluster keys (docs/format/keys.md).
#[derive(PartialEq, serde::Serialize, serde::Deserialize)]
struct CurrentKey([u8; 8]);

impl raft_meta::Record for CurrentKey {
    const TABLE: raft_meta::Table = raft_meta::Table::ClusterKeys;
}

fn cluster_key(before: &MetaState, now: &MetaState, reported: &mut Vec<Happened>) {
    let current = |view: &MetaState| view.records::<CurrentKey>(None).next()?.1.ok();
    if current(before).zip(current(now)).is_some_and(|(old, new)| old != new) {
        reported.push(("key_rotated", "cluster".to_owned(), "the cluster key was rotated".to_owned()));
    }
}

fn clones(before: &MetaState, now: &MetaState, reported: &mut Vec<Happened>) {
    let ended = before.flattening.difference(&now.flattening).filter_map(|id| now.volume(*id));
    for name in ended.filter(|volume| !now.is_clone(volume.id)).map(|volume| volume.name.to_string()) {
        let text = format!("volume {name} was flattened and no longer depends on another volume");
        reported.push(("volume_flattened", name, text));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::{Command, NodeState};
    use xsan_types::{ClusterId, NodeId};

    fn one_node() -> MetaState {
        let mut state = MetaState::new(ClusterId(1), true);
        let (name, host) = ("n1".parse().expect("a name"), "h".parse().expect("a name"));
        state.apply(&Command::AddNode { name, host, rack: None, zone: None }).expect("added");
        state
    }

    #[test]
    fn each_change_has_one_event() {
        let before = one_node();
        assert_eq!(differences(&before, &before), []);
        let mut now = before.clone();
        let (node, state) = (NodeId(1), NodeState::Up);
        now.apply(&Command::SetNodeState { node, state }).expect("up");
        let reported = differences(&before, &now);
        assert_eq!(reported.len(), 1);
        assert_eq!((reported[0].0, reported[0].2.as_str()), ("node_state", "node n1 was joining and is up"));
        let empty = MetaState::new(ClusterId(1), true);
        assert_eq!(differences(&empty, &now)[0].0, "node_joined");
    }

    #[test]
    fn a_device_is_said_to_get_data_again_only_if_it_is_in() {
        let (mut aside, device) = (one_node(), DeviceId(1));
        aside.apply(&Command::AddDevice { device, node: NodeId(1), capacity: 1 << 30 }).expect("added");
        aside.apply(&Command::AutoOut { devices: [device].into(), epoch: aside.epoch }).expect("set aside");
        for (state, is_informed) in [(DeviceState::In, true), (DeviceState::Out, false)] {
            let mut now = aside.clone();
            now.apply(&Command::SetDeviceState { device, state }).expect("set");
            assert_eq!(differences(&aside, &now).iter().any(|reported| reported.0 == "device_taken_in"), is_informed);
        }
    }

    #[test]
    fn added_and_removed_devices_have_events() {
        let without = one_node();
        let mut with = without.clone();
        with.apply(&Command::AddDevice { device: DeviceId(1), node: NodeId(1), capacity: 1 << 30 }).expect("added");
        let kinds = |before, now| differences(before, now).into_iter().map(|reported| reported.0).collect::<Vec<_>>();
        assert_eq!([kinds(&without, &with), kinds(&with, &without)], [["device_added"], ["device_removed"]]);
    }
}
