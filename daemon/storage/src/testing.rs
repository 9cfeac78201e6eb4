//! Metadata and storage nodes in memory, for the unit tests of this crate.

use raft_meta::{AckPolicy, Command, Consensus, MetaState, NodeState, RaftGroup, RaftTransport, ReplicaId};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use xsan_env::file::MemoryDirectory;
use xsan_env::{Buf, BufPool, Env, MemoryDisk};
use xsan_node::format::ShardEntry;
use xsan_node::shard_index::{IndexError, IndexResult};
use xsan_node::{DeviceHandle, DeviceIdentity, LogPosition, MemoryIndex, Node, NodeConfig, ShardIndex};
use xsan_types::{
    ClusterId, DeviceId, Epoch, Generation, NodeId, PgId, PoolId, Scheme, SegmentName, ShardId, VolumeId,
};
use xsan_wire::node::{NodeApi, PutShard, SpaceClass};

pub(crate) const POOL: PoolId = PoolId(1);
pub(crate) const VOLUME: VolumeId = VolumeId(1);
const CLUSTER: ClusterId = ClusterId(1);
const DISK_BYTES: u64 = 64 << 20;

struct Alone;

impl RaftTransport for Alone {
    fn send(&self, _: ReplicaId, _: Vec<u8>) {}
}

/// Nodes 1 and 2 with one device each, a pool of two replicas, and a volume.
pub(crate) async fn metadata(env: &Env) -> Arc<dyn Consensus> {
    let name = |text: &str| text.parse().expect("a name");
    let mut commands = Vec::new();
    for (number, text) in [(1_u32, "n1"), (2, "n2")] {
        let (node, device) = (NodeId(number), DeviceId(number.into()));
        commands.extend([
            Command::AddNode { name: name(text), host: name(text), rack: None, zone: None },
            Command::AddDevice { device, node, capacity: DISK_BYTES },
            Command::SetNodeState { node, state: NodeState::Up },
        ]);
    }
    let (scheme, ack) = (Scheme::replica(2).expect("a scheme"), AckPolicy::Replicated);
    commands.push(Command::CreatePool { name: name("p"), scheme, failure_domain: None, pg_count: Some(1), ack });
    commands.push(Command::CreateVolume { name: name("vm1"), pool: POOL, size: 1 << 20, ack: None });
    let mut state = MetaState::new(CLUSTER, false);
    for command in &commands {
        state.apply(command).expect("accepted");
    }
    let files = Arc::new(MemoryDirectory::default());
    let replica = RaftGroup::create(env, files, Arc::new(Alone), Default::default(), NodeId(1), state).await;
    Arc::new(replica.expect("created"))
}

/// A shard of the volume's first segment.
pub(crate) fn shard(index: u8) -> ShardId {
    numbered_shard(1, index)
}

/// A shard of any segment of the volume.
pub(crate) fn numbered_shard(number: u64, index: u8) -> ShardId {
    let pg = PgId { pool: POOL, index: 0 };
    let segment = SegmentName { volume: VOLUME, generation: Generation(1), number, pg };
    ShardId { segment, index: xsan_types::ShardIndex(index) }
}

/// A node with one device. It has no map, so it accepts any shard.
pub(crate) struct TestNode {
    pub(crate) node: Arc<Node>,
    pub(crate) device: DeviceId,
    pub(crate) disk: MemoryDisk,
    /// How many of the next listings of its shard index fail.
    pub(crate) failing_pages: Arc<AtomicU32>,
}

impl TestNode {
    pub(crate) async fn new(env: &Env, number: u32) -> Self {
        let (id, device, disk) = (NodeId(number), DeviceId(number.into()), MemoryDisk::new(DISK_BYTES, 512));
        let identity = DeviceIdentity { cluster: CLUSTER, node: id, device };
        Node::format(env, &disk.open(), identity).await.expect("formatted");
        let failing_pages = Arc::default();
        let index = Box::new(FlakyIndex(MemoryIndex::default(), Arc::clone(&failing_pages)));
        let config = NodeConfig::new(CLUSTER, id, BufPool::new(0, 1 << 20));
        let node = Node::open(env, config, vec![DeviceHandle { disk: disk.open(), index }]).await.expect("opened");
        Self { node, device, disk, failing_pages }
    }

    pub(crate) async fn put(&self, shard: ShardId) {
        let data = Buf::copied(&[7; 8192]);
        let (device, hash) = (self.device, *blake3::hash(&data).as_bytes());
        let put = PutShard { device, shard, epoch: Epoch(0), hash, data: vec![data], space: SpaceClass::Free };
        self.node.put_shard(put).await.expect("stored");
    }

    pub(crate) async fn has(&self, shard: ShardId) -> bool {
        self.node.shard_info(self.device, shard).await.is_ok()
    }
}

struct FlakyIndex(MemoryIndex, Arc<AtomicU32>);

type Page = IndexResult<Vec<(ShardId, ShardEntry)>>;

impl ShardIndex for FlakyIndex {
    fn page(&self, after: Option<ShardId>, limit: usize) -> Page {
        if self.1.load(Ordering::Relaxed) == 0 {
            return self.0.page(after, limit);
        }
        self.1.fetch_sub(1, Ordering::Relaxed);
        Err(IndexError::Damaged)
    }
    fn get(&self, shard: ShardId) -> IndexResult<Option<ShardEntry>> {
        self.0.get(shard)
    }
    fn put(&self, shard: ShardId, entry: &ShardEntry) -> IndexResult<()> {
        self.0.put(shard, entry)
    }
    fn remove(&self, shards: &[ShardId]) -> IndexResult<()> {
        self.0.remove(shards)
    }
    fn volume_page(&self, volume: VolumeId, after: Option<ShardId>, limit: usize) -> Page {
        self.0.volume_page(volume, after, limit)
    }
    fn persist(&self) -> IndexResult<()> {
        self.0.persist()
    }
    fn is_new(&self) -> bool {
        self.0.is_new()
    }
    fn filled(&self) -> IndexResult<()> {
        self.0.filled()
    }
    fn log_position(&self) -> IndexResult<LogPosition> {
        self.0.log_position()
    }
    fn set_log_position(&self, position: LogPosition) -> IndexResult<()> {
        self.0.set_log_position(position)
    }
}
