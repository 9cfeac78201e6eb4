//! The shell on one node: making, opening, full and failing disks, wiped nodes, timers.
#![allow(clippy::disallowed_methods, reason = "tokio::test makes the runtime of a test")]

use crate::executor::Executor;
use raft_meta::raft::format::{
    HardState, LogHeader, RAFT_LOG_FILE, RAFT_SNAPSHOT_FILE, decode_raft_log, encode_log, encode_raft_snapshot,
};
use raft_meta::raft::{LogEntry, Machine, Payload, Role};
use raft_meta::{
    Command, Consensus, FormatError, GroupOptions, MetaError, MetaState, Outcome, RaftGroup, RaftTransport,
    RegisterClient, ReplicaId,
};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::file::{FaultAt, MemoryDirectory};
use xsan_env::{Directory, Env};
use xsan_types::{
    ChangeToken, ClusterId, DeviceId, Generation, NodeId, PoolId, RegisterChange, RegisterError, VolumeId,
};

pub const CLUSTER: ClusterId = ClusterId(0xc1);
pub const NODE: NodeId = NodeId(1);
const EIO: i32 = 5;
const ENOSPC: i32 = 28;

/// Nobody is at the other end.
pub struct Nowhere;

impl RaftTransport for Nowhere {
    fn send(&self, _: ReplicaId, _: Vec<u8>) {}
}

/// Runs `test` in a world of its own, on virtual time.
pub fn in_a_world<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Env) -> F) -> Executor {
    let executor = Executor::new(1);
    let main = test(executor.env(1));
    executor.run(main, || Ok(())).unwrap();
    executor.kill_all();
    executor
}

fn genesis() -> MetaState {
    MetaState::new(CLUSTER, false)
}

pub async fn create(env: &Env, disk: &MemoryDirectory) -> Result<RaftGroup, FormatError> {
    let options = GroupOptions { log_bytes_max: 600, ..GroupOptions::default() };
    RaftGroup::create(env, Arc::new(disk.clone()), Arc::new(Nowhere), options, NODE, genesis()).await
}

async fn open(env: &Env, disk: &MemoryDirectory) -> Result<RaftGroup, FormatError> {
    let options = GroupOptions { log_bytes_max: 600, ..GroupOptions::default() };
    RaftGroup::open(env, Arc::new(disk.clone()), Arc::new(Nowhere), options).await
}

pub fn add_node(number: u32) -> Command {
    let name = |letter: char| format!("{letter}{number}").parse().unwrap();
    Command::AddNode { name: name('n'), host: name('h'), rack: None, zone: None }
}

#[test]
fn a_lone_voter_serves_at_once_keeps_everything_and_sets_no_timer() {
    let executor = in_a_world(|env| async move {
        let disk = MemoryDirectory::default();
        let group = create(&env, &disk).await.unwrap();
        for number in 1..=40 {
            assert_eq!(group.propose(add_node(number)).await, Ok(Outcome::Node(NodeId(number))));
        }
        assert_eq!(group.propose(add_node(7)).await, Err(MetaError::NameTaken));
        let index = group.read_barrier().await.unwrap();
        assert_eq!(index, *group.subscribe().borrow());
        let state = group.view();
        for seed in 0..20 {
            disk.power_off(seed);
            let again = open(&env, &disk).await.unwrap();
            assert_eq!(again.view(), state, "what was answered is shown as soon as it is open");
            again.close().await;
        }
        assert_eq!(group.replica(), open(&env, &disk).await.unwrap().replica());
    });
    // A timer would have moved the clock, which starts at 1000 ms.
    assert!(executor.millis() < 1050, "{}", executor.millis());
}

#[test]
fn registers_are_served_in_the_words_of_an_owner() {
    in_a_world(|env| async move {
        let (disk, volume) = (MemoryDirectory::default(), VolumeId(1));
        let group = create(&env, &disk).await.unwrap();
        let registers = RegisterClient::new(Arc::new(group.clone()));
        assert_eq!(registers.read(volume).await, Err(RegisterError::NotFound));
        let (name, scheme) = ("p".parse().unwrap(), "replica(1)".parse().unwrap());
        for command in [
            add_node(1),
            Command::AddDevice { device: DeviceId(1), node: NODE, capacity: 1 << 30 },
            Command::SetNodeState { node: NODE, state: raft_meta::NodeState::Up },
            Command::CreatePool { name, scheme, failure_domain: None, pg_count: Some(1), ack: Default::default() },
            Command::CreateVolume { name: "v".parse().unwrap(), pool: PoolId(1), size: 1 << 20, ack: None },
        ] {
            group.propose(command).await.unwrap();
        }
        let take = |registers: &RegisterClient| {
            registers.change(volume, Generation(0), 0, ChangeToken(5), RegisterChange::Take)
        };
        let taken = take(&registers).await.unwrap();
        assert_eq!(taken.generation, Generation(1));
        assert_eq!(take(&registers).await, Ok(taken.clone()));
        assert_eq!(registers.read(volume).await, Ok(taken.clone()));
        let stale = registers.change(volume, Generation(0), 0, ChangeToken(6), RegisterChange::Resize(4096)).await;
        assert!(matches!(stale, Err(RegisterError::NewerOwner { .. })));
        group.close().await;
        assert_eq!(take(&registers).await, Err(RegisterError::NoAnswer));
        let again = RegisterClient::new(Arc::new(open(&env, &disk).await.unwrap()));
        assert_eq!(take(&again).await, Ok(taken), "a repeat after the restart gets the first answer");
    });
}

