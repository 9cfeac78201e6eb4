//! Nodes, devices, pools, names, the epoch.

use crate::support::{
    CLUSTER, GIB, VOLUME, change, create_pool, create_volume, device, name, nodes, set, state_after, whole_cluster,
};
use raft_meta::format::REDIRECT_SINCE;
use raft_meta::{AckPolicy, Command, MetaError, MetaState, NodeState, OnFull, Outcome, VOLUME_BYTES_MAX};
use std::collections::BTreeSet;
use xsan_placement::{DeviceState, FailureDomain, PgTable, PlacementError, check};
use xsan_types::{Epoch, ErrorKind, NodeId, PoolId, RegisterChange, VolumeId};

fn refuse(state: &mut MetaState, command: &Command, expected: &MetaError) {
    let before = state.clone();
    assert_eq!(state.apply(command).as_ref(), Err(expected), "{command:?}");
    assert_eq!(*state, before, "a refused command changes nothing: {command:?}");
}

#[test]
fn a_pool_is_placed_over_the_nodes_that_serve() {
    let state = state_after(&whole_cluster());
    let pool = state.pool_named("p").unwrap();
    assert_eq!((pool.failure_domain, pool.table.width, pool.table.positions.len()), (FailureDomain::Host, 6, 32));
    let report = check(&state.topology().unwrap(), &pool.table);
    assert!(report.violations.is_empty() && report.holes == 0 && report.loads.len() == 6);
    let volume = state.volume_named("vm1").unwrap();
    assert_eq!((volume.id, volume.pool, volume.ack), (VolumeId(1), PoolId(1), AckPolicy::Replicated));
    assert_eq!((volume.register().version, volume.register().generation.0), (0, 0));
}

#[test]
fn every_change_of_the_map_is_a_new_epoch_and_nothing_else_is() {
    let mut state = state_after(&whole_cluster());
    let node = NodeId(2);
    let bumping = [
        Command::SetNodeState { node, state: NodeState::Suspect },
        Command::SetNodeState { node, state: NodeState::Down },
        Command::SetNodeState { node, state: NodeState::Up },
        Command::SetDeviceState { device: device(2), state: DeviceState::Out },
        Command::SetDeviceState { device: device(2), state: DeviceState::In },
        create_pool("fast", "replica(3)"),
        Command::DeletePool { pool: PoolId(2) },
    ];
    for command in bumping {
        let before = state.epoch;
        state.apply(&command).unwrap();
        assert!(state.epoch > before, "{command:?}");
    }
    let quiet = [
        Command::SetNodeState { node, state: NodeState::Up },
        Command::SetDeviceState { device: device(2), state: DeviceState::In },
        create_volume("vm2"),
        Command::RenameVolume { volume: VolumeId(2), name: name("vm3") },
        Command::SetVolumePolicy { volume: VolumeId(2), ack: AckPolicy::Persisted },
    ];
    for command in quiet {
        let before = state.epoch;
        state.apply(&command).unwrap();
        assert_eq!(state.epoch, before, "{command:?}");
    }
    state.check().unwrap();
}

#[test]
fn ids_are_never_used_again() {
    let mut state = state_after(&nodes(6));
    let removed = Command::SetNodeState { node: NodeId(6), state: NodeState::Removed };
    state.apply(&removed).unwrap();
    assert!(state.node_named("n6").is_none() && !state.devices.contains_key(&device(6)));
    refuse(&mut state, &Command::SetNodeState { node: NodeId(6), state: NodeState::Up }, &MetaError::NoNode(NodeId(6)));
    let again = Command::AddNode { name: name("n6"), host: name("host6"), rack: None, zone: None };
    assert_eq!(state.apply(&again), Ok(Outcome::Node(NodeId(7))));
    assert_eq!(state.apply(&create_pool("a", "4+1")), Ok(Outcome::Pool(PoolId(1))));
    state.apply(&Command::DeletePool { pool: PoolId(1) }).unwrap();
    assert_eq!(state.apply(&create_pool("a", "4+1")), Ok(Outcome::Pool(PoolId(2))));
    state.check().unwrap();
}

