//! The size of the copy's reads (docs/design/sources.md#the-copy). Pure.
//!
//! A fixed number of reads is in flight, so their latency beyond that of an idle source is the length of the link's queue.

use super::READ_BLOCKS_MAX;
use std::time::Duration;

/// The reads in flight.
pub(super) const READS: u32 = 4;
/// One piece of a backup.
pub(super) const BLOCKS_MIN: u64 = 32;
/// The first reads run alone, to find the latency of the idle source.
const PROBES: usize = 5;
/// While guests read the source, the latency is this multiple of the idle one. From 4/3 on, evenly spaced reads fill a link; real ones bunch.
const SHARED_FACTOR: f64 = 1.55;
/// The least latency that is aimed at: while guests read the source, and while they do not.
const SHARED_MIN: Duration = Duration::from_millis(10);
const ALONE_MIN: Duration = Duration::from_millis(250);

pub(super) struct Pace {
    /// The latency of a small read of the idle source.
    idle: Duration,
    probes: Vec<Duration>,
    blocks: f64,
}

impl Pace {
    /// Probes may be answered from a cache, so `round_trip` is the least idle latency.
    pub fn new(round_trip: Duration) -> Self {
        Self { idle: round_trip, probes: Vec::new(), blocks: BLOCKS_MIN as f64 }
    }

    /// The size of the next read.
    pub fn blocks(&self) -> u64 {
        self.blocks as u64
    }

    /// Whether the next read must run alone.
    pub fn is_probing(&self) -> bool {
        self.probes.len() < PROBES
    }

    /// A read of so many blocks has ended.
    pub fn note(&mut self, blocks: u64, latency: Duration, is_shared: bool) {
        if self.is_probing() {
            self.probes.push(latency);
            if !self.is_probing() {
                self.probes.sort();
                self.idle = self.idle.max(self.probes[PROBES / 2]);
            }
            return;
        }
        let target =
            if is_shared { SHARED_MIN.max(self.idle.mul_f64(SHARED_FACTOR)) } else { ALONE_MIN.max(self.idle * 8) };
        // A cached read says nothing about the link, and a slow one may only have waited for the table of a pack.
        let fitting = blocks as f64 * target.as_secs_f64() / latency.as_secs_f64().max(1e-6);
        let fitting = fitting.clamp(self.blocks / 2.0, self.blocks * 1.5);
        self.blocks += (fitting - self.blocks) / f64::from(READS);
        self.blocks = self.blocks.clamp(BLOCKS_MIN as f64, READ_BLOCKS_MAX as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_fills_a_link_and_keeps_its_queue_short_for_guests() {
        // The last server takes longer for data than for a check.
        for (blocks_per_second, delay) in [(6_000.0, 0.02), (30_000.0, 0.02), (6_000.0, 0.06)] {
            let mut pace = Pace::new(Duration::from_millis(20));
            for is_shared in [true, false, true] {
                let sending = |pace: &Pace| pace.blocks() as f64 / blocks_per_second;
                let latency = |pace: &Pace| {
                    let reads = if pace.is_probing() { 1 } else { READS };
                    (sending(pace) * f64::from(reads)).max(delay + sending(pace))
                };
                for _ in 0..100 {
                    pace.note(pace.blocks(), Duration::from_secs_f64(latency(&pace)), is_shared);
                }
                let (used, latency) = (sending(&pace) * f64::from(READS) / latency(&pace), latency(&pace));
                assert!(used > 0.95, "{used} of the link is used");
                assert!(
                    if is_shared { latency < 2.0 * delay } else { latency > 0.1 },
                    "{latency} s, shared: {is_shared}"
                );
            }
        }
    }
}
