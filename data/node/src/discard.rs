//! Disks are told what is free (discard): a little at a time, and on nobody's way. What is being discarded is not given out meanwhile.

use crate::device::{Device, Running};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Much of what is given back is soon taken again. Only what stays free for so long is discarded.
const UNUSED_FOR: Duration = Duration::from_secs(5);
/// Between two batches.
const PAUSE: Duration = Duration::from_millis(100);
/// Bytes of a batch: this part of the device, but no more than the bound.
const BATCH_DIVISOR: u64 = 64;
const BATCH_BYTES_MAX: u64 = 64 << 20;

impl Device {
    /// Begins to tell the disk what was given back, unless that runs.
    pub(crate) fn discard_soon(self: &Arc<Self>) {
        if self.discards.swap(true, Ordering::Relaxed) {
            return;
        }
        let (env, device) = (self.env.clone(), Arc::downgrade(self));
        drop(self.env.spawn("discard", async move {
            // The device is not held during the pauses: it may be opened anew.
            while device.upgrade().is_some_and(|device| device.begin_round()) {
                env.sleep(UNUSED_FOR).await;
                while let Some(device) = device.upgrade()
                    && device.discard_some().await
                {
                    drop(device);
                    env.sleep(PAUSE).await;
                }
            }
        }));
    }

    /// `false`: there is nothing to wait for, and the task ends.
    fn begin_round(&self) -> bool {
        let is_writable = self.check_writable().is_ok();
        let mut inner = self.lock();
        let goes_on = is_writable && inner.space.age();
        // Under the lock: whoever gives something back later starts another task.
        self.discards.store(goes_on, Ordering::Relaxed);
        goes_on
    }

    /// `false`: nothing is left.
    async fn discard_some(self: &Arc<Self>) -> bool {
        let _running = Running::new(self);
        if self.check_writable().is_err() {
            return false;
        }
        let extents = {
            let mut inner = self.lock();
            let bytes = (inner.space.capacity() / BATCH_DIVISOR).min(BATCH_BYTES_MAX);
            inner.space.begin_discard(bytes)
        };
        // After a loss of power nobody may miss what lay there: first the records that freed it are stable.
        if extents.is_empty() || self.flush().await.is_err() {
            return false;
        }
        for extent in &extents {
            // A disk that cannot do it is none the worse.
            let _ = self.disk.discard(extent.offset, extent.bytes).await;
        }
        self.lock().space.end_discard(&extents);
        true
    }
}
