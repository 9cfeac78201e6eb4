//! While this process leads, starts the attempts that are due and deletes the snapshots that no schedule needs.

use raft_meta::format::BACKUP_SCHEDULES_SINCE;
use raft_meta::{Command, Consensus};
use std::time::Duration;
use xsan_cluster::Member;
use xsan_control::backups::snapshots::Orphans;
use xsan_control::backups::{Step, next_step};

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The next command, or how long to wait for a change of the metadata.
fn decide(member: &Member, orphans: &mut Orphans) -> Result<Command, Option<Duration>> {
    let (view, time) = (member.view(), member.time());
    if !member.leads() || view.version() < BACKUP_SCHEDULES_SINCE {
        return Err(None);
    }
    match next_step(&view, time.millis, member.own().is_none()) {
        Step::Propose(command) => Ok(command.into()),
        Step::Wait(wait) => orphans.next(&view, time.confirmed_millis).ok_or(wait),
    }
}

/// Runs until it is aborted or the metadata shuts down.
pub(crate) async fn run(member: Member) {
    let (mut status, mut applied) = (member.group.status(), member.group.subscribe());
    let mut orphans = Orphans::default();
    loop {
        status.borrow_and_update();
        applied.borrow_and_update();
        let wait = match decide(&member, &mut orphans) {
            Ok(command) => {
                if let Err(error) = member.propose(command).await {
                    tracing::info!(%error, "cannot advance a backup schedule; will retry");
                    member.env.sleep(RETRY_AFTER).await;
                }
                continue;
            }
            Err(wait) => wait,
        };
        let changed = async {
            tokio::select! {
                biased;
                changed = status.changed() => changed,
                changed = applied.changed() => changed,
            }
        };
        let changed = match wait {
            Some(wait) => member.env.timeout(wait, changed).await,
            None => Some(changed.await),
        };
        if changed.is_some_and(|changed| changed.is_err()) {
            return;
        }
    }
}
