//! Which running nodes can exchange data. A broken link hides each end from the other, unless a third node relays.

use raft_meta::NodeState;
use std::collections::{BTreeMap, BTreeSet};
use xsan_cluster::report::{Facts, LinkFault};
use xsan_types::NodeId;

/// The broken links, each with its ends in order, and whether a relay bypasses it.
#[derive(Clone, Debug, Default)]
pub(super) struct Links(pub(super) BTreeMap<[NodeId; 2], bool>);

impl Links {
    pub(super) fn of(facts: &Facts) -> Self {
        Self(broken_links(facts).into_keys().map(|ends| (ends, is_bypassed(facts, ends))).collect())
    }

    /// Without the links that one of the `running` nodes can keep bypassing.
    pub(super) fn without_bypassed(&self, running: &BTreeSet<NodeId>) -> Self {
        let has_relay = |ends: &[NodeId; 2]| running.iter().any(|relay| ends.iter().all(|end| self.work(*relay, *end)));
        let mut links = self.clone();
        links.0.retain(|ends, is_bypassed| !(*is_bypassed && has_relay(ends)));
        links
    }

    pub(super) fn work(&self, one: NodeId, other: NodeId) -> bool {
        !self.0.contains_key(&[one.min(other), one.max(other)])
    }

    /// Whether a node is an end of a broken link.
    pub(super) fn touch(&self, node: NodeId) -> bool {
        self.0.keys().any(|ends| ends.contains(&node))
    }

    pub(super) fn among(&self, nodes: &BTreeSet<NodeId>) -> Vec<[NodeId; 2]> {
        self.0.keys().copied().filter(|ends| ends.iter().all(|end| nodes.contains(end))).collect()
    }
}

/// A host that has died is marked down before a link to it has been broken for this many seconds.
const MARKED_DOWN_WITHIN: u64 = 3;

/// Whether both ends of a broken link report that they still have a route to the other.
pub(crate) fn is_bypassed(facts: &Facts, [one, other]: [NodeId; 2]) -> bool {
    let report = |id| facts.nodes.iter().find(|node| node.id == id)?.reported();
    let has_route = |from, to| report(from).is_some_and(|report| !report.links.faults.contains_key(&to));
    has_route(one, other) && has_route(other, one)
}

/// Hosts that have just ended a silence. What the others report may be from before that.
pub(crate) fn just_returned(facts: &Facts) -> BTreeSet<NodeId> {
    let reports = facts.nodes.iter().filter_map(|node| Some((node.id, &node.reported()?.links)));
    reports.flat_map(|(node, links)| links.returned.iter().copied().chain(links.has_resumed.then_some(node))).collect()
}

/// All broken links that either end reports, each with its ends in order. A link to a host that may be dead is not among them.
pub(crate) fn broken_links(facts: &Facts) -> BTreeMap<[NodeId; 2], LinkFault> {
    let reports = || facts.nodes.iter().filter_map(|node| Some((node.id, &node.reported()?.links)));
    let running: BTreeSet<NodeId> =
        reports().flat_map(|(node, links)| links.running.iter().copied().chain([node])).collect();
    // Failed probes of a host that was not running say nothing about its links.
    let returned = just_returned(facts);
    let mut broken = BTreeMap::new();
    for (node, links) in reports() {
        for (&peer, report) in links.faults.iter().chain(&links.bypassed) {
            let Some(state) = facts.nodes.iter().find(|other| other.id == peer).map(|other| other.state) else {
                continue;
            };
            let leader_hears_it =
                facts.metadata_answers && state == NodeState::Up && report.seconds >= MARKED_DOWN_WITHIN;
            let is_outdated = report.fault == LinkFault::Unreachable && returned.contains(&peer);
            if (running.contains(&peer) || leader_hears_it) && !is_outdated {
                // If the ends disagree, the more specific fault is kept.
                let fault = broken.entry([node.min(peer), node.max(peer)]).or_insert(report.fault);
                *fault = report.fault.max(*fault);
            }
        }
    }
    broken
}
