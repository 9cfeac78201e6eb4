//! The progress of an upgrade (docs/design/metadata.md#holding-the-feature-version).

use raft_meta::MetaState;
use raft_meta::format::FEATURE_VERSION;
use xsan_api::{HealthCode, NodeRelease, Problem, UpgradeStatus};
use xsan_cluster::maps::node_name;
use xsan_cluster::report::Facts;
use xsan_cluster::upgrade::{is_held, oldest_release, pending_version};

/// The feature version, and the release of each node.
pub fn status(facts: &Facts) -> UpgradeStatus {
    let view = &facts.view;
    let nodes = facts.nodes.iter().map(|node| {
        let report = node.reported();
        let supported = report.map(|report| report.metadata_version);
        let version = report.and_then(|report| report.version.clone());
        NodeRelease { name: node_name(view, node.id), version, supported_feature_version: supported }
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
        HealthCode::UPGRADE_HELD.problem("upgrade", message, advice)
    })
}

/// The reason and the advice for a node that is down because its release does not support the feature version.
pub(crate) fn why_down(facts: &Facts, node: u32) -> Option<(String, Option<String>)> {
    let report = facts.nodes.iter().find(|it| it.id.0 == node)?.while_down.as_ref()?;
    let version = facts.view.version();
    // Zero means that it names no version.
    (1..version).contains(&report.metadata_version).then(|| {
        let advice =
            format!("install release {} or later on its host, and restart the daemon", oldest_release(version));
        (format!("it responds, but its release does not support feature version {version}"), Some(advice))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::survival::tests::Cluster;
    use raft_meta::Command;
    use xsan_cluster::report::NodeReport;

    #[test]
    fn a_host_that_returns_with_an_older_release_is_told_to_upgrade() {
        let mut cluster = Cluster::new(3, "2+1");
        cluster.state.apply(&Command::RaiseVersion { version: FEATURE_VERSION }).expect("raised");
        let mut facts = cluster.facts();
        for (metadata_version, is_informed) in [(FEATURE_VERSION - 1, true), (FEATURE_VERSION, false)] {
            facts.nodes[2].while_down = Some(NodeReport { metadata_version, ..NodeReport::default() });
            assert_eq!(why_down(&facts, 3).is_some(), is_informed);
        }
    }
}
