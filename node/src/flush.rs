//! Group flush (P4): one device flush serves everybody whose bytes were complete before it *began* (H7).

use crate::device::{Device, Running};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;
use xsan_env::Moment;

/// A device is flushed when it was given so much, though nobody asks for it yet.
const UNFLUSHED_BYTES: u64 = 4 << 20;
/// After a flush it is left alone for so many times as long as that took, unless somebody waits for one.
const RESTS_TIMES: u32 = 4;

/// What a device may have in its cache. To flush much takes long, and many devices write nothing else meanwhile: several
/// short flushes hold guests up less than one long one.
#[derive(Debug, Default)]
pub(crate) struct Unflushed {
    bytes: AtomicU64,
    /// A [`Moment`].
    rests_until: AtomicU64,
    is_flushing: AtomicBool,
}

impl Unflushed {
    pub(crate) fn flush_begins(&self) {
        self.bytes.store(0, Ordering::Relaxed);
    }

    pub(crate) fn flush_ended(&self, began: Moment, now: Moment) {
        self.rests_until.store(now.after(now.since(began) * RESTS_TIMES).0, Ordering::Relaxed);
    }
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

#[derive(Debug, Default)]
struct Turns {
    started: u64,
    finished: u64,
    running: bool,
    failed: bool,
}

/// Decides who flushes and who waits.
#[derive(Debug, Default)]
pub(crate) struct FlushGate {
    turns: Mutex<Turns>,
    changed: Notify,
}

impl FlushGate {
    /// Completes after a flush that began after this call. `flush` is run by one caller at a time. Answers `false` if a
    /// flush failed: from then on every flush fails.
    pub(crate) async fn flush<F: Future<Output = bool>>(&self, flush: impl FnOnce() -> F) -> bool {
        let wanted = {
            let turns = self.turns.lock().expect("flush lock");
            // A flush that runs already began too early.
            turns.started + 1
        };
        loop {
            let changed = self.changed.notified();
            let mut changed = std::pin::pin!(changed);
            changed.as_mut().enable();
            let lead = {
                let mut turns = self.turns.lock().expect("flush lock");
                if turns.failed {
                    return false;
                }
                if turns.finished >= wanted {
                    return true;
                }
                let lead = !turns.running;
                if lead {
                    turns.running = true;
                    turns.started += 1;
                }
                lead
            };
            if lead {
                let ok = flush().await;
                let mut turns = self.turns.lock().expect("flush lock");
                turns.running = false;
                turns.failed |= !ok;
                turns.finished = turns.started;
                drop(turns);
                self.changed.notify_waiters();
                return ok;
            }
            changed.await;
        }
    }
}
