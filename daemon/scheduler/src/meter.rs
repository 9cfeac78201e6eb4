//! The progress of the transfer that an attempt is performing.

use crate::runner::{OnProgress, Pending};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use xsan_api::ApiError;
use xsan_cluster::report::BackupProgress;
use xsan_env::{Env, Moment};

pub(crate) struct Meter {
    env: Env,
    reading: Mutex<Reading>,
}

#[derive(Clone, Copy)]
struct Reading {
    began: Moment,
    changed: Moment,
    done_bytes: u64,
    total_bytes: u64,
}

impl Reading {
    fn new(now: Moment) -> Self {
        Self { began: now, changed: now, done_bytes: 0, total_bytes: 0 }
    }
}

impl Meter {
    pub(crate) fn new(env: &Env) -> Self {
        Self { env: env.clone(), reading: Mutex::new(Reading::new(env.now())) }
    }

    fn with<T>(&self, access: impl FnOnce(&mut Reading) -> T) -> T {
        access(&mut self.reading.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn report(&self, schedule: u32, attempt: u64, is_verification: bool) -> BackupProgress {
        let Reading { began, done_bytes, total_bytes, .. } = self.with(|reading| *reading);
        let millis = u64::try_from(self.env.now().since(began).as_millis()).unwrap_or(u64::MAX);
        BackupProgress { schedule, attempt, done_bytes, total_bytes, millis, is_verification }
    }

    /// Runs a transfer; `None` if it makes no progress for `limit`.
    pub(crate) async fn measure<'a, T>(
        self: &Arc<Self>,
        limit: Duration,
        start: impl FnOnce(OnProgress) -> Pending<'a, T>,
    ) -> Option<Result<T, ApiError>> {
        self.with(|reading| *reading = Reading::new(self.env.now()));
        let meter = Arc::clone(self);
        let mut transfer = start(Arc::new(move |done_bytes, total_bytes| {
            meter.with(|reading| *reading = Reading { changed: meter.env.now(), done_bytes, total_bytes, ..*reading });
        }));
        loop {
            let stalled = self.env.now().since(self.with(|reading| reading.changed));
            let left = limit.checked_sub(stalled).filter(|left| !left.is_zero())?;
            if let Some(result) = self.env.timeout(left, &mut transfer).await {
                return Some(result);
            }
        }
    }
}
