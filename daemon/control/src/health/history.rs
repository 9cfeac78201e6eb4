//! Metadata that has gone back in time (docs/design/history.md).

use super::Seen;
use std::collections::BTreeSet;
use xsan_api::{ObjectKind, Problem};
use xsan_cluster::maps::node_name;

const RECOVER: &str = "stop the guests, stop the daemon on every host (`systemctl stop xsan`), and run `xsan cluster recover \
     --dry-run`; see docs/recover/restored-host.md";

/// The only problem that a halted host reports, because it cannot check anything else.
pub(super) fn divergence(seen: &Seen<'_>) -> Option<Problem> {
    seen.facts.nodes.iter().filter_map(|node| node.told()).find(|report| report.has_diverged)?;
    let message = "the metadata has two different histories, probably because a host was restored from an image or a backup. \
         This host has stopped all I/O, so that neither history overwrites the other";
    let problem = Problem::new(
        "METADATA_DIVERGED",
        "error",
        "metadata",
        message.to_owned(),
        format!("do not wipe any disk; {RECOVER}"),
    );
    let problem = problem.about(ObjectKind::Pool, seen.pools.iter().map(|pool| &pool.name));
    Some(problem.about(ObjectKind::Volume, seen.volumes.iter().map(|volume| &volume.name)))
}

/// Reports a majority of voters that lacks committed entries, and corrects the advice for the missing quorum.
pub(super) fn add_rollback(seen: &Seen<'_>, problems: &mut Vec<Problem>) {
    let voters = &seen.survival.quorum.voters;
    let nodes = || seen.facts.nodes.iter().filter(|node| voters.contains(&node.id));
    let behind = nodes().filter(|node| node.told().is_some_and(|report| report.lacks_committed));
    let behind: Vec<String> = behind.map(|node| node_name(&seen.facts.view, node.id)).collect();
    if seen.metadata_answers || behind.len() * 2 <= voters.len() {
        return;
    }
    let message = format!(
        "the metadata on {} lacks changes that a data disk or another host has, probably because a host was restored from an \
         image or a backup. No leader is elected, so that no outdated data is served",
        behind.join(", ")
    );
    let silent =
        Vec::from_iter(nodes().filter(|node| node.told().is_none()).map(|node| node_name(&seen.facts.view, node.id)));
    let advice = match silent.is_empty() {
        true => RECOVER.to_owned(),
        false => format!("start {}; if that is impossible, {RECOVER}", silent.join(", ")),
    };
    for symptom in problems.iter_mut().filter(|problem| problem.code == "METADATA_SILENT") {
        "the metadata has no leader (METADATA_ROLLED_BACK); this report may be out of date"
            .clone_into(&mut symptom.message);
        symptom.advice.clone_from(&advice);
    }
    problems.push(
        Problem::new("METADATA_ROLLED_BACK", "error", "metadata", message, advice).about(ObjectKind::Node, &behind),
    );
}

/// Explains why space is not freed while a node is down.
pub(super) fn add_kept_garbage(seen: &Seen<'_>, problems: &mut [Problem]) {
    let unmet = seen.facts.nodes.iter().filter_map(|node| node.told()).flat_map(|report| &report.unmet);
    let unmet: BTreeSet<String> = unmet.map(|node| node_name(&seen.facts.view, *node)).collect();
    for down in problems.iter_mut().filter(|problem| problem.code == "NODE_DOWN" && unmet.contains(&problem.subject)) {
        down.message.push_str(
            "; a host has started without it, so it may have newer metadata, and deleted data is freed only where space is short",
        );
    }
}
