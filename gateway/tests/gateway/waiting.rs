//! Clients of an export that cannot be served yet.

use crate::support::{NAME, World, is_closed, pool};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use xsan_env::Env;
use xsan_env::net::{Listener, Stream, UnixOptions};
use xsan_env::runtime::BoxFuture;
use xsan_gateway::client::{Client, Connect};
use xsan_gateway::memory_export::MemoryExports;
use xsan_gateway::nbd::proto::Style;
use xsan_gateway::observer::{Connection, Observer, Requester};
use xsan_gateway::{Export, ExportInfo, Exports, Limits, OpenError, Opened, Peer, Server, Tls, Transport};

/// Exports that open only after some attempts.
struct Late {
    inner: MemoryExports,
    attempts: watch::Sender<usize>,
    needed: usize,
}

impl Exports for Late {
    fn list(&self) -> BoxFuture<'static, Vec<(String, String)>> {
        self.inner.list()
    }

    fn info(&self, name: &str, transport: Transport) -> BoxFuture<'static, Option<ExportInfo>> {
        self.inner.info(name, transport)
    }

    fn open(&self, name: &str, transport: Transport) -> BoxFuture<'static, Result<Arc<dyn Export>, OpenError>> {
        self.attempts.send_modify(|attempts| *attempts += 1);
        if *self.attempts.borrow() < self.needed {
            return Box::pin(std::future::ready(Err(OpenError::NotYet("no quorum".into()))));
        }
        self.inner.open(name, transport)
    }
}

fn world(needed: usize, limits: Limits) -> (World, watch::Receiver<usize>) {
    let (world, (attempts, seen)) = (World::new(), watch::channel(0));
    let inner = MemoryExports::new([Arc::clone(&world.export) as Arc<dyn Export>]);
    let server = Server::new(world.env.clone(), pool(), Arc::new(Late { inner, attempts, needed }), limits);
    (World { server, ..world }, seen)
}

#[tokio::test]
async fn a_client_waits_for_its_export_longer_than_a_handshake_may_take() {
    let (world, attempts) = world(2, Limits { handshake_for: Duration::from_millis(500), ..Limits::default() });
    let mut client = world.connect(Style::Extended).await;
    assert!(client.read(0, 512).await.is_ok());
    assert_eq!(*attempts.borrow(), 2);
}

#[tokio::test]
async fn a_client_that_leaves_while_it_waits_frees_its_connection() {
    let (world, mut attempts) = world(usize::MAX, Limits::default());
    let (ours, theirs) = Stream::memory_pair(64 << 10);
    let client = async move {
        let connect = Connect::to(NAME);
        tokio::select! {
            biased;
            _ = Client::connect(ours, &connect) => panic!("the client was answered"),
            _ = attempts.wait_for(|attempts| *attempts > 0) => {}
        }
    };
    let (peer, tls) = (Peer { transport: Transport::Unix, address: "test".into() }, Tls::off());
    let both = async { tokio::join!(client, world.server.serve(theirs, peer, &tls)) };
    assert!(world.env.timeout(Duration::from_secs(30), both).await.is_some(), "the server still waits");
    assert_eq!(world.server.connections(), 0);
}

/// Admits no client.
struct NoQuorum(Env);

impl Observer for NoQuorum {
    fn fence<'a>(&'a self, _: &'a str, _: &'a Requester) -> BoxFuture<'a, Option<Opened>> {
        Box::pin(async { None })
    }

    fn refusal<'a>(&'a self, _: &'a str, _: &'a Peer) -> BoxFuture<'a, Option<String>> {
        Box::pin(async { None })
    }

    fn refused<'a>(&'a self, _: &'a str, _: &'a Peer) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    fn connect(&self, _: &str, _: Requester) -> BoxFuture<'static, Option<Arc<dyn Connection>>> {
        let pause = self.0.sleep(Duration::from_millis(1));
        Box::pin(async {
            pause.await;
            None
        })
    }
}

#[tokio::test]
async fn a_client_that_is_not_admitted_waits_until_it_leaves_unless_it_blocks_qemu() {
    let ((world, mut attempts), dir) = (world(0, Limits::default()), tempfile::tempdir().expect("a directory"));
    world.server.observe(Arc::new(NoQuorum(world.env.clone())));
    let [nbd, virtio] = ["nbd", "virtio"].map(|name| dir.path().join(name));
    let listener = async |path| Listener::unix(path, &UnixOptions::default()).await.expect("listening");
    let _tasks = (
        world.server.listen(listener(&nbd).await, Tls::off()),
        world.server.listen_for_virtio(listener(&virtio).await),
    );
    let (stream, connect) = (Stream::connect_unix(&nbd).await.expect("connected"), Connect::to(NAME));
    tokio::select! {
        biased;
        _ = Client::connect(stream, &connect) => panic!("the client was answered"),
        _ = attempts.wait_for(|attempts| *attempts > 10) => {}
    }
    let ended = async {
        assert!(is_closed(&Stream::connect_unix(&virtio).await.expect("connected")).await);
        while world.server.connections() > 0 {
            world.env.sleep(Duration::from_millis(1)).await;
        }
    };
    assert!(world.env.timeout(Duration::from_secs(30), ended).await.is_some(), "the server still waits");
}