#[test]
fn what_makes_no_sense_is_refused_and_changes_nothing() {
    let mut state = state_after(&whole_cluster());
    let node = |host: &str, rack: &str| Command::AddNode {
        name: name("n9"),
        host: name(host),
        rack: Some(name(rack)),
        zone: None,
    };
    refuse(&mut state, &node("host3", "r2"), &MetaError::HostElsewhere(NodeId(3)));
    let twin = Command::AddNode { name: name("n1"), host: name("h"), rack: None, zone: None };
    refuse(&mut state, &twin, &MetaError::NameTaken);
    let add = |number, node, capacity| Command::AddDevice { device: device(number), node: NodeId(node), capacity };
    refuse(&mut state, &add(1, 1, 5), &MetaError::DeviceKnown(device(1)));
    refuse(&mut state, &add(9, 9, 5), &MetaError::NoNode(NodeId(9)));
    refuse(&mut state, &add(9, 1, 0), &MetaError::NoCapacity);
    let joining = Command::SetNodeState { node: NodeId(1), state: NodeState::Joining };
    refuse(&mut state, &joining, &MetaError::Transition { from: NodeState::Up, to: NodeState::Joining });
    let removed = Command::SetNodeState { node: NodeId(1), state: NodeState::Removed };
    refuse(&mut state, &removed, &MetaError::DeviceInUse(device(1)));
    refuse(&mut state, &create_pool("p", "4+2"), &MetaError::NameTaken);
    let few = PlacementError::TooFewDomains { domain: FailureDomain::Host, found: 6, needed: 7 };
    assert_eq!(MetaError::Placement(few.clone()).kind(), ErrorKind::Unavailable);
    refuse(&mut state, &create_pool("wide", "5+2"), &MetaError::Placement(few));
    refuse(&mut state, &Command::DeletePool { pool: PoolId(1) }, &MetaError::PoolInUse(VolumeId(1)));
    refuse(&mut state, &Command::DeletePool { pool: PoolId(2) }, &MetaError::NoPool(PoolId(2)));
    refuse(&mut state, &create_volume("vm1"), &MetaError::NameTaken);
    for size in [0, 1, 4095, 4097, VOLUME_BYTES_MAX + 4096, u64::MAX] {
        let create = Command::CreateVolume { name: name("x"), pool: PoolId(1), size, ack: None };
        refuse(&mut state, &create, &MetaError::VolumeBytes(size));
    }
    let largest = Command::CreateVolume { name: name("x"), pool: PoolId(1), size: VOLUME_BYTES_MAX, ack: None };
    assert_eq!(state.apply(&largest), Ok(Outcome::Volume(VolumeId(2))));
    let rename = |volume, to: &str| Command::RenameVolume { volume: VolumeId(volume), name: name(to) };
    refuse(&mut state, &rename(2, "vm1"), &MetaError::NameTaken);
    refuse(&mut state, &rename(7, "y"), &MetaError::NoVolume(VolumeId(7)));
    refuse(&mut state, &Command::FinishMove { pool: PoolId(1) }, &MetaError::NotMoving);
}

#[test]
fn a_rename_changes_the_way_to_the_id_and_nothing_else() {
    let mut state = state_after(&whole_cluster());
    let before = state.volumes[&VolumeId(1)].clone();
    state.apply(&Command::RenameVolume { volume: VolumeId(1), name: name("db") }).unwrap();
    assert!(state.volume_named("vm1").is_none());
    let mut after = state.volume_named("db").unwrap().clone();
    after.name = before.name.clone();
    assert_eq!(after, before);
    // To its own name: nothing to do.
    assert_eq!(state.apply(&Command::RenameVolume { volume: VolumeId(1), name: name("db") }), Ok(Outcome::Done));
    state.check().unwrap();
}

#[test]
fn a_volume_is_shared_until_somebody_says_otherwise_or_it_is_deleted() {
    let mut state = state_after(&whole_cluster());
    let share = |volume, shared| Command::ShareVolume { volume: VolumeId(volume), shared };
    assert!(!state.is_shared(VolumeId(1)));
    // Said twice is said once.
    for shared in [true, true, false, false, true] {
        assert_eq!(state.apply(&share(1, shared)), Ok(Outcome::Done));
        assert_eq!(state.is_shared(VolumeId(1)), shared);
        state.check().unwrap();
    }
    refuse(&mut state, &share(2, true), &MetaError::NoVolume(VolumeId(2)));
    state.apply(&change(0, 0, 1, RegisterChange::Retire)).unwrap();
    assert!(!state.is_shared(VolumeId(1)));
    refuse(&mut state, &share(1, true), &MetaError::NoVolume(VolumeId(1)));
    state.check().unwrap();
}

