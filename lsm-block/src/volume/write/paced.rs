//! While the cleaner paces writes (docs/design/space.md#pressure), flushes pass them. Snapshots, resizes and the close keep their order,
//! and end the wait.

use super::batch::Queued;
use super::path_selector::PathSelector;
use super::{Backpressure, Writer};
use crate::volume::request::Operation;
use std::collections::VecDeque;

impl Writer {
    /// Whether the backlog has a request that is not guest I/O.
    pub(super) fn has_control_request(&self) -> bool {
        let is_guest_io = |queued: &Queued| {
            matches!(queued.request.operation, Operation::Write { .. } | Operation::Zero { .. } | Operation::Flush)
        };
        !self.backlog.iter().all(is_guest_io)
    }

    /// Starts the waiting flushes. They cover only acknowledged writes, so they need not follow those in the backlog.
    pub fn overtake_paced_writes(&mut self, backpressure: Backpressure) {
        if !backpressure.is_paced || self.closing.is_some() {
            return;
        }
        // Paced writes say nothing about the speed of a path, and bands take less space.
        self.selector = PathSelector::default();
        self.take_requests();
        let is_flush = |queued: &Queued| matches!(queued.request.operation, Operation::Flush);
        if self.has_control_request() || !self.backlog.iter().any(is_flush) {
            return;
        }
        let (flushes, others): (VecDeque<Queued>, _) =
            std::mem::take(&mut self.backlog).into_iter().partition(is_flush);
        self.backlog = others;
        for flush in flushes {
            self.begin_flush(flush.request.done);
        }
    }
}
