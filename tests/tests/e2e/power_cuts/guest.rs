//! A guest whose writes follow from their numbers, so that two counters say what its volume may contain.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::JoinHandle;
use xsan_tests::Random;
use xsan_tests::cluster::connect;
use xsan_tests::ledger::content;

pub const VOLUME_BYTES: u64 = 32 << 20;
const BLOCK: u64 = 4096;

/// The offset and length of the write with this number. Most are small.
fn place(number: u64) -> (u64, u64) {
    let mut random = Random::new(number);
    let bytes = if random.chance(10) { 64 * BLOCK } else { BLOCK * random.between(1, 4) };
    (random.below((VOLUME_BYTES - bytes) / BLOCK) * BLOCK, bytes)
}

/// The numbers of the last write that was begun, and of the last one that was flushed.
#[derive(Default)]
pub struct Progress {
    pub begun: AtomicU64,
    pub flushed: AtomicU64,
    stops: AtomicBool,
}

pub struct Guest {
    progress: Arc<Progress>,
    thread: JoinHandle<()>,
}

impl Guest {
    /// Writes to the volume `v` through the daemon in `dir`, and continues where an earlier guest has stopped.
    pub fn start(dir: PathBuf, progress: &Arc<Progress>) -> Self {
        progress.stops.store(false, SeqCst);
        let shared = Arc::clone(progress);
        let work = async move {
            let mut disk = connect(&dir, "v").await.expect("served");
            while !shared.stops.load(SeqCst) {
                for _ in 0..8 {
                    let number = shared.begun.fetch_add(1, SeqCst) + 1;
                    let (offset, bytes) = place(number);
                    disk.write(offset, &content(offset, bytes, number), 0).await.expect("a write");
                }
                disk.flush().await.expect("a flush");
                shared.flushed.store(shared.begun.load(SeqCst), SeqCst);
                // The logs keep every byte.
                tokio::time::sleep(std::time::Duration::from_millis(40)).await;
            }
            disk.disconnect().await.expect("it leaves");
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        Self { progress: Arc::clone(progress), thread: std::thread::spawn(move || runtime.block_on(work)) }
    }

    pub fn stop(self) {
        self.progress.stops.store(true, SeqCst);
        self.thread.join().expect("the guest has had no error");
    }
}

/// Checks that each block has the last write up to `flushed`, or a later one up to `begun`.
pub fn check(image: &[u8], flushed: u64, begun: u64) -> Result<(), String> {
    assert_eq!(image.len() as u64, VOLUME_BYTES);
    let mut allowed = vec![vec![0]; (VOLUME_BYTES / BLOCK) as usize];
    for number in 1..=begun {
        let (offset, bytes) = place(number);
        for writes in &mut allowed[(offset / BLOCK) as usize..((offset + bytes) / BLOCK) as usize] {
            writes.retain(|_| number > flushed);
            writes.push(number);
        }
    }
    for (offset, (found, writes)) in (0..).step_by(BLOCK as usize).zip(image.chunks(BLOCK as usize).zip(allowed)) {
        if !writes.iter().any(|number| content(offset, BLOCK, *number) == found) {
            let stamp = u64::from_le_bytes(*found.first_chunk().expect("a block"));
            return Err(format!("byte {offset} is of write {stamp}, and not of {writes:?}; {flushed} were flushed"));
        }
    }
    Ok(())
}