#[test]
fn nodes_of_one_host_fail_together_except_where_that_is_known() {
    let on_one_host = |single_host| {
        let mut state = MetaState::new(CLUSTER, single_host);
        for (number, host) in (1..=4u32).zip(["a", "a", "b", "c"]) {
            let host = if single_host { "a" } else { host };
            let add = Command::AddNode { name: name(&format!("n{number}")), host: name(host), rack: None, zone: None };
            state.apply(&add).unwrap();
            let node = NodeId(number);
            state.apply(&Command::AddDevice { device: device(number), node, capacity: 1 << 30 }).unwrap();
            state.apply(&Command::SetNodeState { node, state: NodeState::Up }).unwrap();
        }
        state
    };
    let mut dev = on_one_host(true);
    dev.apply(&create_pool("p", "2+2")).unwrap();
    assert_eq!(dev.pool_named("p").unwrap().failure_domain, FailureDomain::Node);
    let mut real = on_one_host(false);
    let by_node = |scheme: &str| Command::CreatePool {
        name: name("p"),
        scheme: scheme.parse().unwrap(),
        failure_domain: Some(FailureDomain::Node),
        pg_count: None,
        ack: AckPolicy::Persisted,
    };
    let few = PlacementError::TooFewDomains { domain: FailureDomain::Host, found: 3, needed: 4 };
    refuse(&mut real, &by_node("2+2"), &MetaError::Placement(few));
    real.apply(&by_node("2+1")).unwrap();
    assert_eq!(real.pool_named("p").unwrap().failure_domain, FailureDomain::Host);
    assert_eq!(real.pool_named("p").unwrap().table.positions.len(), 256);
}

#[test]
fn a_drained_node_is_left_by_its_positions_before_it_can_be_removed() {
    let mut commands = nodes(8);
    commands.push(create_pool("p", "4+2"));
    let mut state = state_after(&commands);
    let node = NodeId(8);
    state.apply(&Command::SetNodeState { node, state: NodeState::Draining }).unwrap();
    let plan = Command::PlanMove { pool: PoolId(1), holes_allowed: false };
    state.apply(&plan).unwrap();
    let pool = &state.pools[&PoolId(1)];
    let next = pool.next.clone().unwrap();
    assert!(pool.table.holds(device(8)) && !next.holds(device(8)) && pool.map_epoch == state.epoch);
    refuse(&mut state, &plan, &MetaError::Moving);
    let removed = Command::SetNodeState { node, state: NodeState::Removed };
    refuse(&mut state, &removed, &MetaError::DeviceInUse(device(8)));
    let epoch = state.epoch;
    state.apply(&Command::FinishMove { pool: PoolId(1) }).unwrap();
    assert!(state.epoch > epoch && state.pools[&PoolId(1)].table == next);
    state.apply(&removed).unwrap();
    // Nothing left to move: no new epoch.
    let epoch = state.epoch;
    state.apply(&plan).unwrap();
    assert_eq!((state.epoch, &state.pools[&PoolId(1)].next), (epoch, &None));
    state.check().unwrap();
}

#[test]
fn a_device_that_may_have_the_only_copy_of_a_journal_is_not_forgotten() {
    let mut commands = nodes(8);
    commands.extend([create_pool("p", "4+2"), create_volume("vm1")]);
    commands.extend([change(0, 0, 1, RegisterChange::Take), change(1, 1, 2, RegisterChange::Set(Some(set(1, 1))))]);
    let mut state = state_after(&commands);
    state.apply(&Command::SetDeviceState { device: device(1), state: DeviceState::Out }).unwrap();
    state.apply(&Command::PlanMove { pool: PoolId(1), holes_allowed: false }).unwrap();
    state.apply(&Command::FinishMove { pool: PoolId(1) }).unwrap();
    assert!(!state.is_placed(device(1)), "it has no shards any more");
    let removals = [
        Command::SetNodeState { node: NodeId(1), state: NodeState::Removed },
        Command::RemoveDevice { device: device(1) },
    ];
    for removal in &removals {
        refuse(&mut state, removal, &MetaError::DeviceInUse(device(1)));
    }
    state.apply(&change(1, 2, 3, RegisterChange::Set(None))).unwrap();
    for removal in &removals {
        state.clone().apply(removal).unwrap();
    }
}

