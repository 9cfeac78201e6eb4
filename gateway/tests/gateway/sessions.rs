//! P12 and the end of the server.

use crate::support::{NAME, SIZE, STYLES, World, is_closed, pool};
use futures::FutureExt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::net::{Listener, Stream, UnixOptions};
use xsan_gateway::client::{Client, ClientError, Connect, Request};
use xsan_gateway::memory_export::MemoryExport;
use xsan_gateway::nbd::proto::{Style, command, option};
use xsan_gateway::{Export, ExportError, Limits, Peer, Tls, Transport};

/// Long enough for any machine; conditions end the waits, not this.
const GRACE: Duration = Duration::from_secs(60);

/// A client that another one keeps out is told so soon.
fn impatient(multi_conn: bool) -> World {
    let limits = Limits { writer_leaves_within: Duration::from_millis(50), ..Limits::default() };
    World::with(multi_conn, limits, |_| {})
}

/// What comes of `work` while a client writes again and again.
async fn while_writing<T>(writer: &mut Client<Stream>, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        if let Some(done) = work.as_mut().now_or_never() {
            return done;
        }
        writer.write(0, &[3; 512], 0).await.expect("the first goes on");
    }
}

/// Everybody else had time enough for what can be done without waiting.
async fn others_are_served(world: &World) {
    for _ in 0..10 {
        world.haggle().await.list().await.expect("a list");
    }
}

fn process(pid: u32) -> Peer {
    Peer { transport: Transport::Unix, address: format!("unix:pid={pid},uid=0") }
}

#[tokio::test]
async fn the_first_change_waits_for_what_an_older_connection_has_begun() {
    for style in STYLES {
        let world = World::single();
        let mut old = world.connect(style).await;
        world.export.hold();
        let request = old.write_request(0, &[1; 4096], 0);
        old.send(request).await.expect("sent");
        world.export.wait_started(1).await;
        // Under whatever name it comes.
        world.export.inner.info.lock().name = "renamed".into();
        let mut new = world.connect_to("renamed", style).await;
        let newer = new.write_request(0, &[2; 4096], 0);
        let newer = new.send(newer).await.expect("sent");
        drop(old);
        let mut third = Box::pin(world.connect_to("renamed", style));
        tokio::select! {
            biased;
            _ = &mut third => panic!("let in while a write of a client that left may land"),
            () = others_are_served(&world) => {}
        }
        assert_eq!(*world.export.started.borrow(), 1, "the newer write has not begun");
        world.export.release();
        assert_eq!(new.wait(newer).await.expect("answered").error, None);
        assert_eq!(third.await.read(0, 4096).await.expect("read"), [2; 4096]);
        assert_eq!(world.server.sessions().clients(NAME).len(), 2);
    }
}

#[tokio::test]
async fn a_second_client_reads_and_is_kept_from_changing_anything() {
    for style in STYLES {
        let world = impatient(true);
        let mut writer = world.connect_as(process(1), style).await;
        writer.write(0, &[1; 512], 0).await.expect("the first");
        let mut second = world.connect_as(process(2), style).await;
        assert_eq!(second.read(0, 512).await.expect("backups read"), [1; 512]);
        second.flush().await.expect("it has changed nothing");
        let refused = second.write(0, &[2; 512], 0);
        assert_eq!(while_writing(&mut writer, refused).await.expect_err("refused").errno(), Some(1), "EPERM");
        assert_eq!(second.command(command::TRIM, 0, 4096, 0).await.expect_err("refused").errno(), Some(1));
        assert_eq!(world.server.sessions().clients(NAME)[1].kept_out_by, Some(process(1).address));
        writer.write(0, &[3; 512], 0).await.expect("the first goes on");
        world.connect_as(process(1), style).await.write(512, &[3; 512], 0).await.expect("from the same process");
        // What it has read is old by now, also when the writer has left.
        writer.disconnect().await.expect("gone");
        assert_eq!(second.write(0, &[2; 512], 0).await.expect_err("refused").errno(), Some(1));
        world.connect_as(process(2), style).await.write(0, &[4; 512], 0).await.expect("connected again");
    }
}

#[tokio::test]
async fn a_refused_client_does_not_get_the_disk_by_a_reconnect_of_all() {
    let world = impatient(true);
    let mut writer = world.connect_as(process(1), Style::Simple).await;
    writer.write(0, &[1; 512], 0).await.expect("the first");
    let mut second = world.connect_as(process(2), Style::Simple).await;
    let refused = second.write(0, &[2; 512], 0);
    while_writing(&mut writer, refused).await.expect_err("refused");
    world.server.sessions().reconnect(NAME, GRACE).await;
    assert!(is_closed(writer.stream()).await, "it shall see what is new");
    assert_eq!(second.write(0, &[2; 512], 0).await.expect_err("still").errno(), Some(1), "EPERM");
    world.connect_as(process(1), Style::Simple).await.write(0, &[3; 512], 0).await.expect("its disk");
}

