//! Requests whose data is offline: the server never gives up before its client does.

use crate::support::{Held, NAME, World, pool};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::OsRuntime;
use xsan_env::net::{Listener, Stream, UnixOptions};
use xsan_gateway::client::{Client, Request};
use xsan_gateway::memory_export::MemoryExport;
use xsan_gateway::nbd::proto::{Style, command};
use xsan_gateway::vhost::client::Guest;
use xsan_gateway::{Export, ExportError, Limits};

const DATA: [u8; 4096] = [7; 4096];

async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    OsRuntime::current().timeout(Duration::from_secs(60), future).await.expect(what)
}

/// A client that asks for nothing special, like QEMU.
async fn guest(world: &World) -> Client<Stream> {
    world.haggle().await.export_name(NAME, false).await.expect("an export")
}

async fn send_write(client: &mut Client<Stream>, data: &[u8]) -> u64 {
    let write = client.write_request(0, data, 0);
    client.send(write).await.expect("sent")
}

#[tokio::test]
async fn requests_wait_on_the_open_connection_until_their_data_returns() {
    let outage = async |suffix: Option<&str>| {
        let world = World::new();
        let mut client = match suffix {
            Some(suffix) => world.connect_to(&format!("{NAME}{suffix}"), Style::Simple).await,
            None => guest(&world).await,
        };
        world.export.fail_with(Some(ExportError::Unavailable));
        let mut cookies = vec![send_write(&mut client, &DATA).await];
        for (command, length) in [(command::READ, 512), (command::FLUSH, 0)] {
            cookies.push(client.send(Request { command, length, ..Request::default() }).await.expect("sent"));
        }
        in_time("they are repeated", world.export.wait_started(6)).await;
        // Only a repetition can leave the data behind.
        world.export.inner.zero(0, 4096, false).await.expect("zeroes");
        world.export.fail_with(None);
        for cookie in cookies {
            client.wait(cookie).await.and_then(|reply| reply.succeeded()).expect("no error");
        }
        assert_eq!(client.read(0, 4096).await.expect("a read"), DATA);
    };
    futures::future::join_all([None, Some("#reconnects"), Some("#device")].map(outage)).await;
}

#[tokio::test]
async fn a_virtio_disk_waits_too() {
    let (world, dir) = (World::new(), tempfile::tempdir().expect("a directory"));
    let socket = dir.path().join("virtio");
    let _virtio =
        world.server.listen_for_virtio(Listener::unix(&socket, &UnixOptions::default()).await.expect("bound"));
    let mut disk = Guest::new().expect("memory").connect(&socket).await.expect("a disk");
    for (started, outcome) in [(2, None), (5, Some(ExportError::Io))] {
        world.export.fail_with(Some(ExportError::Unavailable));
        disk.begin(0, 1, 0, DATA.len(), &DATA);
        in_time("it is repeated", world.export.wait_started(started)).await;
        world.export.fail_with(outcome);
        assert_eq!(disk.answered().await.expect("an answer"), (0, outcome.is_none()));
    }
}

#[tokio::test]
async fn a_tool_gets_an_error_for_offline_data_and_a_guest_for_lost_data() {
    let world = World::new();
    let (mut tool, mut guest) = (world.connect(Style::Extended).await, guest(&world).await);
    world.export.fail_with(Some(ExportError::Unavailable));
    assert_eq!(in_time("an answer", tool.read(0, 512)).await.expect_err("it fails").errno(), Some(5));
    let cookie = send_write(&mut guest, &DATA).await;
    in_time("it is repeated", world.export.wait_started(3)).await;
    world.export.fail_with(Some(ExportError::Io));
    assert_eq!(guest.wait(cookie).await.and_then(|reply| reply.succeeded()).expect_err("it fails").errno(), Some(5));
}

#[tokio::test]
async fn the_write_of_a_client_that_has_left_is_not_repeated() {
    let world = World::new();
    let mut client = guest(&world).await;
    world.export.fail_with(Some(ExportError::Unavailable));
    send_write(&mut client, &DATA).await;
    in_time("it is repeated", world.export.wait_started(2)).await;
    drop(client);
    let ended = async {
        while world.server.connections() > 0 {
            world.env.sleep(Duration::from_millis(10)).await;
        }
    };
    in_time("its connection ends during the outage", ended).await;
}

#[tokio::test]
async fn waiting_writes_leave_the_budget_to_other_volumes_but_fill_their_connection() {
    const BYTES: usize = 1 << 20;
    let export = Held::new(MemoryExport::new(NAME, BYTES as u64, true, pool()), true);
    let other: Arc<dyn Export> = Arc::new(MemoryExport::new("other", BYTES as u64, true, pool()));
    let limits = Limits { connection_bytes_max: BYTES as u64, gateway_bytes_max: BYTES as u64, ..Limits::default() };
    let world = World::serving(OsRuntime::current(), export, [other], limits);
    world.export.hold();
    let mut client = guest(&world).await;
    let cookies = [send_write(&mut client, &vec![1; BYTES]).await, send_write(&mut client, &DATA).await];
    world.export.wait_started(1).await;

    let mut neighbor = world.connect_to("other", Style::Extended).await;
    in_time("another volume is served", neighbor.read(0, BYTES as u64)).await.expect("a read");
    assert_eq!(*world.export.started.borrow(), 1, "the second write stays in the socket");
    world.export.release();
    for cookie in cookies {
        client.wait(cookie).await.and_then(|reply| reply.succeeded()).expect("no error");
    }
}