#[test]
fn a_move_ends_when_every_old_place_has_said_that_it_is_empty() {
    let mut commands = nodes(8);
    commands.push(create_pool("p", "4+2"));
    let mut state = state_after(&commands);
    let out = Command::SetDeviceState { device: device(8), state: DeviceState::Out };
    state.apply(&out).unwrap();
    assert_eq!(state.node(NodeId(8)).unwrap().state, NodeState::Draining);
    let early = Command::PlaceEmptied { pool: PoolId(1), map_epoch: state.epoch, device: device(8) };
    refuse(&mut state, &early, &MetaError::NotMoving);
    state.apply(&Command::PlanMove { pool: PoolId(1), holes_allowed: false }).unwrap();
    let old = Command::PlaceEmptied { pool: PoolId(1), map_epoch: Epoch(1), device: device(8) };
    refuse(&mut state, &old, &MetaError::Outdated);
    let next = state.pools[&PoolId(1)].next.clone().unwrap();
    let places = state.devices_to_empty(&state.pools[&PoolId(1)]);
    assert!(places.contains(&device(8)));
    let removed = Command::RemoveDevice { device: device(8) };
    refuse(&mut state, &removed, &MetaError::DeviceInUse(device(8)));
    let map_epoch = state.pools[&PoolId(1)].map_epoch;
    for (reported, place) in (1..).zip(places.iter().copied()) {
        assert!(state.pools[&PoolId(1)].next.is_some());
        // A device that is not left says nothing of the move, and a repeat nothing new.
        for device in [device(99), place, place] {
            let ended = reported == places.len() && state.pools[&PoolId(1)].next.is_none();
            let answer = state.apply(&Command::PlaceEmptied { pool: PoolId(1), map_epoch, device });
            assert_eq!(answer.is_ok(), !ended);
        }
        state.check().unwrap();
    }
    assert_eq!((&state.pools[&PoolId(1)].table, &state.pools[&PoolId(1)].next), (&next, &None));
    state.apply(&removed).unwrap();
    assert_eq!(state.node(NodeId(8)).unwrap().state, NodeState::Up, "without devices it has nothing to drain");
    state.check().unwrap();
}

#[test]
fn a_move_goes_on_when_a_device_leaves_to_which_data_was_on_its_way() {
    let mut state = state_after(&nodes(10));
    let pool = PoolId(1);
    state.apply(&create_pool("p", "4+2")).unwrap();
    let out = |node| Command::SetDeviceState { device: device(node), state: DeviceState::Out };
    let redirect = Command::RedirectMove { pool };
    let before = state.clone();
    state.apply(&redirect).expect("nothing moves, and nothing happens");
    assert_eq!((&state.pools, state.epoch, state.version()), (&before.pools, before.epoch, REDIRECT_SINCE));
    state.apply(&out(8)).unwrap();
    state.apply(&out(9)).unwrap();
    state.apply(&Command::PlanMove { pool, holes_allowed: false }).unwrap();
    let planned = state.pools[&pool].clone();
    let first = *state.devices_to_empty(&planned).first().unwrap();
    state.apply(&Command::PlaceEmptied { pool, map_epoch: planned.map_epoch, device: first }).unwrap();
    let before = (state.epoch, state.emptied.clone());
    state.apply(&redirect).unwrap();
    assert_eq!((state.epoch, state.emptied.clone()), before, "nobody left");
    state.apply(&out(7)).unwrap();
    state.apply(&redirect).unwrap();
    state.check().unwrap();
    let now = state.pools[&pool].clone();
    assert!(!now.next.as_ref().unwrap().holds(device(7)) && !now.next.as_ref().unwrap().holds(device(8)));
    assert!(state.tables_before(&now) == [planned.next.as_deref().unwrap(), &planned.table]);
    // What was said of the places before does not count for the new ones.
    let old = Command::PlaceEmptied { pool, map_epoch: planned.map_epoch, device: device(8) };
    refuse(&mut state, &old, &MetaError::Outdated);
    let left = state.devices_to_empty(&now);
    assert!(left.is_superset(&[device(7), device(8)].into()));
    assert!(state.new_places_of(&now, device(7)).is_disjoint(&[device(7), device(8)].into()));
    for device in left {
        refuse(&mut state, &Command::RemoveDevice { device }, &MetaError::DeviceInUse(device));
        state.apply(&Command::PlaceEmptied { pool, map_epoch: now.map_epoch, device }).unwrap();
    }
    assert_eq!(Some(&state.pools[&pool].table), now.next.as_ref());
    assert!(state.tables_before(&state.pools[&pool]).is_empty());
    state.apply(&Command::RemoveDevice { device: device(7) }).unwrap();
    state.check().unwrap();
}