#[tokio::test]
async fn what_waits_learns_that_its_client_has_left_however_the_connection_ended() {
    let world = World::new();
    let mut client = world.connect(Style::Simple).await;
    world.export.hold();
    let request = client.write_request(0, &[1; 512], 0);
    client.send(request).await.expect("sent");
    world.export.wait_started(1).await;
    let mut cut = pin!(world.server.sessions().disconnect(NAME));
    assert!(cut.as_mut().now_or_never().is_none(), "the write is under way");
    assert!(is_closed(client.stream()).await);
    assert!(world.export.client_has_left());
    world.export.release();
    cut.await;
}

#[tokio::test]
async fn clients_of_a_shared_volume_write_side_by_side() {
    let world = impatient(true);
    world.export.share();
    let (mut one, mut other) =
        (world.connect_as(process(1), Style::Simple).await, world.connect_as(process(2), Style::Simple).await);
    for client in [&mut one, &mut other] {
        client.write(0, &[1; 512], 0).await.expect("allowed");
    }
    one.write(0, &[1; 512], 0).await.expect("still allowed");
}

#[tokio::test]
async fn a_change_of_a_client_that_left_while_it_waited_is_not_made() {
    let world = World::new();
    let mut writer = world.connect_as(process(1), Style::Simple).await;
    writer.write(0, &[1; 512], 0).await.expect("the first");
    let mut second = world.connect_as(process(2), Style::Simple).await;
    let request = second.write_request(0, &[2; 512], 0);
    second.send(request).await.expect("sent");
    drop(second);
    // It is waited for.
    let mut third = world.connect_as(process(3), Style::Simple).await;
    drop(writer);
    third.write(512, &[3; 512], 0).await.expect("its turn");
    assert_eq!(third.read(0, 512).await.expect("read"), [1; 512]);
}

#[tokio::test]
async fn clients_of_all_names_are_counted_and_cut_by_the_key() {
    let world = World::new();
    let mut old = world.connect(Style::Extended).await;
    world.export.inner.info.lock().name = "renamed".into();
    let mut new = world.connect_to("renamed", Style::Extended).await;
    assert!(old.read(0, 512).await.is_ok(), "a new name cuts nobody");
    assert_eq!(world.server.sessions().clients(&world.export.key()).len(), 2);
    assert!(world.server.sessions().clients("renamed").is_empty(), "a name is no key");
    world.server.sessions().disconnect(&world.export.key()).await;
    assert!(is_closed(old.stream()).await && is_closed(new.stream()).await);
    assert_eq!(world.server.connections(), 0);
}

#[tokio::test]
async fn another_export_that_got_the_name_has_its_own_clients() {
    let other = Arc::new(MemoryExport::new("other", SIZE, false, pool()));
    let world = World::beside(false, [Arc::clone(&other) as Arc<dyn Export>]);
    let mut old = world.connect(Style::Simple).await;
    world.export.inner.info.lock().name = "renamed".into();
    other.info.lock().name = NAME.into();
    let mut new = world.connect(Style::Simple).await;
    assert!(old.read(0, 512).await.is_ok(), "nobody came for its export");
    let counted = |key: &str| world.server.sessions().clients(key).len();
    assert_eq!((counted(&world.export.key()), counted(&other.key())), (1, 1));
    world.server.sessions().disconnect(&other.key()).await;
    assert!(is_closed(new.stream()).await);
    assert!(old.read(0, 512).await.is_ok(), "it was not meant");
}

#[tokio::test]
async fn looking_at_an_export_cuts_nobody() {
    let world = World::single();
    let mut client = world.connect(Style::Extended).await;
    let mut looker = world.haggle().await;
    looker.list().await.expect("a list");
    looker.info(option::INFO, NAME).await.expect("info");
    assert!(client.read(0, 512).await.is_ok());
}

#[tokio::test]
async fn multi_conn_clients_share_and_see_each_others_writes() {
    let world = World::new();
    let mut one = world.connect(Style::Extended).await;
    let mut other = world.connect(Style::Simple).await;
    one.write(0, &[3; 512], 0).await.expect("written");
    other.flush().await.expect("flushed");
    assert_eq!(other.read(0, 512).await.expect("read"), [3; 512]);
    assert!(one.read(0, 512).await.is_ok());
    assert_eq!(world.server.sessions().clients(NAME).len(), 2);
}

#[tokio::test]
async fn a_client_that_vanishes_frees_its_place_when_its_requests_are_done() {
    let world = World::single();
    let mut client = world.connect(Style::Structured).await;
    world.export.hold();
    let request = client.write_request(0, &[1; 512], 0);
    client.send(request).await.expect("sent");
    world.export.wait_started(1).await;
    drop(client);
    let mut gone = Box::pin(world.server.sessions().disconnect(NAME));
    assert!(gone.as_mut().now_or_never().is_none(), "its write is still under way");
    world.export.release();
    gone.await;
    assert_eq!(world.server.connections(), 0);
}

