//! Problems of hosts that run but work only in part: broken links and slow disks.

use crate::survival::links::{broken_links, is_bypassed};
use raft_meta::NodeState;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use xsan_api::text::names;
use xsan_api::{HealthCode, ObjectKind, Problem, command};
use xsan_cluster::maps::node_name;
use xsan_cluster::report::{Facts, LinkFault, NodeFacts, SlowDisk, Slowness};
use xsan_types::NodeId;

/// Adds `LINK_BROKEN` and `DEVICE_SLOW`, and corrects the advice for nodes that are down or silent because of them.
pub(super) fn add_to(problems: &mut Vec<Problem>, facts: &Facts) {
    let causes = causes(facts);
    for problem in problems.iter_mut().filter(|it| matches!(it.code, HealthCode::NODE_DOWN | HealthCode::NODE_SILENT)) {
        if let Some(advice) = advice_for(&causes, &problem.subject) {
            problem.advise(advice);
        }
    }
    // Causes come before their effects.
    problems.splice(0..0, causes);
}

/// What to do about a node that runs, but has one of these [`causes`]. Restarting or replacing it would not help.
pub(super) fn advice_for(causes: &[Problem], node: &str) -> Option<String> {
    let cause = causes.iter().find(|cause| cause.concerns(ObjectKind::Node, node))?;
    Some(format!("{node} is running, and a restart will not help: {}", cause.advice))
}

/// The slow disks and the broken links.
pub(super) fn causes(facts: &Facts) -> Vec<Problem> {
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
        let links = links.iter().filter(|(_, own)| **own == fault).map(|(ends, _)| *ends).collect();
        causes.extend(by_host(links).into_iter().map(|(node, peers)| broken(facts, fault, node, &peers)));
    }
    causes
}

/// Groups links by the host that has the most of them: one bad switch port is one problem.
fn by_host(mut links: Vec<[NodeId; 2]>) -> Vec<(NodeId, Vec<NodeId>)> {
    let mut groups = Vec::new();
    loop {
        let mut peers: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        for &[one, other] in &links {
            peers.entry(one).or_default().push(other);
            peers.entry(other).or_default().push(one);
        }
        let Some(group) = peers.into_iter().min_by_key(|(_, peers)| Reverse(peers.len())) else { return groups };
        links.retain(|ends| !ends.contains(&group.0));
        groups.push(group);
    }
}

fn broken(facts: &Facts, fault: LinkFault, node: NodeId, peers: &[NodeId]) -> Problem {
    let address = |id: &NodeId| facts.view.hosts.nodes.get(id).map_or("", |record| record.address.as_str());
    let (host, named) =
        (node_name(&facts.view, node), Vec::from_iter(peers.iter().map(|id| node_name(&facts.view, *id))));
    let (others, addresses) = (names(&named), names(&Vec::from_iter(peers.iter().map(address))));
    let (symptom, cause) = match fault {
        LinkFault::LargeMessagesLost => (
            "small messages arrive, but large ones are lost",
            format!("an MTU mismatch: give {host}, {others} and every switch port between them the same MTU"),
        ),
        LinkFault::Unreachable => (
            "the hosts are running, but connections between them fail",
            format!(
                "a firewall or a missing route: allow TCP in both directions between {} and {addresses}",
                address(&node)
            ),
        ),
    };
    let is_relayed = peers.iter().all(|peer| is_bypassed(facts, [node, *peer]));
    let effect = if is_relayed { "; another host relays their traffic" } else { "" };
    let message = format!("the link between {host} and {others} is broken: {symptom}{effect}");
    let advice = format!("the likely cause is {cause} (docs/recover/network.md)");
    HealthCode::LINK_BROKEN.problem(&host, message, advice).about(ObjectKind::Node, named.iter().chain([&host]))
}

fn slow_disk(facts: &Facts, node: &NodeFacts, disk: &SlowDisk) -> Problem {
    let (host, device, seconds) = (node_name(&facts.view, node.id), disk.device, disk.delay_millis / 1000);
    let symptom = match disk.slowness {
        Slowness::Waiting => format!("a request has been waiting for more than {seconds} s"),
        Slowness::Waited => format!("a request took more than {seconds} s"),
        Slowness::LowThroughput => {
            format!("it completes very few requests, and they take {} ms on average", disk.delay_millis)
        }
    };
    let message = format!("device {device} of node {host} is very slow: {symptom}");
    let replace = command!("device replace {} PATH", device);
    let advice = format!(
        "check the disk, its cable and any I/O limit; to replace it, run `{replace}` on {host} with a blank disk"
    );
    HealthCode::DEVICE_SLOW.problem(host, message, advice).about(ObjectKind::Device, [device])
}
