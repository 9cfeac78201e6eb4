//! Lost data of a volume, and its salvage (docs/design/index.md#salvage).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The data of a volume that is permanently lost, because too few shards remain.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LostData {
    /// The affected ranges, in ascending order.
    pub ranges: Vec<LostRange>,
    /// Segments with missing shards that are being checked or wait for offline devices. They may be lost too.
    pub unsure_segments: usize,
    /// Other reasons why more may be lost, one sentence each. Only reading the volume resolves them.
    pub doubts: Vec<String>,
    /// Index pages are lost, or the volume cannot be opened. Salvage may find data that reads do not.
    pub is_index_lost: bool,
    /// The volume cannot be opened. One of the `doubts` says why.
    pub cannot_open: bool,
}

/// A byte range that is affected by data loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LostRange {
    /// Its first byte.
    pub offset: u64,
    /// Its length.
    pub bytes: u64,
}

impl From<Range<u64>> for LostRange {
    fn from(range: Range<u64>) -> Self {
        Self { offset: range.start, bytes: range.end.saturating_sub(range.start) }
    }
}

/// The result of reading a range of a volume. Nodes exchange it as JSON, so fields may be added but never changed.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Unreadable {
    /// The ranges that stay unreadable even if offline devices return, in ascending order.
    pub ranges: Vec<LostRange>,
    /// The first byte that was not read yet.
    pub end: u64,
    /// The size of the volume in bytes.
    pub size: u64,
}

impl Unreadable {
    /// Appends the result for the next range.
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
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SalvageVolume {
    /// The damaged volume.
    pub source: String,
}

/// The progress of a salvage.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SalvageStatus {
    /// `scanning`, then `copying`.
    pub phase: String,
    /// Bytes examined in this phase.
    pub done_bytes: u64,
    /// Stored bytes to examine in this phase; 0: not known yet.
    pub total_bytes: u64,
}

/// The ranges of the new volume that may differ from the source for one reason.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Doubtful {
    /// Their total length.
    pub bytes: u64,
    /// In ascending order. If there are more than 100,000, the last one covers all the rest.
    pub ranges: Vec<LostRange>,
}

/// The result of a salvage. Outside of its ranges the new volume equals the source.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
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
