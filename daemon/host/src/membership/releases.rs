//! Keeps a host down whose release does not support the feature version (docs/design/metadata.md#feature-versions).
//! Such a host ignores a snapshot that it cannot decode, and keeps running with stale metadata.

use crate::leader::{Leader, Release};
use raft_meta::MetaState;
use raft_meta::format::RECORDS_SINCE;
use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, PoisonError};
use xsan_cluster::maps::answers;
use xsan_types::NodeId;

fn known(process: &dyn Leader) -> MutexGuard<'_, BTreeMap<NodeId, Release>> {
    process.memory().releases.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The version in the report of a process. It is fetched once, in the background, so that failure detection does not wait.
fn reported(process: &Arc<dyn Leader>, node: NodeId, instance: u64) -> Option<u16> {
    let entry = known(&**process).get(&node).copied();
    if let Some((_, version)) = entry.filter(|(of, _)| *of == instance) {
        return version;
    }
    known(&**process).insert(node, (instance, None));
    let leader = Arc::clone(process);
    drop(process.env().spawn("release of a node", async move {
        let report = leader.node_report(node).await;
        let mut entries = known(&*leader);
        if entries.get(&node) == Some(&(instance, None)) {
            // After a failure, the next heartbeat asks again.
            entries.remove(&node);
            entries.extend(report.map(|report| (node, (instance, Some(report.metadata_version)))));
        }
    }));
    None
}

/// While its version is unknown, a node keeps its state.
fn counts(supported: Option<u16>, version: u16, is_online: bool) -> bool {
    supported.map_or(is_online, |supported| supported >= version)
}

/// Whether a heartbeat of the process `instance` counts. `named` is the feature version in the heartbeat.
pub(super) fn admits(
    process: &Arc<dyn Leader>,
    view: &MetaState,
    node: NodeId,
    instance: u64,
    named: Option<u16>,
) -> bool {
    // Up to this version, it rises only when all hosts support it.
    view.version() <= RECORDS_SINCE || {
        let is_online = view.node(node).is_some_and(|node| answers(node.state));
        counts(named.or_else(|| reported(process, node, instance)), view.version(), is_online)
    }
}

#[cfg(test)]
mod tests {
    use super::counts;

    #[test]
    fn a_node_is_marked_down_only_if_it_is_known_to_be_older_and_up_only_if_it_is_known_not_to_be() {
        for is_online in [false, true] {
            assert!(counts(Some(24), 24, is_online) && !counts(Some(22), 24, is_online));
            assert_eq!(counts(None, 24, is_online), is_online);
        }
    }
}
