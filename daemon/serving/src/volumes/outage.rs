//! What a takeover needs to know about a power cut: its extent, and whether a client has outlived it (docs/design/writes.md#power-cuts).

use crate::power_cut::Witness;
use lsm_block::store::Outage;
use raft_meta::{ClientId, MetaState};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use xsan_env::Env;
use xsan_types::{NodeId, SetMember, VolumeId};

/// See [`lsm_block::Registers::outage`]. A client is recorded after the takeover that it causes, so all recorded ones are older.
/// It also returns the hosts that have lost power.
pub(super) async fn assess(
    env: &Env,
    witness: &Witness,
    view: &MetaState,
    id: VolumeId,
    members: &[SetMember],
) -> (Outage, BTreeSet<NodeId>) {
    let Some(volume) = view.volume(id) else { return Default::default() };
    let extent = witness.ask_all(env, view, volume, members).await;
    let has_surviving_clients = survivors(view, id, &extent.nodes).next().is_some();
    let is_suspect = view.suspicion(id).is_some();
    (Outage { is_beyond_tolerance: extent.is_beyond_tolerance, has_surviving_clients, is_suspect }, extent.nodes)
}

/// The clients that may have outlived the hosts that have lost power. A read-only client has no writes to miss.
pub(super) fn survivors<'a>(
    view: &'a MetaState,
    volume: VolumeId,
    failed: &'a BTreeSet<NodeId>,
) -> impl Iterator<Item = &'a ClientId> {
    view.clients_of(volume).filter(move |client| !client.is_reader() && may_have_survived(view, volume, client, failed))
}

/// Whether a client runs on none of the hosts that have lost power.
fn may_have_survived(view: &MetaState, volume: VolumeId, client: &ClientId, failed: &BTreeSet<NodeId>) -> bool {
    // A local client without a node shares its machine with all nodes.
    let near_its_node = client.node.is_some_and(|node| !failed.contains(&node));
    let Some(source) = xsan_cluster::mapped::remote_host(client) else { return near_its_node };
    let Ok(source) = source.parse::<IpAddr>() else { return true };
    // A host connects to its own service address from that address.
    if source.is_loopback() || view.addresses.get(&volume).is_some_and(|record| record.place.address == source) {
        return near_its_node;
    }
    let has_source = |address: &str| address.parse::<SocketAddr>().is_ok_and(|address| address.ip() == source);
    view.hosts
        .nodes
        .iter()
        .find(|(_, record)| has_source(&record.address))
        .is_none_or(|(node, _)| !failed.contains(node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_types::ClusterId;

    #[test]
    fn a_client_on_another_machine_does_not_die_with_the_node_that_served_it() {
        let view = MetaState::new(ClusterId(1), false);
        let keys = ["unix/node2#0", "tcp/127.0.0.1,client=app#0", "tcp/192.0.2.7#1", "tcp/an unknown address#0"];
        let survivors = |node: Option<u32>| {
            let client = |key: &str| ClientId { node: node.map(NodeId), key: key.to_owned() };
            keys.map(|key| may_have_survived(&view, VolumeId(1), &client(key), &[NodeId(2)].into()))
        };
        assert_eq!(survivors(Some(2)), [false, false, true, true]);
        assert_eq!(survivors(None), [false, false, true, true], "all nodes run in one process");
        assert_eq!(survivors(Some(3)), [true; 4]);
    }
}
