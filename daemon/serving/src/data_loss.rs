//! Finds the lost ranges of a volume, from what its engine knows or by reading it.

use crate::volumes::Attached;
use lsm_block::VolumeError;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::time::Duration;
use xsan_api::{LostRange, Unreadable};
use xsan_env::Env;
use xsan_types::BLOCK_BYTES;

/// A volume checks its shards 5 s after it was opened, and knows of no loss until then.
const CHECKED_WITHIN: Duration = Duration::from_secs(10);
const POLL_EVERY: Duration = Duration::from_millis(100);
/// How long one request reads, so that the work ends soon after the client has stopped asking.
const READS_FOR: Duration = Duration::from_millis(500);
/// One read of this size at a time leaves the disks to guests.
const READ_BYTES: u64 = 1 << 20;

/// The loss that a volume's owner knows of. Sent between nodes as JSON: fields are added, never changed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct KnownLoss {
    /// The bytes in segments of which too few shards remain.
    pub ranges: Vec<Range<u64>>,
    /// The number of segments that are degraded or not checked yet, in which more may be lost.
    pub unsure: usize,
    /// Whether index pages are lost.
    pub is_index_lost: bool,
}

impl KnownLoss {
    /// The known loss of an attached volume, after waiting for a running check.
    ///
    /// # Errors
    /// Those of the engine.
    pub async fn of(env: &Env, attached: &Attached) -> Result<Self, VolumeError> {
        let began = env.now();
        loop {
            let status = attached.volume.status();
            let open = if status.unchecked { status.segments } else { status.segments_with_holes };
            let unsure = open.saturating_sub(status.segments_lost);
            if unsure == 0 || env.now().since(began) > CHECKED_WITHIN {
                let ranges = attached.volume.lost().await?;
                return Ok(Self { ranges, unsure, is_index_lost: attached.volume.index().has_lost_pages() });
            }
            env.sleep(POLL_EVERY).await;
        }
    }
}

/// Reads an attached volume for a short time, starting at byte `from`. An error says why the loss is unknown.
pub(crate) async fn find_unreadable(env: &Env, attached: &Attached, from: u64) -> Result<Unreadable, String> {
    let (began, size) = (env.now(), attached.volume.size());
    let mut found = Unreadable { ranges: Vec::new(), end: from.min(size), size };
    while found.end < size && env.now().since(began) < READS_FOR {
        let mut end = (found.end + 1).next_multiple_of(READ_BYTES).min(size);
        // Mapping the rest of the volume is cheap only where it begins with a hole.
        if hole_end(attached, found.end..end).await == Some(end) {
            end = hole_end(attached, found.end..size).await.unwrap_or(end).max(end);
        }
        let ranges = attached.volume.unreadable(found.end, end - found.end).await.map_err(|error| error.to_string())?;
        found.append(Unreadable { ranges: ranges.into_iter().map(LostRange::from).collect(), end, size });
        // Reads of holes never wait.
        xsan_env::yield_now().await;
    }
    Ok(found)
}

/// Where the hole ends that `range` begins with. `None`: it begins with data, or the index cannot be read.
async fn hole_end(attached: &Attached, range: Range<u64>) -> Option<u64> {
    let runs = attached.volume.allocation(range.start, range.end - range.start, 1).await.ok()?;
    runs.first().filter(|run| run.hole).map(|run| (range.start / BLOCK_BYTES + run.blocks) * BLOCK_BYTES)
}
