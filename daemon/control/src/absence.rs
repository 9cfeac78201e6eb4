//! Offline devices: how long they have been offline, and when they are marked out and in again (docs/design/disks.md#marking-out).

use crate::headroom::{check_space_for_rebuild, marked_out, misfit};
use raft_meta::{Command, Job, MetaState, NodeState, Pool};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_api::{Rebuild, command};
use xsan_cluster::maps::answers;
use xsan_cluster::report::{NodeReport, Reports};
use xsan_env::Moment;
use xsan_placement::DeviceState;
use xsan_types::DeviceId;

/// The age at which an observation is no longer reported. The leader observes more often while a device is offline.
const FRESH_FOR: Duration = Duration::from_secs(15);

/// After a longer gap between two observations, another process may have led.
const GOES_ON_FOR: Duration = Duration::from_secs(30);

/// Since when devices are offline, by the leader's clock.
#[derive(Debug, Default)]
pub struct Absences {
    since: BTreeMap<DeviceId, Moment>,
    looked: Moment,
}

impl Absences {
    /// Updates the times from the reports. An earlier leader's report may show a longer absence.
    pub fn learn(&mut self, now: Moment, view: &MetaState, reports: &Reports) {
        let reported = |device: &DeviceId| reports.all().filter_map(|report| report.away.get(device)).max().copied();
        let known = std::mem::take(&mut self.since);
        // Observations from an earlier term of this leader are outdated.
        let known = if now.since(self.looked) < GOES_ON_FOR { known } else { BTreeMap::new() };
        for device in
            view.devices.keys().filter(|device| is_offline(view, reports, **device, known.contains_key(device)))
        {
            let reported = Duration::from_secs(reported(device).unwrap_or(0));
            let since = Moment(now.0.saturating_sub(u64::try_from(reported.as_nanos()).unwrap_or(u64::MAX)));
            self.since.insert(*device, known.get(device).copied().unwrap_or(since).min(since));
        }
        self.looked = now;
    }

    /// A lower bound of how long a device has been offline; zero if it is online.
    pub fn of(&self, now: Moment, device: DeviceId) -> Duration {
        self.since.get(&device).map_or(Duration::ZERO, |since| now.since(*since))
    }

    /// The absences in seconds, for this process's report. Empty if it no longer leads.
    pub fn reported(&self, now: Moment) -> BTreeMap<DeviceId, u64> {
        let is_fresh = now.since(self.looked) < FRESH_FOR;
        let since = self.since.iter().filter(|_| is_fresh);
        since.map(|(device, since)| (*device, now.since(*since).as_secs())).collect()
    }

    /// Takes in the reports, and returns the commands that mark devices out after a long absence, or in after their return.
    pub fn decide(&mut self, now: Moment, view: &MetaState, reports: &Reports) -> Vec<Command> {
        self.learn(now, view, reports);
        let offline: BTreeMap<DeviceId, Duration> =
            self.since.keys().map(|device| (*device, self.of(now, *device))).collect();
        let is_back = |device: &&DeviceId| reports.nodes.values().any(|report| serves(report, **device));
        let back = view.auto_out.iter().filter(|device| !offline.contains_key(device)).filter(is_back);
        let back = back.map(|&device| Command::SetDeviceState { device, state: DeviceState::In });
        let mut commands: Vec<Command> = back.collect();
        let due = prospect(view, &reports.all().collect::<Vec<_>>(), &offline).due(view);
        if !due.is_empty() && commands.is_empty() {
            tracing::warn!(devices = ?due, "marking devices out because they have been offline too long; their data will be rebuilt");
            commands.push(Command::AutoOut { devices: due, epoch: view.epoch });
        }
        commands
    }

    /// Whether any device is offline.
    pub fn any(&self) -> bool {
        !self.since.is_empty()
    }
}

