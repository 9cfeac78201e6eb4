//! Nodes with one disk each, a pool over them and a volume.

use lsm_block::index::PageCache;
use lsm_block::{AckPolicy, Registers, Tuning, Volume, VolumeConfig, VolumeError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{BufPool, Disk, Env};
use xsan_node::{DeviceHandle, DeviceIdentity, Node, NodeConfig, ShardIndex};
use xsan_pool::{DeviceView, Pool, PoolConfig, PoolView, Pools, VolumeStore};
use xsan_types::{ClusterId, DeviceId, Epoch, NodeId, PoolId, RegisterView, Scheme, VolumeId};
use xsan_wire::node::NodeApi;

pub const VOLUME: VolumeId = VolumeId(1);
pub const VOLUME_BYTES: u64 = 4 << 20;
const CLUSTER: ClusterId = ClusterId(1);
const GROUPS: usize = 8;

pub struct Cluster {
    env: Env,
    pool: Arc<Pool>,
    nodes: Vec<Arc<Node>>,
}

fn device(number: usize) -> DeviceId {
    DeviceId(number as u128 + 1)
}

fn node(number: usize) -> NodeId {
    NodeId(number as u32 + 1)
}

/// Makes a fresh disk the one of a node.
pub async fn format(env: &Env, number: usize, disk: &Arc<dyn Disk>) {
    let identity = DeviceIdentity { cluster: CLUSTER, node: node(number), device: device(number) };
    Node::format(env, disk, identity).await.expect("a fresh disk");
}

impl Cluster {
    /// Opens a node on every disk, as many as `scheme` is wide, and tells it of the register.
    pub async fn open(
        env: &Env,
        scheme: Scheme,
        disks: Vec<(Arc<dyn Disk>, Box<dyn ShardIndex>)>,
        registers: &dyn Registers,
    ) -> Result<Self, String> {
        assert_eq!(disks.len(), scheme.width());
        let register = registers.read(VOLUME).await.expect("the register");
        let set = register.set.as_ref().map(|set| set.id);
        let register = RegisterView { volume: VOLUME, generation: register.generation, set, deleted: false };
        let (mut nodes, mut devices) = (Vec::new(), BTreeMap::new());
        for (number, (disk, index)) in disks.into_iter().enumerate() {
            let config = NodeConfig::new(CLUSTER, node(number), BufPool::new(0, 1 << 20));
            let opened = Node::open(env, config, vec![DeviceHandle { disk, index }]).await;
            let opened = opened.map_err(|error| format!("n{} does not open: {error}", number + 1))?;
            if register.generation.0 > 0 {
                opened.registered(register).await.expect("a node is told of the register");
            }
            let api = Arc::clone(&opened) as Arc<dyn NodeApi>;
            let domain = format!("n{}", number + 1).into();
            let view = DeviceView {
                node: api,
                domain,
                up: true,
                leaving: false,
                free: 0,
                is_full: false,
                is_local: false,
                helper: None,
            };
            devices.insert(device(number), view);
            nodes.push(opened);
        }
        let width = nodes.len();
        let group = |first: usize| (0..width).map(|at| Some(device((first + at) % width))).collect();
        let view =
            PoolView { epoch: Epoch(1), table: (0..GROUPS).map(group).collect(), devices, ..PoolView::default() };
        let config = PoolConfig::new(PoolId(1), "default", scheme);
        let pool = Pool::new(env.clone(), config, Arc::new(view), BufPool::new(0, 4 << 20)).expect("a map that fits");
        Ok(Self { env: env.clone(), pool: Arc::new(pool), nodes })
    }

    /// Takes the volume over.
    pub async fn take_over(&self, registers: Arc<dyn Registers>) -> Result<Arc<Volume>, VolumeError> {
        let config = VolumeConfig {
            id: VOLUME,
            env: self.env.clone(),
            buffers: BufPool::new(0, 4 << 20),
            store: Arc::new(VolumeStore::new(Pools::default(), Arc::clone(&self.pool), Epoch(1))),
            registers,
            blocks: Arc::default(),
            memory: Arc::default(),
            cache: Arc::new(PageCache::new(1 << 20)),
            keys: None,
            ack: AckPolicy::Replicated,
            tuning: Tuning {
                segment_bytes: 1 << 20,
                delta_bytes_max: 256 << 10,
                checkpoint_bytes: 6 << 20,
                io_timeout: Duration::from_secs(20),
                // A successor waits as long.
                read_window: Duration::from_millis(10),
                ..Tuning::default()
            },
        };
        Volume::open(config).await
    }

    /// Ends the nodes as SIGKILL would.
    pub async fn kill(self) {
        for node in &self.nodes {
            node.kill().await;
        }
    }
}
