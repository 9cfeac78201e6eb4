//! The latency that guests see, from the admission of a request to its completion. Throttling is counted separately.

use super::VolumeQos;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use xsan_api::GuestLatency;
use xsan_cluster::report::IoCounts;
use xsan_env::{Histogram, Mutex};
use xsan_types::VolumeId;

/// The completed reads or writes of a volume.
#[derive(Default)]
pub(crate) struct Completed {
    times: Histogram,
    bytes: AtomicU64,
}

impl Completed {
    /// Counts a request that has succeeded.
    pub fn record(&self, time: Duration, bytes: u64) {
        self.times.record(time);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// The latency of one volume since it was attached.
#[derive(Default)]
pub(crate) struct Latency {
    pub reads: Completed,
    pub writes: Completed,
    /// Microseconds for which rate limits delayed requests.
    held: AtomicU64,
}

impl Latency {
    /// Records that a rate limit delayed a request.
    pub fn hold(&self, time: Duration) {
        self.held.fetch_add(time.as_micros() as u64, Ordering::Relaxed);
    }

    /// The histograms, and the times for which requests were throttled.
    pub fn report(&self, qos: &VolumeQos) -> GuestLatency {
        GuestLatency {
            reads: self.reads.times.snapshot(),
            writes: self.writes.times.snapshot(),
            held: self.held.load(Ordering::Relaxed),
            gave_way: qos.throttled_micros.load(Ordering::Relaxed),
            isolated: qos.isolated_micros.load(Ordering::Relaxed),
        }
    }

    fn counts(&self) -> IoCounts {
        let (reads, writes) = (self.reads.times.snapshot(), self.writes.times.snapshot());
        IoCounts {
            reads: reads.count(),
            read_bytes: self.reads.bytes.load(Ordering::Relaxed),
            read_micros: reads.sum,
            writes: writes.count(),
            write_bytes: self.writes.bytes.load(Ordering::Relaxed),
            write_micros: writes.sum,
            flushes: 0,
        }
    }
}

/// The guest I/O of a process. Each volume has its own counters, so that workers share no cache line.
#[derive(Default)]
pub struct Totals(Mutex<Volumes>);

#[derive(Default)]
struct Volumes {
    /// With their counts at the last [`Totals::take_changes`].
    attached: Vec<(VolumeId, Arc<Latency>, IoCounts)>,
    /// The sum of the volumes that were detached, so that the totals never decrease.
    detached: IoCounts,
}

impl Totals {
    /// Creates the counters of a volume.
    pub(crate) fn add_volume(&self, id: VolumeId) -> Arc<Latency> {
        let latency = Arc::default();
        self.0.lock().attached.push((id, Arc::clone(&latency), IoCounts::default()));
        latency
    }

    /// The requests that all volumes have completed since the process started. It also frees the counters of detached volumes.
    pub fn get(&self) -> IoCounts {
        let mut volumes = self.0.lock();
        let Volumes { attached, detached } = &mut *volumes;
        for (_, latency, _) in attached.extract_if(.., |(_, latency, _)| Arc::strong_count(latency) == 1) {
            *detached = detached.plus(latency.counts());
        }
        attached.iter().fold(*detached, |sum, (_, latency, _)| sum.plus(latency.counts()))
    }

    /// The requests of each volume that has had any since the previous call.
    #[must_use]
    pub fn take_changes(&self) -> Vec<(VolumeId, IoCounts)> {
        let mut volumes = self.0.lock();
        let changes = volumes.attached.iter_mut().map(|(id, latency, before)| {
            let now = latency.counts();
            (*id, now.since(std::mem::replace(before, now)))
        });
        changes.filter(|(_, io)| *io != IoCounts::default()).collect()
    }
}
