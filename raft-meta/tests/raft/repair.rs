//! A damaged replica is replaced by an empty one under a new id (docs/design/metadata.md#damaged-replicas).

use crate::shell::{CLUSTER, Nowhere, add_node, create, in_a_world};
use raft_meta::raft::format::{RAFT_LOG_FILE, RAFT_LOG_HEADER_BYTES, RAFT_SNAPSHOT_FILE};
use raft_meta::raft::message::{Agreement, Body, Kind, Message, encode};
use raft_meta::{Consensus, FormatError, GroupOptions, RaftGroup, ReplicaId};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::file::MemoryDirectory;
use xsan_env::{Directory, Env};

const LEADER: ReplicaId = ReplicaId(77);
/// Above the terms that a guarded voter skips to.
const TERM: u64 = 1 << 40;

async fn open(env: &Env, disk: &MemoryDirectory) -> Result<RaftGroup, FormatError> {
    let group =
        RaftGroup::open_guarded(env, Arc::new(disk.clone()), Arc::new(Nowhere), GroupOptions::default(), CLUSTER)
            .await?;
    group.allow_messages();
    group.allow_elections();
    // A sole voter applies its log once it may lead.
    env.sleep(Duration::from_millis(50)).await;
    Ok(group)
}

/// The directory of a stopped replica, and its id.
async fn used(env: &Env) -> (MemoryDirectory, ReplicaId) {
    let disk = MemoryDirectory::default();
    let group = create(env, &disk).await.unwrap();
    for number in 1..=3 {
        group.propose(add_node(number)).await.unwrap();
    }
    group.close().await;
    (disk, group.replica())
}

async fn heartbeat(env: &Env, group: &RaftGroup, commit: u64) {
    let body = Body::Agreement(Agreement { term: TERM, commit, ..Agreement::new(Kind::Heartbeat) });
    group.deliver(LEADER, encode(&Message { cluster: CLUSTER, from: LEADER, to: group.replica(), body }));
    env.sleep(Duration::from_millis(50)).await;
}

#[test]
fn damaged_files_are_unchanged_until_a_leader_writes_to_the_new_replica() {
    type Damage = fn(&mut Vec<u8>);
    let damages: [(&str, Damage); 6] = [
        (RAFT_LOG_FILE, |bytes| bytes[RAFT_LOG_HEADER_BYTES + 30] ^= 1),
        // Not a torn tail: the first frame holds the vote, and is written atomically.
        (RAFT_LOG_FILE, |bytes| bytes.truncate(RAFT_LOG_HEADER_BYTES + 9)),
        // The version field.
        (RAFT_LOG_FILE, |bytes| bytes[9] ^= 1),
        (RAFT_SNAPSHOT_FILE, |bytes| bytes[9] ^= 1),
        (RAFT_SNAPSHOT_FILE, |bytes| bytes[50] ^= 1),
        (RAFT_SNAPSHOT_FILE, Vec::clear),
    ];
    in_a_world(move |env| async move {
        for (number, (file, damage)) in damages.into_iter().enumerate() {
            let (disk, old) = used(&env).await;
            let mut bytes = disk.read(file).await.unwrap().unwrap();
            damage(&mut bytes);
            disk.replace_atomic(file, bytes.clone()).await.unwrap();
            let group = open(&env, &disk).await.unwrap();
            assert!(group.replica() != old && group.condition().damage.is_some(), "damage {number}");
            assert!(group.read_barrier().await.is_err());
            assert_eq!(disk.read(file).await.unwrap().as_ref(), Some(&bytes));
            heartbeat(&env, &group, 0).await;
            assert_eq!(disk.read(&format!("{file}.damaged")).await.unwrap(), Some(bytes));
            group.close().await;
            let again = open(&env, &disk).await.unwrap();
            assert_eq!((again.replica(), again.status().borrow().term), (group.replica(), TERM));
            again.close().await;
        }
    });
}

#[test]
fn files_of_a_newer_release_are_not_taken_for_damage() {
    in_a_world(|env| async move {
        let (disk, _) = used(&env).await;
        let mut bytes = disk.read(RAFT_SNAPSHOT_FILE).await.unwrap().unwrap();
        bytes[9] = 1;
        bytes[12..16].fill(0);
        let crc = xsan_types::crc32c(&bytes).0;
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        disk.replace_atomic(RAFT_SNAPSHOT_FILE, bytes).await.unwrap();
        assert!(matches!(open(&env, &disk).await, Err(FormatError::Version { .. })));
    });
}

#[test]
fn a_replica_that_lost_confirmed_entries_never_uses_its_id_again_and_keeps_its_view() {
    in_a_world(|env| async move {
        let (disk, old) = used(&env).await;
        let group = open(&env, &disk).await.unwrap();
        let view = group.view();
        heartbeat(&env, &group, 1000).await;
        let status = group.status().borrow().clone();
        assert_eq!((status.replica, status.applied, status.faulty), (group.replica(), 0, false));
        assert_ne!(status.replica, old);
        assert_eq!(group.view(), view);
        group.close().await;
        disk.power_off(1);
        assert_eq!(open(&env, &disk).await.unwrap().replica(), status.replica);
    });
}
