//! Requests that a [`Volume`](super::Volume) handle sends to the owner task.

use super::snapshot::barrier::BarrierChannels;
use crate::error::VolumeError;
use crate::index::Upkeep;
use tokio::sync::oneshot;
use xsan_env::{Buf, Moment};
use xsan_types::{CheckpointRef, Version};

/// Completes a request.
pub(super) struct Done {
    outcome: oneshot::Sender<Result<(), VolumeError>>,
    /// When the caller began to wait.
    pub since: Moment,
    /// The request is a change that waits only for stable media.
    pub is_change: bool,
    /// The request is a fill, whose blocks were unfetched under this horizon. That also applies to what is left of it after a split.
    pub fills_under: Option<Version>,
}

impl Done {
    pub(super) fn new(since: Moment) -> (Self, oneshot::Receiver<Result<(), VolumeError>>) {
        let (outcome, answer) = oneshot::channel();
        (Self { outcome, since, is_change: false, fills_under: None }, answer)
    }

    /// Sends the outcome, if the caller still waits.
    pub(super) fn send(self, outcome: Result<(), VolumeError>) {
        let _ = self.outcome.send(outcome);
    }
}

/// What a request asks for. The write path executes the first three, and passes the others to the owner between batches.
pub(super) enum Operation {
    Write { offset: u64, data: Buf, fua: bool },
    Zero { offset: u64, length: u64, fua: bool },
    Flush,
    Seal,
    ReviewSet,
    Resize { size: u64, only_grows: bool },
    Checkpoint(Upkeep),
    Pin(oneshot::Sender<CheckpointRef>),
    Hold(BarrierChannels, oneshot::Sender<CheckpointRef>),
    Unpin(Vec<u64>),
    Flatten(bool),
    Close,
}

pub(super) struct Request {
    pub operation: Operation,
    pub done: Done,
}
