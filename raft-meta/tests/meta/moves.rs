//! The rule for data movement and its planner (docs/design/placement.md#moves). `state.rs` tests the commands of older releases.

use crate::golden::golden;
use crate::support::{GIB, create_pool, device, nodes, state_after};
use raft_meta::disks::STAMP_ERA;
use raft_meta::format::{OPTIONS_SINCE, decode_command, encode_command};
use raft_meta::{Command, DiskCommand, MetaError, MetaState, Pool, Rebalance, SafeguardCommand};
use std::collections::BTreeSet;
use xsan_placement::{DeviceState, HOLDERS_MAX, Position, check};
use xsan_types::{DeviceId, NodeId, PoolId};

const POOL: PoolId = PoolId(1);
const RAISE: Command = Command::RaiseVersion { version: OPTIONS_SINCE };

/// A cluster with one pool. Every plan is checked against the rule.
struct Cluster(MetaState);

impl Cluster {
    fn new(hosts: u32, scheme: &str) -> Self {
        Self(state_after(&[nodes(hosts), vec![create_pool("p", scheme), RAISE]].concat()))
    }

    /// Seven hosts and 4+2, while the seventh is rebuilt.
    fn rebuilding() -> Self {
        let mut cluster = Self::new(7, "4+2");
        cluster.mark_out(7);
        assert!(cluster.plan([]));
        cluster
    }

    fn apply(&mut self, command: &Command) {
        self.0.apply(command).unwrap();
        self.0.check().unwrap();
    }

    fn pool(&self) -> &Pool {
        &self.0.pools[&POOL]
    }

    fn add_disk(&mut self, number: u32, host: u32, gib: u64) {
        self.apply(&Command::AddDevice { device: device(number), node: NodeId(host), capacity: gib * GIB });
    }

    fn mark_out(&mut self, number: u32) {
        self.apply(&Command::AutoOut { devices: [device(number)].into(), epoch: self.0.epoch });
    }

    fn mark_in(&mut self, number: u32) {
        self.apply(&Command::SetDeviceState { device: device(number), state: DeviceState::In });
    }

    fn mark_emptied(&mut self, device: DeviceId) {
        self.apply(&Command::PlaceEmptied { pool: POOL, map_epoch: self.pool().map_epoch, device });
    }

    fn finish(&mut self) {
        self.0.devices_to_empty(self.pool()).into_iter().for_each(|device| self.mark_emptied(device));
        assert_eq!(self.pool().next, None);
    }

    fn positions(&self, number: u32) -> BTreeSet<Position> {
        self.pool().places().positions_of(device(number)).collect()
    }

    fn holders(&self, at: Position) -> BTreeSet<DeviceId> {
        let tables = self.0.tables_before(self.pool()).into_iter().chain([self.pool().places()]);
        tables.filter_map(|table| table.get(at)).collect()
    }

    fn wanted(&self, full: impl IntoIterator<Item = u32>) -> Rebalance {
        let full = full.into_iter().map(device).collect();
        let available = &self.0.devices.keys().copied().collect() - &full;
        Rebalance { pool: POOL, map_epoch: self.pool().map_epoch, full, available }
    }

    /// Does what the leader does if these devices are full. Returns whether a target changed.
    fn plan(&mut self, full: impl IntoIterator<Item = u32>) -> bool {
        let before = Self(self.0.clone());
        if let Some(command) = self.0.rebalance_command(self.wanted(full)) {
            self.apply(&command);
        }
        let (old, new) = (before.pool().places(), self.pool().places());
        let emptied = before.0.emptied.get(&POOL).cloned().unwrap_or_default();
        let host = |device: &DeviceId| self.0.devices[device].node;
        for at in new.all_positions() {
            let target = new.get(at).unwrap();
            assert_eq!(self.holders(at), &before.holders(at) | &[target].into(), "rule 1: {at:?}");
            let others = (0..).take(new.width).map(|index| Position { index, ..at }).filter(|other| *other != at);
            for other in others.filter(|_| old.get(at) != Some(target)) {
                let mut taken =
                    (&before.holders(other) - &emptied).into_iter().chain(old.get(other)).chain(new.get(other));
                assert!(taken.all(|holder| host(&holder) != host(&target)), "rule 2: {at:?} and {other:?}");
            }
        }
        assert!(old == new || self.0.emptied.is_empty(), "rule 4");
        old != new
    }
}