#[test]
fn a_device_that_is_given_up_as_lost_is_out_for_good() {
    let mut state = state_after(&nodes(8));
    state.apply(&create_pool("p", "4+2")).unwrap();
    let (lose, out) = (
        Command::LoseDevice { device: device(8) },
        Command::SetDeviceState { device: device(8), state: DeviceState::Out },
    );
    state.apply(&out).unwrap();
    assert!(!state.is_given_up(device(8)), "one that is drained holds what it holds");
    let before = state.epoch;
    state.apply(&lose).unwrap();
    assert!(state.is_given_up(device(8)) && state.epoch > before, "owners have to look again, though it was out");
    let after = state.clone();
    state.apply(&lose).unwrap();
    assert_eq!(state, after, "a repeat changes nothing");
    let back = Command::SetDeviceState { device: device(8), state: DeviceState::In };
    refuse(&mut state, &back, &MetaError::DeviceLost(device(8)));
    refuse(&mut state, &Command::LoseDevice { device: device(99) }, &MetaError::NoDevice(device(99)));
    state.check().unwrap();
    // Removal ends it: the tombstone is enough.
    state.apply(&Command::PlanMove { pool: PoolId(1), holes_allowed: false }).unwrap();
    let map_epoch = state.pools[&PoolId(1)].map_epoch;
    for place in state.devices_to_empty(&state.pools[&PoolId(1)]) {
        let _ = state.apply(&Command::PlaceEmptied { pool: PoolId(1), map_epoch, device: place });
    }
    state.apply(&Command::RemoveDevice { device: device(8) }).unwrap();
    assert!(state.lost_devices.is_empty() && state.is_given_up(device(8)));
    state.check().unwrap();
}

#[test]
fn a_draining_node_that_comes_back_from_down_is_draining_still() {
    let mut state = state_after(&nodes(2));
    let node = NodeId(2);
    for (to, state_now) in [(DeviceState::Out, NodeState::Draining), (DeviceState::In, NodeState::Up)] {
        state.apply(&Command::SetDeviceState { device: device(2), state: to }).unwrap();
        for seen in [NodeState::Suspect, NodeState::Down, NodeState::Up] {
            state.apply(&Command::SetNodeState { node, state: seen }).unwrap();
        }
        assert_eq!(state.node(node).unwrap().state, state_now);
    }
}

#[test]
fn a_cluster_without_spare_nodes_moves_only_with_holes() {
    let mut state = state_after(&whole_cluster());
    state.apply(&Command::SetDeviceState { device: device(3), state: DeviceState::Out }).unwrap();
    let few = PlacementError::TooFewDomains { domain: FailureDomain::Host, found: 5, needed: 6 };
    refuse(&mut state, &Command::PlanMove { pool: PoolId(1), holes_allowed: false }, &MetaError::Placement(few));
    state.apply(&Command::PlanMove { pool: PoolId(1), holes_allowed: true }).unwrap();
    let next = state.pools[&PoolId(1)].next.clone().unwrap();
    assert_eq!(next.positions.iter().flatten().filter(|position| position.is_none()).count(), 32);
    state.apply(&Command::CancelMove { pool: PoolId(1) }).unwrap();
    assert_eq!(state.pools[&PoolId(1)].next, None);
}

#[test]
fn limits_hold_until_they_are_taken_back_or_what_they_are_of_is_gone() {
    let mut state = state_after(&whole_cluster());
    let (pool, volume) = (PoolId(1), VOLUME);
    for on_full in [OnFull::Wait, OnFull::Error, OnFull::Wait] {
        state.apply(&Command::SetOnFull { pool, on_full }).unwrap();
        assert_eq!(state.on_full(pool), on_full);
    }
    for bytes in [Some(GIB), None, Some(4096)] {
        state.apply(&Command::SetQuota { volume, bytes }).unwrap();
        assert_eq!(state.quota(volume), bytes);
    }
    let unknown = Command::SetQuota { volume: VolumeId(9), bytes: None };
    refuse(&mut state, &unknown, &MetaError::NoVolume(VolumeId(9)));
    let unknown = Command::SetOnFull { pool: PoolId(9), on_full: OnFull::Wait };
    refuse(&mut state, &unknown, &MetaError::NoPool(PoolId(9)));
    state.apply(&change(0, 0, 1, RegisterChange::Retire)).unwrap();
    state.apply(&Command::DeletePool { pool }).unwrap();
    assert!(state.quotas.is_empty() && state.waiting_pools.is_empty());
    state.check().unwrap();
}

