//! Connections through a third node.

use crate::support::*;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use xsan_env::Env;
use xsan_types::NodeId;
use xsan_wire::{Ca, Connect, NodeApi, Peer, Relay, RemoteNode, Server, Services};

const RELAY: NodeId = NodeId(9);

/// A client and a server under TLS, and a relay that `offer` equips with a connector to that server.
fn triangle(env: &Env, offer: fn(Arc<dyn Connect>) -> Services) -> (Pair, Relay) {
    let ca = Ca::new(CLUSTER).expect("a CA");
    let [client, server, relay] = [CLIENT, SERVER, RELAY].map(|node| endpoint(env, node).with_tls(tls(env, &ca, node)));
    let pair = pair_of(&client, &server);
    let relay = Server::new(&relay, offer(Direct::new(&pair.server).connector()));
    (pair, Relay { node: RELAY, connect: Direct::new(&relay).connector() })
}

fn tunnels(target: Arc<dyn Connect>) -> Services {
    Services::default().with_tunnels(move |_| Arc::clone(&target))
}

#[test]
fn the_target_of_a_tunnel_sees_the_client_and_no_call_fails_when_the_route_changes() {
    run(|env| async move {
        let (pair, relay) = triangle(&env, tunnels);
        pair.peer.set_relay(Some(relay));
        pair.node.held.send_replace(true);
        let outstanding = pair.remote.devices();
        pair.node.begun(1).await;
        assert_eq!((pair.server.peers()[0].node, pair.direct.made.load(Ordering::Relaxed)), (CLIENT, 0));
        pair.peer.set_relay(None);
        let next = pair.remote.devices();
        pair.node.held.send_replace(false);
        assert!(outstanding.await.is_ok() && next.await.is_ok());
        assert_eq!(pair.direct.made.load(Ordering::Relaxed), 1);
    });
}

#[test]
fn only_members_get_a_tunnel() {
    run(|env| async move {
        let (pair, relay) = triangle(&env, |target| tunnels(target).with_admission(Arc::new(|node| node != CLIENT)));
        let without_certificate = Peer::new(&endpoint(&env, NodeId(3)), SERVER, &pair.direct.connector());
        for peer in [Arc::clone(&pair.peer), without_certificate] {
            peer.set_relay(Some(relay.clone()));
            assert!(RemoteNode::new(peer).devices().await.is_err());
            assert_eq!(pair.server.connections(), 0);
        }
    });
}

#[test]
fn a_node_without_tunnels_is_not_mistaken_for_the_target() {
    run(|env| async move {
        let (pair, relay) = triangle(&env, |_| Services::default().with_node(Arc::new(Recorder::default())));
        pair.peer.set_relay(Some(relay));
        assert!(pair.remote.devices().await.is_err());
        pair.peer.trouble().await;
    });
}
