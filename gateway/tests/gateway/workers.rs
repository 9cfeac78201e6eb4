//! Connections follow their export to another worker (docs/design/scheduling.md#balancing).

use crate::support::{Held, NAME, SIZE, World, pattern, pool};
use std::sync::mpsc::Sender;
use std::time::Duration;
use xsan_env::workers::{self, Work};
use xsan_env::{Listener, Stream};
use xsan_gateway::client::{Client, Connect};
use xsan_gateway::memory_export::MemoryExport;
use xsan_gateway::vhost::client::Guest;
use xsan_gateway::{Limits, Tls};

const PATIENCE: Duration = Duration::from_secs(60);

fn world() -> World {
    let (env, export) =
        (workers::start(2).expect("workers"), Held::new(MemoryExport::new(NAME, SIZE, true, pool()), true));
    export.worker.get_or_init(|| env.assign(Work::Volume));
    World::serving(env, export, [], Limits::default())
}

/// Moves the export to worker 1 during a request. Worker 0 is then blocked until the result is dropped.
async fn move_during(world: &World, request: impl AsyncFnOnce()) -> Sender<()> {
    let worker = world.export.worker.get().expect("it is assigned");
    worker.move_to_worker(1);
    worker.run("move", async {}).await;
    request().await;
    let (release, released) = std::sync::mpsc::channel();
    world.env.on_worker(0).spawn("blocked", async move { assert!(released.recv().is_err()) });
    release
}

#[tokio::test]
async fn an_nbd_connection_no_longer_needs_its_previous_worker() {
    let world = world();
    let listener = Listener::tcp(([127, 0, 0, 1], 0).into()).await.expect("a port");
    let stream = Stream::connect_tcp(listener.tcp_address().expect("TCP")).await.expect("a socket");
    let _listening = world.server.listen(listener, Tls::off());
    let mut client = Client::connect(stream, &Connect::to(NAME)).await.expect("a connection");
    client.flush().await.expect("a flush");
    let data = pattern(1, 8 << 20);
    let _blocked = move_during(&world, async || client.write(0, &data, 0).await.expect("a write")).await;
    let read = world.env.timeout(PATIENCE, client.read(0, 8 << 20)).await;
    assert!(read.expect("an answer").expect("a read") == data);
}

#[tokio::test]
async fn a_virtio_disk_no_longer_needs_its_previous_worker() {
    let (world, dir) = (world(), tempfile::tempdir().expect("a directory"));
    let socket = dir.path().join("disk.sock");
    let listener = Listener::unix(&socket, &Default::default()).await.expect("a socket");
    let _listening = world.server.listen_for_virtio(listener);
    let mut disk = Guest::new().expect("memory").connect(&socket).await.expect("a disk");
    let mut write = async || {
        disk.begin(0, 1, 0, 4096, &[1; 4096]);
        assert!(disk.answered().await.expect("an answer").1);
    };
    write().await;
    let _blocked = move_during(&world, &mut write).await;
    let use_queue_and_socket = async {
        disk.begin(0, 0, 0, 4096, &[]);
        assert!(disk.answered().await.expect("an answer").1);
        assert_eq!(disk.data(0, 4096), [1; 4096]);
        disk.stop().await.expect("the queue stops");
    };
    world.env.timeout(PATIENCE, use_queue_and_socket).await.expect("it is served");
}
