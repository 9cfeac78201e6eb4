//! Limits how many of the cleaner's copies run at once, over all volumes of a pool on one host (docs/design/space.md#pressure).

use crate::config::WorkLimits;
use lsm_block::segment::SEGMENT_BYTES;
use lsm_block::store::Permit;
use std::sync::Arc;
use tokio::sync::Semaphore;
use xsan_env::runtime::BoxFuture;

/// Urgent copies have permits of their own, so that they never wait behind throttled ones.
pub(crate) struct Copies {
    urgent: Arc<Semaphore>,
    deferrable: Arc<Semaphore>,
}

/// A copy holds one segment. One more than the workers keeps them busy while a copy waits for disks.
fn urgent_copies(limits: WorkLimits) -> usize {
    let fit = usize::try_from(limits.bytes / (2 * SEGMENT_BYTES)).unwrap_or(usize::MAX);
    (limits.workers + 1).min(fit).max(2)
}

impl Copies {
    pub(crate) fn new(limits: WorkLimits) -> Self {
        let urgent = urgent_copies(limits);
        Self { urgent: Arc::new(Semaphore::new(urgent)), deferrable: Arc::new(Semaphore::new(urgent / 2)) }
    }

    /// Permits are granted in the order of the requests, so volumes share them evenly.
    pub(crate) fn permit(&self, is_urgent: bool) -> BoxFuture<'static, Permit> {
        let permits = Arc::clone(if is_urgent { &self.urgent } else { &self.deferrable });
        Box::pin(async move { Box::new(permits.acquire_owned().await.expect("it is never closed")) as Permit })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_grow_with_the_workers_and_the_memory_budget() {
        let copies = |(budget_gib, workers): (u64, usize)| urgent_copies(WorkLimits::new(budget_gib << 30, workers));
        assert_eq!([(0, 0), (2, 2), (2, 64), (11, 8), (11, 64)].map(copies), [2, 3, 4, 9, 22]);
    }
}
