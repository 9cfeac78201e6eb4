//! Whether the voters of the metadata can elect a leader.

use super::links::Links;
use raft_meta::MetaState;
use raft_meta::raft::Condition;
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::MetadataRole;
use xsan_cluster::maps::domain;
use xsan_cluster::report::{Facts, NodeFacts};
use xsan_placement::FailureDomain;
use xsan_types::{DeviceId, NodeId};

/// The voters of the metadata in a scenario.
#[derive(Clone, Debug)]
pub struct Quorum {
    /// All of them; none if the nodes share a process.
    pub voters: BTreeSet<NodeId>,
    /// Those that run.
    pub running: BTreeSet<NodeId>,
    /// A running voter reaches a majority.
    pub holds: bool,
    links: Links,
}

impl Quorum {
    pub(super) fn of(facts: &Facts, running: &BTreeSet<NodeId>, links: &Links) -> Self {
        let voters =
            facts.nodes.iter().filter(|node| matches!(node.metadata, Some(MetadataRole::Leader | MetadataRole::Voter)));
        let voters: BTreeSet<NodeId> = voters.map(|node| node.id).collect();
        let mut running = &voters & running;
        for stopped in facts.nodes.iter().filter(|node| has_stopped_replica(node)) {
            running.remove(&stopped.id);
        }
        let mut quorum = Self { running, voters, holds: true, links: links.clone() };
        quorum.holds = quorum.voters.is_empty() || quorum.leaders(&quorum.running).next().is_some();
        quorum
    }

    /// Those of `running` that reach a majority.
    fn leaders<'a>(&'a self, running: &'a BTreeSet<NodeId>) -> impl Iterator<Item = NodeId> + 'a {
        let reached = move |leader: NodeId| running.iter().filter(|voter| self.links.work(leader, **voter)).count();
        running.iter().copied().filter(move |leader| reached(*leader) * 2 > self.voters.len())
    }

    /// Whether a host reaches a voter that can lead.
    pub(super) fn is_reached_by(&self, host: NodeId) -> bool {
        self.voters.is_empty() || self.leaders(&self.running).any(|leader| self.links.work(host, leader))
    }

    /// How many more failure domains the quorum survives, whichever they are; `None`: the nodes share a process.
    pub fn spare(&self, view: &MetaState, level: FailureDomain) -> Option<usize> {
        let mut domains: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
        for node in self.running.iter().filter_map(|voter| view.node(*voter)) {
            domains.entry(domain(node, DeviceId(0), level)).or_default().insert(node.id);
        }
        // There are at most five voters, so every combination is tried.
        let fatal = (0_u32..1 << domains.len()).filter(|failed| {
            let left = domains.values().enumerate().filter(|(index, _)| failed & (1 << index) == 0);
            self.leaders(&left.flat_map(|(_, voters)| voters).copied().collect()).next().is_none()
        });
        let fewest = fatal.map(|failed| failed.count_ones() as usize).min().unwrap_or(0);
        (!self.voters.is_empty()).then_some(fewest.saturating_sub(1))
    }
}

/// Whether a node reports that its replica is damaged or waits for space. It cannot vote then, although the node runs.
fn has_stopped_replica(node: &NodeFacts) -> bool {
    let report = node.reported().and_then(|report| report.system_disk.as_ref());
    report.is_some_and(|report| report.replica != Condition::default())
}
