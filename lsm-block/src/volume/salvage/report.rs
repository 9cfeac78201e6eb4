//! How far a salvage is, and what it has found.

use super::choice::Choice;
use std::ops::Range;
use xsan_types::BLOCK_BYTES;

/// Ranges that one list holds at most.
const RANGES_MAX: usize = 100_000;

/// How far the current phase is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SalvageProgress {
    /// The footers have been read, and data is being copied.
    pub is_copying: bool,
    /// Of `total_bytes`.
    pub done_bytes: u64,
    /// Stored bytes to examine, overwritten data included; 0: not known yet.
    pub total_bytes: u64,
}

/// Bytes of the new volume that may differ from the source for one reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DoubtfulRanges {
    /// How many exactly.
    pub bytes: u64,
    /// In order. Of more than 100,000 ranges the last one covers all the rest, and what lies between them.
    pub ranges: Vec<Range<u64>>,
}

impl DoubtfulRanges {
    fn add(&mut self, lba: u64) {
        let (block, is_full) = (lba * BLOCK_BYTES..(lba + 1) * BLOCK_BYTES, self.ranges.len() == RANGES_MAX);
        self.bytes += BLOCK_BYTES;
        match self.ranges.last_mut() {
            Some(last) if is_full || last.end == block.start => last.end = block.end,
            _ => self.ranges.push(block),
        }
    }
}

/// The result of a salvage. Outside of its ranges the new volume equals the source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SalvageReport {
    /// Data that was written to the new volume.
    pub copied_bytes: u64,
    /// The newest known version cannot be read. The new volume has zeroes.
    pub lost: DoubtfulRanges,
    /// The newest version found was copied. It may have been overwritten, trimmed or rolled back since.
    pub unconfirmed: DoubtfulRanges,
    /// No data was found, but some may have existed. The new volume has zeroes.
    pub empty: DoubtfulRanges,
    /// What could not be examined, one sentence each.
    pub notes: Vec<String>,
}

impl SalvageReport {
    /// Whether the new volume is known to equal the source.
    pub fn is_exact(&self) -> bool {
        [&self.lost, &self.unconfirmed, &self.empty].iter().all(|doubtful| doubtful.bytes == 0)
    }

    /// Blocks are added in order.
    pub(super) fn add(&mut self, choice: &Choice, is_lost: bool) {
        if is_lost {
            return self.lost.add(choice.lba);
        }
        self.copied_bytes += if choice.data.is_some() { BLOCK_BYTES } else { 0 };
        match (choice.is_confirmed, choice.data) {
            (true, _) => {}
            (false, Some(_)) => self.unconfirmed.add(choice.lba),
            (false, None) => self.empty.add(choice.lba),
        }
    }
}
