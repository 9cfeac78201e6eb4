//! How long guests wait for a volume: from when their request is taken to the answer.
//! One that a policy holds back, or that gives way, is not taken yet.

use crate::admin::api::GuestLatency;
use crate::serving::shares::Share;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use xsan_env::{Env, Histogram};

/// Of one volume, since it is served here.
pub struct Latency {
    env: Env,
    reads: Histogram,
    writes: Histogram,
    /// Microseconds for which a policy held requests back.
    held: AtomicU64,
}

impl Latency {
    /// Nobody has asked for anything.
    #[must_use]
    pub fn new(env: &Env) -> Self {
        Self { env: env.clone(), reads: Histogram::new(), writes: Histogram::new(), held: AtomicU64::new(0) }
    }

    /// Answers a read, and counts how long it took unless it failed.
    ///
    /// # Errors
    /// Those of the read.
    pub async fn of_read<T, E>(&self, read: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        self.count(&self.reads, read).await
    }

    /// The same of a write.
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

    /// A policy has held a request back for so long.
    pub fn hold(&self, time: Duration) {
        self.held.fetch_add(u64::try_from(time.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// What was counted, here and by the volume's share.
    #[must_use]
    pub fn told(&self, share: &Share) -> GuestLatency {
        let (held, gave_way) = (self.held.load(Ordering::Relaxed), share.gave_way());
        GuestLatency { reads: self.reads.snapshot(), writes: self.writes.snapshot(), held, gave_way }
    }
}
