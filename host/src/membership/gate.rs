//! What older hosts do not know waits until they are upgraded (RFC 0011). A replica of the metadata stops at a command that
//! it does not know.

use crate::error::ClusterError;
use crate::host::Host;
use raft_meta::format::{BANDS_SINCE, REDIRECT_SINCE, RETURNS_SINCE, SAFEGUARDS_SINCE, TURN_BACK_SINCE};
use raft_meta::{Command, MetaState, NodeState, SafeguardCommand};
use std::sync::Arc;
use std::time::Duration;

/// How often a leader looks whether all hosts know what is used unasked.
const ASK_EVERY: Duration = Duration::from_secs(60);
/// So often in a row, before it is used unasked: until then a host can go back to the older release.
const ASKED_MIN: u32 = 10;

/// Has the commands that heal the cluster used once while all hosts are there. When they are needed a host is gone, and
/// whether it knows them can be asked no more. Bands are allowed in the same way.
pub async fn open_early(host: Arc<Host>) {
    let redirect = |view: &MetaState| view.pools.keys().next().map(|&pool| Command::RedirectMove { pool });
    let turn_back = |view: &MetaState| view.pools.keys().next().map(|&pool| Command::TurnBack { pool });
    futures::join!(
        open(&host, REDIRECT_SINCE, redirect),
        open(&host, BANDS_SINCE, |_| Some(Command::AllowBands)),
        open(&host, RETURNS_SINCE, |_| Some(Command::RememberPositions)),
        open(&host, TURN_BACK_SINCE, turn_back),
        open(&host, SAFEGUARDS_SINCE, |_| Some(Command::Safeguard(SafeguardCommand::Enable))),
    );
}

/// Proposes a command of `version` when all hosts have known that for a while.
async fn open(host: &Host, version: u16, command: fn(&MetaState) -> Option<Command>) {
    let mut status = host.group().status();
    let mut asked = 0;
    while host.view().version() < version {
        if status.wait_for(|status| status.leads()).await.is_err() {
            return;
        }
        host.env().sleep(ASK_EVERY).await;
        asked = if host.check_all_know(version).await.is_ok() { asked + 1 } else { 0 };
        if let Some(command) = command(&host.view()).filter(|_| asked >= ASKED_MIN) {
            let used = host.propose(command).await;
            tracing::info!(
                version,
                ?used,
                "all hosts support this metadata version; enabling it, which rules out a downgrade"
            );
        }
    }
}

impl Host {
    /// Looks whether all hosts know a version of the metadata. A host that does not answer may not.
    ///
    /// # Errors
    /// Which hosts are older, or silent; no majority answers.
    pub async fn check_all_know(&self, version: u16) -> Result<(), ClusterError> {
        if version <= self.view().version() {
            // All knew it when that was proposed, and older hosts are not let in since.
            return Ok(());
        }
        let view = self.newest_view().await?;
        let others = view.nodes.values().filter(|node| node.state != NodeState::Removed && node.id != self.node_id());
        let asked = others.map(|node| async { (node.name.to_string(), self.report_of(node.id).await) });
        let (mut older, mut silent) = (Vec::new(), Vec::new());
        for (name, report) in futures::future::join_all(asked).await {
            match report {
                Some(report) if report.metadata_version >= version => {}
                Some(_) => older.push(name),
                None => silent.push(name),
            }
        }
        match (older.is_empty(), silent.is_empty()) {
            (false, _) => Err(ClusterError::OlderHosts(older.join(", "))),
            (true, false) => Err(ClusterError::SilentHosts(silent.join(", "))),
            (true, true) => Ok(()),
        }
    }
}
