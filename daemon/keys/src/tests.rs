//! Rotation in one process, with the metadata in memory.
#![allow(clippy::disallowed_methods, reason = "`tokio::test` builds a runtime")]

use crate::key::KEY_BYTES;
use crate::records::{KeysInUse, wrapping_keys};
use crate::{ClusterKey, KeyHost, Keyring, Source};
use raft_meta::options::{POOL_ENCRYPT, Target};
use raft_meta::{AckPolicy, Command, Consensus, MetaError, MetaState, Name, NodeState, Outcome};
use raft_meta::{GroupOptions, RaftGroup, RaftTransport, ReplicaId};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::watch;
use xsan_cluster::Member;
use xsan_cluster::peers::Peers;
use xsan_env::OsRuntime;
use xsan_env::file::MemoryDirectory;
use xsan_env::runtime::BoxFuture;
use xsan_types::{ClusterId, DeviceId, NodeId, PoolId, VolumeId};
use xsan_wire::NodeApi;

/// One more than a transaction rewraps.
const VOLUMES: usize = 257;

struct Alone;

impl RaftTransport for Alone {
    fn send(&self, _: ReplicaId, _: Vec<u8>) {}
}

impl Peers for Alone {
    fn storage_of(&self, _: NodeId) -> Arc<dyn NodeApi> {
        unreachable!("a keyring uses no storage")
    }
    fn renew(&self, _: NodeId) {}
}

/// A host whose key command prints this text.
struct Prints(String);

impl KeyHost for Prints {
    fn source(&self) -> Option<Source> {
        Some(Source::Command(vec!["echo".to_owned(), self.0.clone()]))
    }
    fn current_copies(&self) -> BoxFuture<'_, Vec<DeviceId>> {
        Box::pin(async { Vec::new() })
    }
}

/// Loses all proposals after the first `limit`.
struct Interrupted {
    group: RaftGroup,
    limit: usize,
    proposed: AtomicUsize,
}

impl Consensus for Interrupted {
    fn propose(&self, command: Command) -> BoxFuture<'static, Result<Outcome, MetaError>> {
        if self.proposed.fetch_add(1, Ordering::Relaxed) < self.limit {
            return self.group.propose(command);
        }
        Box::pin(async { Err(MetaError::NoAnswer) })
    }
    fn read_barrier(&self) -> BoxFuture<'static, Result<u64, MetaError>> {
        self.group.read_barrier()
    }
    fn view(&self) -> Arc<MetaState> {
        self.group.view()
    }
    fn subscribe(&self) -> watch::Receiver<u64> {
        self.group.subscribe()
    }
}

/// Metadata with encrypted volumes that have no keys yet.
async fn metadata() -> RaftGroup {
    let (mut state, node, pool) = (MetaState::new(ClusterId(1), true), NodeId(1), PoolId(1));
    let (scheme, ack) = ("replica(1)".parse().unwrap(), AckPolicy::Replicated);
    let name = |text: &str| text.parse::<Name>().unwrap();
    let commands = [
        Command::AddNode { name: name("n1"), host: name("h1"), rack: None, zone: None },
        Command::AddDevice { device: DeviceId(1), node, capacity: 100 << 30 },
        Command::SetNodeState { node, state: NodeState::Up },
        Command::CreatePool { name: name("p"), scheme, failure_domain: None, pg_count: Some(1), ack },
        Command::SetOptions { target: Target::Pool(pool), changes: [(POOL_ENCRYPT, Some(1))].into() },
    ];
    let volume =
        |number: usize| Command::CreateVolume { name: name(&format!("v{number}")), pool, size: 4096, ack: None };
    for command in commands.into_iter().chain((0..VOLUMES).map(volume)) {
        state.apply(&command).unwrap();
    }
    let (env, files) = (OsRuntime::current(), Arc::new(MemoryDirectory::default()));
    RaftGroup::create(&env, files, Arc::new(Alone), GroupOptions::default(), node, state).await.unwrap()
}

/// The keyring of a new process, whose source has `keys`, and which can make `limit` proposals.
fn start(group: &RaftGroup, keys: &[&ClusterKey], limit: usize) -> Arc<Keyring> {
    let consensus = Arc::new(Interrupted { group: group.clone(), limit, proposed: AtomicUsize::new(0) });
    let member = Member { env: OsRuntime::current(), group: group.clone(), consensus, peers: Arc::new(Alone) };
    let keyring = Keyring::new(&member);
    keyring.set_host(Arc::new(Prints(keys.iter().map(|key| key.text().as_str().to_owned()).collect())));
    keyring
}

/// The keys of all volumes, as a new process unwraps them with `keys`.
async fn volume_keys(group: &RaftGroup, keys: &[&ClusterKey]) -> Vec<[u8; KEY_BYTES]> {
    let (keyring, view, mut found) = (start(group, keys, 0), group.view(), Vec::new());
    for volume in view.live_volumes() {
        keyring.check(volume.id).await.expect("the cluster key");
        let key = keyring.volume_key(&view, volume.id).expect("unwrapped").expect("a volume key");
        found.push(*key.0);
    }
    found
}

#[tokio::test]
async fn an_interrupted_rotation_loses_no_key_and_is_completed_by_repeating_it() {
    let (group, old, new) = (metadata().await, ClusterKey::generate(), ClusterKey::generate());
    let keyring = start(&group, &[&old], usize::MAX);
    keyring.enable().await.expect("enabled");
    let volumes: Vec<VolumeId> = group.view().live_volumes().map(|volume| volume.id).collect();
    for volume in volumes {
        keyring.store(volume).await.expect("stored");
    }
    let (original, both) = (volume_keys(&group, &[&old]).await, [&old, &new]);

    // The first attempt only switches the current key. The second also rewraps one batch.
    for (limit, left) in [(1, VOLUMES), (2, 1)] {
        start(&group, &both, limit).rotate(None).await.expect_err("interrupted");
        let view = group.view();
        assert_eq!(wrapping_keys(&view).filter(|(_, key)| *key == old.id()).count(), left);
        assert_eq!(KeysInUse::of(&view).unwrap(), Some(KeysInUse { current: new.id(), retiring: [old.id()].into() }));
        assert!(volume_keys(&group, &both).await == original);
    }

    let rotation = start(&group, &both, usize::MAX).rotate(None).await.expect("completed");
    assert_eq!((rotation.rewrapped, rotation.retired), (1, vec![old.id().to_string()]));
    assert_eq!(KeysInUse::of(&group.view()).unwrap(), Some(KeysInUse { current: new.id(), retiring: [].into() }));
    assert!(volume_keys(&group, &[&new]).await == original);
}
