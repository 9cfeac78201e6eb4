//! Timers of heartbeats and probes.

use std::time::Duration;
use xsan_env::Env;

/// The time until the next multiple of `interval` on the clock. Periodic tasks that wait for it wake an idle process together.
pub fn until_next(env: &Env, interval: Duration) -> Duration {
    let nanos = u64::try_from(interval.as_nanos()).unwrap_or(u64::MAX).max(1);
    let left = Duration::from_nanos(nanos - env.now().0 % nanos);
    // A timer that fired slightly early must not fire again at once.
    if left < interval / 16 { left + interval } else { left }
}
