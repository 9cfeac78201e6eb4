//! Whether a series of measurements keeps growing. Pure.

use crate::median;

/// The fewest samples that give each quarter a meaningful median.
pub const SAMPLES_MIN: usize = 12;

/// The medians of the four quarters of a series.
#[derive(Clone, Copy, Debug)]
pub struct Trend(pub [f64; 4]);

impl Trend {
    /// `None`: there are too few samples.
    pub fn of(series: &[f64]) -> Option<Self> {
        let quarter = |number: usize| median(&series[series.len() * number / 4..series.len() * (number + 1) / 4]);
        (series.len() >= SAMPLES_MIN).then(|| Self([0, 1, 2, 3].map(quarter)))
    }

    /// Whether both the third and the fourth quarter are more than `tolerance` above the one before.
    ///
    /// A cache may therefore fill until the middle of the third quarter. Medians ignore spikes, and one step is not a trend.
    pub fn keeps_growing(self, tolerance: f64) -> bool {
        let Self([_, second, third, fourth]) = self;
        third - second > tolerance && fourth - third > tolerance
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of 400 samples with noise, and a tolerance of 10.
    fn grows(value: fn(f64) -> f64) -> bool {
        let series: Vec<f64> = (0..400).map(|at| value(f64::from(at)) + f64::from(at * 37 % 17)).collect();
        Trend::of(&series).expect("enough samples").keeps_growing(10.0)
    }

    #[test]
    fn steady_growth_is_found() {
        assert!(grows(|at| 5000.0 + at * 0.2), "a slow leak");
        assert!(grows(|at| (at / 40.0).floor() * 8.0), "a leak at each restart");
        assert!(grows(|at| (at * 50.0).min(4000.0) + at * 0.2), "a leak behind a cache");
        assert!(grows(|at| at % 25.0 * 40.0 + at * 0.5), "a leak below a sawtooth");
    }

    #[test]
    fn bounded_growth_is_tolerated() {
        assert!(!grows(|_| 100.0), "noise");
        assert!(!grows(|at| (at * 50.0).min(12_000.0)), "a cache that fills up");
        assert!(!grows(|at| 1000.0 * (1.0 - (-at / 40.0).exp())), "a cache that approaches its bound");
        assert!(!grows(|at| if at > 310.0 { 900.0 } else { 100.0 }), "one step");
        assert!(!grows(|at| if at % 10.0 == 0.0 { at * 100.0 } else { 0.0 }), "spikes");
        assert!(!grows(|at| at % 25.0 * 40.0), "a log that is compacted");
        assert!(!grows(|at| at * 0.05), "tombstones within the tolerance");
    }

    #[test]
    fn a_short_series_proves_nothing() {
        assert!(Trend::of(&[1.0; SAMPLES_MIN - 1]).is_none());
    }
}
