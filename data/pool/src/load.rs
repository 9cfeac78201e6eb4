//! How busy and how quick each device is, as this process sees it. Decides when a read is late and, among copies, who is asked.
//!
//! Bound: 128 counters per device. Updated by one read in [`SAMPLE_EVERY`] and by every late one.

use crate::slots::Slots;
use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use xsan_env::{Moment, Mutex};
use xsan_types::DeviceId;

/// One read in so many is timed: two clock readings are a third of what a read costs the pool.
pub(crate) const SAMPLE_EVERY: u32 = 8;
/// After so many samples the percentile is computed and old samples lose half their weight.
const SAMPLES_PER_PERIOD: u32 = 256;
/// Quarter octaves of microseconds up to 2^30 us.
const BUCKETS: usize = 128;
/// No read is hedged before this time, however quick the devices are.
pub(crate) const LATE_MIN: Duration = Duration::from_millis(5);
/// A read is hedged after this time even if all devices are slower.
const LATE_MAX: Duration = Duration::from_millis(500);
/// Shard reads that take less count as equally fast.
const SHARD_READ_US_MIN: u64 = 1000;
/// The time of a shard read loses 1 us in this many, so that a device that was slow is tried again.
const SHARD_READ_FADES: u64 = 8;
/// Listings that a host has outstanding at one device. All volumes reconcile after a new map, each on many devices at a time, and
/// would otherwise overflow the queues that seals use too.
const LISTINGS_MAX: usize = 64;

/// The loads of all devices. The pools of a process share them, because they share the devices.
#[derive(Default)]
pub struct Loads {
    devices: Mutex<BTreeMap<DeviceId, Arc<Load>>>,
    /// The repairs that this process computes.
    pub(crate) repairs: Arc<Slots>,
    /// The repairs that its volumes have ordered. They have their own slots, or two hosts that help each other would deadlock.
    pub(crate) orders: Arc<Slots>,
}

impl Loads {
    pub(crate) fn of(&self, device: DeviceId) -> Arc<Load> {
        Arc::clone(self.devices.lock().entry(device).or_default())
    }
}

/// The reads of repairs on one device.
#[derive(Default)]
struct ShardReads {
    /// Their mean time, and when the last one ended.
    mean_us: u64,
    ended: Moment,
    running: usize,
    /// Since when those that run have had no answer.
    silent_since: Moment,
}

impl ShardReads {
    fn faded_mean_us(&self, now: Moment) -> u64 {
        self.mean_us.saturating_sub(now.since(self.ended).as_micros() as u64 / SHARD_READ_FADES)
    }
}

/// A running read of a repair.
pub(crate) struct TimedRead<'a> {
    load: &'a Load,
    began: Moment,
}

impl TimedRead<'_> {
    pub(crate) fn end(self, now: Moment) {
        let mut reads = self.load.shard_reads.lock();
        reads.mean_us = reads.faded_mean_us(self.began).midpoint(now.since(self.began).as_micros() as u64);
        (reads.ended, reads.silent_since) = (now, now);
    }
}

impl Drop for TimedRead<'_> {
    fn drop(&mut self) {
        self.load.shard_reads.lock().running -= 1;
    }
}

/// The load of a device, which counts a read while this lives.
pub(crate) type InFlight = DropGuard<Arc<Load>, fn(Arc<Load>)>;

/// Load and latency of one device, over all maps.
pub(crate) struct Load {
    inflight: AtomicU32,
    late: AtomicU32,
    reads: AtomicU32,
    samples: AtomicU32,
    buckets: [AtomicU32; BUCKETS],
    p99_us: AtomicU64,
    shard_reads: Mutex<ShardReads>,
    pub(crate) listings: Semaphore,
}

impl Default for Load {
    fn default() -> Self {
        Self {
            inflight: AtomicU32::new(0),
            late: AtomicU32::new(0),
            reads: AtomicU32::new(0),
            samples: AtomicU32::new(0),
            buckets: std::array::from_fn(|_| AtomicU32::new(0)),
            p99_us: AtomicU64::new(0),
            shard_reads: Mutex::default(),
            listings: Semaphore::new(LISTINGS_MAX),
        }
    }
}

