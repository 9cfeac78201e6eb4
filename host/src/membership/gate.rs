//! What older hosts do not know waits until they are upgraded (RFC 0011). A replica of the metadata stops at a command that
//! it does not know.

#[doc(hidden)]
pub use crate::compat::serving::open_early;
use raft_meta::format::{BANDS_SINCE, REDIRECT_SINCE, RETURNS_SINCE, SAFEGUARDS_SINCE, TURN_BACK_SINCE};
use raft_meta::{Command, MetaState, SafeguardCommand};
use std::time::Duration;
use xsan_cluster::Member;

/// How often a leader looks whether all hosts know what is used unasked.
const ASK_EVERY: Duration = Duration::from_secs(60);
/// So often in a row, before it is used unasked: until then a host can go back to the older release.
const ASKED_MIN: u32 = 10;

/// Has the commands that heal the cluster used once while all hosts are there. When they are needed a host is gone, and
/// whether it knows them can be asked no more. Bands are allowed in the same way.
pub async fn raise_version_when_supported(member: Member) {
    let redirect = |view: &MetaState| view.pools.keys().next().map(|&pool| Command::RedirectMove { pool });
    let turn_back = |view: &MetaState| view.pools.keys().next().map(|&pool| Command::TurnBack { pool });
    futures::join!(
        open(&member, REDIRECT_SINCE, redirect),
        open(&member, BANDS_SINCE, |_| Some(Command::AllowBands)),
        open(&member, RETURNS_SINCE, |_| Some(Command::RememberPositions)),
        open(&member, TURN_BACK_SINCE, turn_back),
        open(&member, SAFEGUARDS_SINCE, |_| Some(Command::Safeguard(SafeguardCommand::Enable))),
    );
}

/// Proposes a command of `version` when all hosts have known that for a while.
async fn open(member: &Member, version: u16, command: fn(&MetaState) -> Option<Command>) {
    let mut status = member.group.status();
    let mut asked = 0;
    while member.view().version() < version {
        if status.wait_for(|status| status.leads()).await.is_err() {
            return;
        }
        member.env.sleep(ASK_EVERY).await;
        asked = if member.check_all_know(version).await.is_ok() { asked + 1 } else { 0 };
        if let Some(command) = command(&member.view()).filter(|_| asked >= ASKED_MIN) {
            let used = member.propose(command).await;
            tracing::info!(
                version,
                ?used,
                "all hosts support this metadata version; enabling it, which rules out a downgrade"
            );
        }
    }
}
