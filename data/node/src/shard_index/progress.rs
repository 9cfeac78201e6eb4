//! Progress messages for the long steps of opening a device.

use std::time::Duration;
use xsan_env::{Env, Moment};
use xsan_types::DeviceId;

/// The interval between messages. A step that ends sooner logs none.
const INTERVAL: Duration = Duration::from_secs(10);

/// One step, of `total` units of work.
pub(crate) struct Progress {
    env: Env,
    device: DeviceId,
    step: &'static str,
    total: u64,
    began: Moment,
    logged: Moment,
}

impl Progress {
    pub(crate) fn new(env: &Env, device: DeviceId, step: &'static str, total: u64) -> Self {
        let began = env.now();
        Self { env: env.clone(), device, step, total, began, logged: began }
    }

    /// Logs the progress if a message is due. It is a warning, because the device is offline meanwhile.
    pub(crate) fn report(&mut self, done: u64) {
        let now = self.env.now();
        if now.since(self.logged) >= INTERVAL {
            self.logged = now;
            let (percent, seconds_left) = estimate(done, self.total, now.since(self.began));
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
