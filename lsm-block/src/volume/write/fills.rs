//! The condition under which a fill joins the log (P14).

use super::Writer;
use super::extents::Extents;
use crate::volume::request::{Operation, Request};
use xsan_types::{BLOCK_BYTES, BlockRange};

impl Writer {
    /// Whether a request is a fill, and one of its blocks may have changed since it was found to be unfetched.
    pub(super) fn is_outdated_fill(&self, request: &Request, extents: &Extents) -> bool {
        let Some(horizon) = request.done.fills_under else { return false };
        let (offset, length) = match &request.operation {
            Operation::Write { offset, data, .. } => (*offset, data.len() as u64),
            Operation::Zero { offset, length, .. } => (*offset, *length),
            _ => return false,
        };
        let (start, end) = (offset / BLOCK_BYTES, (offset + length) / BLOCK_BYTES);
        let overlaps = |range: BlockRange| range.start.0 < end && start < range.end().0;
        extents.inline.iter().chain(&extents.direct).any(|extent| overlaps(extent.range()))
            || self.in_flight.iter().flat_map(|batch| &batch.changes).any(|change| overlaps(change.range()))
            || !self.shared.index.is_still_unfetched(start..end, horizon)
    }
}
