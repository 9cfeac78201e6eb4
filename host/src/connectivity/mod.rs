//! Which hosts can exchange full-size messages (RFC 0041). Each host probes its own links, and treats a peer behind a
//! broken one as offline.

mod monitor;
pub(crate) mod probe;
pub mod problems;

pub(crate) use monitor::Monitor;
pub use problems::advice_for;

use crate::report::Facts;
use raft_meta::NodeState;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xsan_types::NodeId;

/// A host that has died is marked down before a link to it has been broken for this many seconds.
const MARKED_DOWN_WITHIN: u64 = 3;

/// Why two hosts exchange no data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkFault {
    /// No message is answered.
    Unreachable,
    /// Small messages are answered, large ones are not.
    LargeMessagesLost,
}

/// The fault of one link, as one of its ends sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultReport {
    /// What is wrong.
    pub fault: LinkFault,
    /// Time since it was detected.
    pub seconds: u64,
}

/// What a host knows of its links. Empty from a release that does not probe them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReport {
    /// Peers with which it exchanges no data, including those that are dead.
    pub faults: BTreeMap<NodeId, FaultReport>,
    /// Peers that have sent or answered a probe in the last seconds.
    pub running: BTreeSet<NodeId>,
}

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
    let mut broken = BTreeMap::new();
    for (node, links) in reports() {
        for (&peer, report) in &links.faults {
            let Some(state) = facts.nodes.iter().find(|other| other.id == peer).map(|other| other.state) else {
                continue;
            };
            let leader_hears_it =
                facts.metadata_answers && state == NodeState::Up && report.seconds >= MARKED_DOWN_WITHIN;
            if running.contains(&peer) || leader_hears_it {
                // If the ends disagree, the more specific fault is kept.
                let fault = broken.entry([node.min(peer), node.max(peer)]).or_insert(report.fault);
                *fault = report.fault.max(*fault);
            }
        }
    }
    broken.into_iter().map(|(ends, fault)| BrokenLink { ends, fault }).collect()
}
