//! What must not grow with the size of a disk: the time until a restarted node serves, and the cost of an allocation.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a measurement reads the real clock")]

use clap::Parser;
use futures::future::join_all;
use futures::{StreamExt, stream};
use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use xsan_benches::cpu_seconds;
use xsan_env::os::OsRuntime;
use xsan_env::os_disk::{Backend, DiskOptions, IoDriver};
use xsan_env::{Buf, BufPool, Disk, Env};
use xsan_node::allocator::{Allocator, Usage};
use xsan_node::format::{Extent, ShardEntry, UNIT};
use xsan_node::{DeviceHandle, DeviceIdentity, FjallIndex, LogPosition, Node, NodeConfig, ShardIndex};
use xsan_types::{ClusterId, DeviceId, Epoch, Generation, NodeId, PgId, SegmentName, ShardId, VolumeId};
use xsan_wire::node::{NodeApi, PutShard, SpaceClass};

/// A shard of 4 MiB with its header.
const SHARD_BYTES: u64 = (4 << 20) + UNIT;
/// Behind the superblocks and the log.
const FIRST_OFFSET: u64 = 256 << 20;
const ALLOCATIONS: u32 = 100_000;
/// Shards in the log of each device at the crash.
const LOGGED: u64 = 15_000;

/// Measures allocation, and the restart of a node with large shard indexes.
#[derive(Parser)]
struct Arguments {
    /// A new directory for the indexes and the sparse device files.
    dir: PathBuf,
    /// The shards on all disks together.
    #[arg(long, default_value_t = 2_500_000)]
    shards: u64,
    /// The number of disks.
    #[arg(long, default_value_t = 1)]
    disks: u64,
}

/// The time of one allocation on a disk of 16 TB, behind gaps that are too small for it. The best of five rounds.
fn allocation_time(gaps: u64) -> Duration {
    let mut fragmented = Allocator::new(Extent { offset: 0, bytes: 16_000_000_000_000 });
    for gap in 0..gaps {
        let gap_bytes = (1 + gap % 256) * UNIT;
        let used = Extent { offset: gap * 2 * SHARD_BYTES + gap_bytes, bytes: 2 * SHARD_BYTES - gap_bytes };
        assert!(fragmented.claim(used));
    }
    let round = |_| {
        let mut allocator = fragmented.clone();
        let began = Instant::now();
        for _ in 0..ALLOCATIONS {
            black_box(allocator.take(SHARD_BYTES, Usage::Shard).expect("free space"));
        }
        began.elapsed() / ALLOCATIONS
    };
    (0..5).map(round).min().expect("five rounds")
}

fn shard(number: u64) -> ShardId {
    let (volume, pg) = (VolumeId(1 + number % 64), PgId { index: (number % 1021) as u32, ..PgId::default() });
    ShardId { segment: SegmentName { volume, generation: Generation(1), number, pg }, index: xsan_types::ShardIndex(0) }
}

fn bytes_in(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_in(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.blocks() * 512),
    }
}

/// A disk that is 80 % full according to its index, and the directory of that index.
async fn fill(env: &Env, driver: &IoDriver, dir: &Path, number: u64, shards: u64) -> (Arc<dyn Disk>, PathBuf) {
    let (path, directory) = (dir.join(format!("disk-{number}")), dir.join(format!("index-{number}")));
    let bytes = (FIRST_OFFSET + shards * SHARD_BYTES / 4 * 5).next_multiple_of(1 << 20);
    std::fs::File::create_new(&path).and_then(|file| file.set_len(bytes)).expect("a sparse file");
    let disk = driver.open_disk(DiskOptions { path, create_bytes: None }).await.expect("the file");
    let identity = DeviceIdentity { cluster: ClusterId(1), node: NodeId(1), device: DeviceId(number.into()) };
    Node::format(env, &disk, identity).await.expect("a blank disk");
    let index = FjallIndex::open(env, directory.clone()).await.expect("a new index");
    let random = env.clone();
    env.blocking(move || {
        for allocation in 0..shards {
            let extents = vec![Extent { offset: FIRST_OFFSET + allocation * SHARD_BYTES, bytes: SHARD_BYTES }];
            // Hashes do not compress.
            let mut hash = [0; 32];
            hash.chunks_mut(8).for_each(|word| word.copy_from_slice(&random.random().to_le_bytes()));
            // A device writes both for each shard.
            index.set_log_position(LogPosition::default()).expect("noted");
            index.put(shard(allocation), &ShardEntry { bytes: 4 << 20, hash, extents, allocation }).expect("put");
        }
        index.filled().expect("stable");
    })
    .await;
    (disk, directory)
}

