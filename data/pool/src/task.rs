//! Work that runs beside its caller, and work that lets others run.

use futures::FutureExt;
use lsm_block::store::{StoreError, StoreResult};
use tokio::sync::oneshot;
use xsan_env::runtime::AbortOnDrop;
use xsan_env::workers::LARGE_REQUEST_BYTES;
use xsan_env::{Env, yield_now};

/// Bytes copied, encoded or hashed between two yields: well below 100 us on any machine worth the name.
const YIELD_BYTES: usize = 256 << 10;

/// Lets other tasks run after every [`YIELD_BYTES`] of work.
#[derive(Default)]
pub(crate) struct Pacer(usize);

impl Pacer {
    /// Counts work that was just done.
    pub(crate) async fn spend(&mut self, bytes: usize) {
        self.0 += bytes;
        if self.0 >= YIELD_BYTES {
            self.0 = 0;
            yield_now().await;
        }
    }
}

/// Starts `work` as a task of its own, so that its computing never holds up the caller's task. Dropping the answer ends it.
pub(crate) fn run_beside<T: Send + 'static>(
    env: &Env,
    name: &'static str,
    work: impl Future<Output = Result<T, StoreError>> + Send + 'static,
) -> StoreResult<T> {
    let (sender, receiver) = oneshot::channel();
    let task = env.spawn(
        name,
        work.map(|result| {
            // Nobody waits any more: the answer is of no use to anybody.
            let _ = sender.send(result);
        }),
    );
    let guard = AbortOnDrop(task);
    Box::pin(async move {
        let _guard = guard;
        // The task ends without an answer only if it panicked or the runtime goes down.
        receiver.await.unwrap_or(Err(StoreError::Internal))
    })
}

/// A small band needs parity, hashes and a call to every position too. Moving it relieves the volume's worker, but costs
/// a sixth more CPU time, which a host with fewer workers cannot spare.
const BAND_BYTES_MIN: u64 = 32 << 10;
const BAND_WORKERS_MIN: usize = 4;

/// Whether a band of this size is written by another worker.
pub(crate) fn is_worth_moving(env: &Env, band_bytes: u64) -> bool {
    band_bytes >= if env.workers() >= BAND_WORKERS_MIN { BAND_BYTES_MIN } else { LARGE_REQUEST_BYTES as u64 }
}