fn is_offline(view: &MetaState, reports: &Reports, device: DeviceId, was_offline: bool) -> bool {
    let Some(node) = view.devices.get(&device).and_then(|record| view.node(record.node)) else { return false };
    match reports.nodes.get(&node.id) {
        _ if node.state == NodeState::Down => true,
        // A new host has replaced it.
        _ if node.state == NodeState::Joining => false,
        Some(report) if answers(node.state) => !serves(report, device),
        // Without a report, nothing changes.
        _ => was_offline,
    }
}

fn serves(report: &NodeReport, device: DeviceId) -> bool {
    report.devices.iter().any(|served| served.id == device && !served.failed)
}

/// When the offline devices will be marked out.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Prospect {
    /// The remaining delay of each device that will be marked out automatically.
    pub left: BTreeMap<DeviceId, Duration>,
    /// Why devices cannot be marked out when their delay ends.
    pub obstacle: Option<String>,
    /// The devices to which no obstacle applies.
    pub unhindered: BTreeSet<DeviceId>,
    /// Offline devices without data. A rebuild does not count on their space.
    pub unused: BTreeSet<DeviceId>,
}

impl Prospect {
    /// The devices to mark out now. Unused devices of their nodes are included, or the rebuild would be planned onto them.
    fn due(&self, view: &MetaState) -> BTreeSet<DeviceId> {
        let due = Vec::from_iter(self.unhindered.iter().filter(|id| self.left.get(id).is_some_and(Duration::is_zero)));
        let node = |device: &DeviceId| view.devices.get(device).map(|record| record.node);
        let beside = self.unused.iter().filter(|unused| due.iter().any(|device| node(device) == node(unused)));
        due.iter().copied().chain(beside).copied().filter(|device| self.unhindered.contains(device)).collect()
    }
}

/// The prospect of the devices in `offline`, which says how long each has been offline.
pub fn prospect(view: &MetaState, reports: &[&NodeReport], offline: &BTreeMap<DeviceId, Duration>) -> Prospect {
    let is_in = |device: &DeviceId| view.devices.get(device).is_some_and(|record| record.state == DeviceState::In);
    let missing: BTreeSet<DeviceId> = offline.keys().copied().filter(is_in).collect();
    let wait = |device: &DeviceId| Some((*device, patience(view, *device)?.saturating_sub(offline[device])));
    let left: BTreeMap<DeviceId, Duration> = missing.iter().filter_map(wait).collect();
    let mut classes: BTreeMap<_, BTreeSet<DeviceId>> = BTreeMap::new();
    for &device in missing.iter().filter(|_| !left.is_empty()) {
        classes.entry(view.class_of(device).filter(|_| view.are_classes_separate())).or_default().insert(device);
    }
    let unused = missing.iter().copied().filter(|device| !view.is_placed(*device)).collect();
    let mut prospect = Prospect { left, unused, ..Prospect::default() };
    for leaving in classes.into_values() {
        match obstacle(view, reports, &missing, &leaving) {
            None => prospect.unhindered.extend(leaving),
            reason => prospect.obstacle = reason,
        }
    }
    prospect
}

