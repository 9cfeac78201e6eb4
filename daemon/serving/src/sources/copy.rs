//! Copies the unfetched blocks of a volume (docs/design/sources.md#the-copy).

use super::FetchState;
use super::link::{Link, REOPEN_AFTER};
use super::pace::{BLOCKS_MIN, Pace, READS};
use crate::volumes::Attached;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use lsm_block::{Piece, VolumeError};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use xsan_api::{SourceError, SourceFault};
use xsan_env::{Buf, Moment, Mutex};
use xsan_types::{BLOCK_BYTES, format_bytes};

/// The windows that are being read or stored.
const WINDOWS: usize = 2 * READS as usize;
/// Guests count as readers of the source for so long after a read, and after the volume was opened.
const SHARED_FOR: Duration = Duration::from_secs(30);
/// Unreadable blocks are tried again in pieces of so many blocks, unless those would be more than [`PIECES_MAX`].
const PIECE_BLOCKS: [u64; 2] = [1, BLOCKS_MIN];
const PIECES_MAX: u64 = 2048;
/// The longest pause before unreadable blocks are tried again.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);

/// What outlasts one run of the copy.
pub(super) struct Progress {
    pub state: Mutex<FetchState>,
    /// When a guest last read the source.
    pub guest_at: Mutex<Moment>,
}

/// What ends a pass, as a text for people.
struct Obstacle(String);

impl From<SourceError> for Obstacle {
    fn from(error: SourceError) -> Self {
        Self(format!("the source cannot be read: {}", error.error.message))
    }
}

impl From<VolumeError> for Obstacle {
    fn from(error: VolumeError) -> Self {
        Self(format!("the volume cannot store the data: {error}"))
    }
}

/// Blocks that are copied together.
struct Window {
    blocks: Range<u64>,
    is_hole: bool,
}

/// What a pass has not been able to read, in order.
#[derive(Default)]
struct Damage {
    ranges: Vec<Range<u64>>,
    /// Of all ranges.
    blocks: u64,
    reason: String,
}

impl Damage {
    fn add(&mut self, blocks: Range<u64>, reason: String) {
        (self.blocks, self.reason) = (self.blocks + blocks.end - blocks.start, reason);
        match self.ranges.last_mut() {
            Some(last) if last.end == blocks.start => last.end = blocks.end,
            _ => self.ranges.push(blocks),
        }
    }

    fn describe(&self) -> Option<String> {
        let bytes = format_bytes(self.blocks * BLOCK_BYTES);
        (self.blocks > 0).then(|| format!("up to {bytes} of the source cannot be read: {}", self.reason))
    }
}

pub(super) struct Copy {
    attached: Arc<Attached>,
    link: Arc<Link>,
    progress: Arc<Progress>,
    pace: Mutex<Pace>,
    reads: Semaphore,
}

impl Copy {
    pub fn new(attached: Arc<Attached>, link: Arc<Link>, progress: Arc<Progress>) -> Self {
        Self {
            attached,
            link,
            progress,
            pace: Mutex::new(Pace::new(Duration::ZERO)),
            reads: Semaphore::new(READS as usize),
        }
    }

    /// Ends when the volume no longer needs its source.
    pub async fn run(self) {
        while let Err(Obstacle(reason)) = self.copy_all().await {
            self.progress.state.lock().obstacle = Some(reason);
            self.attached.env.sleep(REOPEN_AFTER).await;
        }
        *self.progress.state.lock() = FetchState { is_done: true, ..FetchState::default() };
    }

    async fn copy_all(&self) -> Result<(), Obstacle> {
        let (env, volume) = (&self.attached.env, &self.attached.volume);
        // An earlier owner may have copied more than its checkpoint says, and guests may have overwritten the rest of a lost source.
        volume.narrow_unfetched(volume.unfetched_bounds().end).await?;
        let bounds = volume.unfetched_bounds();
        let left_bytes = (bounds.end - bounds.start) * BLOCK_BYTES;
        let known = self.progress.state.lock().left_bytes;
        self.progress.state.lock().left_bytes = known.min(left_bytes);
        if let Err(error) = self.measure_round_trip().await
            && !bounds.is_empty()
        {
            return Err(error.into());
        }
        let (mut wanted, mut pause) = (vec![volume.unfetched_bounds()], Duration::ZERO);
        let mut piece = None;

        while !wanted.is_empty() {
            env.sleep(pause).await;
            let damage = self.pass(&wanted, piece).await?;
            // Single blocks are tried only where a small piece has failed.
            let sizes = &PIECE_BLOCKS[usize::from(piece.is_none())..];
            let next = sizes.iter().copied().find(|size| damage.blocks / size <= PIECES_MAX);
            pause = if next == piece { (pause * 2).clamp(REOPEN_AFTER, RETRY_AFTER_MAX) } else { Duration::ZERO };
            (piece, wanted) = (next, damage.ranges);
        }
        volume.narrow_unfetched(bounds.end).await?;
        // The link remembers a change. No other failure matters any more.
        let _ = self.link.check().await;
        Ok(volume.release_source().await?)
    }

