//! The write barrier for a consistent snapshot of several volumes (docs/design/index.md#snapshots).
//! The caller holds all volumes, cuts all logs, and resumes them. If a write was sent after another one was acknowledged, no snapshot has
//! the later write without the earlier one.

use super::pins::PinRequest;
use crate::error::VolumeError;
use crate::volume::Outcome;
use crate::volume::context::{Context, Event};
use std::time::Duration;
use tokio::sync::oneshot;
use xsan_types::CheckpointRef;

/// How long a volume waits for the others at each step. Its guests wait too.
const HELD_MAX: Duration = Duration::from_secs(1);

/// The owner's ends of the channels of a [`Hold`].
pub struct BarrierChannels {
    held: oneshot::Sender<()>,
    cut: oneshot::Receiver<()>,
    reply: CutReply,
}

/// The channels that are used after the cut.
pub struct CutReply {
    is_cut: oneshot::Sender<()>,
    resume: oneshot::Receiver<()>,
}

impl CutReply {
    /// Reports that the log is cut, and waits until the caller resumes the volume.
    pub fn send(self, cx: &Context) {
        let _ = self.is_cut.send(());
        let env = cx.shared.env.clone();
        cx.push(async move {
            let _ = env.timeout(HELD_MAX, self.resume).await;
            Event::Barrier(BarrierEvent::Resume)
        });
    }
}

/// The caller's side of the barrier of one volume. The volume resumes when this is dropped.
pub struct Hold {
    held: Option<oneshot::Receiver<()>>,
    cut: Option<oneshot::Sender<()>>,
    is_cut: Option<oneshot::Receiver<()>>,
    resume: Option<oneshot::Sender<()>>,
    /// Completes when the checkpoint is pinned.
    pub pinned: Outcome<CheckpointRef>,
}

impl Hold {
    pub(in crate::volume) fn new(submit: impl FnOnce(BarrierChannels) -> Outcome<CheckpointRef>) -> Self {
        let ((held, on_held), (cut, on_cut)) = (oneshot::channel(), oneshot::channel());
        let ((is_cut, on_is_cut), (resume, on_resume)) = (oneshot::channel(), oneshot::channel());
        let pinned = submit(BarrierChannels { held, cut: on_cut, reply: CutReply { is_cut, resume: on_resume } });
        Self { held: Some(on_held), cut: Some(cut), is_cut: Some(on_is_cut), resume: Some(resume), pinned }
    }

    /// Completes when no write is in flight and none can begin. Returns `false` if the volume is not held.
    pub async fn held(&mut self) -> bool {
        receive(&mut self.held).await
    }

    /// Cuts the log. Returns `false` if the volume had to resume first.
    pub async fn cut(&mut self) -> bool {
        signal(&mut self.cut) && receive(&mut self.is_cut).await
    }

    /// Resumes writes.
    pub fn go_on(&mut self) {
        signal(&mut self.resume);
    }
}

async fn receive(from: &mut Option<oneshot::Receiver<()>>) -> bool {
    let Some(from) = from.take() else { return false };
    from.await.is_ok()
}

fn signal(to: &mut Option<oneshot::Sender<()>>) -> bool {
    to.take().is_some_and(|to| to.send(()).is_ok())
}

pub enum BarrierEvent {
    /// All volumes are held.
    Cut(PinRequest, CutReply),
    /// This volume was held for too long, or the caller is gone.
    Cancel(PinRequest),
    Resume,
}

/// The owner's side of the barrier.
#[derive(Default)]
pub struct Barrier(Stage);

#[derive(Default)]
enum Stage {
    #[default]
    Open,
    /// The checkpoint in progress must end first.
    Waiting(BarrierChannels, PinRequest),
    /// No write begins, and those in flight complete.
    Draining(BarrierChannels, PinRequest),
    Held,
    /// The log is cut. Those of the other volumes may not be yet.
    Cut,
}

impl Barrier {
    pub fn holds_writes(&self) -> bool {
        matches!(self.0, Stage::Draining(..) | Stage::Held | Stage::Cut)
    }

    /// Whether the next checkpoint is reserved for the snapshot.
    pub fn holds_checkpoints(&self) -> bool {
        matches!(self.0, Stage::Waiting(..) | Stage::Draining(..) | Stage::Held)
    }

    pub fn enter(&mut self, channels: BarrierChannels, request: PinRequest) {
        match self.0 {
            Stage::Open => self.0 = Stage::Waiting(channels, request),
            // Another caller holds the volume.
            _ => request.done.send(Err(VolumeError::TimedOut)),
        }
    }

    /// `is_drained`: no write is in flight.
    pub fn advance(&mut self, cx: &Context, is_checkpoint_idle: bool, is_drained: bool) {
        self.0 = match std::mem::take(&mut self.0) {
            // The caller is gone, and a write that waits for space may need a checkpoint.
            Stage::Waiting(channels, _) | Stage::Draining(channels, _) if channels.held.is_closed() => Stage::Open,
            Stage::Waiting(channels, request) if is_checkpoint_idle => Stage::Draining(channels, request),
            same => same,
        };
        if is_drained
            && matches!(self.0, Stage::Draining(..))
            && let Stage::Draining(BarrierChannels { held, cut, reply }, request) = std::mem::take(&mut self.0)
            && held.send(()).is_ok()
        {
            self.0 = Stage::Held;
            let env = cx.shared.env.clone();
            cx.push(async move {
                Event::Barrier(match env.timeout(HELD_MAX, cut).await {
                    Some(Ok(())) => BarrierEvent::Cut(request, reply),
                    _ => BarrierEvent::Cancel(request),
                })
            });
        }
    }

    /// If this returns a request, the owner must cut the log for it and then send the reply.
    pub fn handle(&mut self, event: BarrierEvent) -> Option<(PinRequest, CutReply)> {
        match event {
            BarrierEvent::Cut(request, reply) => {
                self.0 = Stage::Cut;
                return Some((request, reply));
            }
            BarrierEvent::Cancel(request) => request.done.send(Err(VolumeError::TimedOut)),
            BarrierEvent::Resume => {}
        }
        self.0 = Stage::Open;
        None
    }
}
