//! Migration of an attached volume to another pool (docs/design/index.md#changing-pools).
//! The engine moves the data; this module reports the progress, and records the completion in the metadata.

use super::Attached;
use lsm_block::{SegmentStore, VolumeStatus};
use raft_meta::PoolCommand;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::report::PoolMoveReport;
use xsan_env::{Moment, Mutex, TaskHandle};
use xsan_types::Epoch;

/// The pause after a failed checkpoint or proposal.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// How often a migration without live data left is nudged with a checkpoint.
const RECHECK_AFTER: Duration = Duration::from_secs(60);

/// The minimum period over which the rate is measured.
const RATE_OF: Duration = Duration::from_secs(20);

/// The migration of one volume, if one was started.
#[derive(Default)]
pub(super) struct Migration(Mutex<Option<Progress>>);

struct Progress {
    since: Epoch,
    task: TaskHandle,
    /// The live data in other pools when it began.
    total_bytes: Option<u64>,
    /// The remaining bytes at two moments, for the rate.
    seen: [(Moment, u64); 2],
}

/// Starts the task that records the completion, once for each change of pool.
pub(super) fn watch(attached: &Arc<Attached>, since: Epoch) {
    let mut progress = attached.migration.0.lock();
    if progress.as_ref().is_some_and(|progress| progress.since == since) {
        return;
    }
    progress.take().inspect(|progress| progress.task.abort());
    let task = attached.env.spawn("pool migration", settle(Arc::clone(attached), since));
    *progress = Some(Progress { since, task, total_bytes: None, seen: [(attached.env.now(), 0); 2] });
}

async fn settle(attached: Arc<Attached>, since: Epoch) {
    let (env, meta, target_pool) = (&attached.env, &*attached.meta, attached.store.target_pool());
    // Only a checkpoint shows what is in other pools.
    while attached.volume.checkpoint().await.is_err() {
        if attached.volume.status().health.is_final() {
            return;
        }
        env.sleep(RETRY_AFTER).await;
    }
    let bytes = attached.volume.status().elsewhere.live_bytes;
    if let Some(progress) = &mut *attached.migration.0.lock() {
        (progress.total_bytes, progress.seen) = (Some(bytes), [(env.now(), bytes); 2]);
    }
    let has_pins = || meta.view().volume(attached.id).is_some_and(|volume| !volume.register().pins.is_empty());
    loop {
        match env.timeout(RECHECK_AFTER, attached.volume.settled(target_pool.change)).await {
            Some(true) => break,
            // The next owner records it.
            Some(false) => return,
            // Another checkpoint frees the remaining segments, unless snapshots need them.
            None if attached.volume.status().elsewhere.live_bytes == 0 && !has_pins() => {
                drop(attached.volume.checkpoint().await);
            }
            None => {}
        }
    }
    let settled = PoolCommand::Settled { volume: attached.id, since };
    while meta.view().leaving.get(&attached.id).is_some_and(|leaving| leaving.since == since) {
        match meta.propose(settled.clone().into()).await {
            Ok(_) => {
                tracing::info!(volume = attached.name(), pool = %target_pool.pool, "the volume finished migrating to its new pool")
            }
            Err(error) => {
                tracing::debug!(volume = attached.name(), %error, "cannot record the end of the pool migration; will retry");
                env.sleep(RETRY_AFTER).await;
            }
        }
    }
}

impl Progress {
    fn rate(&mut self, now: Moment, left: u64) -> u64 {
        let [before, last] = self.seen;
        if now.since(last.0) >= RATE_OF {
            self.seen = [last, (now, left)];
        }
        let moved = before.1.saturating_sub(left).saturating_mul(1000);
        moved.checked_div(now.since(before.0).as_millis() as u64).unwrap_or(0)
    }
}

impl Attached {
    /// The progress of its migration, if there is one and it is known.
    pub(super) fn migration_report(&self) -> Option<PoolMoveReport> {
        let VolumeStatus { elsewhere, fetch_waits, .. } = self.volume.status();
        let mut progress = self.migration.0.lock();
        let progress = progress.as_mut().filter(|_| elsewhere.segments > 0)?;
        let left_bytes = elsewhere.live_bytes;
        Some(PoolMoveReport {
            // Before the first checkpoint, the amount of live data is unknown.
            total_bytes: progress.total_bytes?.max(left_bytes),
            left_bytes,
            rate: progress.rate(self.env.now(), left_bytes),
            is_held: left_bytes == 0,
            waits_for: fetch_waits.map(str::to_owned),
        })
    }
}
