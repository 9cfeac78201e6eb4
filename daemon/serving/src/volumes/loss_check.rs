//! Checks whether a volume needs the blocks that its damaged segments have lost (docs/design/placement.md#confirming-a-loss).
//! They may all have been overwritten.
//!
//! The result only words the alarm. It never raises, delays or ends it.

use super::Attached;
use lsm_block::{Volume, VolumeError, VolumeStatus};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use xsan_env::{Env, Mutex};
use xsan_types::BLOCK_BYTES;

/// How often the check looks for further damaged segments.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// How long a result is valid. A guest may overwrite the unreadable block, or its cold object may be restored.
const REPEAT_AFTER: Duration = Duration::from_secs(10);
/// How long readable blocks are not read again. Their remaining shards can be damaged without any notice.
const READABLE_FOR: Duration = Duration::from_secs(300);
/// An attempt ends after so many reads with an unknown result.
const FAILURES_MAX: usize = 16;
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
        let mut state = self.loss_check.0.lock();
        let has_loss = status.segments_lost > 0 && !status.health.is_final();
        let starts = has_loss && !std::mem::replace(&mut state.is_running, true);
        let is_outdated = state.blocks == Blocks::Readable && status.segments_lost > state.segments;
        let blocks = if is_outdated { Blocks::Unchecked } else { state.blocks };
        drop(state);
        if starts {
            let (volume, state) = (Arc::clone(&self.volume), Arc::clone(&self.loss_check.0));
            self.spawn("loss check", run(self.env.clone(), volume, state, Arc::clone(&self.is_active)));
        }
        blocks
    }

    /// Whether the volume has damaged segments, and the first attempt to read its blocks in them has not ended.
    pub fn is_checking_loss(&self) -> bool {
        let segments = self.volume.status().segments_lost;
        let state = self.loss_check.0.lock();
        state.blocks != Blocks::Unreadable && segments > state.segments
    }
}

/// Sets `is_active` after each attempt, so that the next heartbeat reports the result.
async fn run(env: Env, volume: Arc<Volume>, state: Arc<Mutex<State>>, is_active: Arc<AtomicBool>) {
    let (mut search, mut readable_at, mut checked_at) = (Search::default(), None, env.now());
    loop {
        let status = volume.status();
        if status.segments_lost == 0 {
            *state.lock() = State::default();
            return;
        }
        // A new map may have taken further shards from the same segments.
        let damage = Some((status.segments_lost, status.checked_epoch, volume.cold_losses()));
        if readable_at == damage && env.now().since(checked_at) < READABLE_FOR {
            env.sleep(POLL_EVERY).await;
            continue;
        }
        let blocks = search.check(&volume).await;
        if volume.status().health.is_final() {
            // The last finding of the volume needs the previous result.
            return;
        }
        *state.lock() = State { is_running: true, blocks, segments: status.segments_lost };
        is_active.store(true, Ordering::Release);
        (readable_at, checked_at) = (damage.filter(|_| blocks == Blocks::Readable), env.now());
        if blocks != Blocks::Readable {
            env.sleep(REPEAT_AFTER).await;
        } else if status.delta_bytes > 0 {
            // It frees the segments that were overwritten completely, which ends their loss.
            drop(volume.checkpoint().await);
        }
    }
}

/// The search for an unreadable block. Each attempt continues the last, because listing the candidates reads the entire index.
#[derive(Default)]
struct Search {
    /// The offset of the block that was found.
    found: Option<u64>,
    /// Ranges that have not been read yet.
    candidates: VecDeque<Range<u64>>,
}

impl Search {
    async fn check(&mut self, volume: &Volume) -> Blocks {
        if let Some(offset) = self.found {
            // An offline host does not disprove what was found.
            if !matches!(first_unreadable(volume, offset..offset + BLOCK_BYTES).await, Ok(None)) {
                return Blocks::Unreadable;
            }
            self.found = None;
        }
        match self.read_candidates(volume).await {
            Blocks::Readable => {}
            blocks => return blocks,
        }
        let Ok(ranges) = volume.lost().await else { return Blocks::Unchecked };
        self.candidates = ranges.into();
        self.read_candidates(volume).await
    }

    /// Reads up to the first unreadable block. Reads with an unknown result are repeated last, so that they hide no other block.
    async fn read_candidates(&mut self, volume: &Volume) -> Blocks {
        let mut unknown = Vec::new();
        while self.found.is_none()
            && unknown.len() < FAILURES_MAX
            && volume.status().segments_lost > 0
            && let Some(range) = self.candidates.pop_front()
        {
            let end = range.end.min(range.start + READ_BYTES);
            match first_unreadable(volume, range.start..end).await {
                Ok(found) => self.found = found,
                Err(error) => {
                    tracing::debug!(%error, "cannot check which blocks are lost; will retry");
                    unknown.push(range.start..end);
                }
            }
            let rest = self.found.map_or(end, |offset| offset + BLOCK_BYTES)..range.end;
            if !rest.is_empty() {
                self.candidates.push_front(rest);
            }
            // Reads of trimmed blocks never wait.
            xsan_env::yield_now().await;
        }
        let is_complete = unknown.is_empty();
        self.candidates.extend(unknown);
        match self.found {
            Some(_) => Blocks::Unreadable,
            None if is_complete => Blocks::Readable,
            None => Blocks::Unchecked,
        }
    }
}

/// The offset of the first unreadable block of a range, which may lie beyond the end of a volume that has shrunk.
async fn first_unreadable(volume: &Volume, range: Range<u64>) -> Result<Option<u64>, VolumeError> {
    match range.end.min(volume.size()).saturating_sub(range.start) {
        0 => Ok(None),
        length => Ok(volume.unreadable(range.start, length).await?.first().map(|lost| lost.start)),
    }
}
