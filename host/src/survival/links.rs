//! Which running nodes can exchange data. Nothing is relayed, so a broken link hides each end from the other.

use crate::Facts;
use crate::connectivity::broken_links;
use std::collections::BTreeSet;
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
