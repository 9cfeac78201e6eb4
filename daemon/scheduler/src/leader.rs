//! While this process leads, starts the attempts and verifications that are due and deletes the snapshots that no schedule needs.

use raft_meta::Consensus;
use std::time::Duration;
use xsan_cluster::{ClusterError, Member};
use xsan_control::backups::snapshots::Orphans;
use xsan_control::backups::{Step, next_step};

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Proposes the next command, if there is one. Returns how long to wait for a change of the metadata.
async fn advance(member: &Member, orphans: &mut Orphans) -> Result<Option<Duration>, ClusterError> {
    while member.leads() {
        let time = member.recorded_time().await?;
        let view = member.view();
        let command = match next_step(&view, time.millis, member.own().is_none()) {
            Step::Propose(command) => command,
            Step::Wait(wait) => match orphans.next(&view, time.confirmed_millis) {
                Some(command) => command,
                None => return Ok(wait),
            },
        };
        member.propose(command).await?;
    }
    Ok(None)
}

/// Runs until it is aborted or the metadata shuts down.
pub(crate) async fn run(member: Member) {
    let (mut status, mut applied) = (member.group.status(), member.group.subscribe());
    let mut orphans = Orphans::default();
    loop {
        status.borrow_and_update();
        applied.borrow_and_update();
        let wait = match advance(&member, &mut orphans).await {
            Ok(wait) => wait,
            Err(error) => {
                tracing::info!(%error, "cannot advance a backup schedule; will retry");
                member.env.sleep(RETRY_AFTER).await;
                continue;
            }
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
