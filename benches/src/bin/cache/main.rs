//! How many reads the block cache answers: the real engine over a store in memory, beside S3-FIFO on the same reads.
//!
//! Run: `cargo run --release -p xsan-benches --bin cache`. Needs 1 GiB of memory and some seconds.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a benchmark makes its own runtime")]

mod s3_fifo;

use lsm_block::memory_store::{MemoryConfig, MemoryStore};
use lsm_block::{BlockCache, Volume, VolumeConfig, VolumeError};
use s3_fifo::S3Fifo;
use std::sync::Arc;
use xsan_benches::load::{Blocks, Load};
use xsan_benches::volume_in_memory;
use xsan_env::Buf;
use xsan_types::BLOCK_BYTES;

const CACHE_BYTES: u64 = 32 << 20;
/// The volume is so many times as large.
const TIMES: u64 = 10;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), VolumeError> {
    let cache = Arc::new(BlockCache::new(CACHE_BYTES));
    let (room, blocks) = (cache.blocks_max() as usize, cache.blocks_max() * TIMES);
    let config = volume_in_memory(&MemoryStore::new(MemoryConfig::default()), blocks);
    let volume = Volume::open(VolumeConfig { blocks: cache, ..config }).await?;
    let piece = Buf::copied(&[7; (TIMES * BLOCK_BYTES) as usize]);
    for block in (0..blocks).step_by(TIMES as usize) {
        volume.write(block * BLOCK_BYTES, piece.clone(), false).await?;
    }
    volume.checkpoint().await?;
    let (mut anchor, mut zipf) = (S3Fifo::new(room, blocks as usize), Blocks::new(Load::Zipf, blocks));
    let mut popular = |count: usize| zipf.by_ref().take(count).collect::<Vec<u64>>();
    // In no order: what is read ahead would pass the cache by.
    let mut scan: Vec<(u64, u64)> = Blocks::new(Load::Uniform, u64::MAX).zip(0..blocks).collect();
    scan.sort_unstable();
    println!("| reads | found by the engine | by S3-FIFO |\n|---|--:|--:|");
    for (what, reads) in [
        ("Zipf 0.99, while it fills", popular(40 * room)),
        ("Zipf 0.99", popular(40 * room)),
        ("every block once", scan.into_iter().map(|(_, block)| block).collect()),
        ("Zipf 0.99, just after that", popular(2 * room)),
    ] {
        let before = volume.status().counters.cache_hits;
        for block in &reads {
            volume.read(block * BLOCK_BYTES, BLOCK_BYTES).await?;
        }
        let engine = volume.status().counters.cache_hits - before;
        let anchor = reads.iter().filter(|block| anchor.read(**block as usize)).count() as u64;
        let [engine, anchor] = [engine, anchor].map(|hits| 100.0 * hits as f64 / reads.len() as f64);
        println!("| {what} | {engine:.1} % | {anchor:.1} % |");
    }
    Ok(())
}
