//! The latency that guests see, from the admission of a request to its completion. Throttling is counted separately.

use super::VolumeQos;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use xsan_api::GuestLatency;
use xsan_env::{Env, Histogram};

/// The latency of one volume since it was attached.
pub struct Latency {
    env: Env,
    reads: Histogram,
    writes: Histogram,
    /// Microseconds for which rate limits delayed requests.
    held: AtomicU64,
}

impl Latency {
    /// Has counted nothing yet.
    #[must_use]
    pub fn new(env: &Env) -> Self {
        Self { env: env.clone(), reads: Histogram::new(), writes: Histogram::new(), held: AtomicU64::new(0) }
    }

    /// Waits for a read, and records its duration unless it fails.
    ///
    /// # Errors
    /// Those of the read.
    pub async fn of_read<T, E>(&self, read: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        self.count(&self.reads, read).await
    }

    /// The same for a write.
    ///
    /// # Errors
    /// Those of the write.
    pub async fn of_write<T, E>(&self, write: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        self.count(&self.writes, write).await
    }

    async fn count<T, E>(&self, times: &Histogram, request: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let asked = self.env.now();
        let answer = request.await?;
        times.record(self.env.now().since(asked));
        Ok(answer)
    }

    /// Records that a rate limit delayed a request.
    pub fn hold(&self, time: Duration) {
        self.held.fetch_add(u64::try_from(time.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// The histograms, and the times for which requests were throttled.
    #[must_use]
    pub fn report(&self, qos: &VolumeQos) -> GuestLatency {
        let (held, gave_way) = (self.held.load(Ordering::Relaxed), qos.throttled_micros());
        GuestLatency { reads: self.reads.snapshot(), writes: self.writes.snapshot(), held, gave_way }
    }
}
