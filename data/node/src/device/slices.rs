//! Background reads and writes, which the scheduler cuts into slices.

use super::{Device, Issuer};
use crate::allocator::sum;
use crate::format::Extent;
use crate::scheduler::{Direction, Work};
use crate::state::map_range;
use std::collections::VecDeque;
use std::sync::Arc;
use xsan_env::Buf;
use xsan_wire::node::NodeError;

impl Device {
    /// Writes `data` to the beginning of `extents`. When it returns, also with an error, none of it is on its way to the disk.
    pub(crate) async fn write_in_slices(
        self: &Arc<Self>,
        work: Work,
        extents: &[Extent],
        data: Vec<Buf>,
    ) -> Result<(), NodeError> {
        let total = data.iter().map(|piece| piece.len() as u64).sum();
        let mut rest = VecDeque::from(data);
        let start = |offset: u64, bytes: u64| {
            let pieces = take_front(&mut rest, bytes as usize);
            let write =
                map_range(extents, offset, bytes).map(|ranges| self.write_as(Issuer::Scheduler, &ranges, pieces));
            let watch = self.unanswered.watch(self.env.now());
            async move {
                let _watch = watch;
                write.ok_or(NodeError::Invalid)?.await
            }
        };
        self.scheduler.run(work, Direction::Write, total, start, |_, ()| (), async { self.flush().await }).await
    }

    /// Reads `ranges`, and passes each slice with its offset to `each`, in any order.
    pub(crate) async fn read_slices(
        &self,
        work: Work,
        ranges: &[Extent],
        each: impl FnMut(u64, Buf),
    ) -> Result<(), NodeError> {
        let start = |offset: u64, bytes: u64| async move {
            let ranges = map_range(ranges, offset, bytes).ok_or(NodeError::Invalid)?;
            self.read_as(Issuer::Scheduler, &ranges).await
        };
        self.scheduler.run(work, Direction::Read, sum(ranges), start, each, async { Ok(()) }).await
    }

    /// Reads `ranges` into one buffer. A call that waits has no memory yet.
    pub(crate) async fn read_in_slices(&self, work: Work, ranges: &[Extent]) -> Result<Buf, NodeError> {
        let total = sum(ranges) as usize;
        let (mut only, mut joined) = (Buf::default(), None);
        let each = |offset: u64, slice: Buf| {
            if slice.len() == total {
                only = slice;
            } else {
                let joined = joined.get_or_insert_with(|| self.buffers.get(total));
                joined[offset as usize..][..slice.len()].copy_from_slice(&slice);
            }
        };
        self.read_slices(work, ranges, each).await?;
        Ok(joined.map_or(only, xsan_env::BufMut::freeze))
    }
}

/// Removes the first `bytes` from `pieces`.
pub(super) fn take_front(pieces: &mut VecDeque<Buf>, mut bytes: usize) -> Vec<Buf> {
    let mut front = Vec::new();
    while bytes > 0
        && let Some(piece) = pieces.pop_front()
    {
        let here = piece.len().min(bytes);
        if here < piece.len() {
            pieces.push_front(piece.slice(here..));
        }
        bytes -= here;
        front.push(piece.slice(..here));
    }
    front
}
