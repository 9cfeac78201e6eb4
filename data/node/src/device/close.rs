//! Closes a device in order (docs/design/hosts.md#a-clean-stop).

use super::Device;
use crate::clean_stop::StopRecord;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use xsan_wire::node::NodeError;

impl Device {
    /// Makes everything stable. The log gets a last frame, which no earlier copy of the disk has (docs/design/disks.md#stamps).
    pub(crate) async fn close(self: &Arc<Self>) {
        {
            let mut inner = self.lock();
            inner.reclaim.is_stopped = true;
            inner.state.members.values_mut().for_each(|member| member.closed = true);
        }
        self.quiesce().await;
        // A device that fails says so itself.
        let _ = self.write_last_frame().await;
        let stable = self.stable();
        let _ = self.index_call(move |index| index.set_log_position(stable).and_then(|()| index.persist())).await;
    }

    async fn write_last_frame(self: &Arc<Self>) -> Result<(), NodeError> {
        self.check_writable()?;
        let is_readable = !self.unreadable.load(Ordering::Relaxed);
        let stop = {
            let inner = self.lock();
            if is_readable { StopRecord::of(&inner.state, &inner.watermarks, self.boot) } else { StopRecord::default() }
        };
        // The record must not be on the disk before what it describes.
        self.flush().await?;
        let mut log = self.log.lock().await;
        if is_readable && self.stores_free_map() {
            // The next start then has a current free map, and no records to replay.
            self.flip(&mut log, &[]).await?;
        }
        if !self.append_frame(&mut log, &[], &stop.encode()).await? {
            tracing::warn!(device = %self.id, "the device log has no space for the stop record");
        }
        drop(log);
        self.flush().await
    }
}
