//! Removes the fences of processes that have exited, because every migration leaves one (docs/design/ownership.md#forgetting).

use raft_meta::{MetaState, Transaction};
use std::time::Duration;
use xsan_cluster::{Member, mapped};
use xsan_env::process::Process;
use xsan_types::VolumeId;

const FORGET_EVERY: Duration = Duration::from_secs(300);

/// The changes for a volume, or for the names. Only a process that has run beside `own` can be known to have exited.
pub(super) fn changes(view: &MetaState, volume: Option<VolumeId>, own: &Process) -> Transaction {
    // The successor of a mapper inherits its fence, and finds its device by the volume's name.
    let may_have_heir = |volume| view.is_trashed(volume) || mapped::is_in_kernel(view, volume);
    let has_exited = |process: Process| process.is_beside(own) && process.is_running() == Some(false);
    let mut changes = Transaction::default();
    changes.forget_fences(view, volume, |identity| {
        Process::parse(identity).is_some_and(has_exited) && !volume.is_some_and(may_have_heir)
    });
    changes
}

pub(super) async fn run(member: &Member) {
    loop {
        member.env.sleep(FORGET_EVERY).await;
        let Some(own) = i32::try_from(std::process::id()).ok().and_then(Process::with_id) else { return };
        let volumes = Vec::from_iter(member.view().live_volumes().map(|volume| volume.id));
        for volume in volumes.into_iter().map(Some).chain([None]) {
            let due = changes(&member.view(), volume, &own);
            if !due.is_empty() && member.propose(due.into()).await.is_err() {
                tracing::debug!(?volume, "cannot forget the fences of processes that have exited; retrying later");
            }
        }
    }
}
