//! Counters and histograms, which cost relaxed atomic additions, and the Prometheus text format.
//!
//! A handle is cheap to clone and to keep in a struct; take it at start-up, not per request (the registry has a lock).
//! Names follow Prometheus: `xsan_<what it is of>_<what>_<unit>[_total]`; labels are part of the name as in the text format:
//! `xsan_device_write_bytes_total{device="d1"}`. [`labelled`] makes such a name.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Buckets of a histogram: bucket `i` counts times of less than 2^i microseconds, the last one everything.
const BUCKETS: usize = 48;
/// Those that Prometheus is told of, from 64 µs to 17 s: always the same, so that it can add up histograms.
const REPORTED_BUCKETS: std::ops::RangeInclusive<usize> = 6..=24;

/// A number that only grows.
#[derive(Clone, Debug, Default)]
pub struct Counter(Arc<AtomicU64>);

impl Counter {
    /// Adds one.
    pub fn inc(&self) {
        self.add(1);
    }

    /// Adds `amount`.
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    /// The sum so far.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
struct Buckets {
    counts: [AtomicU64; BUCKETS],
    sum: AtomicU64,
}

/// How long something took, in powers of two of a microsecond.
#[derive(Clone, Debug)]
pub struct Histogram(Arc<Buckets>);

impl Default for Histogram {
    fn default() -> Self {
        let counts = std::array::from_fn(|_| AtomicU64::new(0));
        Self(Arc::new(Buckets { counts, sum: AtomicU64::new(0) }))
    }
}

impl Histogram {
    /// Counts one time.
    pub fn record(&self, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let bucket = ((u64::BITS - micros.leading_zeros()) as usize).min(BUCKETS - 1);
        self.0.counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.0.sum.fetch_add(micros, Ordering::Relaxed);
    }

    /// What was counted so far (not one instant: counts that come meanwhile may be in or not).
    pub fn snapshot(&self) -> Distribution {
        let mut counts: Vec<u64> = self.0.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect();
        counts.truncate(counts.iter().rposition(|&count| count > 0).map_or(0, |last| last + 1));
        Distribution { counts, sum: self.0.sum.load(Ordering::Relaxed) }
    }
}

/// Content of a histogram, in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Distribution {
    /// Times per bucket: bucket `i` holds those from 2^(i-1) to 2^i - 1 (bucket 0 the zeroes).
    /// Those behind the last one are empty.
    pub counts: Vec<u64>,
    /// Sum of all times.
    pub sum: u64,
}

impl Distribution {
    /// Number of times.
    pub fn count(&self) -> u64 {
        self.up_to(self.counts.len())
    }

    /// Number of those in the first buckets. (It may come from elsewhere: no sum of it is trusted to fit.)
    fn up_to(&self, buckets: usize) -> u64 {
        self.counts.iter().take(buckets).fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Mean of the times; 0 without any.
    pub fn mean(&self) -> u64 {
        self.sum.checked_div(self.count()).unwrap_or(0)
    }

    /// An upper bound of the time in which `percent` of them lie: the end of its bucket.
    pub fn percentile(&self, percent: u64) -> u64 {
        let wanted = (u128::from(self.count()) * u128::from(percent.min(100))).div_ceil(100);
        let is_it = |bucket: &usize| self.counts[*bucket] > 0 && u128::from(self.up_to(bucket + 1)) >= wanted;
        (0..self.counts.len()).find(is_it).map_or(0, bucket_end)
    }

    /// What came since `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let before = earlier.counts.iter().copied().chain(std::iter::repeat(0));
        let counts = self.counts.iter().zip(before).map(|(now, then)| now.saturating_sub(then)).collect();
        Self { counts, sum: self.sum.saturating_sub(earlier.sum) }
    }
}

/// Longest time of a bucket.
fn bucket_end(bucket: usize) -> u64 {
    if bucket >= BUCKETS - 1 { u64::MAX } else { (1 << bucket) - 1 }
}

