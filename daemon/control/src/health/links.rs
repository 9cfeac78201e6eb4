//! Problems of hosts that run but work only in part: broken links and slow disks.

use crate::survival::links::{BrokenLink, broken_links, is_bypassed};
use raft_meta::NodeState;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use xsan_api::text::names;
use xsan_api::{HealthCode, ObjectKind, Problem, Severity, command};
use xsan_cluster::report::{Facts, LinkFault, NodeFacts, SlowDisk, Slowness};
use xsan_types::NodeId;

/// Adds `LINK_BROKEN` and `DEVICE_SLOW`, and corrects the advice for nodes that are down or silent because of them.
pub fn add_to(problems: &mut Vec<Problem>, facts: &Facts) {
    let causes = causes(facts);
    for problem in
        problems.iter_mut().filter(|problem| [HealthCode::NODE_DOWN, HealthCode::NODE_SILENT].contains(&problem.code))
    {
        let node = facts.view.nodes.values().filter(|node| node.name.as_str() == problem.subject);
        if let Some(advice) = node.filter_map(|node| advice_among(&causes, facts, node.id)).next() {
            problem.advise(advice);
        }
    }
    // Causes come before their effects.
    problems.splice(0..0, causes.into_iter().map(|cause| cause.problem));
}

/// What to do about a node that runs but has a broken link or a slow disk. Restarting or replacing it would not help.
pub fn advice_for(facts: &Facts, node: NodeId) -> Option<String> {
    advice_among(&causes(facts), facts, node)
}

/// A problem, and the nodes that it affects.
struct Cause {
    nodes: Vec<NodeId>,
    problem: Problem,
}

fn advice_among(causes: &[Cause], facts: &Facts, node: NodeId) -> Option<String> {
    let cause = causes.iter().find(|cause| cause.nodes.contains(&node))?;
    Some(format!("{} is running, and a restart will not help: {}", name(facts, node), cause.problem.advice))
}

fn causes(facts: &Facts) -> Vec<Cause> {
    let mut causes = Vec::new();
    for node in &facts.nodes {
        // A past delay matters only while the node is still marked down for it.
        let is_marked = matches!(node.state, NodeState::Suspect | NodeState::Down);
        let slow = node.reported().into_iter().flat_map(|report| &report.slow_disks);
        causes.extend(
            slow.filter(|disk| disk.slowness != Slowness::Waited || is_marked).map(|disk| slow_disk(facts, node, disk)),
        );
    }
    let links = broken_links(facts);
    for fault in [LinkFault::LargeMessagesLost, LinkFault::Unreachable] {
        let links = links.iter().filter(|link| link.fault == fault).copied().collect();
        causes.extend(by_host(links).into_iter().map(|(node, peers)| broken(facts, fault, node, peers)));
    }
    causes
}

/// Groups links by the host that has the most of them: one bad switch port is one problem.
fn by_host(mut links: Vec<BrokenLink>) -> Vec<(NodeId, Vec<NodeId>)> {
    let mut groups = Vec::new();
    loop {
        let mut peers: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        for &BrokenLink { ends: [one, other], .. } in &links {
            peers.entry(one).or_default().push(other);
            peers.entry(other).or_default().push(one);
        }
        let Some(group) = peers.into_iter().min_by_key(|(_, peers)| Reverse(peers.len())) else { return groups };
        links.retain(|link| !link.ends.contains(&group.0));
        groups.push(group);
    }
}

fn name(facts: &Facts, node: NodeId) -> &str {
    facts.view.nodes.get(&node).map_or("", |node| node.name.as_str())
}

fn address(facts: &Facts, node: NodeId) -> &str {
    facts.view.hosts.nodes.get(&node).map_or("", |record| record.address.as_str())
}

fn broken(facts: &Facts, fault: LinkFault, node: NodeId, mut peers: Vec<NodeId>) -> Cause {
    let list = |of: fn(&Facts, NodeId) -> &str| names(&peers.iter().map(|peer| of(facts, *peer)).collect::<Vec<_>>());
    let (host, others) = (name(facts, node), list(name));
    let (symptom, advice) = match fault {
        LinkFault::LargeMessagesLost => (
            "small messages arrive, but large ones are lost",
            format!(
                "the likely cause is an MTU mismatch: give {host}, {others} and every switch port between them the same MTU"
            ),
        ),
        LinkFault::Unreachable => (
            "the hosts are running, but connections between them fail",
            format!(
                "the likely cause is a firewall or a missing route: allow TCP in both directions between {} and {}",
                address(facts, node),
                list(address)
            ),
        ),
    };
    let is_relayed = peers.iter().all(|peer| is_bypassed(facts, [node, *peer]));
    let effect = if is_relayed { "; another host relays their traffic" } else { "" };
    let message = format!("the link between {host} and {others} is broken: {symptom}{effect}");
    let problem = Problem::new(
        HealthCode::LINK_BROKEN,
        Severity::Warning,
        host,
        message,
        format!("{advice} (docs/recover/network.md)"),
    );
    peers.push(node);
    let problem = problem.about(ObjectKind::Node, peers.iter().map(|end| name(facts, *end)));
    Cause { nodes: peers, problem }
}

fn slow_disk(facts: &Facts, node: &NodeFacts, disk: &SlowDisk) -> Cause {
    let (host, device, seconds) = (name(facts, node.id), disk.device, disk.delay_millis / 1000);
    let symptom = match disk.slowness {
        Slowness::Waiting => format!("a request has been waiting for more than {seconds} s"),
        Slowness::Waited => format!("a request took more than {seconds} s"),
        Slowness::LowThroughput => {
            format!("it completes very few requests, and they take {} ms on average", disk.delay_millis)
        }
    };
    let message = format!("device {device} of node {host} is very slow: {symptom}");
    let advice = format!(
        "check the disk, its cable and any I/O limit; to replace it, run `{}` on \
         {host} with a blank disk",
        command!("device replace {} PATH", device)
    );
    Cause {
        nodes: vec![node.id],
        problem: Problem::new(HealthCode::DEVICE_SLOW, Severity::Warning, host, message, advice)
            .about(ObjectKind::Device, [device]),
    }
}