#[test]
fn devices_that_are_marked_out_are_taken_in_again_unless_somebody_said_otherwise() {
    let (node, down) = (NodeId(7), NodeState::Down);
    let mut state = state_after(&nodes(7));
    state.apply(&create_pool("p", "4+2")).unwrap();
    state.apply(&Command::SetNodeState { node, state: down }).unwrap();
    let (devices, decided) = (BTreeSet::from([device(7)]), state.epoch);
    let aside = |state: &MetaState| Command::AutoOut { devices: [device(7)].into(), epoch: state.epoch };
    state.apply(&Command::SetNodeState { node, state: NodeState::Up }).unwrap();
    refuse(&mut state, &Command::AutoOut { devices, epoch: decided }, &MetaError::Outdated);
    state.apply(&Command::SetNodeState { node, state: down }).unwrap();
    state.apply(&Command::SetMaintenance { node, seconds: 60 }).unwrap();
    let command = aside(&state);
    state.apply(&command).unwrap();
    assert_eq!(state.devices[&device(7)].state, DeviceState::Out);
    state.apply(&Command::SetNodeState { node, state: NodeState::Up }).unwrap();
    assert_eq!(state.node(node).unwrap().state, NodeState::Up, "it was away, and is not drained");
    assert_eq!(state.maintenance(node), None, "it is over");

    state.apply(&Command::SetDeviceState { device: device(7), state: DeviceState::Out }).unwrap();
    assert!(state.auto_out.is_empty());
    assert_eq!(state.node(node).unwrap().state, NodeState::Draining, "somebody says that it shall be empty");
    state.apply(&Command::SetDeviceState { device: device(7), state: DeviceState::In }).unwrap();
    assert_eq!(state.node(node).unwrap().state, NodeState::Up);
    state.check().unwrap();
}

/// Seven nodes and a pool, after what the seventh held was rebuilt; and the pool's table before.
fn rebuilt_without_the_seventh(first: &[Command]) -> (MetaState, PgTable) {
    let mut state = state_after(&[&nodes(7), first, &[create_pool("p", "4+2")]].concat());
    let before = state.pools[&PoolId(1)].places().clone();
    state.apply(&Command::AutoOut { devices: [device(7)].into(), epoch: state.epoch }).unwrap();
    state.apply(&Command::PlanMove { pool: PoolId(1), holes_allowed: false }).unwrap();
    state.apply(&Command::FinishMove { pool: PoolId(1) }).unwrap();
    (state, before)
}

fn take_the_seventh_in(state: &mut MetaState) -> PgTable {
    state.apply(&Command::SetDeviceState { device: device(7), state: DeviceState::In }).unwrap();
    state.apply(&Command::PlanMove { pool: PoolId(1), holes_allowed: false }).unwrap();
    state.check().unwrap();
    state.pools[&PoolId(1)].places().clone()
}

#[test]
fn a_device_that_was_marked_out_gets_its_former_positions_back() {
    let (mut state, before) = rebuilt_without_the_seventh(&[Command::RememberPositions]);
    assert!(state.has_former_positions(PoolId(1), device(7)));
    assert_eq!(take_the_seventh_in(&mut state), before);
    assert!(!state.has_former_positions(PoolId(1), device(7)), "they are its present ones");
    assert!(state.has_return(PoolId(1)));
    state.apply(&Command::FinishMove { pool: PoolId(1) }).unwrap();
    assert!(!state.has_return(PoolId(1)));
}