#[tokio::test]
async fn disconnect_cuts_every_client_of_the_export() {
    let world = World::new();
    let (mut one, mut other) = (world.connect(Style::Extended).await, world.connect(Style::Simple).await);
    world.server.sessions().disconnect(NAME).await;
    assert!(is_closed(one.stream()).await && is_closed(other.stream()).await);
    assert!(world.server.sessions().clients(NAME).is_empty());
    assert!(world.connect(Style::Simple).await.read(0, 512).await.is_ok(), "a later client is welcome");
}

#[tokio::test]
async fn shutdown_finishes_what_is_under_way_and_tells_nobody_of_an_error() {
    for style in STYLES {
        let world = World::new();
        let mut client = world.connect(style).await;
        world.export.hold();
        let request = client.write_request(0, &[1; 512], 0);
        let early = client.send(request).await.expect("sent");
        world.export.wait_started(1).await;
        // As the volume may say of what comes too late for it.
        world.export.fail_with(Some(ExportError::Io));
        client.send(Request { command: command::FLUSH, ..Request::default() }).await.expect("sent");
        world.export.wait_started(2).await;
        let mut stopping = Box::pin(world.server.shutdown(GRACE));
        assert!(stopping.as_mut().now_or_never().is_none());
        let late = client.write_request(0, &[2; 100_000 / 512 * 512], 0);
        client.send(late).await.expect("sent");
        world.export.release();
        assert_eq!(client.wait(early).await.expect("answered").error, None);
        stopping.await;
        assert!(client.wait_any().await.is_err(), "no answer: who connects again asks again");
        assert_eq!(world.server.connections(), 0);
        assert_eq!(*world.export.started.borrow(), 2, "the late one was not started");
    }
}

#[tokio::test]
async fn clients_that_shall_connect_again_are_answered_first_and_then_see_the_new_size() {
    let world = World::new();
    let mut client = world.connect(Style::Extended).await;
    world.export.hold();
    let request = client.write_request(0, &[1; 512], 0);
    let request = client.send(request).await.expect("sent");
    world.export.wait_started(1).await;
    world.export.inner.info.lock().size = 2 * SIZE;
    let mut reconnecting = Box::pin(world.server.sessions().reconnect(NAME, GRACE));
    assert!(reconnecting.as_mut().now_or_never().is_none());
    world.export.release();
    assert_eq!(client.wait(request).await.expect("answered").error, None);
    reconnecting.await;
    assert!(is_closed(client.stream()).await);
    assert_eq!(world.connect(Style::Extended).await.size(), 2 * SIZE);
}

#[tokio::test]
async fn shutdown_does_not_wait_for_ever() {
    let world = World::new();
    let mut client = world.connect(Style::Extended).await;
    world.export.hold();
    client.send(Request { command: command::FLUSH, ..Request::default() }).await.expect("sent");
    world.export.wait_started(1).await;
    world.server.shutdown(Duration::from_millis(20)).await;
    assert!(is_closed(client.stream()).await);
    assert_eq!(world.server.connections(), 0);
}

#[tokio::test]
async fn a_client_in_its_handshake_is_not_refused_by_a_server_that_stops() {
    let world = World::new();
    let mut negotiation = world.haggle().await;
    negotiation.list().await.expect("a list");
    world.server.shutdown(GRACE).await;
    assert!(matches!(negotiation.list().await, Err(ClientError::Io(_))), "a refusal is final to some, an end is not");
    let turned_away = world.dial();
    assert!(is_closed(&turned_away).await);
}

#[tokio::test]
async fn a_unix_socket_serves_many_clients_and_goes_away_with_the_server() {
    let world = World::new();
    let path = std::env::temp_dir().join(format!("xsan-gateway-{}.sock", std::process::id()));
    let listener = Listener::unix(&path, &UnixOptions::default()).await.expect("listening");
    let accepting = world.server.listen(listener, Tls::off());
    let mut clients = Vec::new();
    for style in STYLES.into_iter().cycle().take(12) {
        let stream = Stream::connect_unix(&path).await.expect("connected");
        clients.push(Client::connect(stream, &Connect::in_style(NAME, style)).await.expect("served"));
    }
    for (client, value) in clients.iter_mut().zip(0u8..) {
        client.write(u64::from(value) * 512, &[value; 512], 0).await.expect("written");
    }
    for value in 0..12u8 {
        let read = clients[11 - usize::from(value)].read(u64::from(value) * 512, 512).await.expect("read");
        assert_eq!(read, [value; 512]);
    }
    assert!(world.server.sessions().clients(NAME)[0].peer.address.starts_with("unix:pid="));
    world.server.shutdown(GRACE).await;
    accepting.join().await;
    assert!(Stream::connect_unix(&path).await.is_err(), "nobody listens");
}