/// The state of the rebuild of these devices; `None` if none of their data is offline.
pub fn rebuild(
    view: &MetaState,
    offline: &BTreeMap<DeviceId, Duration>,
    prospect: &Prospect,
    devices: &[DeviceId],
) -> Option<Rebuild> {
    let has_no_share_yet = |device: DeviceId| {
        !view.is_placed(device) && view.pools.keys().any(|pool| view.has_former_positions(*pool, device))
    };
    // A device that was marked in and failed again before it got positions counts as marked out.
    let is_aside = |device: &&DeviceId| {
        view.auto_out.contains(device) || offline.contains_key(device) && has_no_share_yet(**device)
    };
    let (aside, others): (Vec<DeviceId>, Vec<DeviceId>) = devices.iter().partition(is_aside);
    let Some(missing) = others.iter().find(|device| offline.contains_key(device) && view.is_placed(**device)) else {
        let is_running = aside.iter().any(|device| view.is_placed(*device));
        return (!aside.is_empty()).then_some(if is_running { Rebuild::Runs } else { Rebuild::Done });
    };
    let left = devices.iter().filter_map(|device| prospect.left.get(device)).max();
    let is_hindered = |device| prospect.left.contains_key(device) && !prospect.unhindered.contains(device);
    Some(match (left, prospect.obstacle.as_ref().filter(|_| devices.iter().any(is_hindered))) {
        (Some(_), Some(obstacle)) => Rebuild::ByHand { reason: obstacle.clone() },
        (Some(left), None) => Rebuild::Waits { seconds: left.as_secs() },
        (None, _) => {
            let pool = pools_on(view, *missing).find(|pool| view.rebuild_after(pool.id).is_none())?;
            let name = &view.managing_pool(pool).name;
            let enable = command!("pool set {} --rebuild-after 10m", name);
            let reason = format!(
                "automatic rebuild is disabled for pool {name} (to enable it, run `{enable}` when all hosts are up)"
            );
            Rebuild::ByHand { reason }
        }
    })
}

fn pools_on(view: &MetaState, device: DeviceId) -> impl Iterator<Item = &Pool> {
    view.pools.values().filter(move |pool| view.is_on(pool, device))
}

/// The delay before a device is marked out; `None` if a pool disables that, or the device holds no data.
fn patience(view: &MetaState, device: DeviceId) -> Option<Duration> {
    let pools: Option<Vec<Duration>> = pools_on(view, device).map(|pool| view.rebuild_after(pool.id)).collect();
    let maintenance = view.devices.get(&device).and_then(|record| view.maintenance(record.node));
    pools?.into_iter().max().map(|most| most.max(maintenance.unwrap_or_default()))
}

