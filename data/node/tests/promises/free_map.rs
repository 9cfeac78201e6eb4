//! A large device serves before its shard index has been read (docs/design/disks.md#opening-large-disks).

use super::*;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use xsan_node::format::{Extent, ShardEntry, UNIT};
use xsan_node::shard_index::IndexResult;
use xsan_wire::node::DeviceStatus;

const SHARDS: u64 = 16_500;

/// An index that keeps a free map. Earlier releases see only `entries`.
#[derive(Clone)]
struct MappedIndex {
    entries: KeptIndex,
    map: Arc<Mutex<Option<Vec<u8>>>>,
    /// How often it was read from its beginning.
    walks: Arc<AtomicU64>,
}

impl ShardIndex for MappedIndex {
    fn get(&self, shard: ShardId) -> IndexResult<Option<ShardEntry>> {
        self.entries.get(shard)
    }
    fn put(&self, shard: ShardId, entry: &ShardEntry) -> IndexResult<()> {
        self.entries.put(shard, entry)
    }
    fn remove(&self, shards: &[ShardId]) -> IndexResult<()> {
        self.entries.remove(shards)
    }
    fn page(&self, after: Option<ShardId>, limit: usize) -> IndexResult<Vec<(ShardId, ShardEntry)>> {
        self.walks.fetch_add(after.is_none().into(), Ordering::Relaxed);
        self.entries.page(after, limit)
    }
    fn volume_page(
        &self,
        volume: VolumeId,
        after: Option<ShardId>,
        limit: usize,
    ) -> IndexResult<Vec<(ShardId, ShardEntry)>> {
        self.entries.volume_page(volume, after, limit)
    }
    fn persist(&self) -> IndexResult<()> {
        Ok(())
    }
    fn is_new(&self) -> bool {
        false
    }
    fn filled(&self) -> IndexResult<()> {
        Ok(())
    }
    fn log_position(&self) -> IndexResult<LogPosition> {
        self.entries.log_position()
    }
    fn set_log_position(&self, position: LogPosition) -> IndexResult<()> {
        self.entries.set_log_position(position)
    }
    fn free_map(&self) -> IndexResult<Option<Vec<u8>>> {
        Ok(self.map.lock().expect("map").clone())
    }
    fn set_free_map(&self, bytes: &[u8]) -> IndexResult<()> {
        *self.map.lock().expect("map") = Some(bytes.to_vec());
        Ok(())
    }
}

/// An entry without data. Each leaves a gap of one unit.
fn entry(number: u64) -> ShardEntry {
    let extents = vec![Extent { offset: (16 << 20) + 2 * number * UNIT, bytes: UNIT }];
    ShardEntry { bytes: 8192, hash: [0; 32], extents, allocation: number }
}

async fn large_device(env: &Env) -> (Bench, MappedIndex) {
    let bench = Bench::new(env, 1 << 30).await;
    for number in 0..SHARDS {
        bench.index.put(ShardId { segment: segment(number), index: Index(0) }, &entry(number)).expect("put");
    }
    let index = MappedIndex { entries: bench.index.clone(), map: Arc::default(), walks: Arc::default() };
    (bench, index)
}

/// Also returns whether the index was read first. The runtime has one thread, so no task of the device has run yet.
async fn open(env: &Env, bench: &Bench, index: &MappedIndex) -> Result<(Arc<Node>, bool), xsan_node::NodeOpenError> {
    let walks = index.walks.load(Ordering::Relaxed);
    let handle = DeviceHandle { disk: bench.disk.open(), index: Box::new(index.clone()) };
    let node =
        Node::open(env, NodeConfig::new(ClusterId(1), NodeId(1), BufPool::new(0, 1 << 20)), vec![handle]).await?;
    Ok((node, index.walks.load(Ordering::Relaxed) > walks))
}

async fn wait_for(env: &Env, node: &Node, is_so: impl Fn(&DeviceStatus) -> bool) {
    let waited = async {
        while !is_so(&node.devices().await.expect("its status")[0]) {
            env.sleep(Duration::from_millis(5)).await;
        }
    };
    env.timeout(Duration::from_secs(120), waited).await.expect("the expected status");
}

async fn put(node: &Node, numbers: std::ops::Range<u64>) {
    for number in numbers {
        node.put_shard(shard(SHARDS + number)).await.expect("put");
    }
}

async fn assert_intact(node: &Node, numbers: std::ops::Range<u64>) {
    for number in numbers {
        assert_eq!(node.verify_shard(DEVICE, shard(SHARDS + number).shard).await, Ok(()), "shard {number}");
    }
}

#[test]
fn a_large_device_serves_before_its_index_is_read_and_overwrites_nothing() {
    run(|env| async move {
        let (bench, index) = large_device(&env).await;
        let (node, was_read) = open(&env, &bench, &index).await.expect("opened");
        assert!(was_read);
        put(&node, 0..10).await;
        node.delete_segments((100..150).map(segment).collect()).await.expect("deleted");
        node.kill().await;

        let (node, was_read) = open(&env, &bench, &index).await.expect("opened");
        assert!(!was_read);
        put(&node, 10..20).await;
        // On both sides of the loader's position.
        node.delete_segments(vec![segment(0), segment(SHARDS - 1)]).await.expect("deleted");
        let shards = SHARDS + 20 - 52;
        wait_for(&env, &node, |status| (status.shards, status.used) == (shards, shards * UNIT)).await;
        put(&node, 20..30).await;
        assert_intact(&node, 0..30).await;
    });
}

#[test]
fn a_stored_free_map_is_ignored_after_an_earlier_release_has_used_the_device() {
    run(|env| async move {
        let (bench, index) = large_device(&env).await;
        open(&env, &bench, &index).await.expect("opened").0.close().await;
        let earlier = bench.open(&env).await;
        put(&earlier, 0..10).await;
        earlier.close().await;
        // Its records leave the log.
        bench.open(&env).await.close().await;
        let (node, was_read) = open(&env, &bench, &index).await.expect("opened");
        assert!(was_read);
        put(&node, 10..20).await;
        assert_intact(&node, 0..20).await;
    });
}

#[test]
fn an_overlap_found_in_the_background_fails_the_device_and_the_next_start_blames_the_index() {
    run(|env| async move {
        let (bench, index) = large_device(&env).await;
        open(&env, &bench, &index).await.expect("opened").0.close().await;
        index.put(shard(SHARDS).shard, &entry(5)).expect("put");
        let (node, _) = open(&env, &bench, &index).await.expect("opened");
        wait_for(&env, &node, |status| status.failed).await;
        node.kill().await;
        assert!(open(&env, &bench, &index).await.is_err_and(|error| error.blames_index()));
    });
}
