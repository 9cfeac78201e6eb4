//! How long a snapshot and a handover take while the index is being merged, in a small and a large volume (benches/README.md).
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it measures real time")]

use clap::Parser;
use futures::future::try_join_all;
use lsm_block::memory_store::{MemoryConfig, MemoryStore};
use lsm_block::{Tuning, Volume, VolumeConfig, VolumeError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use xsan_benches::volume_in_memory;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, Random};

const GIB: u64 = 1 << 30;
const FILL_BYTES: u64 = 1 << 20;
const OVERWRITE_BYTES: u64 = 64 << 10;
/// Writes in flight.
const DEPTH: u64 = 32;
/// Of each kind of pause.
const SAMPLES: usize = 12;
/// A merge is running if a checkpoint follows another within this time, without a write.
const STEP_WITHIN: Duration = Duration::from_secs(2);

/// Take snapshots and hand over while the index of a compressed volume is merged. The engine runs on a store in memory.
#[derive(Parser)]
struct Options {
    /// The sizes to compare. Each takes 3 % of that in memory.
    #[arg(long, value_delimiter = ',', default_value = "25,256")]
    gib: Vec<u64>,
}

fn main() -> Result<(), VolumeError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    for gib in Options::parse().gib {
        let pauses = runtime.block_on(measure(gib * GIB))?;
        for (kind, mut pauses) in ["snapshot", "handover"].into_iter().zip(pauses) {
            pauses.sort_unstable();
            let (median, longest) = (pauses[pauses.len() / 2].as_millis(), pauses[pauses.len() - 1].as_millis());
            println!("{gib} GiB, {kind}: median {median} ms, longest {longest} ms, of {}", pauses.len());
        }
    }
    Ok(())
}

async fn open(config: &VolumeConfig) -> Result<Arc<Volume>, VolumeError> {
    let volume = Volume::open(config.clone()).await?;
    volume.set_compression(true);
    Ok(volume)
}

/// Writes `data` at each offset.
async fn write(volume: &Volume, data: &Buf, offsets: impl Iterator<Item = u64>) -> Result<(), VolumeError> {
    for offsets in offsets.collect::<Vec<_>>().chunks(DEPTH as usize) {
        try_join_all(offsets.iter().map(|&offset| volume.write(offset, data.clone(), false))).await?;
    }
    Ok(())
}

async fn is_merging(volume: &Volume) -> bool {
    let (began, root) = (Instant::now(), volume.index().checkpoint());
    while volume.index().checkpoint() == root && began.elapsed() < STEP_WITHIN {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    volume.index().checkpoint() != root
}

/// The pauses of snapshots, and those of handovers.
async fn measure(size: u64) -> Result<[Vec<Duration>; 2], VolumeError> {
    // The store would list its segments on the only thread, which nodes do on their own.
    let tuning = Tuning { reconcile_after: Duration::from_secs(24 * 3600), ..Tuning::default() };
    let store = MemoryStore::new(MemoryConfig::default());
    let config = VolumeConfig { tuning, ..volume_in_memory(&store, size / BLOCK_BYTES) };
    let (mut volume, mut random) = (open(&config).await?, Random::new(size));
    let data = Buf::copied(&vec![b'x'; FILL_BYTES as usize]);
    let (piece, block) = (data.slice(..OVERWRITE_BYTES as usize), data.slice(..BLOCK_BYTES as usize));
    write(&volume, &data, (0..size).step_by(FILL_BYTES as usize)).await?;
    let mut pauses = [Vec::new(), Vec::new()];
    while pauses[1].len() < SAMPLES {
        let offsets = (0..2 * GIB / OVERWRITE_BYTES).map(|_| random.below(size / OVERWRITE_BYTES) * OVERWRITE_BYTES);
        write(&volume, &piece, offsets).await?;
        volume.checkpoint().await?;
        while pauses[1].len() < SAMPLES && is_merging(&volume).await {
            // The next step has begun, and these writes make the pause begin at any point of it.
            let count = random.between(1, 1024);
            write(&volume, &block, (0..count).map(|_| random.below(size / BLOCK_BYTES) * BLOCK_BYTES)).await?;
            let began = Instant::now();
            if pauses[0].len() == pauses[1].len() {
                let pin = volume.pin().await?;
                pauses[0].push(began.elapsed());
                volume.unpin(vec![pin.segment.number]).await?;
                volume.checkpoint().await?;
            } else {
                volume.close().await?;
                volume = open(&config).await?;
                volume.write(0, block.clone(), false).await?;
                pauses[1].push(began.elapsed());
            }
        }
    }
    volume.close().await?;
    Ok(pauses)
}
