//! Which segments pinned checkpoints need (docs/design/index.md#snapshots).
//!
//! A segment is listed from one checkpoint to another, without a gap. So the pins that need it are neighbours: the
//! first follows from its number, and the list keeps the last.

use std::ops::RangeInclusive;
use xsan_types::CheckpointRef;

/// A volume's pinned checkpoints, oldest first. Each is identified by the number of the segment that holds its root.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Pins(Vec<CheckpointRef>);

impl Pins {
    pub fn new(pins: &[CheckpointRef]) -> Self {
        let mut pins = pins.to_vec();
        pins.sort_unstable_by_key(|pin| pin.segment.number);
        Self(pins)
    }

    pub fn all(&self) -> &[CheckpointRef] {
        &self.0
    }

    /// 0: there is none.
    pub fn newest(&self) -> u64 {
        self.0.last().map_or(0, |pin| pin.segment.number)
    }

    /// Those with a root in a range.
    pub fn within(&self, range: RangeInclusive<u64>) -> &[CheckpointRef] {
        let from = self.0.partition_point(|pin| pin.segment.number < *range.start());
        let to = self.0.partition_point(|pin| pin.segment.number <= *range.end());
        self.0.get(from..to).unwrap_or_default()
    }

    /// The last pin that needs a segment of which nothing is alive; 0: none does. `held` is what the list said of it: 0
    /// if something was alive until now, so that the newest pin needs it too.
    pub fn last_that_needs(&self, number: u64, held: u64) -> u64 {
        let held = if held == 0 { self.newest() } else { held };
        if self.within(number..=held).is_empty() { 0 } else { held }
    }
}