/// Writes a small shard.
async fn put(node: &Node, device: DeviceId, number: u64) {
    let (shard, data) = (shard(u64::MAX - number), vec![Buf::copied(&[7; 4096])]);
    let put = PutShard { device, shard, epoch: Epoch(1), hash: [0; 32], data, space: SpaceClass::Free };
    node.put_shard(put).await.expect("a write");
}

/// Starts a node, and prints the time until every disk has served a read and a write.
async fn start(env: &Env, buffers: &BufPool, disks: &[(Arc<dyn Disk>, PathBuf)], what: &str) -> Arc<Node> {
    // Lets the previous node's tasks release the indexes.
    env.sleep(Duration::from_secs(1)).await;
    let (began, cpu) = (Instant::now(), cpu_seconds(std::process::id()));
    let config = NodeConfig::new(ClusterId(1), NodeId(1), buffers.clone());
    let node = Node::open(env, config, Vec::new()).await.expect("a node");
    let serve = async |(disk, directory): &(Arc<dyn Disk>, PathBuf)| {
        let index = Box::new(FjallIndex::open(env, directory.clone()).await.expect("the index"));
        let engine = began.elapsed();
        let device = node.add_device(DeviceHandle { disk: Arc::clone(disk), index }).await.expect("the device");
        node.read_shard(device, shard(0), 0, 4096).await.expect("a read");
        put(&node, device, env.random() >> 8).await;
        engine
    };
    let engine = join_all(disks.iter().map(serve)).await.into_iter().max().unwrap_or_default();
    let (time, cpu) = (began.elapsed(), cpu_seconds(std::process::id()) - cpu);
    println!("{what}: {time:.2?}, of which {engine:.2?} to open the indexes; {cpu:.2} s of CPU");
    node
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let Arguments { dir, shards, disks } = Arguments::parse();
    let [few, many] = [100, 100_000].map(allocation_time);
    println!("allocation: {few:?} with 100 gaps, {many:?} with 100,000: {:.2} times", many.div_duration_f64(few));

    std::fs::create_dir(&dir).expect("a new directory");
    let (env, buffers) = (OsRuntime::current(), BufPool::new(0, 64 << 20));
    let driver = IoDriver::start(&env, &buffers, Backend::Auto).expect("disk I/O");
    let disks = join_all((1..=disks).map(|number| fill(&env, &driver, &dir, number, shards / disks))).await;
    let node = start(&env, &buffers, &disks, "first start, which reads the indexes").await;
    for device in node.device_ids() {
        stream::iter(0..LOGGED).for_each_concurrent(64, |number| put(&node, device, number)).await;
    }
    node.kill().await;
    drop(node);
    start(&env, &buffers, &disks, "after a crash").await.close().await;
    start(&env, &buffers, &disks, "after a clean stop").await.close().await;
    let [all, tables] =
        ["", "keyspaces"].map(|part| disks.iter().map(|(_, index)| bytes_in(&index.join(part))).sum::<u64>());
    let megabytes_per_terabyte = tables as f64 / (shards * SHARD_BYTES) as f64 * 1e6;
    println!("index: {} bytes per shard, {megabytes_per_terabyte:.0} MB per TB of 4 MiB shards", tables / shards);
    println!("its journals: {} MiB per disk", ((all - tables) / disks.len() as u64) >> 20);
    std::fs::remove_dir_all(dir).expect("its own directory");
}