fn bucket_of(us: u64) -> usize {
    if us < 4 {
        return us as usize;
    }
    let octave = us.ilog2() as usize;
    let quarter = (us >> (octave - 2)) as usize & 3;
    ((octave - 1) * 4 + quarter).min(BUCKETS - 1)
}

/// Largest value of a bucket.
fn bucket_end(bucket: usize) -> u64 {
    if bucket < 4 {
        return bucket as u64;
    }
    let (octave, quarter) = (bucket / 4 + 1, bucket % 4);
    ((4 + quarter as u64 + 1) << (octave - 2)) - 1
}

impl Load {
    /// Reads that have not been answered.
    pub(crate) fn inflight(&self) -> u32 {
        self.inflight.load(Ordering::Relaxed)
    }

    /// Counts a read as in flight until the result is dropped.
    pub(crate) fn begin_read(self: &Arc<Self>) -> InFlight {
        self.inflight.fetch_add(1, Ordering::Relaxed);
        DropGuard::new(Arc::clone(self), |load| _ = load.inflight.fetch_sub(1, Ordering::Relaxed))
    }

    /// Marks the device as late until the result is dropped.
    pub(crate) fn mark_late(&self) -> impl Sized {
        self.late.fetch_add(1, Ordering::Relaxed);
        DropGuard::new(&self.late, |late| _ = late.fetch_sub(1, Ordering::Relaxed))
    }

    /// Whether some read is late right now.
    pub(crate) fn is_late(&self) -> bool {
        self.late.load(Ordering::Relaxed) > 0
    }

    /// Whether the next read is one of those that are timed.
    pub(crate) fn is_sampled(&self) -> bool {
        self.reads.fetch_add(1, Ordering::Relaxed).is_multiple_of(SAMPLE_EVERY)
    }

    /// Counts one time; true when the percentile was computed anew.
    pub(crate) fn record(&self, took: Duration) -> bool {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.buckets[bucket_of(us)].fetch_add(1, Ordering::Relaxed);
        if self.samples.fetch_add(1, Ordering::Relaxed) + 1 < SAMPLES_PER_PERIOD {
            return false;
        }
        self.samples.store(0, Ordering::Relaxed);
        self.end_period();
        true
    }

    /// Computes the percentile and halves the counters. Racing records may be lost: a few samples among hundreds.
    fn end_period(&self) {
        let counts: [u32; BUCKETS] = std::array::from_fn(|i| self.buckets[i].load(Ordering::Relaxed));
        let total: u64 = counts.iter().map(|&count| u64::from(count)).sum();
        let mut above = total / 100;
        for bucket in (0..BUCKETS).rev() {
            let count = u64::from(counts[bucket]);
            if count > above {
                self.p99_us.store(bucket_end(bucket).max(1), Ordering::Relaxed);
                break;
            }
            above -= count;
        }
        for (bucket, count) in self.buckets.iter().zip(counts) {
            bucket.store(count / 2, Ordering::Relaxed);
        }
    }

    /// The time within which 99 of 100 reads are answered; 0 before enough were timed.
    pub(crate) fn p99_us(&self) -> u64 {
        self.p99_us.load(Ordering::Relaxed)
    }

    /// How long a repair can expect to wait for a shard. It includes the queue that other hosts and guests cause.
    pub(crate) fn shard_read_us(&self, now: Moment) -> u64 {
        let reads = self.shard_reads.lock();
        let silent = if reads.running > 0 { now.since(reads.silent_since).as_micros() as u64 } else { 0 };
        reads.faded_mean_us(now).max(silent).max(SHARD_READ_US_MIN)
    }

    /// Counts a read of a repair.
    pub(crate) fn begin_shard_read(&self, now: Moment) -> TimedRead<'_> {
        let mut reads = self.shard_reads.lock();
        if reads.running == 0 {
            reads.silent_since = now;
        }
        reads.running += 1;
        TimedRead { load: self, began: now }
    }
}

/// When a read counts as late: the median of the devices' 99th percentiles (a stalled device must not move it).
pub(crate) fn late_after(loads: impl Iterator<Item = u64>) -> Duration {
    let mut known: Vec<u64> = loads.filter(|&us| us > 0).collect();
    known.sort_unstable();
    let median = known.get(known.len().saturating_sub(1) / 2).copied().unwrap_or(0);
    Duration::from_micros(median).clamp(LATE_MIN, LATE_MAX)
}