#[test]
fn a_rebuild_reverts_when_its_device_returns_but_not_without_end() {
    let pool = PoolId(1);
    let mut state = state_after(&[&nodes(7)[..], &[create_pool("p", "4+2"), Command::RevertMove { pool }]].concat());
    let before = state.pools[&pool].places().clone();
    let mut go_and_return = |plan: Command| {
        state.apply(&Command::AutoOut { devices: [device(7)].into(), epoch: state.epoch }).unwrap();
        state.apply(&plan).unwrap();
        assert_eq!(state.reverted(&state.pools[&pool]), None, "it is away");
        state.apply(&Command::SetDeviceState { device: device(7), state: DeviceState::In }).unwrap();
        state.apply(&Command::RevertMove { pool }).unwrap();
        state.check().unwrap();
        state.clone()
    };
    let turned = go_and_return(Command::PlanMove { pool, holes_allowed: false });
    assert_eq!(*turned.pools[&pool].places(), before);
    assert!(turned.has_return(pool) && !turned.has_former_positions(pool, device(7)));
    let left = turned.devices_to_empty(&turned.pools[&pool]);
    assert_eq!(left, (1..=6).map(device).collect(), "they bring what was written meanwhile");
    let holds = |state: MetaState| state.pools[&pool].places().holds(device(7));
    assert_eq!([(); 5].map(|()| holds(go_and_return(Command::RedirectMove { pool }))), [true, true, true, true, false]);
}

#[test]
fn what_is_on_its_way_to_a_full_device_goes_to_a_new_one_which_gets_its_share_afterwards() {
    let (pool, full, new) = (PoolId(1), device(1), device(8));
    let mut state = state_after(&[&nodes(7)[..], &[create_pool("p", "4+2"), Command::RevertMove { pool }]].concat());
    let positions =
        |state: &MetaState, device| state.pools[&pool].places().positions_of(device).collect::<BTreeSet<_>>();
    let own = positions(&state, full);
    state.apply(&Command::AutoOut { devices: [device(7)].into(), epoch: state.epoch }).unwrap();
    state.apply(&Command::PlanMove { pool, holes_allowed: false }).unwrap();
    let coming = &positions(&state, full) - &own;
    state.apply(&Command::AddDevice { device: new, node: NodeId(1), capacity: 1 << 40 }).unwrap();
    state.apply(&Command::Divert { pool, from: [full].into(), to: (2..=8).map(device).collect() }).unwrap();
    state.check().unwrap();
    assert!(!coming.is_empty());
    assert_eq!((positions(&state, full), positions(&state, new)), (own, coming));
    state.apply(&Command::FinishMove { pool }).unwrap();
    assert!(state.has_former_positions(pool, new), "nobody would plan its share");
}

#[test]
fn a_move_is_diverted_eight_times_at_most() {
    let pool = PoolId(1);
    let mut state = state_after(&[&nodes(7)[..], &[create_pool("p", "4+2"), Command::RevertMove { pool }]].concat());
    state.apply(&Command::AutoOut { devices: [device(7)].into(), epoch: state.epoch }).unwrap();
    state.apply(&Command::PlanMove { pool, holes_allowed: false }).unwrap();
    let mut relieves = |new| {
        // One for each of the six hosts in turn. Small ones: each takes little, and leaves some for the next.
        let node = NodeId(new % 6 + 1);
        state.apply(&Command::AddDevice { device: device(new), node, capacity: 1 << 30 }).unwrap();
        let (from, to) = ((1..=6).map(device).collect(), [device(new)].into());
        state.apply(&Command::Divert { pool, from, to }).unwrap();
        state.check().unwrap();
        state.pools[&pool].places().holds(device(new))
    };
    assert_eq!((8..=17).filter(|new| relieves(*new)).collect::<Vec<_>>(), (8..=15).collect::<Vec<_>>());
}

#[test]
fn positions_are_not_remembered_while_older_hosts_may_follow_the_metadata() {
    let (mut state, before) = rebuilt_without_the_seventh(&[]);
    assert!(!state.has_former_positions(PoolId(1), device(7)));
    assert_ne!(take_the_seventh_in(&mut state), before);
}

#[test]
fn former_positions_are_forgotten_when_their_device_or_pool_leaves() {
    let leavings = [
        Command::SetDeviceState { device: device(7), state: DeviceState::Out },
        Command::LoseDevice { device: device(7) },
        Command::RemoveDevice { device: device(7) },
        Command::SetNodeState { node: NodeId(7), state: NodeState::Removed },
        Command::DeletePool { pool: PoolId(1) },
    ];
    for leaving in leavings {
        let (mut state, _) = rebuilt_without_the_seventh(&[Command::RememberPositions]);
        state.apply(&leaving).unwrap();
        assert!(!state.has_former_positions(PoolId(1), device(7)), "{leaving:?}");
        state.check().unwrap();
    }
}
