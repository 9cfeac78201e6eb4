//! A stored free map stays right through crashes, also while the shard index is being read (docs/design/disks.md#opening-large-disks).

use super::*;
use futures::future::{join, join_all};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use xsan_env::memory::mix;
use xsan_node::NodeOpenError;
use xsan_node::format::{SUPERBLOCK_OFFSETS, ShardEntry};
use xsan_node::shard_index::IndexResult;

#[derive(Clone, Default)]
struct Image {
    entries: BTreeMap<ShardId, ShardEntry>,
    position: LogPosition,
    map: Option<Vec<u8>>,
}

/// An index that always stores a free map. It keeps every state since it was persisted: a power loss returns to any of them.
#[derive(Clone)]
struct VolatileIndex(Arc<Mutex<Vec<Image>>>);

impl VolatileIndex {
    fn new() -> Self {
        Self(Arc::new(Mutex::new(vec![Image::default()])))
    }

    fn images(&self) -> MutexGuard<'_, Vec<Image>> {
        self.0.lock().expect("images")
    }

    fn read<T>(&self, read: impl FnOnce(&Image) -> T) -> IndexResult<T> {
        Ok(read(self.images().last().expect("an image")))
    }

    fn change(&self, change: impl FnOnce(&mut Image)) -> IndexResult<()> {
        let mut images = self.images();
        let mut image = images.last().expect("an image").clone();
        change(&mut image);
        images.push(image);
        Ok(())
    }

    fn power_off(&self, random: u64) {
        let mut images = self.images();
        *images = vec![images[random as usize % images.len()].clone()];
    }

    async fn open(&self, env: &Env, disk: &MemoryDisk) -> Result<Arc<Node>, NodeOpenError> {
        let handle = DeviceHandle { disk: disk.open(), index: Box::new(self.clone()) };
        Node::open(env, NodeConfig::new(ClusterId(1), NodeId(1), BufPool::new(0, 1 << 20)), vec![handle]).await
    }
}

impl ShardIndex for VolatileIndex {
    fn get(&self, shard: ShardId) -> IndexResult<Option<ShardEntry>> {
        self.read(|image| image.entries.get(&shard).cloned())
    }
    fn put(&self, shard: ShardId, entry: &ShardEntry) -> IndexResult<()> {
        self.change(|image| drop(image.entries.insert(shard, entry.clone())))
    }
    fn remove(&self, shards: &[ShardId]) -> IndexResult<()> {
        self.change(|image| image.entries.retain(|shard, _| !shards.contains(shard)))
    }
    fn page(&self, after: Option<ShardId>, limit: usize) -> IndexResult<Vec<(ShardId, ShardEntry)>> {
        self.read(|image| {
            let later = image.entries.iter().filter(|(shard, _)| Some(**shard) > after);
            later.take(limit).map(|(shard, entry)| (*shard, entry.clone())).collect()
        })
    }
    fn volume_page(
        &self,
        _: VolumeId,
        after: Option<ShardId>,
        limit: usize,
    ) -> IndexResult<Vec<(ShardId, ShardEntry)>> {
        self.page(after, limit)
    }
    fn persist(&self) -> IndexResult<()> {
        let mut images = self.images();
        *images = images.pop().into_iter().collect();
        Ok(())
    }
    fn is_new(&self) -> bool {
        false
    }
    fn filled(&self) -> IndexResult<()> {
        Ok(())
    }
    fn log_position(&self) -> IndexResult<LogPosition> {
        self.read(|image| image.position)
    }
    fn set_log_position(&self, position: LogPosition) -> IndexResult<()> {
        self.change(|image| image.position = position)
    }
    fn free_map(&self) -> IndexResult<Option<Vec<u8>>> {
        self.read(|image| image.map.clone())
    }
    fn set_free_map(&self, bytes: &[u8]) -> IndexResult<()> {
        assert!(!bytes.is_empty(), "an entry lies in space that the map has called free");
        self.change(|image| image.map = Some(bytes.to_vec()))
    }
    fn free_map_threshold(&self) -> u64 {
        0
    }
}

fn put_of(number: u64, data: &Buf) -> PutShard {
    PutShard { hash: *blake3::hash(data).as_bytes(), data: vec![data.clone()], ..shard(number) }
}

struct Draws(u64);

impl Draws {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = mix(self.0);
        self.0 % limit
    }
}

/// Puts, replaces, deletes, opens and finishes shards with names of its own.
struct Writer {
    first: u64,
    draws: Draws,
    acknowledged: BTreeMap<u64, Buf>,
}

impl Writer {
    const NAMES: u64 = 16;

    async fn work(&mut self, node: &Node) -> Result<(), NodeError> {
        let incarnation = node.devices().await?[0].incarnation;
        for _ in 0..self.draws.below(12) {
            let number = self.first + self.draws.below(Self::NAMES);
            let word = self.draws.below(u64::MAX).to_le_bytes();
            let data = Buf::copied(&word.repeat(512 * (1 + self.draws.below(12) as usize)));
            let (put, kind) = (put_of(number, &data), self.draws.below(8));
            self.acknowledged.remove(&number);
            if kind < 4 {
                node.put_shard(put).await?;
            } else {
                node.delete_segments(vec![segment(number)]).await?;
                if kind >= 5 {
                    node.append_shard(DEVICE, incarnation, put.shard, 0, put.data, SpaceClass::Free).await?;
                }
                if kind < 6 {
                    continue;
                }
                node.finish_shard(DEVICE, incarnation, put.shard, data.len() as u64, put.hash).await?;
            }
            self.acknowledged.insert(number, data);
        }
        Ok(())
    }
}

