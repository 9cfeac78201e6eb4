//! Node certificates are rotated while a guest writes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_env::{BufPool, OsRuntime, Stream};
use xsan_host::join::identity::Identity;
use xsan_tests::load::{Writer, read_all_back};
use xsan_tests::{Hosts, Ledger, Random, eventually, within};
use xsan_wire::{CallError, Class, Connect, ConnectError, Endpoint, Limits, LinkState, Peer, Refusal, ServiceId};

const PATIENCE: Duration = Duration::from_secs(20);

fn identity(hosts: &Hosts, node: usize) -> Identity {
    Identity::read(&hosts.dir(node)).expect("readable").expect("a member")
}

/// A client of `target` that authenticates as `identity`.
fn peer(hosts: &Hosts, identity: &Identity, target: usize) -> Arc<Peer> {
    let (env, address) = (OsRuntime::current(), hosts.setting(target, "address"));
    let endpoint = Endpoint::new(&env, BufPool::new(0, 1 << 20), identity.cluster, identity.node)
        .with_tls(identity.tls(&env).expect("usable"))
        .with_limits(Limits { connect_for: PATIENCE, silence_for: PATIENCE, ..Limits::default() });
    let connect: Arc<dyn Connect> = Arc::new(move || -> BoxFuture<'static, std::io::Result<Stream>> {
        let address = address.clone();
        Box::pin(async move { Stream::connect_host(&address).await })
    });
    Peer::new(&endpoint, self::identity(hosts, target).node, &connect)
}

/// Asks for an operation that does not exist. Only an admitted peer is told so.
async fn is_served(peer: &Peer) -> bool {
    peer.request(Class::Control, ServiceId::MEMBERSHIP, 0, &[], PATIENCE).await == Err(CallError::NotOffered)
}

async fn assert_refused(peer: &Peer) {
    let is_retired = |error: &ConnectError| matches!(error, ConnectError::Refused(Refusal::Retired));
    while !matches!(peer.state(Class::Control), LinkState::Down { error, .. } if is_retired(&error)) {
        assert!(!is_served(peer).await, "the old certificate is accepted");
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guests_keep_writing_through_a_rotation_and_old_certificates_are_refused() {
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB"]);
    let (ledger, budget) = (Arc::new(Mutex::new(Ledger::new(16 << 20))), Arc::new(AtomicU64::new(1 << 40)));
    let (dir, volume, random) = (hosts.dir(1), "vm1".to_owned(), Random::of_test());
    let writer = Writer { dir, volume, ledger: Arc::clone(&ledger), random, budget: Arc::clone(&budget) };
    let writing = tokio::spawn(writer.run());
    let keeps_writing = || {
        let before = budget.load(Ordering::Relaxed);
        let has_written = || budget.load(Ordering::Relaxed) + (1 << 20) < before;
        eventually("the guest writes", || if has_written() { Ok(()) } else { Err("no progress".to_owned()) });
    };
    keeps_writing();
    let old = identity(&hosts, 2);
    let open = peer(&hosts, &old, 1);
    assert!(is_served(&open).await);

    let rotated = hosts.ok(1, &["certificate", "rotate", "--all"]);
    assert!((0..3).all(|node| rotated[node]["generation"] == 1), "{rotated}");
    keeps_writing();
    budget.store(1 << 20, Ordering::Relaxed);
    within("the guest ends", writing).await.expect("no request failed").1.expect("it was never disconnected");
    assert_ne!(identity(&hosts, 2).key, old.key);
    within("n1 refuses the old certificate", assert_refused(&open)).await;
    assert!(is_served(&peer(&hosts, &identity(&hosts, 2), 1)).await);

    // n3 misses the rotations of the others, and its own.
    let old = identity(&hosts, 3);
    hosts.kill(3);
    let pending = hosts.run(1, &["certificate", "rotate", "--all"]);
    assert!(pending.code != 0 && pending.stderr.contains("pending on n3;"), "{pending:?}");
    hosts.kill(2);
    hosts.restart(2);
    hosts.restart(3);
    eventually("n3 has rotated", || {
        let list = hosts.ok(1, &["certificate", "list"]);
        if (0..3).all(|node| list[node]["generation"] == 2) { Ok(()) } else { Err(list.to_string()) }
    });
    within("n1 refuses the old certificate", assert_refused(&peer(&hosts, &old, 1))).await;
    hosts.wait_until_whole(3);
    read_all_back(&mut hosts.connect(1, "vm1").await.expect("served"), &ledger, "after the rotations").await;
}
