//! Decides which waiting writes form one band (docs/design/writes.md#rows-and-bands), and when they wait for more.

use super::Writer;
use super::batch::LARGE_BLOCKS;
use super::extents::{ENTRIES_MAX, ROWS_BLOCKS_MAX};
use super::journal::{Batch, Stage};
use super::lifetime::Stream;
use super::path_selector::{Activity, WritePath};
use crate::volume::request::{Operation, Request};
use std::sync::atomic::Ordering;
use xsan_types::BLOCK_BYTES;

/// Fewer blocks are not worth a call to every position.
pub(super) const BLOCKS_MIN: usize = 8;
/// While a band is on its way the next one waits for so many.
const BLOCKS_WANTED: usize = 16;
/// The same for medium writes that no commit waits for. Each then lies on few shards, and is read with few calls.
const BLOCKS_WANTED_WRITEBACK: usize = 64;
/// Guests with fewer outstanding writes depend on their latency, and are not made to wait for each other.
const DEPTH_MIN: usize = 8;
/// The estimate of that depth loses this fraction with each batch, until it is below [`DEPTH_MIN`].
const DEPTH_DECAY_DIVISOR: usize = DEPTH_MIN;
/// The fixed cost of a batch with this many blocks is small.
const BLOCKS_ENOUGH: usize = 512;

/// The number of blocks that a write touches, or 0 for a flush. `None`: the request cannot be part of a band.
fn blocks_of(request: &Request) -> Option<usize> {
    match &request.operation {
        Operation::Write { offset, data, .. } => {
            Some((offset % BLOCK_BYTES + data.len() as u64).div_ceil(BLOCK_BYTES) as usize)
        }
        Operation::Flush => Some(0),
        _ => None,
    }
}

/// How many of the first requests, with so many blocks each, make a band across `k` shards. Those that would be left over wait.
fn band_of(blocks: impl Iterator<Item = usize>, k: usize) -> Option<usize> {
    let (mut sum, mut all, mut even) = (0, None, None);
    for (requests, blocks) in (1..=ENTRIES_MAX).zip(blocks) {
        sum += blocks;
        if sum >= BLOCKS_MIN.max(k) {
            all = Some(requests);
            even = if sum.is_multiple_of(k) { all } else { even };
        }
        if sum >= ROWS_BLOCKS_MAX {
            break;
        }
    }
    even.or(all)
}

impl Writer {
    /// Only what goes through the journal is compressed at its seal.
    fn may_write_bands(&self) -> bool {
        self.shared.tuning.write_paths.bands && !self.shared.compresses()
    }

    fn waiting_blocks(&self) -> impl Iterator<Item = usize> {
        self.backlog.iter().map_while(|queued| blocks_of(&queued.request).filter(|_| !queued.is_being_encrypted()))
    }

    /// Whether the backlog waits for more. The batches in flight end that at the latest, so a lone write never waits.
    ///
    /// Every batch costs the same calls and device writes, whatever its size. Guests that keep many writes outstanding are therefore
    /// served in two halves: one is in flight while the other arrives.
    pub(super) fn gathers(&self) -> bool {
        let Some(last) = self.in_flight.back() else { return false };
        let follows_band = last.is_band() && self.prefers_bands() && self.may_write_bands();
        let wants_half = self.depth >= DEPTH_MIN && self.backlog.len() < self.depth.div_ceil(2);
        let wanted = match (wants_half, follows_band) {
            (true, _) => BLOCKS_ENOUGH,
            _ if self.is_medium_writeback() && self.in_flight.iter().any(Batch::is_band) => BLOCKS_WANTED_WRITEBACK,
            (false, true) => BLOCKS_WANTED,
            (false, false) => return false,
        };
        // A small write behind a large one is often a database's log, for which a commit waits.
        let least = if last.rows.as_ref().is_some_and(|rows| rows.is_large) { LARGE_BLOCKS } else { 1 };
        let mut blocks = self.backlog.iter().map(|queued| blocks_of(&queued.request).filter(|&blocks| blocks >= least));
        blocks.try_fold(0, |sum, blocks| Some(sum + blocks?).filter(|&sum| sum < wanted)).is_some()
    }

    /// Raises the estimate of the guests' queue depth to what is outstanding now.
    pub(super) fn observe_depth(&mut self) {
        let in_flight: usize = self.in_flight.iter().map(|batch| batch.requests.len()).sum();
        self.depth = self.depth.max(in_flight + self.backlog.len());
    }

    /// Lowers it with every batch, so that it follows a load that falls.
    pub(super) fn decay_depth(&mut self) {
        self.depth -= self.depth / DEPTH_DECAY_DIVISOR;
    }

    /// How many of the requests that wait go as the next band, if they do.
    pub(super) fn next_band(&mut self) -> Option<usize> {
        let is_alone = self.backlog.len() == 1 && self.in_flight.is_empty();
        if is_alone && !self.is_medium_writeback() || !self.may_write_bands() {
            return None;
        }
        band_of(self.waiting_blocks(), 1)?;
        if self.shared.tuning.write_paths.choice && !self.needs_bands() {
            self.selector.note_choice();
        }
        if !self.prefers_bands() || !self.rows_ready(Stream::Main) {
            return None;
        }
        band_of(self.waiting_blocks(), self.last_band(Stream::Main)?.k() as usize)
    }

    fn prefers_bands(&self) -> bool {
        self.selector.now() == WritePath::Bands || self.needs_bands()
    }

    /// Whether bands are used even if the journal is faster. In a nearly full pool, they can be separated by lifetime.
    fn needs_bands(&self) -> bool {
        self.is_medium_writeback()
            || self.commits.is_writing_back() && self.shared.jobs.is_nearly_full.load(Ordering::Relaxed)
    }

    /// Whether the next write fills a band by itself, and no commit is likely to wait for it.
    fn is_medium_writeback(&self) -> bool {
        let is_medium = |request: &Request| {
            matches!(request.operation, Operation::Write { fua: false, .. }) && blocks_of(request) >= Some(BLOCKS_MIN)
        };
        self.commits.is_writing_back() && self.backlog.front().is_some_and(|queued| is_medium(&queued.request))
    }

    /// Reports the current activity to the path selector.
    pub fn sample_activity(&mut self) {
        let is_idle = self.in_flight.is_empty() && self.backlog.is_empty() && self.flushing.is_idle();
        let seals = || self.segments.values().any(|segment| matches!(segment.stage, Stage::Sealing));
        let activity = match is_idle {
            true => Activity::Idle,
            false if seals() => Activity::Sealing,
            false => Activity::Busy,
        };
        self.selector.note(self.shared.env.now(), activity, self.shared.tuning.path_trial);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_band_takes_the_most_requests_that_leave_nothing_over() {
        let band = |blocks: &[usize], k| band_of(blocks.iter().copied(), k);
        assert_eq!(band(&[1; 7], 4), None);
        assert_eq!(band(&[1; 19], 4), Some(16));
        assert_eq!(band(&[3, 3, 3, 0, 3, 3], 4), Some(5));
        assert_eq!(band(&[5, 5, 5], 4), Some(3), "what is over goes through the journal");
        assert_eq!(band(&[1; 9], 10), None);
    }
}
