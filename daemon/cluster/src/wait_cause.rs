//! Why a volume waits (docs/design/management.md#causes-and-remedies).

use serde::{Deserialize, Serialize};

/// Why requests of a volume wait or fail. Decisions use these, never the text of a reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaitCause {
    /// Its pool has no space for its writes.
    NoSpace,
    /// Its pool is full, and is being searched for garbage.
    Reclaiming,
    /// Rows that are not sealed yet cannot be read back.
    #[serde(rename = "stranded")]
    UnreadableRows,
    /// A read reaches too few shards.
    TooFewShards,
    /// A cause of a newer release.
    #[serde(other)]
    Unknown,
}
