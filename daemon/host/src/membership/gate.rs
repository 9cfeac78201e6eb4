//! Raises the cluster's feature version (docs/design/metadata.md#feature-versions): at once to the lowest one that this release
//! serves, and to a higher one when all hosts support it, unless it is held.

use raft_meta::format::{FEATURE_VERSION, FEATURE_VERSION_MIN};
use raft_meta::{Command, Consensus, MetaState};
use std::time::Duration;
use xsan_cluster::connectivity::links::Links;
use xsan_cluster::upgrade::oldest_release;
use xsan_cluster::{ClusterError, Member, refused};
use xsan_types::{ErrorKind, NodeId};

/// How often the leader checks which version the hosts support.
const CHECK_EVERY: Duration = Duration::from_secs(60);
/// Consecutive checks before the version is raised. Until then a host can return to the older release.
const CHECKS: usize = 10;
/// How long another host may take to name its release, and an empty replica to receive the metadata.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Fails if the feature version is too low for this release, and a host runs an older one, which the raise would surprise.
pub(crate) async fn refuse_older_hosts(links: &Links, view: &MetaState, own: NodeId) -> Result<(), ClusterError> {
    let version = view.version();
    if version >= FEATURE_VERSION_MIN {
        return Ok(());
    }
    let others = view.hosts.nodes.keys().filter(|node| **node != own).filter_map(|node| view.node(*node));
    let asked =
        others.map(|node| async { links.runs_older_release(node.id, ANSWER_WITHIN).await.then(|| node.name.as_str()) });
    let older: Vec<_> = futures::future::join_all(asked).await.into_iter().flatten().collect();
    if older.is_empty() {
        return Ok(());
    }
    let previous = oldest_release(FEATURE_VERSION_MIN);
    Err(refused(
        ErrorKind::Invalid,
        format!(
            "a rolling upgrade needs feature version {FEATURE_VERSION_MIN}, but the cluster has {version}, and these hosts run an \
             older release: {}",
            older.join(", ")
        ),
        format!(
            "run release {previous} on all hosts, including this one, then run `xsan cluster upgrade finalize`, and upgrade again; \
             or stop all hosts, and upgrade them together"
        ),
    ))
}

/// Returns when the cluster has [`FEATURE_VERSION_MIN`] (docs/design/metadata.md#older-clusters). Nothing may be served before.
pub(crate) async fn reach_minimum(member: &Member, links: &Links, own: NodeId) -> Result<(), ClusterError> {
    let (env, mut applied) = (&member.env, member.group.subscribe());
    let (began, mut is_logged) = (env.now(), false);
    while member.view().version() < FEATURE_VERSION_MIN {
        member.check_not_halted()?;
        if env.now().since(began) >= ANSWER_WITHIN {
            // A replica without any metadata has nothing to serve, and its daemon must be able to say why.
            if member.view().nodes.is_empty() {
                break;
            }
            if !std::mem::replace(&mut is_logged, true) {
                tracing::warn!(
                    "waiting for a quorum of upgraded hosts, to raise the feature version; start the other hosts"
                );
            }
        }
        // A stale view would refuse a cluster that has the version by now.
        if let Some(Ok(view)) = env.timeout(ANSWER_WITHIN, member.newest_view()).await {
            refuse_older_hosts(links, &view, own).await?;
            // Only the leader, because a slow host of an older release could lead unseen.
            if view.version() < FEATURE_VERSION_MIN && member.leads() {
                let raised = member.group.propose(Command::RaiseVersion { version: FEATURE_VERSION_MIN }).await;
                tracing::info!(from = view.version(), to = FEATURE_VERSION_MIN, ?raised, "raising the feature version");
            }
        }
        applied.borrow_and_update();
        if member.view().version() < FEATURE_VERSION_MIN {
            env.timeout(RETRY_AFTER, applied.changed()).await;
        }
    }
    Ok(())
}

/// While this host leads, raises the version when all hosts have supported that of this release for ten minutes. Repair needs new
/// features when a host is gone and cannot be asked, so this does not wait for their first use.
pub async fn raise_version_when_supported(member: Member) {
    let (mut status, mut checks) = (member.group.status(), 0);
    while member.view().version() < FEATURE_VERSION && status.wait_for(|status| status.leads()).await.is_ok() {
        member.env.sleep(CHECK_EVERY).await;
        checks = if member.check_all_know(FEATURE_VERSION).await.is_ok() { checks + 1 } else { 0 };
        let Some(command) = member.view().raise_command(FEATURE_VERSION).filter(|_| checks >= CHECKS) else { continue };
        match member.propose(command).await {
            Ok(_) => tracing::info!(
                version = FEATURE_VERSION,
                "raised the cluster's feature version, which rules out a downgrade"
            ),
            Err(error) => tracing::warn!(%error, "cannot raise the cluster's feature version; retrying"),
        }
    }
}
