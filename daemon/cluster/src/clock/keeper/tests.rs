//! Hosts that share one replica of the metadata, with clocks that only the test moves.
#![allow(clippy::disallowed_methods, reason = "`tokio::test` builds a runtime")]

use super::*;
use crate::peers::Peers;
use raft_meta::format::FEATURE_VERSION;
use raft_meta::{AckPolicy, Command, Name, NodeState, Record, Schedule, SnapshotCommand, Table};
use raft_meta::{GroupOptions, RaftGroup, RaftTransport, ReplicaId};
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use xsan_env::file::MemoryDirectory;
use xsan_env::runtime::{BoxFuture, Runtime, TaskHandle};
use xsan_env::{Env, OsRuntime};
use xsan_types::{ClusterId, DeviceId, NodeId, PoolId, VolumeId};
use xsan_wire::NodeApi;

const NOW: u64 = 1_800_000_000_000;
const MINUTE: u64 = 60_000;

#[derive(Default)]
struct Time {
    running_millis: AtomicU64,
    error_millis: AtomicI64,
}

struct Boot(u128, Arc<Time>);

impl Runtime for Boot {
    fn now(&self) -> Moment {
        Moment(self.1.running_millis.load(Ordering::Relaxed) * 1_000_000)
    }
    fn wall_millis(&self) -> u64 {
        (NOW + self.now().0 / 1_000_000).saturating_add_signed(self.1.error_millis.load(Ordering::Relaxed))
    }
    fn random(&self) -> u64 {
        0
    }
    fn boot_id(&self) -> u128 {
        self.0
    }
    fn spawn(&self, _: &'static str, _: BoxFuture<'static, ()>) -> TaskHandle {
        unreachable!("a timekeeper starts no task")
    }
    fn sleep_until(&self, _: Moment) -> BoxFuture<'static, ()> {
        unreachable!("there is no peer to wait for")
    }
    fn blocking(&self, _: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> BoxFuture<'static, Box<dyn Any + Send>> {
        unreachable!("a timekeeper does not block")
    }
}

struct Alone;

impl RaftTransport for Alone {
    fn send(&self, _: ReplicaId, _: Vec<u8>) {}
}

impl Peers for Alone {
    fn storage_of(&self, _: NodeId) -> Arc<dyn NodeApi> {
        unreachable!("a timekeeper uses no storage")
    }
    fn renew(&self, _: NodeId) {}
}

/// Two hosts and a volume with a schedule. The first host has stored the timers.
async fn hosts() -> (Arc<Time>, [Timekeeper; 2]) {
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
    let (env, files, time) = (OsRuntime::current(), Arc::new(MemoryDirectory::new()), Arc::<Time>::default());
    let group = RaftGroup::create(&env, files, Arc::new(Alone), GroupOptions::default(), node, state).await.unwrap();
    let hosts = [1, 2].map(|boot| {
        let (env, consensus) = (Env::new(Arc::new(Boot(boot, Arc::clone(&time)))), Arc::new(group.clone()));
        Timekeeper::new(&Member { env, group: group.clone(), consensus, peers: Arc::new(Alone) })
    });
    assert!(hosts[0].store_timers().await.unwrap());
    (time, hosts)
}

fn jumps(time: ClusterTime) -> u32 {
    time.jumps.unwrap().count()
}

#[tokio::test]
async fn a_jump_that_causes_a_run_extends_retention_although_it_is_undone_at_once() {
    for host in 0..2 {
        let (time, hosts) = hosts().await;
        time.error_millis.store(-20 * MINUTE.cast_signed(), Ordering::Relaxed);
        assert_eq!(hosts[host].recorded_time().await.unwrap().millis, NOW - 20 * MINUTE);
        time.error_millis.store(0, Ordering::Relaxed);
        assert_eq!(hosts.each_ref().map(|host| jumps(host.member.time())), [2, 2], "back and forward");
    }
}

#[tokio::test]
async fn the_age_of_timers_that_another_host_has_stored_is_no_jump() {
    let (time, [_, other]) = hosts().await;
    assert_eq!(jumps(other.recorded_time().await.unwrap()), 0);
    time.running_millis.store(9 * MINUTE, Ordering::Relaxed);
    assert_eq!(jumps(other.recorded_time().await.unwrap()), 0);
}

#[tokio::test]
async fn timers_that_cannot_be_decoded_are_replaced() {
    #[derive(Serialize, Deserialize)]
    struct Damaged(u8);
    impl Record for Damaged {
        const TABLE: Table = Timers::TABLE;
    }
    let (_, [host, _]) = hosts().await;
    let damage = |view: &MetaState, changes: &mut Transaction| {
        changes.put(view, None, "", &Damaged(0xff));
        Ok(())
    };
    host.member.transact(damage).await.unwrap();
    assert!(Timers::stored(&host.member.view()).is_empty());
    host.store_timers().await.unwrap();
    assert!(!Timers::stored(&host.member.view()).is_empty());
}
