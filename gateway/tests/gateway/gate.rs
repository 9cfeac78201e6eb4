//! Connections that have not been authorized.

use crate::support::{MODERN, NAME, World, is_closed};
use rustls::ServerConfig;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::net::UnixOptions;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Listener, Stream};
use xsan_gateway::client::{Client, Connect, Negotiation};
use xsan_gateway::gate::{Gate, Origin, Pass, Permission};
use xsan_gateway::nbd::proto::Style;
use xsan_gateway::sessions::UNAUTHORIZED_MAX;
use xsan_gateway::{Limits, OpenError, Peer, Tls, Transport};

/// Rules that apply to every connection of a listener, and permit everything.
struct Lenient;

impl Gate for Lenient {
    fn admit(&self, _: Origin) -> Option<Arc<dyn Pass>> {
        Some(Arc::new(Self))
    }
}

impl Pass for Lenient {
    fn refresh(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    fn tls(&self) -> BoxFuture<'_, Option<Arc<ServerConfig>>> {
        Box::pin(async { None })
    }
    fn identify(&self, _: &[u8]) {}
    fn tls_failed(&self, _: &str) {}
    fn permission(&self, _: &str) -> Option<Permission> {
        Some(Permission::ReadWrite)
    }
    fn check_open<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<(), OpenError>> {
        Box::pin(async { Ok(()) })
    }
    fn permission_by_key(&self, _: &str) -> Option<Permission> {
        Some(Permission::ReadWrite)
    }
}

/// Limits under which no handshake expires during a test.
fn patient() -> Limits {
    Limits { handshake_for: Duration::from_secs(3600), ..Limits::default() }
}

fn peer(machine: &str, port: usize) -> Peer {
    Peer { transport: Transport::Tcp { multi_conn: false }, address: format!("tcp:{machine}:{port}") }
}

async fn greeted(world: &World, peer: Peer) -> Negotiation<Stream> {
    Negotiation::start(world.dial_as(peer, Tls::off()), MODERN).await.expect("a greeting")
}

#[tokio::test]
async fn a_flood_of_handshakes_displaces_only_its_own_oldest() {
    let world = World::with(false, patient(), |_| {});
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

#[tokio::test]
async fn a_flood_from_one_ipv6_network_displaces_only_its_own_oldest() {
    let world = World::with(false, patient(), |_| {});
    let slow = greeted(&world, peer("[fd00:0:0:1::1]", 1)).await;
    let mut flood = Vec::new();
    for number in 1..=UNAUTHORIZED_MAX {
        flood.push(greeted(&world, peer(&format!("[fd00::{number:x}:0:0:1]"), 1)).await);
    }
    assert!(slow.go(NAME).await.is_ok());
    assert!(flood[0].list().await.is_err());
    assert!(flood[1].list().await.is_ok());
}

#[tokio::test]
async fn a_tenant_gets_only_its_share_of_the_connections_and_of_the_memory() {
    let world = World::with(false, Limits { connections_max: 16, gateway_bytes_max: 16 << 20, ..patient() }, |_| {});
    world.server.set_gate(Arc::new(Lenient));
    world.server.set_tenants(Box::new(|_| Some("acme".to_owned())));
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("nbd");
    let listener = Listener::unix(&path, &UnixOptions::default()).await.expect("a socket");
    let _listening = world.server.listen(listener, Tls::off());
    let connect =
        async || Client::connect(Stream::connect_unix(&path).await.expect("a socket"), &Connect::to(NAME)).await;
    let mut share = Vec::new();
    for _ in 0..4 {
        share.push(connect().await.expect("a connection"));
    }
    let error = connect().await.map(drop).expect_err("refused");
    assert!(error.to_string().contains("tenant acme has 4"), "{error}");
    assert!(world.connect(Style::Extended).await.read(0, 512).await.is_ok(), "root is not limited");

    world.export.hold();
    let started = *world.export.started.borrow();
    for client in &mut share {
        client.send(crate::limits::read(0, 1 << 20)).await.expect("sent");
    }
    world.export.wait_started(started + 1).await;
    for _ in 0..100 {
        xsan_env::yield_now().await;
    }
    assert!(*world.export.started.borrow() <= started + 2 && world.server.bytes_under_way() <= 3 << 20);
    world.export.release();
    world.export.wait_started(started + 4).await;
}

#[tokio::test]
async fn one_local_user_cannot_take_all_connections() {
    let world = World::with(false, Limits { connections_max: 4, ..patient() }, |_| {});
    world.server.set_gate(Arc::new(Lenient));
    // Only a real socket has a user.
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("nbd");
    let listener = Listener::unix(&path, &UnixOptions::default()).await.expect("a socket");
    let _listening = world.server.listen(listener, Tls::off());
    let connect = async || {
        let stream = Stream::connect_unix(&path).await.expect("a connection");
        Negotiation::start(stream, MODERN).await.expect("a greeting")
    };
    let mut share = [connect().await, connect().await, connect().await];
    let error = connect().await.list().await.expect_err("refused");
    assert!(error.to_string().contains("too many connections of one user"), "{error}");
    for negotiation in &mut share {
        negotiation.list().await.expect("a list");
    }
    // The last place is free for another client.
    assert!(world.connect(Style::Extended).await.read(0, 512).await.is_ok());
}

#[tokio::test]
async fn only_a_connection_under_rules_is_closed_after_64_listings() {
    let world = World::with(false, patient(), |_| {});
    world.server.set_gate(Arc::new(Lenient));
    let (listener, dialer) = Listener::memory(64 << 10);
    let _listening = world.server.listen(listener, Tls::off());
    let stream = dialer.connect().await.expect("accepted");
    let mut ruled = Negotiation::start(stream, MODERN).await.expect("a greeting");
    let mut trusted = world.haggle().await;
    for _ in 0..64 {
        assert_eq!(ruled.list().await.expect("a list").len(), 1);
        assert_eq!(trusted.list().await.expect("a list").len(), 1);
    }
    assert!(ruled.list().await.is_err());
    assert!(is_closed(ruled.stream()).await);
    assert_eq!(trusted.list().await.expect("a list").len(), 1);
}
