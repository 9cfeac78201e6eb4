//! Connections of a process with several workers.

use crate::support::{CLIENT, PATIENCE, SERVER, endpoint, member, pair_of, pattern, run, segment};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Listener, Stream, workers};
use xsan_types::NodeId;
use xsan_wire::node::{NodeApi, SpaceClass};
use xsan_wire::{Class, Connect, Peer, PeerInfo, Server, Service, ServiceError, ServiceId, Services};

/// Responds with the number of the worker that serves the request, or with nothing on the control thread.
struct Locate(Env);

impl Service for Locate {
    fn request(
        &self,
        _: &PeerInfo,
        _: u16,
        _: &[u8],
        _: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, ServiceError>> {
        let worker = self.0.current_worker().map(|number| number as u8);
        Box::pin(async move { Ok(Vec::from_iter(worker)) })
    }

    fn message(&self, _: &PeerInfo, _: u16, _: &[u8]) {}
}

#[test]
fn each_worker_has_its_own_connection_and_control_traffic_needs_no_worker() {
    run(|_| async move {
        let env = workers::start(2).expect("workers");
        let listener = Listener::tcp(([127, 0, 0, 1], 0).into()).await.expect("a port");
        let address = listener.tcp_address().expect("TCP");
        let services = Services::default().with(ServiceId::PROBE, Arc::new(Locate(env.clone())));
        let server = Server::new(&endpoint(&env, SERVER), services);
        let serving = server.clone();
        env.spawn("server", async move { serving.serve(listener).await });
        let connect: Arc<dyn Connect> =
            Arc::new(move || -> BoxFuture<'static, _> { Box::pin(Stream::connect_tcp(address)) });
        let peer = Peer::new(&endpoint(&env, NodeId(2)), SERVER, &connect);
        let served_by = async |from: Env, class| {
            let peer = Arc::clone(&peer);
            let request = async move { peer.request(class, ServiceId::PROBE, 1, &[], PATIENCE).await };
            from.run("request", request).await.expect("a response")
        };
        assert!(served_by(env.on_worker(0), Class::Control).await.is_empty());
        for worker in [0, 1, 0, 1] {
            assert_eq!(served_by(env.on_worker(worker.into()), Class::Guest).await, [worker]);
        }
        assert_eq!(server.connections(), 3);

        let block = |worker| {
            let (release, released) = std::sync::mpsc::channel::<()>();
            env.on_worker(worker).spawn("blocked", async move { assert!(released.recv().is_err()) });
            release
        };
        let _first = block(0);
        assert_eq!(served_by(env.on_worker(1), Class::Guest).await, [1]);
        let _second = block(1);
        assert!(served_by(env.on_control(), Class::Control).await.is_empty());
    });
}

#[test]
fn windows_shrink_as_the_cluster_grows() {
    run(|env| async move {
        let client = endpoint(&env, CLIENT);
        let pair = pair_of(&client, &endpoint(&env, SERVER));
        pair.remote.confirm(member()).await.expect("connected");
        // The lane has 0.9 MiB, and one device can borrow half of 2.6 MiB.
        client.set_peers(100);
        pair.node.held.send_replace(true);
        let append = |number| pair.remote.append(member(), segment(number), 0, pattern(1 << 20), SpaceClass::Free);
        let appends = futures::future::try_join_all((0..5).map(append));
        pair.node.begun(1 + 2).await;
        for _ in 0..1000 {
            xsan_env::yield_now().await;
        }
        assert_eq!(pair.node.asked(), 1 + 2);
        pair.node.held.send_replace(false);
        appends.await.expect("the others have waited");
    });
}
