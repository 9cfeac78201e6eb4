//! Latency percentiles. The histograms of `xsan_env::metrics` are too coarse for a benchmark: their buckets are powers of two.

use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// Latencies are rounded up to this many bits, which adds less than 1 %.
const SIGNIFICANT_BITS: u32 = 8;

/// Latencies in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Percentiles {
    /// The mean.
    pub mean: u64,
    /// The median.
    pub p50: u64,
    /// The 95th percentile.
    pub p95: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The 99.9th percentile.
    pub p999: u64,
    /// The maximum.
    pub max: u64,
}

/// The number of requests for each rounded latency.
#[derive(Clone, Debug, Default)]
pub(crate) struct Latencies {
    counts: BTreeMap<u64, u64>,
    total: Duration,
}

impl Latencies {
    pub fn record(&mut self, latency: Duration) {
        let micros = latency.as_micros() as u64;
        let dropped_bits = (u64::BITS - micros.leading_zeros()).saturating_sub(SIGNIFICANT_BITS);
        *self.counts.entry(micros.next_multiple_of(1 << dropped_bits)).or_default() += 1;
        self.total += latency;
    }

    pub fn merge(&mut self, other: &Self) {
        for (micros, count) in &other.counts {
            *self.counts.entry(*micros).or_default() += count;
        }
        self.total += other.total;
    }

    pub fn count(&self) -> u64 {
        self.counts.values().sum()
    }

    /// `None` if nothing was recorded.
    pub fn percentiles(&self) -> Option<Percentiles> {
        let count = self.count();
        let mean = (self.total.as_micros() as u64).checked_div(count)?;
        let [p50, p95, p99, p999, max] = [500, 950, 990, 999, 1000].map(|permille| {
            let mut seen = 0;
            let reached = self.counts.iter().find(|(_, here)| {
                seen += **here;
                seen * 1000 >= count * permille
            });
            reached.map_or(0, |(micros, _)| *micros)
        });
        Some(Percentiles { mean, p50, p95, p99, p999, max })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_of_merged_volumes_are_within_one_percent() {
        let (mut odd, mut even) = (Latencies::default(), Latencies::default());
        assert_eq!(odd.percentiles(), None);
        for micros in 1..=100_000 {
            if micros % 2 == 1 { &mut odd } else { &mut even }.record(Duration::from_micros(micros));
        }
        odd.merge(&even);
        let Percentiles { mean, p50, p95, p99, p999, max } = odd.percentiles().expect("requests");
        assert_eq!((odd.count(), mean), (100_000, 50_000));
        for (found, exact) in [(p50, 50_000), (p95, 95_000), (p99, 99_000), (p999, 99_900), (max, 100_000)] {
            assert!((exact..exact + exact / 100).contains(&found), "{found} for {exact}");
        }
    }
}
