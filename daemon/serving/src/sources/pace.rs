//! The size of the copy's reads (docs/design/sources.md#the-copy). Pure.
//!
//! A fixed number of reads is in flight, so their latency is the length of the link's queue.

use super::READ_BLOCKS_MAX;
use std::time::Duration;

/// The reads in flight.
pub(super) const READS: usize = 4;
/// One piece of a backup.
pub(super) const BLOCKS_MIN: u64 = 32;
/// The least latency that is aimed at: while guests read the source, and while they do not.
const SHARED_MIN: Duration = Duration::from_millis(10);
const ALONE_MIN: Duration = Duration::from_millis(250);

pub(super) struct Pace {
    round_trip: Duration,
    blocks: f64,
}

impl Pace {
    pub fn new(round_trip: Duration) -> Self {
        Self { round_trip, blocks: BLOCKS_MIN as f64 }
    }

    /// The size of the next read.
    pub fn blocks(&self) -> u64 {
        self.blocks as u64
    }

    /// A read of so many blocks has ended.
    pub fn note(&mut self, blocks: u64, latency: Duration, is_shared: bool) {
        let target = if is_shared { SHARED_MIN.max(self.round_trip * 2) } else { ALONE_MIN.max(self.round_trip * 8) };
        // A cached read says nothing about the link, so one read at most doubles the estimate.
        let fitting = (blocks as f64 * target.as_secs_f64() / latency.as_secs_f64().max(1e-6)).min(self.blocks * 2.0);
        let weight = if fitting < self.blocks { 0.5 } else { 1.0 / READS as f64 };
        self.blocks = (self.blocks + (fitting - self.blocks) * weight).clamp(BLOCKS_MIN as f64, READ_BLOCKS_MAX as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_fills_a_link_and_keeps_its_queue_short_for_guests() {
        let round_trip = Duration::from_millis(20);
        for blocks_per_second in [3_000.0, 30_000.0] {
            let mut pace = Pace::new(round_trip);
            for is_shared in [false, true, false] {
                let latency = |blocks: u64| (blocks as f64 * READS as f64 / blocks_per_second).max(0.02);
                for _ in 0..50 {
                    pace.note(pace.blocks(), Duration::from_secs_f64(latency(pace.blocks())), is_shared);
                }
                let latency = latency(pace.blocks());
                assert!(latency > 0.03, "the link is idle at times: {latency} s");
                assert!(if is_shared { latency < 0.045 } else { latency > 0.1 }, "{latency} s, shared: {is_shared}");
            }
        }
    }
}
