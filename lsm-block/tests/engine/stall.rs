//! Too few nodes: every request is answered in the end, whatever it waits for, and all goes on when nodes return.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE};
use futures::future::join_all;
use lsm_block::memory_store::Fault;
use lsm_block::{AckPolicy, Health, Piece, Volume, VolumeError};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tracing::field::{Field, Visit};
use tracing::{Event, Metadata, Subscriber, span};
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, Scheme};

/// A request is answered so long after `io_timeout` at the latest.
const GRACE: Duration = Duration::from_secs(5);

fn rig(env: &Env) -> Rig {
    Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated)
}

async fn in_time<T>(env: &Env, what: &str, answer: impl Future<Output = T>) -> T {
    let limit = Rig::tuning().io_timeout + GRACE;
    env.timeout(limit, answer).await.unwrap_or_else(|| panic!("{what} has no answer after {limit:?}"))
}

async fn goes_on(env: &Env, volume: &Volume) {
    in_time(env, "a write", volume.write(0, Buf::copied(&vec![9; 1 << 20]), false)).await.expect("a write");
    in_time(env, "a flush", volume.flush()).await.expect("a flush");
    let pieces = in_time(env, "a read", volume.read(0, 1 << 20)).await.expect("a read");
    assert!(pieces.iter().all(|piece| matches!(piece, Piece::Data(data) if data.iter().all(|&byte| byte == 9))));
}

#[test]
fn a_take_over_does_not_wait_for_a_member_that_hangs() {
    in_jumping_time(async |env| {
        for member in 0..3 {
            let rig = rig(&env);
            let volume = rig.open().await;
            volume.write(0, Buf::copied(&[5; 4096]), false).await.expect("a write");
            volume.abandon();
            // The first calls of a successor close the members.
            rig.store.plan(member, Fault::Stall);
            let volume = env.timeout(Duration::from_secs(1), rig.open()).await.expect("it is served");
            assert!(rig.read_all(&volume).await[..4096] == [5; 4096]);
        }
    });
}

/// Found by a simulated cluster (seed 0x1245001b3): one that was asked for while another was being pinned never began.
#[test]
fn a_checkpoint_is_made_that_is_asked_for_while_another_is_being_pinned() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open().await;
        volume.write(0, Buf::copied(&[5; 4096]), false).await.expect("a write");
        // The first change registers the checkpoint, the second one pins it.
        rig.registers.lose_request(1);
        let pin = volume.pin();
        env.sleep(Duration::from_millis(1)).await;
        in_time(&env, "a checkpoint", volume.checkpoint()).await.expect("it is made");
        pin.await.expect("a pin");
    });
}

/// Seen with three of six nodes stopped: a write failed in time, and the flush behind it had no answer until a node came back.
#[test]
fn a_flush_behind_writes_that_timed_out_times_out_as_well() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open().await;
        let stopped = &rig.store.devices()[..3];
        stopped.iter().for_each(|&device| rig.store.stop(device));
        // The journal still has members, but no segment can be sealed: after a few of them nothing more is taken.
        let failed = loop {
            if let Err(error) = in_time(&env, "a write", volume.write(0, Buf::copied(&vec![1; 1 << 20]), false)).await {
                break error;
            }
        };
        assert!(matches!(failed, VolumeError::TimedOut), "{failed}");
        for _ in 0..2 {
            let flushed = in_time(&env, "a flush", volume.flush()).await;
            assert!(matches!(flushed, Err(VolumeError::TimedOut)), "{flushed:?}");
            assert!(matches!(volume.status().health, Health::Waiting { .. }), "{:?}", volume.status());
            env.sleep(Duration::from_secs(600)).await;
        }
        stopped.iter().for_each(|&device| rig.store.start(device));
        goes_on(&env, &volume).await;
        rig.until(&volume, |status| status.health == Health::Serving).await;
    });
}

#[test]
fn whatever_a_request_waits_for_it_is_answered() {
    in_jumping_time(async |env| {
        // A call of one of the requests is held up, then the journal has no members any more.
        for held_up in 0..12 {
            let rig = rig(&env);
            let volume = rig.open().await;
            volume.write(0, Buf::copied(&vec![1; 1 << 20]), false).await.expect("a write");
            // Partial blocks have to be read, from the store.
            volume.checkpoint().await.expect("a checkpoint");
            rig.store.plan(held_up, Fault::Stall);
            let block = BLOCK_BYTES;
            let mut answers = Box::pin(join_all([
                volume.write(0, Buf::copied(&[2; 512]), false),
                volume.write(block, Buf::copied(&vec![2; block as usize]), true),
                volume.flush(),
                volume.zero(SIZE / 2, block, true),
                volume.write(SIZE / 2, Buf::copied(&vec![2; 1 << 20]), false),
            ]));
            let early = env.timeout(Duration::from_millis(held_up % 3), &mut answers).await;
            rig.store.devices()[1..].iter().for_each(|&device| rig.store.stop(device));
            if early.is_none() {
                in_time(&env, &format!("a request ({held_up} held up)"), answers).await;
            }
            let late = join_all([volume.flush(), volume.write(512, Buf::copied(&[3; 512]), true)]);
            let late = in_time(&env, "a late request", late).await;
            assert!(late.iter().all(Result::is_err), "{late:?}");
            rig.store.release();
            rig.store.devices().into_iter().for_each(|device| rig.store.start(device));
            goes_on(&env, &volume).await;
        }
    });
}

