//! The progress of a transfer.

use std::sync::Arc;
use std::time::Duration;
use xsan_backup::{OnProgress, Progress};
use xsan_env::{Env, Moment, Mutex};

/// Measures one transfer at a time.
pub struct Meter {
    env: Env,
    reading: Mutex<Reading>,
}

struct Reading {
    began: Moment,
    changed: Moment,
    progress: Progress,
}

impl Reading {
    fn new(now: Moment) -> Self {
        Self { began: now, changed: now, progress: Progress::default() }
    }
}

impl Meter {
    /// A meter that has measured nothing yet.
    pub fn new(env: &Env) -> Arc<Self> {
        Arc::new(Self { env: env.clone(), reading: Mutex::new(Reading::new(env.now())) })
    }

    /// Begins a transfer, which reports to the result.
    pub fn begin(self: &Arc<Self>) -> OnProgress {
        *self.reading.lock() = Reading::new(self.env.now());
        let meter = Arc::clone(self);
        Arc::new(move |progress| {
            let reading = &mut *meter.reading.lock();
            (reading.changed, reading.progress) = (meter.env.now(), progress);
        })
    }

    /// How far the transfer is, and how long it has run.
    pub fn read(&self) -> (Progress, Duration) {
        let reading = self.reading.lock();
        (reading.progress, self.env.now().since(reading.began))
    }

    /// Waits for the transfer; `None` if it makes no progress for `limit`.
    pub(crate) async fn watch<T>(&self, limit: Duration, mut transfer: impl Future<Output = T> + Unpin) -> Option<T> {
        loop {
            let stalled = self.env.now().since(self.reading.lock().changed);
            let left = limit.checked_sub(stalled).filter(|left| !left.is_zero())?;
            if let Some(result) = self.env.timeout(left, &mut transfer).await {
                return Some(result);
            }
        }
    }
}
