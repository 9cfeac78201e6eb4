//! Connections that have not been authorized.

use crate::support::{MODERN, NAME, World, is_closed};
use std::time::Duration;
use xsan_env::Stream;
use xsan_gateway::client::Negotiation;
use xsan_gateway::nbd::proto::Style;
use xsan_gateway::sessions::UNAUTHORIZED_MAX;
use xsan_gateway::{Limits, Peer, Tls, Transport};

fn peer(machine: &str, port: usize) -> Peer {
    Peer { transport: Transport::Tcp { multi_conn: false }, address: format!("tcp:{machine}:{port}") }
}

async fn greeted(world: &World, peer: Peer) -> Negotiation<Stream> {
    Negotiation::start(world.dial_as(peer, Tls::off()), MODERN).await.expect("a greeting")
}

#[tokio::test]
async fn a_flood_of_handshakes_displaces_only_its_own_oldest() {
    let world = World::with(false, Limits { handshake_for: Duration::from_secs(3600), ..Limits::default() }, |_| {});
    let mut guest = world.connect_as(peer("flood", 0), Style::Extended).await;
    let slow = greeted(&world, peer("other", 1)).await;
    let mut flood = Vec::new();
    for port in 1..UNAUTHORIZED_MAX + 50 {
        flood.push(greeted(&world, peer("flood", port)).await);
    }
    while world.server.connections() > UNAUTHORIZED_MAX + 1 {
        xsan_env::yield_now().await;
    }
    assert!(is_closed(flood[49].stream()).await);
    assert!(flood[50].list().await.is_ok());
    assert!(guest.read(0, 512).await.is_ok());
    assert!(slow.go(NAME).await.is_ok());
}
