//! Raises the cluster's feature version when all hosts support a higher one, unless it is held (docs/design/metadata.md#feature-versions).

use raft_meta::format::FEATURE_VERSION;
use std::time::Duration;
use xsan_cluster::Member;
use xsan_cluster::member::supported_version;

/// How often the leader checks which version the hosts support.
const CHECK_EVERY: Duration = Duration::from_secs(60);
/// Consecutive checks before the version is raised. Until then a host can return to the older release.
const CHECKS: usize = 10;

/// While this host leads, raises the version to what all hosts have supported for ten minutes. Repair needs new features
/// when a host is gone and cannot be asked, so this does not wait for their first use.
pub async fn raise_version_when_supported(member: Member) {
    let mut status = member.group.status();
    let mut recent = [None; CHECKS];
    while member.view().version() < FEATURE_VERSION && status.wait_for(|status| status.leads()).await.is_ok() {
        member.env.sleep(CHECK_EVERY).await;
        recent.rotate_right(1);
        recent[0] = supported_version(|version| member.check_all_know(version)).await;
        let Some(version) = recent.into_iter().min().flatten() else { continue };
        let Some(command) = member.view().raise_command(version) else { continue };
        match member.propose(command).await {
            Ok(_) => tracing::info!(version, "raised the cluster's feature version, which rules out a downgrade"),
            Err(error) => tracing::warn!(version, %error, "cannot raise the cluster's feature version; retrying"),
        }
    }
}
