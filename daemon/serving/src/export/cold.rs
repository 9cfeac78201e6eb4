//! Keeps requests that wait for a cold tier or a source from delaying others.

use super::VolumeExport;
use crate::qos::InFlight;
use crate::volumes::Attached;
use lsm_block::VolumeError;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_gateway::{ExportError, Outcome};
use xsan_types::BLOCK_BYTES;

/// After this time, a read is assumed to wait for the cold tier.
const STALLED_AFTER: Duration = Duration::from_millis(250);

/// Waits for a read. A stalled one stops counting as in flight, because reservations would throttle other requests for it.
pub(crate) async fn read<T>(attached: &Attached, mut read: BoxFuture<'static, T>, mut in_flight: InFlight) -> T {
    if !attached.may_read_external_data() {
        return read.await;
    }
    in_flight.ignore_latency();
    if let Some(done) = attached.env.timeout(STALLED_AFTER, &mut read).await {
        return done;
    }
    drop(in_flight);
    read.await
}

impl VolumeExport {
    /// Starts a change once the blocks that it covers only in part are readable.
    ///
    /// The engine reads these blocks to merge them. A change that has begun cannot be cancelled, and the next client waits for it
    /// (P12). This wait, in contrast, ends when the client leaves.
    pub(super) fn after_partial_blocks<F: Future<Output = Result<(), VolumeError>> + Send + 'static>(
        &self,
        operation: &'static str,
        offset: u64,
        length: u64,
        change: impl FnOnce() -> F + Send + 'static,
    ) -> Outcome<()> {
        let partial = [offset, offset + length].map(|edge| (edge % BLOCK_BYTES != 0).then_some(edge / BLOCK_BYTES));
        if partial == [None, None] || !self.attached.may_read_external_data() {
            return self.logged(operation, change());
        }
        let (attached, client_left) = (Arc::clone(&self.attached), Arc::clone(&self.client_left));
        let reads = partial.into_iter().flatten().map(|block| attached.volume.read(block * BLOCK_BYTES, BLOCK_BYTES));
        let mut reads = futures::future::join_all(reads);
        let change = self.logged(operation, async move { change().await });
        Box::pin(async move {
            let reads = loop {
                match attached.env.timeout(STALLED_AFTER, &mut reads).await {
                    Some(reads) => break reads,
                    None if client_left.load(Ordering::Relaxed) => return Err(ExportError::Moved),
                    None => {}
                }
            };
            // The change reports the other errors of these reads. For a source it would wait again, and delay a handover.
            if let Some(Err(error)) = reads.iter().find(|read| matches!(read, Err(VolumeError::Source { .. }))) {
                tracing::warn!(operation, %error, "request failed");
                return Err(super::export_error(&attached, error));
            }
            change.await
        })
    }
}
