//! Metadata that has gone back in time (docs/design/history.md).

use super::Seen;
use raft_meta::NodeState;
use std::collections::BTreeSet;
use xsan_api::text::names;
use xsan_api::{HealthCode, ObjectKind, Problem};
use xsan_cluster::maps::node_name;

const RECOVER: &str = "stop the guests, stop the daemon on every host (`systemctl stop xsan`), and run `xsan cluster recover \
     --dry-run`; see docs/recover/restored-host.md";

/// The only problem that a halted host reports, because it cannot check anything else.
pub(super) fn divergence(seen: &Seen<'_>) -> Option<Problem> {
    seen.reports().find(|(_, report)| report.has_diverged)?;
    let message = "the metadata has two different histories, probably because a host was restored from an image or a backup. \
         This host has stopped all I/O, so that neither history overwrites the other";
    let problem =
        HealthCode::METADATA_DIVERGED.problem("metadata", message, format!("do not wipe any disk; {RECOVER}"));
    let problem = problem.about(ObjectKind::Pool, seen.pools.iter().map(|pool| &pool.name));
    Some(problem.about(ObjectKind::Volume, seen.volumes.iter().map(|volume| &volume.name)))
}

/// Reports a majority of voters that lacks committed entries, and corrects the advice for the missing quorum.
pub(super) fn add_rollback(seen: &Seen<'_>, problems: &mut Vec<Problem>) {
    let voters = &seen.survival.quorum.voters;
    let nodes = || seen.facts.nodes.iter().filter(|node| voters.contains(&node.id));
    let behind = nodes().filter(|node| node.reported().is_some_and(|report| report.lacks_committed));
    let behind: Vec<String> = behind.map(|node| node_name(seen.view, node.id)).collect();
    if seen.facts.metadata_answers || behind.len() * 2 <= voters.len() {
        return;
    }
    let message = format!(
        "the metadata on {} lacks changes that a data disk or another host has, probably because a host was restored from an \
         image or a backup. No leader is elected, so that no outdated data is served",
        behind.join(", ")
    );
    let silent =
        Vec::from_iter(nodes().filter(|node| node.reported().is_none()).map(|node| node_name(seen.view, node.id)));
    let advice = match silent.is_empty() {
        true => RECOVER.to_owned(),
        false => format!("start {}; if that is impossible, {RECOVER}", silent.join(", ")),
    };
    for symptom in problems.iter_mut().filter(|problem| problem.code == HealthCode::METADATA_SILENT) {
        "the metadata has no leader (METADATA_ROLLED_BACK); this report may be out of date"
            .clone_into(&mut symptom.message);
        symptom.advise(&advice);
    }
    let problem = HealthCode::METADATA_ROLLED_BACK.problem("metadata", message, advice);
    problems.push(problem.about(ObjectKind::Node, &behind));
}

/// Warns before guests wait for kept garbage. Corrects the advice for full pools, where deleting would not help.
pub(super) fn add_unconfirmed(seen: &Seen<'_>, problems: &mut Vec<Problem>) {
    let view = seen.view;
    let is_short = seen.filling.iter().any(|pool| pool.is_full || pool.is_nearly_full());
    let unmet = seen.facts.reports().flat_map(|report| &report.unmet).filter_map(|node| view.node(*node));
    // A host that is up usually responds within a second.
    let unmet = unmet.filter(|node| is_short || node.state == NodeState::Down);
    let unmet = Vec::from_iter(BTreeSet::from_iter(unmet.map(|node| node.name.as_str())));
    // Without a quorum, the next lapse would end a confirmation.
    if unmet.is_empty() || !seen.facts.metadata_answers {
        return;
    }
    let nodes = names(&unmet);
    let message = format!(
        "the metadata quorum has formed again without {nodes}, after a reboot or a jump of a host's clock. If a host was restored \
         from an image, {nodes} may have newer metadata, so no data from before that time is freed. All writes wait if the \
         disks fill up"
    );
    let advice = format!(
        "bring {nodes} back. If no host was restored from an image, a snapshot or a backup, you can run `xsan cluster \
         confirm-history` instead"
    );
    let is_in_full_pool = |volume: &str| {
        let pool = seen.volumes.iter().find(|it| it.name == volume).map(|it| it.pool.as_str());
        seen.filling.iter().any(|filling| filling.is_full && Some(filling.pool) == pool)
    };
    let lacks_space = |problem: &&mut Problem| match problem.code {
        HealthCode::NEARFULL
        | HealthCode::POOL_FULL
        | HealthCode::DEVICE_FULL
        | HealthCode::WRITES_UNPROTECTED
        | HealthCode::WRITES_WAIT_FOR_REDUNDANCY => true,
        HealthCode::VOLUME_WAITS => is_in_full_pool(&problem.subject),
        _ => false,
    };
    for problem in problems.iter_mut().filter(lacks_space) {
        problem.advise(format!("deleting frees no space now (HISTORY_UNCONFIRMED): {advice}"));
    }
    let problem = HealthCode::HISTORY_UNCONFIRMED.problem("metadata", message, advice);
    problems.push(problem.about(ObjectKind::Node, unmet));
}