    async fn measure_round_trip(&self) -> Result<(), SourceError> {
        let (env, mut round_trip) = (&self.attached.env, Duration::MAX);
        // The first one opens the source.
        for _ in 0..3 {
            let began = env.now();
            self.link.check().await?;
            round_trip = round_trip.min(env.now().since(began));
        }
        *self.pace.lock() = Pace::new(round_trip);
        Ok(())
    }

    /// Copies these ranges, outside of which all blocks are fetched. `piece`: the blocks per read, unless the pace decides.
    async fn pass(&self, ranges: &[Range<u64>], piece: Option<u64>) -> Result<Damage, Obstacle> {
        let (mut left, mut damage) = (ranges.iter().map(|it| it.end - it.start).sum::<u64>(), Damage::default());
        for range in ranges {
            let windows = stream::try_unfold((range.start, 0..0), |(at, data)| async move {
                self.next_window(at..range.end, data, piece).await
            });
            let mut copies = windows.map_ok(|window| self.copy(window).boxed()).try_buffered(WINDOWS).boxed();
            while let Some((blocks, failure)) = copies.try_next().await? {
                left -= blocks.end - blocks.start;
                match failure {
                    Some(error) => damage.add(blocks, error.error.message),
                    // Behind unreadable blocks, each attempt would look up all that was copied since.
                    None if damage.blocks == 0 => self.attached.volume.narrow_unfetched(blocks.end).await?,
                    None => {}
                }
                let mut state = self.progress.state.lock();
                state.left_bytes = (left + damage.blocks) * BLOCK_BYTES;
                if piece.is_none() || damage.blocks > 0 {
                    state.obstacle = damage.describe();
                }
            }
        }
        Ok(damage)
    }

    /// The first window of `rest`, and the state for the next one. `data` is the last known range with data.
    async fn next_window(
        &self,
        rest: Range<u64>,
        mut data: Range<u64>,
        piece: Option<u64>,
    ) -> Result<Option<(Window, (u64, Range<u64>))>, Obstacle> {
        if rest.is_empty() {
            return Ok(None);
        }
        let size = piece.unwrap_or_else(|| self.pace.lock().blocks());
        if data.end <= rest.start {
            data = self.link.next_data(rest.start, size).await?;
        }
        let is_hole = rest.start < data.start;
        let end = if is_hole { data.start } else { rest.start + size }.min(rest.end);
        Ok(Some((Window { blocks: rest.start..end, is_hole }, (end, data))))
    }

    /// Returns the blocks of the window, and the error if the source is damaged there.
    async fn copy(&self, Window { blocks, is_hole }: Window) -> Result<(Range<u64>, Option<SourceError>), Obstacle> {
        let Attached { volume, env, .. } = &*self.attached;
        if is_hole {
            volume.fill(blocks.start, Piece::Hole((blocks.end - blocks.start) * BLOCK_BYTES)).await?;
            return Ok((blocks, None));
        }
        let unfetched = volume.unfetched(blocks.clone()).await?;
        let Some((first, last)) = unfetched.first().zip(unfetched.last()) else { return Ok((blocks, None)) };
        let data = {
            let turns = if self.pace.lock().is_probing() { READS } else { 1 };
            let _turn = self.reads.acquire_many(turns).await;
            let began = env.now();
            let bytes = match self.link.read(first.start..last.end).await {
                Err(error) if error.fault == SourceFault::Damaged => return Ok((blocks, Some(error))),
                bytes => bytes?,
            };
            let is_shared = env.now().since(*self.progress.guest_at.lock()) < SHARED_FOR;
            self.pace.lock().note(blocks.end - blocks.start, env.now().since(began), is_shared);
            Buf::copied(&bytes)
        };
        self.attached.fill(first.start, &data).await?;
        Ok((blocks, None))
    }
}
