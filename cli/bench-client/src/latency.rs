//! Latency percentiles. The histograms of `xsan_env::metrics` are too coarse for a benchmark: their buckets are powers of two.

use hdrhistogram::Histogram;
use serde::Serialize;

/// Latencies are rounded up to this many decimal digits.
const SIGNIFICANT_DIGITS: u8 = 3;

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

/// An empty histogram of microseconds, which grows as needed.
pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new(SIGNIFICANT_DIGITS).expect("up to five digits are supported")
}

impl Percentiles {
    /// `None` if nothing was recorded.
    pub(crate) fn of(micros: &Histogram<u64>) -> Option<Self> {
        let [p50, p95, p99, p999] = [0.5, 0.95, 0.99, 0.999].map(|quantile| micros.value_at_quantile(quantile));
        (!micros.is_empty()).then(|| Self { mean: micros.mean() as u64, p50, p95, p99, p999, max: micros.max() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_of_merged_volumes_are_within_one_percent() {
        let (mut all, mut odd, mut even) = (histogram(), histogram(), histogram());
        assert_eq!(Percentiles::of(&all), None);
        for micros in 1..=100_000 {
            *if micros % 2 == 1 { &mut odd } else { &mut even } += micros;
        }
        [odd, even, histogram()].into_iter().for_each(|one| all += one);
        let Percentiles { mean, p50, p95, p99, p999, max } = Percentiles::of(&all).expect("requests");
        assert!(all.len() == 100_000 && mean.abs_diff(50_000) < 50, "{mean}");
        for (found, exact) in [(p50, 50_000), (p95, 95_000), (p99, 99_000), (p999, 99_900), (max, 100_000)] {
            assert!((exact..exact + exact / 100).contains(&found), "{found} for {exact}");
        }
    }
}
