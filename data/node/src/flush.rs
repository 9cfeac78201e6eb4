//! Group flush (P4): one device flush serves everybody whose bytes were complete before it *began* (H7).

use crate::counters::{count, count_time};
use crate::device::{Device, Running};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::oneshot;
use xsan_wire::node::NodeError;

/// A device is flushed when it was given so much, though nobody asks for it yet.
const UNFLUSHED_BYTES: u64 = 4 << 20;
/// After a flush it is left alone for so many times as long as that took, unless somebody waits for one.
const RESTS_TIMES: u32 = 4;

/// What a device may have in its cache. To flush much takes long, and many devices write nothing else meanwhile: several
/// short flushes hold guests up less than one long one.
#[derive(Debug, Default)]
pub(crate) struct Unflushed {
    bytes: AtomicU64,
    /// A [`Moment`](xsan_env::Moment).
    rests_until: AtomicU64,
    is_flushing: AtomicBool,
}

impl Device {
    /// So many bytes are being written.
    pub(crate) fn flush_in_time(self: &Arc<Self>, bytes: u64) {
        let unflushed = self.unflushed.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if unflushed < UNFLUSHED_BYTES
            || self.env.now().0 < self.unflushed.rests_until.load(Ordering::Relaxed)
            || self.unflushed.is_flushing.swap(true, Ordering::Relaxed)
        {
            return;
        }
        let (device, running) = (Arc::clone(self), Running::new(self));
        drop(self.env.spawn("flush-in-time", async move {
            let _running = running;
            // A device that fails says so itself.
            let _ = device.flush().await;
            device.unflushed.is_flushing.store(false, Ordering::Relaxed);
        }));
    }
}

/// Calls that wait for the next flush. Bound: connections and volumes bound the calls.
#[derive(Default)]
pub(crate) struct Flushes {
    waiting: Vec<oneshot::Sender<Result<(), NodeError>>>,
    /// A task flushes until none waits.
    is_running: bool,
}

impl Device {
    /// Makes everything that completed before this call stable, whether or not the result is polled.
    pub(crate) fn flush(self: &Arc<Self>) -> impl Future<Output = Result<(), NodeError>> + Send + use<> {
        let (reply, outcome) = oneshot::channel();
        let was_running = {
            let flushes = &mut self.lock().flushes;
            flushes.waiting.push(reply);
            std::mem::replace(&mut flushes.is_running, true)
        };
        if !was_running {
            drop(self.env.spawn("flush", Arc::clone(self).serve_flushes()));
        }
        async move { outcome.await.unwrap_or(Err(NodeError::Unavailable)) }
    }

    /// A flush that is not worth sharing, because the disk has no cache.
    pub(crate) async fn flush_alone(&self) -> Result<(), NodeError> {
        let _watch = self.unanswered.watch(self.env.now());
        self.disk.flush().await.map_err(|error| self.fail("a flush", &error))?;
        self.check_writable()
    }

    async fn serve_flushes(self: Arc<Self>) {
        loop {
            let waiting = {
                let flushes = &mut self.lock().flushes;
                flushes.is_running = !flushes.waiting.is_empty();
                std::mem::take(&mut flushes.waiting)
            };
            if waiting.is_empty() {
                return;
            }
            let outcome = self.flush_disk().await;
            waiting.into_iter().for_each(|reply| drop(reply.send(outcome.clone())));
        }
    }

    async fn flush_disk(&self) -> Result<(), NodeError> {
        self.check_writable()?;
        // Waits for frames in progress: flushed bytes may be in extents that one of them reserves.
        let position = self.log.lock().await.position();
        count(&self.counters.device_flushes, 1);
        let began = self.env.now();
        let _watch = self.unanswered.watch(began);
        self.unflushed.bytes.store(0, Ordering::Relaxed);
        let flushed = self.disk.flush().await;
        let ended = self.env.now();
        self.unflushed.rests_until.store(ended.after(ended.since(began) * RESTS_TIMES).0, Ordering::Relaxed);
        count_time(&self.counters.device_flush_micros, began, ended, 1);
        flushed.map_err(|error| self.fail("a flush", &error))?;
        self.note_stable(position);
        Ok(())
    }
}
