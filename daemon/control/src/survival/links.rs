//! Which running nodes can exchange data. Nothing is relayed, so a broken link hides each end from the other.

use raft_meta::NodeState;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use xsan_cluster::report::Facts;
use xsan_cluster::report::LinkFault;
use xsan_types::NodeId;

/// The broken links, each with its ends in order.
#[derive(Clone, Debug, Default)]
pub(super) struct Links(pub(super) BTreeSet<[NodeId; 2]>);

impl Links {
    pub(super) fn of(facts: &Facts) -> Self {
        Self(broken_links(facts).into_iter().map(|link| link.ends).collect())
    }

    pub(super) fn work(&self, one: NodeId, other: NodeId) -> bool {
        !self.0.contains(&[one.min(other), one.max(other)])
    }

    /// Whether a node is an end of a broken link.
    pub(super) fn touch(&self, node: NodeId) -> bool {
        self.0.iter().any(|ends| ends.contains(&node))
    }

    pub(super) fn among(&self, nodes: &BTreeSet<NodeId>) -> Vec<[NodeId; 2]> {
        self.0.iter().copied().filter(|ends| ends.iter().all(|end| nodes.contains(end))).collect()
    }
}

/// A host that has died is marked down before a link to it has been broken for this many seconds.
const MARKED_DOWN_WITHIN: u64 = 3;

/// Two running hosts that exchange neither data nor metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrokenLink {
    /// The hosts, the lower id first.
    pub ends: [NodeId; 2],
    /// What is wrong.
    pub fault: LinkFault,
}

/// All broken links that either end reports. A link to a host that may be dead is not among them.
#[must_use]
pub fn broken_links(facts: &Facts) -> Vec<BrokenLink> {
    let reports = || facts.nodes.iter().filter_map(|node| Some((node.id, &node.told()?.links)));
    let running: BTreeSet<NodeId> =
        reports().flat_map(|(node, links)| links.running.iter().copied().chain([node])).collect();
    // Failed probes of a host that was not running say nothing about its links.
    let returned: BTreeSet<NodeId> = reports()
        .flat_map(|(node, links)| links.returned.iter().copied().chain(links.has_resumed.then_some(node)))
        .collect();
    let mut broken = BTreeMap::new();
    for (node, links) in reports() {
        for (&peer, report) in &links.faults {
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
    broken.into_iter().map(|(ends, fault)| BrokenLink { ends, fault }).collect()
}