/// A value in a [`Sample`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// Of a counter.
    Counter(u64),
    /// Of a gauge.
    Gauge(i64),
    /// Of a histogram.
    Histogram(Distribution),
}

impl Value {
    /// Prometheus' word for the kind.
    fn kind(&self) -> &'static str {
        match self {
            Self::Counter(_) => "counter",
            Self::Gauge(_) => "gauge",
            Self::Histogram(_) => "histogram",
        }
    }
}

/// The name of a metric with labels, whose values may be any text.
pub fn labelled(family: &str, labels: &[(&str, &str)]) -> String {
    let escape = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let labels: Vec<String> = labels.iter().map(|(label, value)| format!("{label}=\"{}\"", escape(value))).collect();
    format!("{family}{{{}}}", labels.join(","))
}

/// One metric at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    /// Full name, labels included.
    pub name: String,
    /// What it means, in a sentence.
    pub help: &'static str,
    /// Its value; the kind is in the variant.
    pub value: Value,
}

/// The counters of a process (or of one simulated node), with their help texts; clones share them.
#[derive(Clone, Default)]
pub struct Registry(Arc<Mutex<BTreeMap<String, (&'static str, Counter)>>>);

impl Registry {
    /// The counter of this name, made at the first call.
    pub fn counter(&self, name: impl Into<String>, help: &'static str) -> Counter {
        self.0.lock().entry(name.into()).or_insert_with(|| (help, Counter::default())).1.clone()
    }

    /// All counters, sorted by name.
    pub fn snapshot(&self) -> Vec<Sample> {
        let sample = |(name, &(help, ref counter)): (&String, &(_, Counter))| Sample {
            name: name.clone(),
            help,
            value: Value::Counter(counter.get()),
        };
        self.0.lock().iter().map(sample).collect()
    }
}

/// Samples in the Prometheus text format (version 0.0.4).
pub fn render(samples: &[Sample]) -> String {
    let mut out = String::new();
    let mut families: Vec<(&str, &str, &Sample)> = samples.iter().map(split).collect();
    // A family's lines must stand together; `a{...}` and `a_b` sort differently with and without labels.
    families.sort_by_key(|&(family, labels, _)| (family, labels));
    let mut last = "";
    for (family, labels, sample) in families {
        if family != last {
            let help = sample.help.replace('\\', "\\\\").replace('\n', "\\n");
            // Writing to a string cannot fail.
            let _ = writeln!(out, "# HELP {family} {help}\n# TYPE {family} {}", sample.value.kind());
            last = family;
        }
        write_sample(&mut out, family, labels, &sample.value);
    }
    out
}

fn split(sample: &Sample) -> (&str, &str, &Sample) {
    match sample.name.split_once('{') {
        Some((family, labels)) => (family, labels.trim_end_matches('}'), sample),
        None => (&sample.name, "", sample),
    }
}

/// Prometheus' unit of time.
fn seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}

fn write_sample(out: &mut String, family: &str, labels: &str, value: &Value) {
    let braced = if labels.is_empty() { String::new() } else { format!("{{{labels}}}") };
    let _ = match value {
        Value::Counter(value) => writeln!(out, "{family}{braced} {value}"),
        Value::Gauge(value) => writeln!(out, "{family}{braced} {value}"),
        Value::Histogram(distribution) => {
            let comma = if labels.is_empty() { "" } else { "," };
            for bucket in REPORTED_BUCKETS {
                let (end, count) = (seconds(1 << bucket), distribution.up_to(bucket + 1));
                let _ = writeln!(out, "{family}_bucket{{{labels}{comma}le=\"{end}\"}} {count}");
            }
            let (sum, count) = (seconds(distribution.sum), distribution.count());
            let _ = writeln!(out, "{family}_bucket{{{labels}{comma}le=\"+Inf\"}} {count}");
            writeln!(out, "{family}_sum{braced} {sum}\n{family}_count{braced} {count}")
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handles_of_one_name_share_their_value_and_a_snapshot_shows_all() {
        let registry = Registry::default();
        let counter = registry.counter("xsan_a_total", "counts");
        registry.clone().counter("xsan_a_total", "counts").add(2);
        counter.inc();
        assert_eq!(
            registry.snapshot(),
            [Sample { name: "xsan_a_total".into(), help: "counts", value: Value::Counter(3) }]
        );
    }

    #[test]
    fn percentiles_bound_the_times_and_differences_show_a_span() {
        let histogram = Histogram::default();
        let record = |micros: u64| histogram.record(Duration::from_micros(micros));
        (0..90).for_each(|_| record(100));
        let before = histogram.snapshot();
        (0..10).for_each(|_| record(5000));
        record(0);
        record(u64::MAX >> 8);
        let all = histogram.snapshot();
        assert_eq!((all.percentile(50), all.percentile(95)), (127, 8191));
        assert_eq!(all.percentile(100), u64::MAX);
        assert_eq!((before.mean(), before.percentile(99)), (100, 127));
        assert_eq!(all.since(&before).count(), 12);
        assert_eq!(Distribution::default().percentile(50), 0);
        let invalid = Distribution { counts: vec![u64::MAX; 99], sum: u64::MAX };
        assert_eq!((invalid.count(), invalid.percentile(99)), (u64::MAX, 0));
    }

    #[test]
    fn the_prometheus_text_groups_families_and_cumulates_buckets() {
        let registry = Registry::default();
        registry.counter("xsan_x_total{device=\"d1\"}", "first").add(1);
        registry.counter("xsan_x_total{device=\"d2\"}", "first").add(2);
        registry.counter("xsan_x_total_more", "second");
        let histogram = Histogram::default();
        [1, 100, 30_000_000].into_iter().for_each(|micros| histogram.record(Duration::from_micros(micros)));
        let name = labelled("xsan_h_seconds", &[("device", "d1")]);
        let times = Sample { name, help: "third", value: Value::Histogram(histogram.snapshot()) };
        let text = render(&[registry.snapshot(), vec![times]].concat());
        let (times, counters) = text.split_at(text.find("# HELP xsan_x_total first").expect("there"));
        assert_eq!(
            counters,
            "# HELP xsan_x_total first\n# TYPE xsan_x_total counter\n\
             xsan_x_total{device=\"d1\"} 1\nxsan_x_total{device=\"d2\"} 2\n\
             # HELP xsan_x_total_more second\n# TYPE xsan_x_total_more counter\nxsan_x_total_more 0\n"
        );
        let lines: Vec<&str> = times.lines().collect();
        let bucket = |end: &str, count: u64| format!("xsan_h_seconds_bucket{{device=\"d1\",le=\"{end}\"}} {count}");
        assert_eq!(lines[..2], ["# HELP xsan_h_seconds third", "# TYPE xsan_h_seconds histogram"]);
        assert_eq!(lines[2..5], [bucket("0.000064", 1), bucket("0.000128", 2), bucket("0.000256", 2)]);
        assert_eq!(lines[20..22], [bucket("16.777216", 2), bucket("+Inf", 3)]);
        let sum = "xsan_h_seconds_sum{device=\"d1\"} 30.000101";
        assert_eq!(lines[22..], [sum, "xsan_h_seconds_count{device=\"d1\"} 3"]);
    }

    #[test]
    fn labels_may_have_any_text() {
        let registry = Registry::default();
        registry.counter(labelled("xsan_x_total", &[("a", "\"}\n\\"), ("b", "{")]), "first");
        let text = render(&registry.snapshot());
        assert_eq!(text.lines().last(), Some(r#"xsan_x_total{a="\"}\n\\",b="{"} 0"#));
    }
}
