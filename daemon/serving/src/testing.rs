//! The metadata that unit tests start from.

use raft_meta::{AckPolicy, Command, MetaState, NodeState};
use xsan_types::{ClusterId, DeviceId, NodeId, PoolId};

/// So many hosts with a device each, pool 1 with this scheme, and volume 1 in it.
pub(crate) fn cluster(hosts: u32, scheme: &str) -> MetaState {
    let (mut view, mut commands) = (MetaState::new(ClusterId(1), hosts == 1), Vec::new());
    let name = |text: &str| text.parse::<raft_meta::Name>().expect("a name");
    for number in 1..=hosts {
        let (host, node, device) = (name(&format!("h{number}")), NodeId(number), DeviceId(number.into()));
        commands.push(Command::AddNode { name: host.clone(), host, rack: None, zone: None });
        commands.push(Command::AddDevice { device, node, capacity: 100 << 30 });
        commands.push(Command::SetNodeState { node, state: NodeState::Up });
    }
    let (scheme, ack) = (scheme.parse().expect("a scheme"), AckPolicy::Replicated);
    commands.push(Command::CreatePool { name: name("p"), scheme, failure_domain: None, pg_count: Some(4), ack });
    commands.push(Command::CreateVolume { name: name("v"), pool: PoolId(1), size: 1 << 20, ack: None });
    commands.iter().for_each(|command| drop(view.apply(command).expect("applied")));
    view
}
