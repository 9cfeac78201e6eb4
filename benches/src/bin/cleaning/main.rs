//! What cleaning copies (docs/design/space.md#cleaning): the real engine over a store in memory, overwritten at random. Beside it stands an
//! oracle that knows when each block is written next.
//!
//! Run: `cargo run --release -p xsan-benches --bin cleaning`. Needs 1 GiB of memory and some minutes.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a benchmark makes its own runtime")]

mod oracle;

use futures::future::try_join_all;
use lsm_block::memory_store::{MemoryConfig, MemoryStore};
use lsm_block::{Tuning, Volume, VolumeConfig, VolumeError};
use std::time::Duration;
use xsan_benches::load::{Blocks, Load};
use xsan_benches::volume_in_memory;
use xsan_env::Buf;
use xsan_types::BLOCK_BYTES;

/// Blocks of a segment, and segments that the volume finds room for.
const SEGMENT_BLOCKS: u64 = 128;
const SEGMENTS: u64 = 1024;
/// Blocks on their way at a time.
const DEPTH: usize = 16;
/// The volume is written so many times until its segments are as they stay, and then so many times while it is measured.
const WARM: u64 = 4;
const MEASURED: u64 = 4;

fn main() -> Result<(), VolumeError> {
    println!("written and copied blocks a written one; {SEGMENTS} segments of {SEGMENT_BLOCKS} blocks");
    println!("{:<10} {:>5} {:>8} {:>8}", "load", "alive", "engine", "oracle");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    for load in [Load::Uniform, Load::Zipf] {
        for percent in [80, 90] {
            let blocks = SEGMENTS * SEGMENT_BLOCKS * percent / 100;
            let engine = runtime.block_on(engine(load, blocks))?;
            let oracle = oracle::amplification(load, blocks, SEGMENTS, SEGMENT_BLOCKS);
            println!("{:<10} {:>3} % {engine:>8.2} {oracle:>8.2}", load.name(), percent);
        }
    }
    Ok(())
}

/// What the engine writes to segments for a block that a guest writes.
async fn engine(load: Load, blocks: u64) -> Result<f64, VolumeError> {
    let store = MemoryStore::new(MemoryConfig::default());
    let segment_bytes = SEGMENT_BLOCKS * BLOCK_BYTES;
    let tuning =
        Tuning { segment_bytes, clean_after: Duration::ZERO, clean_gain_bytes: segment_bytes, ..Tuning::default() };
    let volume = Volume::open(VolumeConfig { tuning, ..volume_in_memory(&store, blocks) }).await?;
    let all: Vec<u64> = (0..blocks).collect();
    for blocks in all.chunks(DEPTH) {
        write(&volume, blocks).await?;
    }
    // The index has room beside it.
    volume.checkpoint().await?;
    let index = store.used() as u64 - blocks * BLOCK_BYTES;
    store.set_room((SEGMENTS * segment_bytes + index) as usize);
    let mut writes = Blocks::new(load, blocks);
    overwrite(&volume, &mut writes, blocks * WARM).await?;
    let before = volume.status().counters;
    overwrite(&volume, &mut writes, blocks * MEASURED).await?;
    let after = volume.status().counters;
    let copied = after.copied_blocks - before.copied_blocks;
    // What is written again soon is never written to a segment.
    let replaced = after.replaced_blocks - before.replaced_blocks;
    Ok(1.0 + (copied as f64 - replaced as f64) / (blocks * MEASURED) as f64)
}

async fn overwrite(volume: &Volume, writes: &mut Blocks, count: u64) -> Result<(), VolumeError> {
    for _ in 0..count / DEPTH as u64 {
        let blocks: Vec<u64> = writes.by_ref().take(DEPTH).collect();
        write(volume, &blocks).await?;
    }
    Ok(())
}

async fn write(volume: &Volume, blocks: &[u64]) -> Result<(), VolumeError> {
    let block = Buf::copied(&[7; BLOCK_BYTES as usize]);
    try_join_all(blocks.iter().map(|at| volume.write(at * BLOCK_BYTES, block.clone(), false))).await.map(drop)
}