/// A damaged superblock makes the log begin an epoch.
async fn begin_epochs(node: &Node, disk: &MemoryDisk, count: u64) -> Result<(), NodeError> {
    for _ in 0..count {
        disk.poke(SUPERBLOCK_OFFSETS[0], &[0; 512]);
        node.repair_log(DEVICE).await?;
    }
    Ok(())
}

async fn crash_repeatedly(seed: u64) {
    let (mut draws, mut env) = (Draws(seed), boot(1));
    let (disk, index) = (Bench::new(&env, 128 << 20).await.disk, VolatileIndex::new());
    let writer =
        |at| Writer { first: at * Writer::NAMES, draws: Draws(!seed << 2 | at), acknowledged: BTreeMap::new() };
    let mut writers = [0, 1, 2].map(writer);
    for round in 2..32 {
        let is_faulty = draws.below(3) > 0;
        if is_faulty {
            // Reads are spared: one that fails hides a superblock, and this test damages the other.
            let operation = [Operation::Write, Operation::Flush][draws.below(2) as usize];
            disk.fail_nth(operation, 1 + draws.below(30), EIO);
        }
        match index.open(&env, &disk).await {
            Ok(node) => {
                let work = join_all(writers.iter_mut().map(|writer| writer.work(&node)));
                let (worked, flipped) = join(work, begin_epochs(&node, &disk, draws.below(3))).await;
                let outcome = worked.into_iter().collect::<Result<(), _>>().and(flipped);
                assert!(is_faulty || outcome.is_ok(), "seed {seed}, round {round}: {outcome:?}");
                if draws.below(4) == 0 { node.close().await } else { node.kill().await }
            }
            Err(error) => assert!(matches!(error, NodeOpenError::Io { .. }) && is_faulty, "seed {seed}: {error}"),
        }
        // After a failed flush, a crash of the process would leave bytes that are readable and can never become durable.
        if is_faulty || draws.below(2) == 0 {
            disk.power_off(Keep::Seed(draws.below(u64::MAX)));
            index.power_off(draws.below(u64::MAX));
            env = boot(round);
        } else {
            disk.crash_process();
        }
        disk.heal();
    }
    let node = index.open(&env, &disk).await.expect("opened");
    for (number, data) in writers.iter().flat_map(|writer| &writer.acknowledged) {
        let read = node.read_shard(DEVICE, shard(*number).shard, 0, data.len() as u32).await;
        assert!(read.is_ok_and(|read| read[..] == data[..]), "seed {seed}, shard {number}");
    }
    node.kill().await;
    // Reading the whole index finds any overlap.
    index.change(|image| image.map = None).expect("changed");
    index.open(&env, &disk).await.expect("no overlap");
}

#[test]
fn no_acknowledged_shard_is_overwritten_after_crashes_with_a_stored_free_map() {
    run(|_| async move {
        for seed in 0..8 {
            crash_repeatedly(seed).await;
        }
    });
}

#[test]
fn writes_wait_for_free_space_that_is_not_known_yet_and_a_flush_waits_behind_them() {
    run(|env| async move {
        for is_append in [false, true] {
            let (disk, index) = (Bench::new(&env, 64 << 20).await.disk, VolatileIndex::new());
            let (node, data) = (index.open(&env, &disk).await.expect("opened"), bytes(1, 1 << 20));
            let (filler, mut count) = (put_of(0, &data), 0);
            while node.put_shard(PutShard { shard: shard(count).shard, ..filler.clone() }).await.is_ok() {
                count += 1;
            }
            node.close().await;
            // The map of this epoch is that of a full disk.
            let node = index.open(&env, &disk).await.expect("opened");
            node.delete_segments((1..count).map(segment).collect()).await.expect("deleted");
            node.kill().await;

            // The runtime has one thread, so the index is not read before this task waits.
            let node = index.open(&env, &disk).await.expect("opened");
            let put = put_of(count, &bytes(2, 1 << 20));
            let new = put.shard;
            if is_append {
                let incarnation = node.statuses()[0].0.incarnation;
                drop(node.append_shard(DEVICE, incarnation, new, 0, put.data, SpaceClass::Free));
                let (replicas, shards) = (Vec::new(), vec![(new, 1 << 20)]);
                let flush = FlushRequest { device: DEVICE, incarnation, member: None, replicas, shards };
                node.flush(flush).await.expect("flushed");
            } else {
                node.put_shard(put).await.expect("put");
            }
            disk.power_off(Keep::Nothing);
            node.kill().await;
            let node = index.open(&env, &disk).await.expect("opened");
            let read = node.read_shard(DEVICE, new, 0, 1 << 20).await.expect("it is durable");
            assert!(read.iter().all(|&byte| byte == 2));
        }
    });
}
