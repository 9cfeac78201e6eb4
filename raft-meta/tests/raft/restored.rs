//! A guarded replica whose files are restored from an image (docs/design/history.md), or fail for a while.

use crate::executor::Executor;
use crate::shell::{CLUSTER, Nowhere, add_node, create, in_a_world};
use raft_meta::format::HISTORY_SINCE;
use raft_meta::raft::format::{RAFT_LOG_FILE, RAFT_SNAPSHOT_FILE, decode_raft_log, encode_log};
use raft_meta::raft::{Condition, HISTORY_FILE, KnownHistory};
use raft_meta::{Command, Consensus, GroupOptions, RaftGroup};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::file::{FaultAt, MemoryDirectory};
use xsan_env::{Directory, Env};

/// Starts a replica whose host hears this statement, if any.
async fn start(env: &Env, disk: &MemoryDirectory, statement: &[u8]) -> RaftGroup {
    let opened =
        RaftGroup::open_guarded(env, Arc::new(disk.clone()), Arc::new(Nowhere), GroupOptions::default(), CLUSTER);
    let group = opened.await.unwrap();
    env.sleep(Duration::from_secs(5)).await;
    group.known_history().compare("a peer", statement);
    group.allow_messages();
    group.allow_elections();
    group
}

/// An image of a single voter, and what that voter has stated after one more start and command.
async fn image(env: &Env) -> (MemoryDirectory, Vec<u8>) {
    let (disk, image) = (MemoryDirectory::default(), MemoryDirectory::default());
    let group = create(env, &disk).await.unwrap();
    group.propose(Command::RaiseVersion { version: HISTORY_SINCE }).await.unwrap();
    group.close().await;
    for file in [RAFT_LOG_FILE, RAFT_SNAPSHOT_FILE] {
        image.replace_atomic(file, disk.read(file).await.unwrap().unwrap()).await.unwrap();
    }
    let group = start(env, &disk, &[]).await;
    group.propose(add_node(1)).await.unwrap();
    group.close().await;
    (image, group.known_history().statement())
}

#[test]
fn a_voter_that_has_heard_of_lost_entries_does_not_lead_even_after_a_restart() {
    in_a_world(|env| async move {
        let (image, statement) = image(&env).await;
        for heard in [&statement[..], &[]] {
            let group = start(&env, &image, heard).await;
            assert!(group.propose(add_node(2)).await.is_err());
            assert!(group.known_history().is_ahead_of_replica() && !group.known_history().has_diverged());
            group.close().await;
        }
    });
}

#[test]
fn a_sole_voter_commits_nothing_after_a_suspension_until_its_host_has_asked_the_others() {
    let executor = Executor::new(1);
    let (env, world) = (executor.env(1), executor.clone());
    let test = async move {
        let group = start(&env, &image(&env).await.0, &[]).await;
        group.propose(add_node(1)).await.unwrap();
        group.add_learner(raft_meta::raft::ReplicaId(77), xsan_types::NodeId(1)).await.unwrap();
        group.propose(add_node(2)).await.unwrap();
        world.suspend(3000);
        assert!(group.propose(add_node(3)).await.is_err() && group.read_barrier().await.is_err());
        assert_eq!(group.view().nodes.len(), 2);
        group.allow_messages();
        group.propose(add_node(4)).await.unwrap();
    };
    executor.run(test, || Ok(())).unwrap();
    executor.kill_all();
}

#[test]
fn a_voter_that_has_overtaken_its_lost_entries_halts_and_stays_halted() {
    in_a_world(|env| async move {
        let (image, statement) = image(&env).await;
        let group = start(&env, &image, &[]).await;
        for number in 1..9 {
            group.propose(add_node(number)).await.unwrap();
        }
        group.close().await;
        for heard in [&statement[..], &[]] {
            let group = start(&env, &image, heard).await;
            assert!(group.read_barrier().await.is_err() && group.known_history().has_diverged());
            assert!(group.view().nodes.len() >= 7, "it can still describe its cluster");
            group.close().await;
        }
    });
}