/// Why `leaving`, a subset of `missing`, cannot be marked out.
fn obstacle(
    view: &MetaState,
    reports: &[&NodeReport],
    missing: &BTreeSet<DeviceId>,
    leaving: &BTreeSet<DeviceId>,
) -> Option<String> {
    if view.is_paused(Job::Moves) {
        return Some("rebalancing is paused (run `xsan job resume moves`)".to_owned());
    }
    let topology = view.topology().ok()?;
    let devices: Vec<_> = topology.devices().iter().filter(|device| missing.contains(&device.id)).collect();
    let mut pools = view.pools.values().filter(|pool| leaving.iter().any(|device| view.is_on(pool, *device)));
    for pool in pools.clone() {
        let of_it: Vec<_> = devices.iter().filter(|device| view.is_on(pool, device.id)).collect();
        let shares_domain = |one, other| topology.share_domain(one, other, pool.failure_domain);
        let domains = |is_counted: &dyn Fn(DeviceId) -> bool| {
            let counted: Vec<_> = of_it.iter().filter(|device| is_counted(device.id)).map(|device| **device).collect();
            (0..counted.len()).filter(|at| !counted[..*at].iter().any(|one| shares_domain(one, counted[*at]))).count()
        };
        // A network or power failure does not explain a disk that is missing from a running host.
        let node = |device| view.node(view.devices.get(&device)?.node);
        if domains(&|device| node(device).is_none_or(|node| node.state == NodeState::Down)) > 1 {
            return Some(format!("more than one {} is offline", pool.failure_domain));
        }
        if domains(&|_| true) > pool.scheme.tolerates().max(1) {
            return Some(format!("disks are offline in more failure domains than pool {} tolerates", pool.name));
        }
    }
    let after = marked_out(view, missing);
    pools.find_map(|pool| misfit(&after, pool)).or_else(|| check_space_for_rebuild(view, reports, leaving).err())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::headroom::check_space;
    use raft_meta::ClassCommand;
    use xsan_cluster::report::DeviceReport;
    use xsan_types::{NodeId, PoolId, Scheme};

    const GIB: u64 = 1 << 30;

    fn device(number: u32) -> DeviceId {
        DeviceId(number.into())
    }

    /// Nodes that are up, with a device each, and a pool of two copies that waits for ten minutes.
    fn cluster(nodes: u32) -> MetaState {
        with_scheme(nodes, Scheme::replica(2).expect("a scheme"))
    }

    fn with_scheme(nodes: u32, scheme: Scheme) -> MetaState {
        let mut state = crate::headroom::tests::cluster(scheme, Some(64), &vec![&[10][..]; nodes as usize]);
        state.apply(&Command::SetRebuildAfter { pool: PoolId(1), seconds: 600 }).expect("set");
        state
    }

    #[test]
    fn a_class_without_a_spare_host_does_not_hinder_the_rebuild_of_another() {
        let (mut state, name) = (cluster(5), |text: &str| text.parse::<raft_meta::Name>().expect("a name"));
        let detected = (1..=5).map(|number| (device(number), name(if number < 3 { "ssd" } else { "hdd" }))).collect();
        let classes = raft_meta::Classes { data: Some(name("hdd")), journal: Some(name("ssd")) };
        let scheme = state.pools[&PoolId(1)].scheme;
        for command in [
            Command::DeletePool { pool: PoolId(1) },
            ClassCommand::Detected(detected).into(),
            ClassCommand::CreatePool { name: name("bulk"), scheme, failure_domain: None, classes }.into(),
        ] {
            state.apply(&command).expect("applied");
        }
        [1, 5].into_iter().for_each(|node| down(&mut state, node));
        let offline = [1, 5].map(|number| (device(number), Duration::from_secs(600))).into();
        let prospect = prospect(&state, &reports(&state, GIB).all().collect::<Vec<_>>(), &offline);
        assert_eq!(prospect.due(&state), [device(5)].into());
        assert!(matches!(rebuild(&state, &offline, &prospect, &[device(1)]), Some(Rebuild::ByHand { .. })));
    }

    fn down(state: &mut MetaState, node: u32) {
        state.apply(&Command::SetNodeState { node: NodeId(node), state: NodeState::Down }).expect("down");
    }

    /// What nodes that are up say.
    fn reports(state: &MetaState, used: u64) -> Reports {
        let report = |node: &raft_meta::Node| {
            let reported = DeviceReport { id: device(node.id.0), capacity: 10 * GIB, used, ..DeviceReport::default() };
            (node.id, NodeReport { devices: vec![reported], ..NodeReport::default() })
        };
        let up = state.nodes.values().filter(|node| node.state == NodeState::Up);
        Reports { nodes: up.map(report).collect(), others: Vec::new() }
    }

    fn at(seconds: u64) -> Moment {
        Moment(0).after(Duration::from_secs(seconds))
    }

    fn seen(state: &MetaState, used: u64, offline: &[(u32, u64)]) -> Prospect {
        let offline =
            offline.iter().map(|(number, seconds)| (device(*number), Duration::from_secs(*seconds))).collect();
        prospect(state, &reports(state, used).all().collect::<Vec<_>>(), &offline)
    }

    #[test]
    fn failed_disks_of_running_hosts_are_rebuilt_as_far_as_the_pool_tolerates() {
        let mut state = with_scheme(6, Scheme::replica(3).expect("a scheme"));
        let offline = [(2, 700), (3, 700), (4, 700)];
        assert_eq!(seen(&state, GIB, &offline[..2]).due(&state), [device(2), device(3)].into());
        assert!(seen(&state, GIB, &offline).obstacle.is_some_and(|why| why.ends_with("than pool p tolerates")));
        down(&mut state, 2);
        assert_eq!(seen(&state, GIB, &offline[..2]).obstacle, None);
        down(&mut state, 3);
        assert_eq!(seen(&state, GIB, &offline[..2]).obstacle.as_deref(), Some("more than one host is offline"));
    }

    #[test]
    fn a_lost_host_is_waited_for_as_long_as_its_pools_say() {
        let mut state = cluster(4);
        down(&mut state, 2);
        let left = |prospect: Prospect| prospect.left.get(&device(2)).map(Duration::as_secs);
        assert_eq!(left(seen(&state, GIB, &[(2, 100)])), Some(500));
        state.apply(&Command::SetMaintenance { node: NodeId(2), seconds: 3600 }).expect("set");
        assert_eq!(left(seen(&state, GIB, &[(2, 700)])), Some(2900));
        state.apply(&Command::SetRebuildAfter { pool: PoolId(1), seconds: 0 }).expect("set");
        assert_eq!(seen(&state, GIB, &[(2, 7000)]), Prospect::default());
    }

    #[test]
    fn what_would_not_help_is_not_done() {
        let mut state = cluster(4);
        down(&mut state, 2);
        assert_eq!(seen(&state, GIB, &[(2, 700)]).obstacle, None);
        assert!(
            seen(&state, 9 * GIB, &[(2, 700)]).obstacle.is_some_and(|why| why.contains("must be free on n")),
            "no room"
        );
        down(&mut state, 3);
        let two = seen(&state, GIB, &[(2, 700), (3, 1)]);
        assert_eq!(two.obstacle.as_deref(), Some("more than one host is offline"));
        // The first one is given up, and its data on its way elsewhere: then the second is one alone.
        state.apply(&Command::AutoOut { devices: [device(2)].into(), epoch: state.epoch }).expect("set aside");
        state.apply(&Command::PlanMove { pool: PoolId(1), holes_allowed: false }).expect("planned");
        assert_eq!(seen(&state, GIB, &[(2, 1400), (3, 700)]).obstacle, None);
        let mut small = cluster(2);
        down(&mut small, 2);
        assert!(seen(&small, GIB, &[(2, 700)]).obstacle.is_some_and(|why| why.contains("does not fit")));
    }

    #[test]
    fn the_disks_advised_for_a_rebuild_are_large_enough() {
        for (used, ids) in [7 * GIB, 8 * GIB, 9 * GIB].into_iter().flat_map(|used| (1..8).map(move |n| (used, n * 10)))
        {
            let mut state = cluster(4);
            down(&mut state, 2);
            let advice = seen(&state, used, &[(2, 700)]).obstacle.expect("too full");
            let (size, nodes) = advice.split_once("at least ").and_then(|it| it.1.split_once(" to ")).expect(&advice);
            let capacity = xsan_types::parse_bytes(size).expect("a size") / 128 * 127;
            let mut all = reports(&state, used);
            for (node, report) in all.nodes.iter_mut().filter(|(node, _)| nodes.contains(&format!("n{}", node.0))) {
                let id = device(ids + node.0);
                state.apply(&Command::AddDevice { device: id, node: *node, capacity }).expect("added");
                report.devices.push(DeviceReport { id, capacity, ..report.devices[0].clone() });
            }
            state.apply(&Command::PlanMove { pool: PoolId(1), holes_allowed: false }).expect("planned");
            // Each of the first four devices had 32 positions.
            let places = state.pools[&PoolId(1)].places();
            for report in all.nodes.values_mut().flat_map(|report| &mut report.devices) {
                let positions = places.positions.iter().flatten().filter(|at| **at == Some(report.id)).count();
                report.used = used / 32 * positions as u64;
            }
            assert_eq!(check_space(&state, &Vec::from_iter(all.all()), &[device(2)].into()), Ok(()), "{advice}");
        }
    }

    #[test]
    fn a_rebuild_does_not_count_on_a_new_disk_that_is_offline_itself() {
        for (owner, due) in [(2, vec![device(2), device(9)]), (3, vec![device(2)])] {
            let mut state = cluster(4);
            let new = Command::AddDevice { device: device(9), node: NodeId(owner), capacity: 100 * GIB };
            state.apply(&new).expect("added");
            down(&mut state, 2);
            let offline = [(2, 700), (9, 1)];
            assert_eq!(seen(&state, GIB, &offline).due(&state), due.into_iter().collect());
            assert_eq!(seen(&state, 8 * GIB, &offline).due(&state), [].into(), "only the new disk has room");
            assert_eq!(seen(&state, GIB, &[(2, 1), (9, 700)]).due(&state), [].into(), "it begins no rebuild");
        }
    }

    #[test]
    fn a_host_that_dies_again_after_its_rebuild_has_reverted_needs_no_more_space() {
        let (mut state, pool) = (cluster(4), PoolId(1));
        state.apply(&Command::RevertMove { pool }).expect("done");
        state.apply(&Command::AutoOut { devices: [device(2)].into(), epoch: state.epoch }).expect("set aside");
        let back = Command::SetDeviceState { device: device(2), state: DeviceState::In };
        for command in [Command::PlanMove { pool, holes_allowed: false }, back, Command::RevertMove { pool }] {
            state.apply(&command).expect("done");
        }
        down(&mut state, 2);
        assert_eq!(seen(&state, 8 * GIB, &[(2, 700)]).due(&state), [device(2)].into());
    }

    #[test]
    fn what_a_returned_host_keeps_does_not_hold_up_the_next_rebuild() {
        let (mut state, pool) = (cluster(7), PoolId(1));
        state.apply(&Command::RememberPositions).expect("done");
        state.apply(&Command::AutoOut { devices: [device(2)].into(), epoch: state.epoch }).expect("set aside");
        let back = Command::SetDeviceState { device: device(2), state: DeviceState::In };
        for command in [Command::PlanMove { pool, holes_allowed: false }, back] {
            state.apply(&command).expect("done");
        }
        down(&mut state, 3);
        assert!(seen(&state, 6 * GIB, &[(3, 700)]).obstacle.is_some(), "it frees nothing during its own rebuild");
        state.apply(&Command::FinishMove { pool }).expect("done");
        assert_eq!(seen(&state, 6 * GIB, &[(3, 700)]).obstacle, None);
        let offline = [(device(2), Duration::from_secs(700))].into();
        let reported = rebuild(&state, &offline, &Prospect::default(), &[device(2)]);
        assert!(matches!(reported, Some(Rebuild::Done)), "nothing is missing if it goes again now");
    }

    #[test]
    fn absences_are_counted_on_by_the_next_leader_and_end_when_a_device_is_served() {
        let mut state = cluster(4);
        let (mut first, mut second) = (Absences::default(), Absences::default());
        down(&mut state, 2);
        first.learn(at(1000), &state, &reports(&state, GIB));
        let mut reported = reports(&state, GIB);
        reported.others.push(NodeReport { away: first.reported(at(1010)), ..NodeReport::default() });
        // Another clock.
        second.learn(at(50), &state, &reported);
        assert_eq!(second.of(at(55), device(2)), Duration::from_secs(15));
        assert!(first.reported(at(1016)).is_empty(), "whoever does not look any more says nothing");
        state.apply(&Command::SetNodeState { node: NodeId(2), state: NodeState::Up }).expect("up");
        let mut without_disk = reports(&state, GIB);
        without_disk.nodes.entry(NodeId(2)).or_default().devices.clear();
        second.learn(at(60), &state, &without_disk);
        assert_eq!(second.of(at(60), device(2)), Duration::from_secs(20), "its host is back, and it is not");
        second.learn(at(61), &state, &reports(&state, GIB));
        assert!(!second.any());
        down(&mut state, 2);
        second.learn(at(70), &state, &reports(&state, GIB));
        second.learn(at(5000), &state, &reports(&state, GIB));
        assert_eq!(second.of(at(5000), device(2)), Duration::ZERO, "others led meanwhile, and it may have been back");
    }
}