/// Reads that pay for one hedge.
const HEDGE_PRICE: i64 = 4;
/// The further price of one that loses against a device with a queue. A scan would otherwise read a third of its data k times.
const WASTED_HEDGE_PRICE: i64 = 60;
/// Most that is saved up: a burst of 64 hedges.
const HEDGE_SAVED_MAX: i64 = 64 * HEDGE_PRICE;

/// Keeps hedges to a quarter of the reads: a stalled device among many is covered, and devices that are all overloaded are
/// not given more work.
pub(crate) struct HedgeBudget(AtomicI64);

impl HedgeBudget {
    pub(crate) fn new() -> Self {
        Self(AtomicI64::new(HEDGE_SAVED_MAX))
    }

    /// Counts a read.
    pub(crate) fn earn(&self) {
        if self.0.load(Ordering::Relaxed) < HEDGE_SAVED_MAX {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Charges for a hedge that has only added load to busy devices.
    pub(crate) fn note_waste(&self) {
        let pay = |saved: i64| Some((saved - WASTED_HEDGE_PRICE).max(-WASTED_HEDGE_PRICE));
        let _ = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, pay);
    }

    /// Takes the price of a hedge, if it is there.
    pub(crate) fn spend(&self) -> bool {
        let pay = |saved| (saved >= HEDGE_PRICE).then_some(saved - HEDGE_PRICE);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, pay).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_in_order_and_end_where_the_next_begins() {
        for bucket in 0..BUCKETS - 1 {
            assert_eq!(bucket_of(bucket_end(bucket)), bucket);
            assert_eq!(bucket_of(bucket_end(bucket) + 1), bucket + 1);
        }
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn the_percentile_follows_the_device_and_forgets() {
        let load = Load::default();
        let feed = |us: u64, count: u32| (0..count).for_each(|_| _ = load.record(Duration::from_micros(us)));
        feed(100, 2 * SAMPLES_PER_PERIOD);
        assert!((100..128).contains(&load.p99_us()), "{}", load.p99_us());
        feed(10_000, SAMPLES_PER_PERIOD);
        assert!((10_000..12_500).contains(&load.p99_us()), "{}", load.p99_us());
        feed(100, 12 * SAMPLES_PER_PERIOD);
        assert!((100..128).contains(&load.p99_us()), "old samples fade");
    }

    #[test]
    fn a_device_that_was_slow_for_a_repair_is_avoided_only_for_a_while() {
        let (load, at) = (Load::default(), |seconds| Moment(0).after(Duration::from_secs(seconds)));
        let read = load.begin_shard_read(at(0));
        assert_eq!(load.shard_read_us(at(1)), 1_000_000, "it is slow before it has answered");
        read.end(at(2));
        assert!(load.shard_read_us(at(3)) > 100 * SHARD_READ_US_MIN);
        assert_eq!(load.shard_read_us(at(20)), SHARD_READ_US_MIN);
    }

    #[test]
    fn hedges_are_a_quarter_of_the_reads_at_most() {
        let budget = HedgeBudget::new();
        let burst = (0..1000).filter(|_| budget.spend()).count();
        assert_eq!(burst, 64);
        let spent = (0..4000).filter(|_| {
            budget.earn();
            budget.spend()
        });
        assert_eq!(spent.count(), 1000);
    }

    #[test]
    fn few_reads_are_hedged_while_the_hedges_are_wasted() {
        let budget = HedgeBudget::new();
        let spent = (0..6400).filter(|_| {
            budget.earn();
            budget.spend().then(|| budget.note_waste()).is_some()
        });
        assert!((100..110).contains(&spent.count()));
    }

    #[test]
    fn one_stalled_device_does_not_make_the_others_patient() {
        assert_eq!(late_after([0, 0].into_iter()), LATE_MIN);
        assert_eq!(late_after([300, 400, 9_000_000].into_iter()), LATE_MIN);
        assert_eq!(late_after([20_000, 30_000, 9_000_000].into_iter()), Duration::from_millis(30));
        assert_eq!(late_after([9_000_000].into_iter()), LATE_MAX);
    }
}
