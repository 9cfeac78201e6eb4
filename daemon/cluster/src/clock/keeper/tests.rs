//! A single host, with clocks that only the test moves.
#![allow(clippy::disallowed_methods, reason = "`tokio::test` builds a runtime")]

use super::*;
use crate::peers::Peers;
use raft_meta::format::FEATURE_VERSION;
use raft_meta::{AckPolicy, Command, Name, NodeState, Record, Schedule, SnapshotCommand, Table};
use raft_meta::{GroupOptions, RaftGroup, RaftTransport, ReplicaId};
use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use xsan_env::file::MemoryDirectory;
use xsan_env::runtime::{BoxFuture, Runtime, TaskHandle};
use xsan_env::{Env, OsRuntime};
use xsan_types::{ClusterId, DeviceId, NodeId, PoolId, VolumeId};
use xsan_wire::NodeApi;

const NOW: u64 = 1_800_000_000_000;
const MINUTE: u64 = 60_000;

#[derive(Default)]
struct Time {
    error_millis: AtomicI64,
}

impl Runtime for Time {
    fn now(&self) -> Moment {
        Moment(0)
    }
    fn wall_millis(&self) -> u64 {
        NOW.saturating_add_signed(self.error_millis.load(Ordering::Relaxed))
    }
    fn random(&self) -> u64 {
        0
    }
    fn boot_id(&self) -> u128 {
        1
    }
    fn spawn(&self, _: &'static str, _: BoxFuture<'static, ()>) -> TaskHandle {
        unreachable!("timers need no task")
    }
    fn sleep_until(&self, _: Moment) -> BoxFuture<'static, ()> {
        unreachable!("there is no peer to wait for")
    }
    fn blocking(&self, _: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> BoxFuture<'static, Box<dyn Any + Send>> {
        unreachable!("timers do not block")
    }
}

struct Alone;

impl RaftTransport for Alone {
    fn send(&self, _: ReplicaId, _: Vec<u8>) {}
}

impl Peers for Alone {
    fn storage_of(&self, _: NodeId) -> Arc<dyn NodeApi> {
        unreachable!("timers use no storage")
    }
    fn renew(&self, _: NodeId) {}
}

/// A host with a schedule, whose timers are stored.
async fn host() -> (Arc<Time>, Member) {
    let (mut state, node, pool) = (MetaState::new(ClusterId(1), true), NodeId(1), PoolId(1));
    let (scheme, ack) = ("replica(1)".parse().unwrap(), AckPolicy::Replicated);
    let name = |text: &str| text.parse::<Name>().unwrap();
    let schedule = Some(Schedule { every_seconds: 3600, keep: 3, daily: 0, weekly: 0 });
    for command in [
        Command::RaiseVersion { version: FEATURE_VERSION },
        Command::AddNode { name: name("n1"), host: name("h1"), rack: None, zone: None },
        Command::AddDevice { device: DeviceId(1), node, capacity: 100 << 30 },
        Command::SetNodeState { node, state: NodeState::Up },
        Command::CreatePool { name: name("p"), scheme, failure_domain: None, pg_count: Some(1), ack },
        Command::CreateVolume { name: name("v"), pool, size: 4096, ack: None },
        Command::Snapshot(SnapshotCommand::SetSchedule { volume: VolumeId(1), schedule }),
    ] {
        state.apply(&command).unwrap();
    }
    let (env, files, time) = (OsRuntime::current(), Arc::new(MemoryDirectory::default()), Arc::<Time>::default());
    let group = RaftGroup::create(&env, files, Arc::new(Alone), GroupOptions::default(), node, state).await.unwrap();
    let (env, consensus) = (Env::new(Arc::<Time>::clone(&time)), Arc::new(group.clone()));
    let host = Member { env, group, consensus, peers: Arc::new(Alone) };
    assert!(host.store_timers().await.unwrap());
    (time, host)
}

#[tokio::test]
async fn a_jump_that_causes_a_run_extends_retention_although_it_is_undone_at_once() {
    let (time, host) = host().await;
    time.error_millis.store(-20 * MINUTE.cast_signed(), Ordering::Relaxed);
    assert_eq!(host.recorded_time().await.unwrap().millis, NOW - 20 * MINUTE);
    time.error_millis.store(0, Ordering::Relaxed);
    assert_eq!(host.time().jumps.unwrap().count(), 2, "back and forward");
}

#[tokio::test]
async fn timers_that_cannot_be_decoded_are_replaced() {
    #[derive(Serialize, Deserialize)]
    struct Damaged(u8);
    impl Record for Damaged {
        const TABLE: Table = Timers::TABLE;
    }
    let (_, host) = host().await;
    let damage = |view: &MetaState, changes: &mut Transaction| {
        changes.put(view, None, "", &Damaged(0xff));
        Ok(())
    };
    host.transact(damage).await.unwrap();
    assert!(Timers::stored(&host.view()).is_empty());
    host.store_timers().await.unwrap();
    assert!(!Timers::stored(&host.view()).is_empty());
}