/// A directory with the snapshot of a new cluster, and this log.
async fn single_replica(log: &[u8]) -> MemoryDirectory {
    let (disk, cluster) = (MemoryDirectory::default(), ClusterId(u128::from_le_bytes(log[16..32].try_into().unwrap())));
    let snapshot = raft_meta::format::encode_snapshot(&MetaState::new(cluster, false), 0);
    disk.replace_atomic("meta.log", log.to_vec()).await.unwrap();
    disk.replace_atomic("meta.snapshot", snapshot).await.unwrap();
    disk
}

#[test]
fn a_single_replica_becomes_a_group_wherever_its_conversion_was_interrupted() {
    let (expected, _) = raft_meta::format::decode_snapshot(include_bytes!("../golden/snapshot-v1.bin")).unwrap();
    for (nth, at) in (1..14).flat_map(|nth| [(nth, FaultAt::Before), (nth, FaultAt::After)]) {
        let volumes = expected.volumes.clone();
        in_a_world(move |env| async move {
            let disk = single_replica(include_bytes!("../golden/log-v1.bin")).await;
            disk.fail_nth(nth, at, EIO);
            drop(RaftGroup::convert_single(&env, &disk, NODE).await);
            disk.power_off(nth);
            disk.heal();
            RaftGroup::convert_single(&env, &disk, NODE).await.unwrap();
            let view = open(&env, &disk).await.unwrap().view();
            assert!(!volumes.is_empty() && view.volumes.keys().eq(volumes.keys()), "operation {nth}, {at:?}");
            assert_eq!(disk.read("meta.snapshot").await.unwrap(), None);
        });
    }
}

#[test]
fn the_log_of_a_single_replica_may_be_torn_at_its_end_but_not_damaged_before() {
    in_a_world(|env| async move {
        let torn = single_replica(include_bytes!("../golden/log-v1-torn.bin")).await;
        RaftGroup::convert_single(&env, &torn, NODE).await.unwrap();
        assert!(*open(&env, &torn).await.unwrap().subscribe().borrow() >= 20);
        let damaged = single_replica(include_bytes!("../golden/log-v1-damaged.bin")).await;
        let refused = RaftGroup::convert_single(&env, &damaged, NODE).await;
        assert!(matches!(refused, Err(FormatError::Damaged { file: "meta.log", .. })), "{refused:?}");
        assert!(damaged.read("meta.snapshot").await.unwrap().is_some());
    });
}

/// The N-th operation fails, for every N, and then the power: what was answered is there, what was not may be.
#[test]
fn no_failing_operation_loses_what_was_answered() {
    for errno in [EIO, ENOSPC] {
        for nth in 1..60 {
            for at in [FaultAt::Before, FaultAt::After] {
                in_a_world(move |env| async move {
                    let disk = MemoryDirectory::default();
                    let Ok(group) = create(&env, &disk).await else { return };
                    disk.fail_nth(nth, at, errno);
                    let mut reported = Vec::new();
                    for number in 1..=20 {
                        match group.propose(add_node(number)).await {
                            Ok(Outcome::Node(id)) => reported.push((number, id)),
                            // On a full disk the next second may be better.
                            Err(MetaError::NoAnswer) => env.sleep(Duration::from_millis(1500)).await,
                            other => panic!("{other:?}"),
                        }
                    }
                    // The first operation is an append; a flush that fails stops the replica, whatever the reason.
                    let full = errno == ENOSPC && at == FaultAt::Before && nth == 1;
                    assert!(!full || reported.len() > 15, "a full disk is waited for: {} of 20, {nth}", reported.len());
                    disk.heal();
                    disk.power_off(nth);
                    let again = open(&env, &disk).await.unwrap();
                    let view = again.view();
                    for (number, id) in reported {
                        let found = view.node_named(&format!("n{number}")).map(|node| node.id);
                        assert_eq!(found, Some(id), "operation {nth}, {at:?}, {errno}");
                    }
                });
            }
        }
    }
}

