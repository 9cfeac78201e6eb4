//! Metadata for the unit tests of this crate.

use raft_meta::{AckPolicy, Command, MetaState, Name, NodeState};
use xsan_types::{ClusterId, DeviceId, NodeId};

/// Online hosts with one device each, numbered from 1, and the pool `p`.
pub(crate) fn cluster(hosts: u32, scheme: &str, groups: u32) -> MetaState {
    let mut state = MetaState::new(ClusterId(1), false);
    let mut apply = |command| state.apply(&command).expect("accepted");
    for number in 1..=hosts {
        let (node, name) = (NodeId(number), format!("n{number}").parse::<Name>().expect("a name"));
        apply(Command::AddNode { name: name.clone(), host: name, rack: None, zone: None });
        apply(Command::AddDevice { device: DeviceId(number.into()), node, capacity: 1 << 30 });
        apply(Command::SetNodeState { node, state: NodeState::Up });
    }
    let (name, scheme) = ("p".parse().expect("a name"), scheme.parse().expect("a scheme"));
    apply(Command::CreatePool {
        name,
        scheme,
        failure_domain: None,
        pg_count: Some(groups),
        ack: AckPolicy::Replicated,
    });
    state
}
