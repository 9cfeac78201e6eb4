//! The progress of an upgrade (RFC 0071).

use raft_meta::MetaState;
use raft_meta::format::{FEATURE_VERSION, SNAPSHOT_VERSION_UNTOLD};
use xsan_api::{NodeRelease, Problem, UpgradeStatus};
use xsan_cluster::maps::node_name;
use xsan_cluster::report::Facts;
use xsan_cluster::upgrade::{is_held, oldest_release, pending_version};

/// The feature version, and the release of each node.
#[must_use]
pub fn status(facts: &Facts) -> UpgradeStatus {
    let view = &facts.view;
    let nodes = facts.nodes.iter().map(|node| {
        let report = node.told();
        let supported = report.map(|report| report.metadata_version.max(SNAPSHOT_VERSION_UNTOLD));
        NodeRelease::new(node_name(view, node.id), report.and_then(|report| report.version.clone()), supported)
    });
    // The log may already contain a command of a pending version.
    let pending = pending_version(view);
    let oldest = oldest_release(pending.unwrap_or(view.version())).to_owned();
    let mut status = UpgradeStatus::new(view.version(), oldest, is_held(view), nodes.collect());
    if pending.is_some() {
        "raising".clone_into(&mut status.state);
    }
    status
}

/// A hold is only `info`, because the upgrade of each host waits for a healthy cluster.
pub(crate) fn problem(view: &MetaState) -> Option<Problem> {
    is_held(view).then(|| {
        let effect = match view.version() < FEATURE_VERSION {
            true => ", so newer features are disabled",
            false => " for the next upgrade",
        };
        let message = format!("feature version {} is held{effect}", view.version());
        let advice =
            "when all hosts are upgraded and you no longer need to downgrade, run `xsan cluster upgrade finalize`";
        Problem::new("UPGRADE_HELD", "info", "upgrade", message, advice)
    })
}