#[test]
fn requests_are_answered_though_the_register_is_not() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open().await;
        rig.registers.set_down(true);
        // A member is gone, and its successor cannot be registered.
        rig.store.stop(volume.status().members[0].device);
        let block = BLOCK_BYTES as usize;
        let answers = join_all([volume.write(0, Buf::copied(&vec![1; block]), false), volume.flush()]);
        let answers = in_time(&env, "a request", answers).await;
        assert!(matches!(answers[0], Err(VolumeError::TimedOut)), "{answers:?}");
        assert!(matches!(volume.status().health, Health::Waiting { reason, .. } if reason.contains("metadata")));
        rig.registers.set_down(false);
        goes_on(&env, &volume).await;
    });
}

#[test]
fn what_comes_behind_a_close_that_waits_is_refused() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open().await;
        volume.write(0, Buf::copied(&vec![9; 1 << 20]), false).await.expect("a write");
        let stopped = &rig.store.devices()[..3];
        stopped.iter().for_each(|&device| rig.store.stop(device));
        let closing = volume.close();
        env.sleep(Duration::from_secs(1)).await;
        let late = join_all([volume.close(), volume.flush()]);
        let late = in_time(&env, "a late request", late).await;
        assert!(late.iter().all(|answer| matches!(answer, Err(VolumeError::Closed))), "{late:?}");
        stopped.iter().for_each(|&device| rig.store.start(device));
        in_time(&env, "the close", closing).await.expect("a clean hand-over");
    });
}

/// Counts lines that say that a seal waits.
#[derive(Clone, Default)]
struct Log(Arc<AtomicU32>);

impl Visit for &Log {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let waits = field.name() == "message" && format!("{value:?}").contains("seal waits");
        self.0.fetch_add(waits.into(), Ordering::Relaxed);
    }
}

impl Subscriber for Log {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn event(&self, event: &Event<'_>) {
        event.record(&mut &*self);
    }
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

#[test]
fn seals_that_wait_say_so_once_a_minute_and_go_on_as_soon_as_a_node_returns() {
    let log = Log::default();
    let _guard = tracing::subscriber::set_default(log.clone());
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open().await;
        let stopped = &rig.store.devices()[..3];
        stopped.iter().for_each(|&device| rig.store.stop(device));
        while volume.write(0, Buf::copied(&vec![1; 1 << 20]), false).await.is_ok() {}
        let (said, calls) = (log.0.load(Ordering::Relaxed), rig.store.calls());
        assert!(said > 0, "nobody knows why");
        env.sleep(Duration::from_secs(600)).await;
        let (said, calls) = (log.0.load(Ordering::Relaxed) - said, rig.store.calls() - calls);
        assert!((5..=10).contains(&said), "{said} lines in ten minutes");
        assert!(calls < 600, "{calls} calls in ten minutes");

        rig.store.start(stopped[0]);
        let sealed = rig.until(&volume, |status| status.open_segments <= 1);
        assert!(env.timeout(Duration::from_secs(1), sealed).await.is_some(), "{:?}", volume.status());
    });
}

#[test]
fn a_volume_whose_reads_wait_says_so() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open().await;
        volume.write(0, Buf::copied(&vec![9; 1 << 20]), false).await.expect("a write");
        volume.checkpoint().await.expect("a checkpoint");
        let stopped = &rig.store.devices()[..3];
        stopped.iter().for_each(|&device| rig.store.stop(device));
        let reads = join_all([volume.read(0, BLOCK_BYTES), volume.read(BLOCK_BYTES, BLOCK_BYTES)]);
        let reported = async {
            let says = |reason: &str| reason.contains("2 reads wait: only 3 of the 4 required shards are reachable");
            rig.until(&volume, |status| matches!(&status.health, Health::Waiting { reason, .. } if says(reason))).await;
            rig.store.start(stopped[0]);
        };
        let (read, ()) = futures::join!(reads, reported);
        assert!(read.iter().all(Result::is_ok), "{read:?}");
        rig.until(&volume, |status| status.health == Health::Serving).await;
    });
}

#[test]
fn a_read_that_waits_for_the_next_journal_set_shows() {
    in_jumping_time(async |env| {
        let rig = rig(&env);
        let volume = rig.open().await;
        env.sleep(Duration::from_secs(60)).await;
        rig.registers.set_down(true);
        rig.store.stop(volume.status().members[0].device);
        let mut waits = Box::pin(volume.read(0, 4096));
        assert!(env.timeout(Duration::from_millis(1500), &mut waits).await.is_none(), "it waits");
        assert!(matches!(volume.status().health, Health::Waiting { .. }), "{:?}", volume.status());
    });
}