#[test]
fn a_leader_halts_if_a_peer_has_more_or_other_entries_of_its_own_term() {
    in_a_world(|env| async move {
        for is_ahead in [false, true] {
            let group = start(&env, &image(&env).await.0, &[]).await;
            group.propose(add_node(1)).await.unwrap();
            let mut statement = group.known_history().statement();
            // The length of the last term, or the digest.
            let at = if is_ahead { statement.len() - 1 } else { 2 };
            statement[at] ^= 4;
            group.known_history().compare("a peer", &statement);
            assert!(group.read_barrier().await.is_err() && group.known_history().has_diverged());
        }
    });
}

#[test]
fn a_history_file_of_version_1_halts_a_host_unless_it_is_damaged() {
    in_a_world(|env| async move {
        let statement = [1, 0, 0, 0, 1, 1, 1, 0];
        for damage in [0, 1] {
            let (image, crc) = (image(&env).await.0, xsan_types::crc32c(&statement).0 ^ damage);
            let file = [&b"XSANHIST\x01\0"[..], &crc.to_le_bytes(), &statement].concat();
            image.replace_atomic(HISTORY_FILE, file).await.unwrap();
            assert_eq!(start(&env, &image, &[]).await.known_history().has_diverged(), damage == 0);
        }
    });
}

#[test]
fn a_replica_resumes_after_an_io_error_and_keeps_what_it_has_acknowledged() {
    in_a_world(|env| async move {
        for (nth, at) in (1..=2).flat_map(|nth| [(nth, FaultAt::Before), (nth, FaultAt::After)]) {
            let disk = image(&env).await.0;
            let group = start(&env, &disk, &[]).await;
            group.propose(add_node(1)).await.unwrap();
            disk.fail_nth(nth, at, 5);
            assert!(group.propose(add_node(2)).await.is_err() && group.condition().write_error.is_some());
            env.sleep(Duration::from_secs(2)).await;
            group.propose(add_node(3)).await.unwrap();
            assert_eq!(group.condition(), Condition::default());
            disk.power_off(nth);
            let again = start(&env, &disk, &[]).await;
            again.read_barrier().await.unwrap();
            assert_eq!((again.replica(), &again.view().nodes), (group.replica(), &group.view().nodes));
        }
    });
}

#[test]
fn a_replica_whose_start_count_went_back_can_still_propose() {
    in_a_world(|env| async move {
        let disk = image(&env).await.0;
        for (number, count) in [(1, 1 << 40), (2, 1)] {
            let mut log = decode_raft_log(&disk.read(RAFT_LOG_FILE).await.unwrap().unwrap()).unwrap();
            log.header.start = count;
            disk.replace_atomic(RAFT_LOG_FILE, encode_log(&log.header, &log.state, &log.entries)).await.unwrap();
            let group = start(&env, &disk, &[]).await;
            env.sleep(Duration::from_secs(1)).await;
            group.propose(add_node(number)).await.unwrap();
            group.close().await;
        }
        assert!(decode_raft_log(&disk.read(RAFT_LOG_FILE).await.unwrap().unwrap()).unwrap().header.start > 1 << 40);
    });
}

#[test]
fn whatever_a_peer_states_can_be_passed_on() {
    in_a_world(|env| async move {
        let statement = image(&env).await.1;
        for (at, byte) in (0..statement.len()).flat_map(|at| [0, 1, 0x7f, 0xff].map(|byte| (at, byte))) {
            let huge = [&statement[..at], &[0xff; 9], &[byte], &statement[at + 1..]].concat();
            for damaged in [[&statement[..at], &[byte], &statement[at + 1..]].concat(), huge] {
                let (first, second) = (KnownHistory::default(), KnownHistory::default());
                first.compare("a peer", &damaged);
                second.compare("a peer", &first.statement());
                assert_eq!(first.statement(), second.statement());
            }
        }
    });
}
