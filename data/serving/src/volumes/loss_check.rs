//! Checks whether a volume needs the blocks that its damaged segments have lost (RFC 0031). They may all have been overwritten.
//!
//! The result only words the alarm. It never raises, delays or ends it.

use super::Attached;
use crate::lock;
use lsm_block::{Volume, VolumeError, VolumeStatus};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use xsan_env::Env;
use xsan_types::BLOCK_BYTES;

/// How often the check looks for further damaged segments.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// How long a result is valid. A guest may overwrite the unreadable block, or its cold object may be restored.
const REPEAT_AFTER: Duration = Duration::from_secs(10);
/// Small, because every block of a failed read is read again separately.
const READ_BYTES: u64 = 64 << 10;

/// What is known about the current blocks of a volume that lie in damaged segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Blocks {
    #[default]
    Unchecked,
    Readable,
    /// At least one of them cannot be read, whichever hosts return.
    Unreadable,
}

impl Blocks {
    /// Describes the loss for the user.
    pub(super) fn describe(self, name: &str, status: &VolumeStatus) -> String {
        let verb = if status.segments_lost == 1 { "is" } else { "are" };
        let damage =
            format!("{} of its {} segments {verb} damaged beyond repair", status.segments_lost, status.segments);
        match self {
            Self::Unchecked => format!(
                "volume {name} may have lost data: {damage}, and XSAN has not yet checked whether the missing blocks are in use"
            ),
            Self::Readable => format!(
                "volume {name} may have lost data: {damage}; all current blocks in them were readable when checked, but \
                 these segments have no redundancy, and snapshots and clones were not checked"
            ),
            Self::Unreadable => format!("volume {name} has lost data: {damage}, and reads of some of its blocks fail"),
        }
    }
}

#[derive(Default)]
struct State {
    is_running: bool,
    blocks: Blocks,
    /// The number of damaged segments when the last finished attempt began.
    segments: usize,
}

/// The check of one attached volume. Its task runs only while the volume has damaged segments.
#[derive(Default)]
pub(super) struct LossCheck(Arc<Mutex<State>>);

impl Attached {
    /// What is known now. Starts the check if `status` shows a loss.
    pub(super) fn blocks_in_lost_segments(&self, status: &VolumeStatus) -> Blocks {
        let mut state = lock(&self.loss_check.0);
        let has_loss = status.segments_lost > 0 && !status.health.is_final();
        let starts = has_loss && !std::mem::replace(&mut state.is_running, true);
        let is_outdated = state.blocks == Blocks::Readable && status.segments_lost > state.segments;
        let blocks = if is_outdated { Blocks::Unchecked } else { state.blocks };
        drop(state);
        if starts {
            let (volume, state) = (Arc::clone(&self.volume), Arc::clone(&self.loss_check.0));
            self.env.spawn("loss check", run(self.env.clone(), volume, state, Arc::clone(&self.is_active)));
        }
        blocks
    }

    /// Whether the volume has damaged segments, and the first attempt to read its blocks in them has not ended.
    #[must_use]
    pub fn is_checking_loss(&self) -> bool {
        let segments = self.volume.status().segments_lost;
        let state = lock(&self.loss_check.0);
        state.blocks != Blocks::Unreadable && segments > state.segments
    }
}

/// Sets `is_active` after each attempt, so that the next heartbeat reports the result.
async fn run(env: Env, volume: Arc<Volume>, state: Arc<Mutex<State>>, is_active: Arc<AtomicBool>) {
    let (mut candidates, mut readable_at) = (VecDeque::new(), None);
    loop {
        let status = volume.status();
        if status.health.is_final() {
            // The last finding of the volume still needs the result.
            return;
        }
        if status.segments_lost == 0 {
            *lock(&state) = State::default();
            return;
        }
        // A new map may have taken further shards from the same segments.
        let damage = Some((status.segments_lost, status.checked_epoch));
        if readable_at == damage {
            env.sleep(POLL_EVERY).await;
            continue;
        }
        let blocks = check(&volume, &mut candidates).await.unwrap_or_else(|error| {
            tracing::debug!(volume = %status.id, %error, "cannot check which blocks are lost; will retry");
            candidates.clear();
            Blocks::Unchecked
        });
        if volume.status().health.is_final() {
            return;
        }
        *lock(&state) = State { is_running: true, blocks, segments: status.segments_lost };
        is_active.store(true, Ordering::Release);
        readable_at = damage.filter(|_| blocks == Blocks::Readable);
        if blocks != Blocks::Readable {
            env.sleep(REPEAT_AFTER).await;
        } else if status.delta_bytes > 0 {
            // It frees the segments that were overwritten completely, which ends their loss.
            drop(volume.checkpoint().await);
        }
    }
}

/// Continues with the `candidates` of the last check, because listing them reads the entire index.
async fn check(volume: &Volume, candidates: &mut VecDeque<Range<u64>>) -> Result<Blocks, VolumeError> {
    if has_unreadable(volume, candidates).await? {
        return Ok(Blocks::Unreadable);
    }
    *candidates = volume.lost().await?.into();
    Ok(if has_unreadable(volume, candidates).await? { Blocks::Unreadable } else { Blocks::Readable })
}

/// Reads and removes `ranges` up to the first unreadable block, which becomes the first range.
async fn has_unreadable(volume: &Volume, ranges: &mut VecDeque<Range<u64>>) -> Result<bool, VolumeError> {
    while let Some(range) = ranges.pop_front().filter(|_| volume.status().segments_lost > 0) {
        let end = range.end.min(range.start + READ_BYTES);
        let lost = volume.unreadable(range.start, end - range.start).await?;
        let block = lost.first().map(|lost| lost.start..lost.start + BLOCK_BYTES);
        let rest = block.as_ref().map_or(end, |block| block.end)..range.end;
        if !rest.is_empty() {
            ranges.push_front(rest);
        }
        if let Some(block) = block {
            ranges.push_front(block);
            return Ok(true);
        }
        // Reads of trimmed blocks never wait.
        xsan_env::yield_now().await;
    }
    Ok(false)
}
