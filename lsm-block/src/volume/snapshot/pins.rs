//! Requests to pin and unpin checkpoints (P7). A checkpoint is pinned after it is registered and before the next one is built.

use crate::error::VolumeError;
use crate::volume::context::Context;
use crate::volume::register::{Purpose, RegisterClient};
use crate::volume::request::Done;
use std::collections::VecDeque;
use tokio::sync::oneshot;
use xsan_types::{CheckpointRef, RegisterChange};

/// A request for a snapshot. `pinned` receives its checkpoint.
pub struct PinRequest {
    pub pinned: oneshot::Sender<CheckpointRef>,
    pub done: Done,
}

#[derive(Default)]
pub struct Pins {
    /// Requests since the last cut of the log.
    waiting: Vec<PinRequest>,
    /// Earlier requests, which get the checkpoint in progress.
    next: Vec<PinRequest>,
    /// Pins to release, by the segment numbers of their roots.
    releases: VecDeque<(Vec<u64>, Done)>,
}

impl Pins {
    pub fn enqueue(&mut self, request: PinRequest) {
        self.waiting.push(request);
    }

    pub fn wants_checkpoint(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether the checkpoint in progress will be pinned.
    pub fn has_next(&self) -> bool {
        !self.next.is_empty()
    }

    /// The log is cut, so the next checkpoint holds every write that was acknowledged before the waiting requests.
    pub fn cut(&mut self) {
        self.next.append(&mut self.waiting);
    }

    /// Answers the requests for the checkpoint in progress.
    pub fn finish(&mut self, result: Result<CheckpointRef, VolumeError>) {
        for PinRequest { pinned, done } in self.next.drain(..) {
            done.send(result.clone().map(|checkpoint| _ = pinned.send(checkpoint)));
        }
    }

    pub fn unpin(&mut self, roots: Vec<u64>, done: Done) {
        self.releases.push_back((roots, done));
    }

    /// Registers the next release, if there is one.
    pub fn write_register(&mut self, cx: &Context, register: &mut RegisterClient) {
        if let Some((roots, done)) = self.releases.pop_front() {
            register.write(cx, RegisterChange::Unpin(roots), Purpose::Unpin(done));
        }
    }

    pub fn take_waiters(&mut self) -> impl Iterator<Item = Done> {
        let requests = self.waiting.drain(..).chain(self.next.drain(..)).map(|request| request.done);
        requests.chain(self.releases.drain(..).map(|(_, done)| done))
    }
}
