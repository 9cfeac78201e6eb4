//! Finds the batches of the chunk that was open when a device stopped (docs/design/writes.md#shared-device-writes).

use crate::allocator::sum;
use crate::bad_sectors::read_around;
use crate::batch::{self, CHUNK_BYTES_MAX};
use crate::state::{State, map_range};
use std::io;
use std::sync::Arc;
use xsan_env::{BufPool, Disk};

/// Bytes read at once.
const WINDOW_BYTES: u64 = 512 << 10;

/// Closes the open chunks of `state` with the contents that their headers list.
pub(crate) async fn close_open_chunks(disk: &Arc<dyn Disk>, buffers: &BufPool, state: &mut State) -> io::Result<()> {
    let logical = u64::from(disk.geometry().sector);
    for (key, extents) in state.chunks.open() {
        let (mut image, mut unreadable) = (Vec::new(), 0);
        for range in map_range(&extents, 0, sum(&extents).min(CHUNK_BYTES_MAX)).unwrap_or_default() {
            let end = range.offset + range.bytes;
            for start in (range.offset..end).step_by(WINDOW_BYTES as usize) {
                let bytes = WINDOW_BYTES.min(end - start);
                let window = read_around(disk, buffers, (start, bytes), usize::MAX).await?;
                unreadable += window.unreadable.len() as u64 * logical;
                image.extend(window.bytes);
            }
        }
        if unreadable > 0 {
            // That is a failure of the disk, which may pass. Closing the chunk would drop its batches permanently.
            if unreadable == image.len() as u64 {
                return Err(io::Error::other(
                    "cannot read any sector of the journal; check the disk and its connection",
                ));
            }
            tracing::warn!(bytes = unreadable, "parts of a journal chunk are unreadable");
        }
        state.apply(&batch::closing_record(key, batch::find(&image, key)));
    }
    Ok(())
}
