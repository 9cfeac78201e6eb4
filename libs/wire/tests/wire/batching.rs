//! Calls share messages, and small reads do not wait behind large calls.

use crate::support::*;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Stream};
use xsan_types::{DeviceId, Incarnation};
use xsan_wire::node::{NodeApi, SpaceClass};
use xsan_wire::{Ca, Class, Connect, Limits, Peer, RemoteNode, Server, ServiceId};

/// The TLS records that a client and a server have sent.
#[derive(Default)]
struct Records([AtomicUsize; 2]);

impl Records {
    fn take(&self) -> [usize; 2] {
        [0, 1].map(|side| self.0[side].swap(0, Ordering::Relaxed))
    }
}

async fn count(from: &Stream, to: &Stream, records: &AtomicUsize) -> std::io::Result<()> {
    loop {
        let mut record = vec![0; 5];
        from.read_exact(&mut record).await?;
        record.resize(5 + usize::from(u16::from_be_bytes([record[3], record[4]])), 0);
        from.read_exact(&mut record[5..]).await?;
        records.fetch_add(1, Ordering::Relaxed);
        to.write_all(&record).await?;
    }
}

fn counting(env: &Env, server: &Server, records: &Arc<Records>) -> Arc<dyn Connect> {
    let (env, server, records) = (env.clone(), server.clone(), Arc::clone(records));
    Arc::new(move || -> BoxFuture<'static, std::io::Result<Stream>> {
        let ((client, near), (far, accepted)) = (Stream::memory_pair(1 << 20), Stream::memory_pair(1 << 20));
        server.accept(accepted);
        let records = Arc::clone(&records);
        drop(env.spawn("count", async move {
            drop(tokio::try_join!(count(&near, &far, &records.0[0]), count(&far, &near, &records.0[1])));
        }));
        Box::pin(async move { Ok(client) })
    })
}

/// A recording node and a peer that reaches it under TLS.
fn counted(env: &Env, limits: Limits) -> (Arc<Recorder>, Arc<Peer>, Arc<Records>) {
    let ca = Ca::new(CLUSTER).expect("a CA");
    let client = endpoint(env, CLIENT).with_tls(tls(env, &ca, CLIENT)).with_limits(limits);
    let far = pair_of(&client, &endpoint(env, SERVER).with_tls(tls(env, &ca, SERVER)));
    let records = Arc::default();
    (far.node, Peer::new(&client, SERVER, &counting(env, &far.server, &records)), records)
}

#[test]
fn calls_of_tasks_that_run_one_after_another_share_a_record() {
    run(|env| async move {
        let (node, peer, records) = counted(&env, patient());
        let remote = RemoteNode::new(peer);
        node.held.send_replace(true);
        let first = remote.confirm(member());
        node.begun(1).await;
        records.take();
        // Each task starts only after the previous one has woken the link's task.
        fn chain(env: Env, remote: RemoteNode, left: usize) {
            drop(env.clone().spawn("volume", async move {
                let confirmed = remote.confirm(member());
                if left > 1 {
                    chain(env, remote, left - 1);
                }
                drop(confirmed.await);
            }));
        }
        chain(env.clone(), remote.clone(), 16);
        node.begun(17).await;
        assert_eq!(records.take(), [1, 0]);
        node.held.send_replace(false);
        assert_eq!(first.await, Ok(()));
        assert_eq!(records.take(), [0, 1]);
    });
}

#[test]
fn a_one_way_message_and_its_ping_share_a_record() {
    run(|env| async move {
        let silence_for = Duration::from_millis(500);
        let (_, peer, records) = counted(&env, Limits { silence_for, ..patient() });
        drop(peer.request(Class::Control, ServiceId::META, 1, &[], PATIENCE).await);
        env.sleep(2 * silence_for).await;
        records.take();
        assert_eq!(peer.send(Class::Control, ServiceId::META, 1, &[]), Ok(()));
        while records.0[1].load(Ordering::Relaxed) == 0 {
            xsan_env::yield_now().await;
        }
        assert_eq!(records.take(), [1, 1]);
    });
}

#[test]
fn a_small_read_bypasses_rows_and_otherwise_shares_their_connection() {
    run(|env| async move {
        let (far, pipes) = (pair(&env), Arc::new(Pipes::default()));
        let remote = RemoteNode::new(Peer::new(&endpoint(&env, CLIENT), SERVER, &pipes.connector(&env, &far.server)));
        let read = || remote.read_shard(DeviceId(1), shard(1), 0, 4096);
        let rows = || {
            remote.append_shard(DeviceId(1), Incarnation(1), shard(2), 0, vec![pattern(256 << 10)], SpaceClass::Free)
        };
        assert_eq!(rows().await, Ok(0));
        assert!(read().await.is_ok());
        assert_eq!(pipes.made(), 1);
        pipes.set(0, Flow::Stalled);
        let stalled = rows();
        assert_eq!(*read().await.expect("read"), *pattern(4096));
        assert_eq!((pipes.made(), far.node.asked()), (2, 3));
        pipes.set(0, Flow::Open);
        assert_eq!(stalled.await, Ok(0));
    });
}
