//! The progress of the long steps of opening a device.

use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Env, Moment, Mutex};
use xsan_types::DeviceId;

/// The interval between messages. A step that ends sooner logs none.
const INTERVAL: Duration = Duration::from_secs(10);

/// The interval between updates of an [`OpenProgress`]. A step that ends sooner is not shown.
const SHOW_EVERY: Duration = Duration::from_secs(1);

/// How far a long step of opening a device has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenStep {
    /// What is being done, such as "scanning for shards".
    pub name: &'static str,
    /// How much of the step is done.
    pub percent: u64,
    /// The time that the step still needs at its average rate.
    pub seconds_left: u64,
}

/// Shows the progress of a device that is being opened. Clones show the same.
#[derive(Clone, Debug, Default)]
pub struct OpenProgress(Arc<Mutex<Option<OpenStep>>>);

impl OpenProgress {
    /// The latest step that has taken more than a second.
    pub fn step(&self) -> Option<OpenStep> {
        *self.0.lock()
    }
}

/// One step, of `total` units of work.
pub(crate) struct Progress {
    env: Env,
    device: DeviceId,
    step: &'static str,
    total: u64,
    began: Moment,
    logged: Moment,
    shown: OpenProgress,
    shown_at: Moment,
}

impl Progress {
    pub(crate) fn new(env: &Env, device: DeviceId, step: &'static str, total: u64, shown: &OpenProgress) -> Self {
        let began = env.now();
        Self { env: env.clone(), device, step, total, began, logged: began, shown: shown.clone(), shown_at: began }
    }

    /// Shows the progress, and logs it if a message is due. That is a warning, because the device is offline meanwhile.
    pub(crate) fn report(&mut self, done: u64) {
        let now = self.env.now();
        if now.since(self.shown_at) < SHOW_EVERY {
            return;
        }
        self.shown_at = now;
        let (percent, seconds_left) = estimate(done, self.total, now.since(self.began));
        let step = OpenStep { name: self.step, percent, seconds_left };
        *self.shown.0.lock() = Some(step);
        if now.since(self.logged) >= INTERVAL {
            self.logged = now;
            tracing::warn!(device = %self.device, step = self.step, percent, seconds_left, "the device is not ready yet");
        }
    }
}

/// The percentage that is done, and the seconds left at the average rate so far. `total` may be too small.
fn estimate(done: u64, total: u64, elapsed: Duration) -> (u64, u64) {
    let (done, total) = (done.max(1) as f64, total.max(done).max(1) as f64);
    ((done * 100.0 / total) as u64, (elapsed.as_secs_f64() * (total - done) / done).ceil() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_from_the_rate_so_far() {
        let estimates = [(1 << 40, 4 << 40), (7, 5), (0, 0)].map(|(done, total)| estimate(done, total, INTERVAL));
        assert_eq!(estimates, [(25, 30), (100, 0), (100, 0)]);
    }
}
