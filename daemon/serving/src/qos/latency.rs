//! The latency that guests see, from the admission of a request to its completion. Throttling is counted separately.

use super::VolumeQos;
use crate::lock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use xsan_api::GuestLatency;
use xsan_cluster::report::IoCounts;
use xsan_env::{Env, Histogram};
use xsan_types::VolumeId;

/// The completed requests of one volume.
#[derive(Default)]
struct Completed {
    reads: Histogram,
    writes: Histogram,
    read_bytes: AtomicU64,
    write_bytes: AtomicU64,
}

impl Completed {
    fn counts(&self) -> IoCounts {
        let (reads, writes) = (self.reads.snapshot(), self.writes.snapshot());
        IoCounts {
            reads: reads.count(),
            read_bytes: self.read_bytes.load(Ordering::Relaxed),
            read_micros: reads.sum,
            writes: writes.count(),
            write_bytes: self.write_bytes.load(Ordering::Relaxed),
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
    attached: Vec<(VolumeId, Arc<Completed>, IoCounts)>,
    /// The sum of the volumes that were detached, so that the totals never decrease.
    detached: IoCounts,
}

impl Totals {
    /// Creates the counters of a volume.
    pub(crate) fn add_volume(&self, env: &Env, id: VolumeId) -> Latency {
        let latency = Latency::new(env);
        lock(&self.0).attached.push((id, Arc::clone(&latency.completed), IoCounts::default()));
        latency
    }

    /// The requests that all volumes have completed since the process started. It also frees the counters of detached volumes.
    pub fn get(&self) -> IoCounts {
        let mut volumes = lock(&self.0);
        let Volumes { attached, detached } = &mut *volumes;
        for (_, completed, _) in attached.extract_if(.., |(_, completed, _)| Arc::strong_count(completed) == 1) {
            *detached = detached.plus(completed.counts());
        }
        attached.iter().fold(*detached, |sum, (_, completed, _)| sum.plus(completed.counts()))
    }

    /// The requests of each volume that has had any since the previous call.
    #[must_use]
    pub fn take_changes(&self) -> Vec<(VolumeId, IoCounts)> {
        let mut volumes = lock(&self.0);
        let changes = volumes.attached.iter_mut().map(|(id, completed, before)| {
            let now = completed.counts();
            (*id, now.since(std::mem::replace(before, now)))
        });
        changes.filter(|(_, io)| *io != IoCounts::default()).collect()
    }
}

/// The latency of one volume since it was attached.
pub struct Latency {
    env: Env,
    completed: Arc<Completed>,
    /// Microseconds for which rate limits delayed requests.
    held: AtomicU64,
}

impl Latency {
    /// Has counted nothing yet.
    pub fn new(env: &Env) -> Self {
        Self { env: env.clone(), completed: Arc::default(), held: AtomicU64::new(0) }
    }

    /// Waits for a read, and records its duration unless it fails.
    ///
    /// # Errors
    /// Those of the read.
    pub async fn of_read<T, E>(&self, read: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        self.count(&self.completed.reads, read).await
    }

    /// The same for a write.
    ///
    /// # Errors
    /// Those of the write.
    pub async fn of_write<T, E>(&self, write: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        self.count(&self.completed.writes, write).await
    }

    async fn count<T, E>(&self, times: &Histogram, request: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let asked = self.env.now();
        let answer = request.await?;
        times.record(self.env.now().since(asked));
        Ok(answer)
    }

    /// Records the size of a completed read.
    pub(crate) fn add_read_bytes(&self, bytes: u64) {
        self.completed.read_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Records the size of a completed write.
    pub(crate) fn add_written_bytes(&self, bytes: u64) {
        self.completed.write_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Records that a rate limit delayed a request.
    pub fn hold(&self, time: Duration) {
        self.held.fetch_add(u64::try_from(time.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// The histograms, and the times for which requests were throttled.
    pub fn report(&self, qos: &VolumeQos) -> GuestLatency {
        let (held, gave_way) = (self.held.load(Ordering::Relaxed), qos.throttled_micros());
        GuestLatency {
            reads: self.completed.reads.snapshot(),
            writes: self.completed.writes.snapshot(),
            held,
            gave_way,
            isolated: qos.isolated_micros.load(Ordering::Relaxed),
        }
    }
}
