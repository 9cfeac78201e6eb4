//! The quota of a volume, which limits its live data.
//!
//! Between two checkpoints every write counts as new data, so a volume that appears to have reached its quota is recounted before a
//! write is refused. Overwrites, trims and reads are never delayed for long.

use super::Counted;
use lsm_block::{Volume, VolumeError};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;
use xsan_env::{Env, Moment};
use xsan_types::{BLOCK_BYTES, ErrorKind};

/// The minimum interval between recounts, each of which costs a checkpoint.
const COUNT_EVERY: Duration = Duration::from_secs(2);
/// A recount needs the metadata, which may have no quorum.
const COUNTED_WITHIN: Duration = Duration::from_secs(20);
/// How often a waiting write checks whether it is still wanted.
const CHECK_EVERY: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Quota {
    /// The bytes that writes in flight may add to the live data.
    adding: AtomicU64,
    /// When the live data was last counted.
    counted_at: Mutex<Moment>,
    /// The bytes that the last write of new data would have added; 0 if it was admitted.
    pub refused_bytes: AtomicU64,
}

impl Quota {
    /// Counts a write that adds at most so many bytes, if they fit.
    pub fn admit(&self, volume: &Volume, limit: u64, bytes: u64) -> Option<Counted<'_>> {
        let before = self.adding.fetch_add(bytes, Ordering::Relaxed);
        let added = Counted(&self.adding, bytes);
        let fits = bytes > 0 && volume.live_bytes() + before + bytes <= limit;
        if fits {
            self.refused_bytes.store(0, Ordering::Relaxed);
        }
        (fits || bytes == 0).then_some(added)
    }

    /// The same for a write that fits only as far as it overwrites data, or after a recount. It waits for that until it `must_end`.
    pub async fn admit_exactly(
        &self,
        env: &Env,
        volume: &Volume,
        limit: u64,
        offset: u64,
        length: u64,
        must_end: impl Fn() -> bool,
    ) -> Result<Counted<'_>, VolumeError> {
        let (arrived, runs) = (env.now(), volume.allocation(offset, length, usize::MAX).await?);
        let new = runs.iter().filter(|run| run.hole).map(|run| run.blocks * BLOCK_BYTES).sum();
        if let Some(added) = self.admit(volume, limit, new) {
            return Ok(added);
        }
        let mut recount = pin!(self.recount(env, volume, arrived));
        loop {
            match env.timeout(CHECK_EVERY, &mut recount).await {
                Some(counted) => break counted?,
                None if must_end() => return Err(VolumeError::Closed),
                None => {}
            }
        }
        let admitted = self.admit(volume, limit, new).ok_or(VolumeError::QuotaReached);
        admitted.inspect_err(|_| self.refused_bytes.store(new, Ordering::Relaxed))
    }

    /// Counts the live data, unless another write has done so since this one `arrived`.
    async fn recount(&self, env: &Env, volume: &Volume, arrived: Moment) -> Result<(), VolumeError> {
        let mut counted_at = self.counted_at.lock().await;
        if *counted_at >= arrived {
            return Ok(());
        }
        env.sleep(COUNT_EVERY.saturating_sub(env.now().since(*counted_at))).await;
        let began = env.now();
        // The first answer may come from a checkpoint that was already running.
        for _ in 0..2 {
            match env.timeout(COUNTED_WITHIN, volume.count_live()).await {
                Some(Err(error)) if matches!(error.kind(), ErrorKind::Fenced | ErrorKind::Closed) => return Err(error),
                // The last known count decides.
                _ => {}
            }
        }
        // Not earlier: an abandoned recount must not decide for the other writes.
        *counted_at = began;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
