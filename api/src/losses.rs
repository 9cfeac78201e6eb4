//! Lost data of a volume, and its salvage (RFC 0036).

use serde::{Deserialize, Serialize};
use std::ops::Range;

/// What of a volume is lost for good: too few devices still have their part of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LostData {
    /// In order.
    pub ranges: Vec<LostRange>,
    /// Segments that miss parts and are being looked at, or wait for devices that are away: more may be lost.
    #[serde(default)]
    pub unsure_segments: usize,
    /// Other reasons why more may be lost, one sentence each. Only reading the volume tells.
    #[serde(default)]
    pub doubts: Vec<String>,
    /// Pages of its index are gone, or it cannot be opened: salvage may find data that reads do not.
    #[serde(default)]
    pub is_index_lost: bool,
}

/// Bytes that a loss has hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostRange {
    /// Of the first one.
    pub offset: u64,
    /// How many.
    pub bytes: u64,
}

impl From<Range<u64>> for LostRange {
    fn from(range: Range<u64>) -> Self {
        Self { offset: range.start, bytes: range.end.saturating_sub(range.start) }
    }
}

/// What was found by reading a part of a volume. Travels between nodes as JSON: fields are added, never changed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Unreadable {
    /// What cannot be read, whoever comes back; in order.
    pub ranges: Vec<LostRange>,
    /// The first byte that was not read yet.
    pub end: u64,
    /// Bytes of the volume.
    pub size: u64,
}

impl Unreadable {
    /// Adds what was found in the next part.
    pub fn append(&mut self, next: Self) {
        for range in next.ranges {
            match self.ranges.last_mut() {
                Some(last) if last.offset.saturating_add(last.bytes) == range.offset => {
                    last.bytes = last.bytes.saturating_add(range.bytes);
                }
                _ => self.ranges.push(range),
            }
        }
        (self.end, self.size) = (next.end, next.size);
    }
}

/// Fills an empty volume with what can be read of another one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SalvageVolume {
    /// The damaged volume.
    pub source: String,
}

/// How far a salvage is.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SalvageStatus {
    /// `scanning`, then `copying`.
    pub phase: String,
    /// Of `total_bytes`.
    pub done_bytes: u64,
    /// Stored bytes to examine in this phase; 0: not known yet.
    pub total_bytes: u64,
}

/// Bytes of the new volume that may differ from the source for one reason.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Doubtful {
    /// How many.
    pub bytes: u64,
    /// In order. Of more than 100,000 the last one covers all the rest.
    pub ranges: Vec<LostRange>,
}

/// The result of a salvage. Outside of its ranges the new volume equals the source.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Salvaged {
    /// No range is doubtful.
    pub is_exact: bool,
    /// Data that was written to the new volume.
    pub copied_bytes: u64,
    /// The newest known version cannot be read. The new volume has zeroes.
    pub lost: Doubtful,
    /// The newest version found was copied. It may have been overwritten, trimmed or rolled back since.
    pub unconfirmed: Doubtful,
    /// No data was found, but some may have existed. The new volume has zeroes.
    pub empty: Doubtful,
    /// What could not be examined, one sentence each.
    pub notes: Vec<String>,
}