#[test]
fn every_added_disk_relieves_a_stalled_rebuild() {
    let mut cluster = Cluster::rebuilding();
    let before = cluster.pool().table.clone();
    let waiting = |cluster: &Cluster| {
        let moved = |host| cluster.positions(host).into_iter().filter(|at| before.get(*at) == Some(device(7))).count();
        (1..=6).map(moved).sum::<usize>()
    };
    let stalled = waiting(&cluster);
    assert!(!cluster.plan(1..=6), "no device is spare");
    for new in 8..32 {
        // Each is so small that it takes one position.
        cluster.add_disk(new, new % 6 + 1, 1);
        assert!(cluster.plan(1..=6) && !cluster.positions(new).is_empty(), "disk {new}");
    }
    assert_eq!((waiting(&cluster), cluster.0.tables_before(cluster.pool()).len()), (stalled - 24, 2));
}

#[test]
fn an_added_disk_relieves_each_device_that_fills_up_and_then_gets_its_share() {
    let mut cluster = Cluster::rebuilding();
    cluster.add_disk(8, 7, 100);
    for full in 1..=2 {
        let own = cluster.pool().table.positions_of(device(full)).collect();
        assert!(cluster.plan(1..=full));
        assert_eq!(cluster.positions(full), own);
    }
    assert!(!cluster.plan([8]), "positions do not return to devices that were full");
    cluster.finish();
    assert!(cluster.0.has_former_positions(POOL, device(8)) && cluster.plan([]));
    assert!(cluster.positions(8).len() >= 27);
}

#[test]
fn a_host_gets_its_positions_back_however_often_it_returns() {
    let mut cluster = Cluster::rebuilding();
    let (origins, rebuilt) = (cluster.pool().table.clone(), cluster.pool().places().clone());
    for _ in 0..20 {
        cluster.mark_in(7);
        assert!(cluster.plan([]) && *cluster.pool().places() == *origins);
        assert!(cluster.0.has_return(POOL) && !cluster.0.has_former_positions(POOL, device(7)));
        cluster.mark_out(7);
        assert!(cluster.plan([]) && *cluster.pool().places() == rebuilt, "holders are preferred");
    }
    assert_eq!(cluster.0.tables_before(cluster.pool()).len(), 2);
    cluster.finish();
    cluster.mark_in(7);
    assert!(cluster.plan([]) && *cluster.pool().places() == *origins, "also after the rebuild");
}

#[test]
fn a_position_with_the_most_holders_leaves_only_a_target_that_is_out() {
    let mut cluster = Cluster::rebuilding();
    let at = cluster.pool().table.positions_of(device(7)).next().unwrap();
    for new in 8..30 {
        cluster.add_disk(new, 7, 1000);
        cluster.plan(1..new);
    }
    assert_eq!(cluster.holders(at).len(), HOLDERS_MAX);
    for holder in cluster.holders(at) {
        cluster.apply(&Command::LoseDevice { device: holder });
    }
    assert!(cluster.plan([]));
    assert_eq!(cluster.holders(at).len(), HOLDERS_MAX + 1);
}

#[test]
fn a_position_waits_for_a_host_until_that_is_emptied_of_the_other_one() {
    let mut cluster =
        Cluster(state_after(&[nodes(2), vec![create_pool("p", "replica(2)"), RAISE], nodes(3).split_off(6)].concat()));
    assert!(cluster.plan([]));
    cluster.mark_out(2);
    cluster.plan([]);
    assert!(!cluster.positions(2).is_empty());
    cluster.mark_emptied(device(1));
    assert!(cluster.plan([]) && cluster.positions(2).is_empty());
}

#[test]
fn disks_that_are_added_to_all_hosts_get_their_shares_in_one_move() {
    let mut cluster = Cluster::new(6, "2+1");
    (1..=6).for_each(|host| cluster.add_disk(host + 10, host, 100));
    assert!(cluster.plan([]));
    assert_eq!([11, 12, 13, 14, 15, 16].map(|new| cluster.positions(new).len()), [8; 6]);
}

#[test]
fn disks_of_two_hosts_are_rebuilt_at_once() {
    let second_disk = Command::AddDevice { device: device(5), node: NodeId(2), capacity: 100 * GIB };
    let mut cluster = Cluster(state_after(&[nodes(4), vec![second_disk, create_pool("p", "2+1"), RAISE]].concat()));
    cluster.mark_out(1);
    cluster.mark_out(2);
    assert!(cluster.plan([]));
    assert_eq!(cluster.pool().places().devices(), [3, 4, 5].map(device).into());
}