#[test]
fn a_directory_that_lost_one_of_its_files_is_refused_and_not_made_anew() {
    in_a_world(|env| async move {
        let disk = MemoryDirectory::default();
        let group = create(&env, &disk).await.unwrap();
        group.propose(add_node(1)).await.unwrap();
        group.close().await;
        assert!(matches!(create(&env, &disk).await, Err(FormatError::Exists)));
        let snapshot = disk.read(RAFT_SNAPSHOT_FILE).await.unwrap().unwrap();
        disk.remove(RAFT_SNAPSHOT_FILE).await.unwrap();
        assert!(matches!(open(&env, &disk).await, Err(FormatError::SnapshotMissing { .. })));
        assert!(matches!(create(&env, &disk).await, Err(FormatError::SnapshotMissing { .. })));
        disk.replace_atomic(RAFT_SNAPSHOT_FILE, snapshot).await.unwrap();
        disk.remove(RAFT_LOG_FILE).await.unwrap();
        assert!(matches!(open(&env, &disk).await, Err(FormatError::LogMissing)));
        let empty = MemoryDirectory::default();
        assert!(matches!(open(&env, &empty).await, Err(FormatError::Absent)));
        empty.replace_atomic("meta.snapshot", Vec::new()).await.unwrap();
        assert!(matches!(create(&env, &empty).await, Err(FormatError::Exists)));
    });
}

#[test]
fn a_wiped_node_comes_back_under_another_id() {
    in_a_world(|env| async move {
        let join = |disk: MemoryDirectory| {
            RaftGroup::join(&env, Arc::new(disk), Arc::new(Nowhere), GroupOptions::default(), CLUSTER)
        };
        let first = join(MemoryDirectory::default()).await.unwrap();
        let wiped = join(MemoryDirectory::default()).await.unwrap();
        assert_ne!(first.replica(), wiped.replica());
    });
}

#[test]
fn nobody_waits_for_ever() {
    in_a_world(|env| async move {
        let options = GroupOptions::default();
        let join = RaftGroup::join(&env, Arc::new(MemoryDirectory::default()), Arc::new(Nowhere), options, CLUSTER);
        let alone = join.await.unwrap();
        assert_eq!(alone.propose(add_node(1)).await, Err(MetaError::NoAnswer));
        assert_eq!(alone.read_barrier().await, Err(MetaError::NoAnswer));
        assert!(alone.add_learner(ReplicaId(9), NODE).await.is_err());
        alone.close().await;
        assert_eq!(alone.propose(add_node(1)).await, Err(MetaError::Closed));
    });
}

#[test]
fn the_leader_refuses_to_leave_and_to_promote_strangers() {
    in_a_world(|env| async move {
        let group = create(&env, &MemoryDirectory::default()).await.unwrap();
        let step = |replica, role| vec![raft_meta::raft::Step { replica, node: NODE, role }];
        assert!(group.change_members(step(group.replica(), Role::Removed)).await.is_err());
        assert!(group.change_members(step(ReplicaId(9), Role::Voter)).await.is_err());
        group.add_learner(ReplicaId(9), NodeId(2)).await.unwrap();
        env.sleep(Duration::from_millis(10)).await;
        assert_eq!(group.status().borrow().configuration.learners, [ReplicaId(9)]);
        // It never answers: the group serves on, with a timer now.
        group.propose(add_node(1)).await.unwrap();
    });
}

/// The process ended after a leader's snapshot was in place and before the log was: the log ends before it, or goes on from
/// something else.
#[test]
fn a_log_that_does_not_fit_an_installed_snapshot_goes_on_behind_it() {
    let nothing = |index| LogEntry { index, term: 2, payload: Payload::Empty };
    for length in [0, 4, 30] {
        in_a_world(move |env| async move {
            let mut machine = Machine::new(genesis());
            (machine.index, machine.term) = (10, 5);
            machine.configuration.voters = vec![ReplicaId(1), ReplicaId(2), ReplicaId(3)];
            let header = LogHeader { cluster: CLUSTER, replica: ReplicaId(1), start: 1, base_index: 1, base_term: 1 };
            let entries: Vec<LogEntry> = (2..2 + length).map(nothing).collect();
            let state = HardState { term: 7, vote: 3, commit: 1 };
            let disk = MemoryDirectory::default();
            disk.replace_atomic(RAFT_LOG_FILE, encode_log(&header, &state, &entries)).await.unwrap();
            disk.replace_atomic(RAFT_SNAPSHOT_FILE, encode_raft_snapshot(&machine)).await.unwrap();
            let group = open(&env, &disk).await.unwrap();
            assert_eq!(group.status().borrow().applied, 10);
            group.close().await;
            let log = decode_raft_log(&disk.read(RAFT_LOG_FILE).await.unwrap().unwrap()).unwrap();
            assert_eq!((log.header.base_index, log.header.base_term, log.entries.len()), (10, 5, 0));
            assert_eq!((log.state.term, log.state.vote), (7, 3), "a vote is not forgotten");
        });
    }
}
