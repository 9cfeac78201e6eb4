//! Timeouts that end a stalled transfer, but not a slow one.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use xsan_env::Env;

/// A request without progress for this long fails.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(60);
/// Progress is checked this often within the limit.
const CHECKS: u32 = 6;

/// Counts the steps of some work. Clones share the count.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress(Arc<AtomicU64>);

impl Progress {
    pub fn advance(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Runs `work`, or drops it and returns `None` when there was no progress for `limit`.
    pub async fn watch<T>(&self, env: &Env, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        let (mut before, mut idle_checks) = (self.0.load(Ordering::Relaxed), 0);
        while idle_checks < CHECKS {
            if let Some(done) = env.timeout(limit / CHECKS, work.as_mut()).await {
                return Some(done);
            }
            let now = self.0.load(Ordering::Relaxed);
            idle_checks = if now == before { idle_checks + 1 } else { 0 };
            before = now;
        }
        None
    }
}