#[test]
fn only_a_moved_holder_counts_as_sharing_a_failure_domain() {
    let mut cluster = Cluster::rebuilding();
    cluster.add_disk(8, 7, 1);
    assert!(cluster.plan(1..=6));
    cluster.add_disk(9, 7, 1);
    assert!(cluster.plan([8]) && cluster.positions(8).is_empty());
    assert_eq!(cluster.0.shared_positions(cluster.pool()), 0);
    let at = cluster.positions(9).pop_first().unwrap();
    let beside = cluster.pool().places().get(Position { index: (at.index + 1) % 6, ..at }).unwrap();
    let node = cluster.0.devices[&beside].node;
    let moved = DiskCommand::Move { device: device(8), from: NodeId(7), to: node };
    for command in [moved, DiskCommand::Witness { node, stamps: [(device(8), STAMP_ERA)].into() }] {
        cluster.apply(&Command::Safeguard(SafeguardCommand::Disk(command)));
    }
    assert_eq!(cluster.0.shared_positions(cluster.pool()), 1);
}

#[test]
fn a_plan_for_an_older_map_is_refused() {
    let mut cluster = Cluster::rebuilding();
    let late = Command::Rebalance(cluster.wanted([]));
    cluster.finish();
    assert_eq!(cluster.0.apply(&late), Err(MetaError::Outdated));
}

#[test]
fn a_move_that_the_old_commands_began_continues_after_the_upgrade() {
    let mut cluster =
        Cluster(state_after(&[nodes(7), vec![create_pool("p", "4+2"), Command::RevertMove { pool: POOL }]].concat()));
    cluster.mark_out(7);
    assert!(cluster.plan([]));
    let relieves = |cluster: &mut Cluster, new| {
        cluster.add_disk(new, new % 6 + 1, 1);
        cluster.plan(1..=6)
    };
    assert_eq!((8..17).filter(|new| relieves(&mut cluster, *new)).count(), 8);
    assert_eq!(cluster.0.version(), 17, "older hosts know all these commands");
    cluster.apply(&RAISE);
    assert!(cluster.plan(1..=6) && !cluster.positions(16).is_empty());
    cluster.mark_in(7);
    assert!(cluster.plan([]) && cluster.pool().places() == &*cluster.pool().table);
    cluster.finish();
}

/// Replicas of different releases must compute the same plans, so the digest may change only with the feature version.
#[test]
fn random_failures_keep_the_rule_and_give_the_plans_of_version_19() {
    // The digest depends on this generator.
    let (mut random, mut digest) = (1u64, 0u64);
    let mut below = |bound: u32| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        u32::try_from(random >> 33).unwrap() % bound
    };
    for scheme in ["replica(2)", "2+1", "4+2"] {
        let (mut cluster, mut disks) = (Cluster::new(7, scheme), 7);
        for _ in 0..100 {
            let holders = Vec::from_iter(cluster.0.devices_to_empty(cluster.pool()));
            let fits = cluster.0.topology().unwrap().domain_count(cluster.pool().failure_domain) == 7;
            match below(8) {
                0 => {
                    disks += 1;
                    cluster.add_disk(disks, below(7) + 1, u64::from(below(200)) + 1);
                }
                1 | 2 if fits => cluster.mark_out(below(disks) + 1),
                3 | 4 => cluster.mark_in(below(disks) + 1),
                5 if !holders.is_empty() => cluster.finish(),
                _ => holders.into_iter().filter(|_| below(2) == 0).for_each(|holder| cluster.mark_emptied(holder)),
            }
            if below(2) == 0 {
                cluster.plan([below(disks) + 1, below(disks) + 1]);
            }
            let targets = cluster.pool().places().positions.iter().flatten().flatten();
            digest = targets
                .fold(digest, |sum, device| sum.wrapping_mul(31).wrapping_add(u64::try_from(device.0 >> 64).unwrap()));
        }
        while cluster.plan([]) || cluster.pool().next.is_some() {
            cluster.finish();
        }
        assert_eq!(check(&cluster.0.topology().unwrap(), &cluster.pool().table).violations, [""; 0], "{scheme}");
    }
    assert_eq!(digest, 9_792_291_788_232_385_697);
}

#[test]
fn the_command_keeps_its_encoding() {
    let command = Command::Rebalance(Cluster::rebuilding().wanted([1]));
    let bytes = golden("rebalance-command-v1.bin", || encode_command(&command));
    assert_eq!((encode_command(&command), command.version()), (bytes.clone(), 19));
    assert_eq!(decode_command(&bytes, 0).unwrap(), command);
}
