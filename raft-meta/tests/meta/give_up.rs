//! Devices that are given up (docs/design/disks.md#giving-up).

use raft_meta::format::{GIVE_UP_SINCE, decode_snapshot, encode_command, encode_snapshot};
use raft_meta::{AckPolicy, Command, MetaError, MetaState, NodeState, Rebalance};
use std::collections::BTreeSet;
use xsan_types::{ClusterId, DeviceId, NodeId, PoolId, Scheme};

const POOL: PoolId = PoolId(1);

fn add_host(state: &mut MetaState, number: u32) {
    let name: raft_meta::Name = format!("h{number}").parse().unwrap();
    let (node, device) = (NodeId(number), DeviceId(number.into()));
    state.apply(&Command::AddNode { name: name.clone(), host: name, rack: None, zone: None }).unwrap();
    state.apply(&Command::AddDevice { device, node, capacity: 1 << 30 }).unwrap();
    state.apply(&Command::SetNodeState { node, state: NodeState::Up }).unwrap();
}

/// Four hosts with a 2+1 pool, of which the last two were given up and removed.
fn two_of_four_left() -> MetaState {
    let mut state = MetaState::new(ClusterId(1), false);
    (1..=4).for_each(|number| add_host(&mut state, number));
    let (name, scheme, ack) = ("p".parse().unwrap(), Scheme::rs(2, 1).unwrap(), AckPolicy::Replicated);
    state.apply(&Command::CreatePool { name, scheme, failure_domain: None, pg_count: Some(16), ack }).unwrap();
    for number in 3..=4 {
        let (node, device) = (NodeId(number), DeviceId(number.into()));
        assert_eq!(state.apply(&Command::RemoveLostDevice { device }), Err(MetaError::DeviceInUse(device)));
        state.apply(&Command::LoseDevice { device }).unwrap();
        state.apply(&Command::RemoveLostDevice { device }).unwrap();
        state.apply(&Command::SetNodeState { node, state: NodeState::Removed }).unwrap();
    }
    state
}

/// Plans a move and ends it. Returns the fewest positions with a device that a group has then.
fn rebalance(state: &mut MetaState) -> Option<usize> {
    let (map_epoch, full, available) = (state.pools[&POOL].map_epoch, BTreeSet::new(), BTreeSet::new());
    state.apply(&Command::Rebalance(Rebalance { pool: POOL, map_epoch, full, available })).unwrap();
    let map_epoch = state.pools[&POOL].map_epoch;
    for device in state.devices_to_empty(&state.pools[&POOL]) {
        state.check().unwrap();
        state.apply(&Command::PlaceEmptied { pool: POOL, map_epoch, device }).unwrap();
    }
    let placed = |group: &Vec<Option<DeviceId>>| group.iter().flatten().filter(|it| !state.is_given_up(**it)).count();
    state.pools[&POOL].table.positions.iter().map(placed).min()
}

#[test]
fn an_undersized_pool_uses_every_host_that_is_left_and_is_completed_by_a_new_one() {
    let mut state = two_of_four_left();
    assert_eq!(rebalance(&mut state), Some(2));
    add_host(&mut state, 5);
    assert_eq!(rebalance(&mut state), Some(3));
    assert!(state.lost_targets(&state.pools[&POOL]).is_empty());
}

#[test]
fn tables_that_name_removed_devices_survive_a_snapshot() {
    let state = two_of_four_left();
    assert_eq!(state.version(), GIVE_UP_SINCE);
    assert_eq!(decode_snapshot(&encode_snapshot(&state, 1)).unwrap().0, state);
    let bytes = encode_command(&Command::RemoveLostDevice { device: DeviceId(3) });
    // The envelope's version, the command's number, and the id as text with its length.
    assert_eq!(bytes, [&[1, 0, 52, 32][..], format!("{:032x}", 3).as_bytes()].concat());
}
