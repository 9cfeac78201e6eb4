//! Reads that do not complete, as when a bucket hangs, and writes that wait for space.

use crate::support::{Held, NAME, World, pool};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_env::OsRuntime;
use xsan_env::net::{Listener, Stream, UnixOptions};
use xsan_gateway::client::{Client, Connect, Request};
use xsan_gateway::memory_export::{MemoryExport, MemoryExports};
use xsan_gateway::nbd::proto::{Style, command};
use xsan_gateway::vhost::client::Guest;
use xsan_gateway::{Export, Limits, Server, Tls};

fn read(length: u64) -> Request<'static> {
    Request { command: command::READ, length, ..Request::default() }
}

async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    OsRuntime::current().timeout(Duration::from_secs(60), future).await.expect(what)
}

async fn until_no_connection(world: &World) {
    let emptied = async {
        while world.server.connections() > 0 {
            world.env.sleep(Duration::from_millis(10)).await;
        }
    };
    in_time("the connection of a client that is gone ends", emptied).await;
}

#[tokio::test]
async fn the_reads_of_a_client_that_is_gone_are_dropped() {
    // At this limit the server does not read the socket, where it would find the end.
    let world = World::with(true, Limits { requests_max: 1, ..Limits::default() }, |_| {});
    let dir = tempfile::tempdir().expect("a directory");
    let (nbd, virtio, options) = (dir.path().join("nbd"), dir.path().join("virtio"), UnixOptions::default());
    let _nbd = world.server.listen(Listener::unix(&nbd, &options).await.expect("a socket"), Tls::off());
    let _virtio = world.server.listen_for_virtio(Listener::unix(&virtio, &options).await.expect("a socket"));
    world.export.hold();

    let stream = Stream::connect_unix(&nbd).await.expect("a connection");
    let mut client = Client::connect(stream, &Connect::to(NAME)).await.expect("an export");
    for _ in 0..2 {
        client.send(read(4096)).await.expect("sent");
    }
    world.export.wait_started(1).await;
    drop(client);
    until_no_connection(&world).await;

    let mut disk = Guest::new().expect("memory").connect(&virtio).await.expect("a disk");
    disk.begin(0, 0, 0, 4096, &[]);
    world.export.wait_started(2).await;
    drop(disk);
    until_no_connection(&world).await;
}

#[tokio::test]
async fn stalled_reads_delay_neither_their_connection_nor_other_volumes() {
    let (env, export) = (OsRuntime::current(), Held::new(MemoryExport::new(NAME, 1 << 20, true, pool()), true));
    let other: Arc<dyn Export> = Arc::new(MemoryExport::new("other", 1 << 20, true, pool()));
    let exports = Arc::new(MemoryExports::new([Arc::clone(&export) as Arc<dyn Export>, other]));
    let limits = Limits { requests_max: 2, gateway_bytes_max: 1 << 20, ..Limits::default() };
    let world = World { server: Server::new(env.clone(), pool(), exports, limits), env, export };
    world.export.is_cold.store(true, Ordering::Relaxed);
    world.export.hold();

    let (mut client, mut cookies) = (world.connect(Style::Extended).await, Vec::new());
    for _ in 0..3 {
        cookies.push(client.send(read(1 << 20)).await.expect("sent"));
    }
    in_time("later requests of the connection begin", world.export.wait_started(3)).await;
    let mut neighbour = world.connect_to("other", Style::Extended).await;
    in_time("another volume is served", neighbour.read(0, 1 << 20)).await.expect("a read");

    world.export.release();
    for cookie in cookies {
        client.wait(cookie).await.and_then(|reply| reply.succeeded()).expect("the stalled read completes");
    }
}

#[tokio::test]
async fn writes_that_wait_for_space_leave_the_budget_to_other_requests() {
    let world = World::with(true, Limits { gateway_bytes_max: 256 << 10, ..Limits::default() }, |_| {});
    world.export.is_full.store(true, Ordering::Relaxed);
    world.export.hold();
    let (mut client, data) = (world.connect(Style::Extended).await, vec![1; 256 << 10]);
    let write = client.write_request(0, &data, 0);
    client.send(write).await.expect("sent");
    client.send(read(4096)).await.expect("sent");
    in_time("the read begins beside the write", world.export.wait_started(2)).await;
}
