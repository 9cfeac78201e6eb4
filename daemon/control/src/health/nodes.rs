//! Nodes that are offline, joining, in maintenance mode or removed, and what happens to their data.

use super::{Seen, is_drained, is_stalled, outage, serves, these};
use raft_meta::{Job, NodeState};
use xsan_api::text::in_words;
use xsan_api::{Advice, HealthCode, NodeStatus, ObjectKind, PoolStatus, Problem, Rebuild, Severity, command};
use xsan_types::{DeviceId, NodeId};

/// A host that joins for longer is stuck, in seconds.
const JOINS_FOR: u64 = 60;

pub(super) fn offline(seen: &Seen<'_>, node: &NodeStatus) -> Option<Problem> {
    let name = node.name.as_str();
    let seconds = node.seconds_in_state(seen.now_millis);
    let since = seconds.map_or_else(|| "an unknown time".to_owned(), |seconds| format!("{seconds} s"));
    let problem = match node.state.as_str() {
        _ if serves(node) => return None,
        "joining" => {
            let is_stuck = seconds >= Some(JOINS_FOR);
            let severity = if is_stuck { Severity::Warning } else { Severity::Notice };
            let text = format!("node {name} has been joining for {since} and holds no data yet");
            let advice = "wait one minute, then check the node's log: it may have failed to open its devices";
            Problem::new(HealthCode::NODE_JOINING, severity, name, text, advice)
        }
        "down" => {
            let (reason, advice) = crate::upgrade::why_down(seen.facts, node.id).unwrap_or_else(|| seen.why_down(node));
            let text = format!("node {name} has been marked down for {since} ({reason}); {}", fate(node, seen));
            let advice = advice.map_or_else(|| outage::advice_for_down(node, seen), Advice::from);
            HealthCode::NODE_DOWN.problem(name, text, advice)
        }
        state if !seen.facts.metadata_answers => {
            let text = format!("node {name} is not responding; it was {state} when the metadata last had quorum");
            HealthCode::NODE_SILENT.problem(name, text, "restart the node, or check its host and network")
        }
        state => {
            let text = format!("node {name} is marked {state} but is not responding");
            HealthCode::NODE_SILENT.problem(name, text, "check the node's host and network")
        }
    };
    Some(about_offline(problem, seen, node, None))
}

pub(super) fn maintenance(node: &NodeStatus, has_quorum: bool) -> Option<Problem> {
    let is_over = matches!(node.rebuild, Some(Rebuild::Runs | Rebuild::Done));
    let seconds = node.maintenance_seconds.filter(|_| !is_over)?;
    let (name, time) = (&node.name, in_words(seconds));
    // For an offline node, `NODE_DOWN` says whether and when its data is rebuilt.
    let text = match serves(node) {
        true => format!("node {name} is in maintenance mode: it can be offline for {time} before a rebuild may start"),
        false => {
            format!("node {name} is in maintenance mode, which delays a rebuild until it has been offline for {time}")
        }
    };
    let advice = match serves(node) {
        true if !has_quorum => "leave it running, and start the other hosts".to_owned(),
        true => format!(
            "stop the node when `{}` reports that it can be stopped; \
                 to end maintenance mode, run `{}`",
            command!("node maintenance {} --for {}s", name, seconds),
            command!("node maintenance {} --end", name)
        ),
        false => advice_for_maintenance(name, node.rebuild.as_ref(), has_quorum),
    };
    Some(HealthCode::NODE_MAINTENANCE.problem(name, text, advice))
}

/// What to do about an offline node in maintenance mode. Ending that mode only shortens the delay of a rebuild.
fn advice_for_maintenance(name: &str, rebuild: Option<&Rebuild>, has_quorum: bool) -> String {
    let end = format!("run `{}`", command!("node maintenance {} --end", name));
    let alternative = match rebuild {
        _ if !has_quorum => "maintenance mode cannot be ended until the metadata has quorum".to_owned(),
        Some(Rebuild::Waits { .. }) => format!("to rebuild its data after the pool's usual delay instead, {end}"),
        Some(Rebuild::ByHand { reason }) => format!("ending maintenance mode would not start a rebuild: {reason}"),
        _ => format!("to end maintenance mode, {end}"),
    };
    format!("start the node; {alternative}")
}

/// The only problem that a removed host reports: what it knows of the others is outdated.
pub(super) fn removed(seen: &Seen<'_>) -> Option<Problem> {
    let name = &seen.nodes.iter().find(|node| node.state == NodeState::Removed.to_string())?.name;
    let text =
        format!("this host (node {name}) was removed from the cluster: it serves no volumes and cannot reconnect");
    let advice = "stop the daemon; keep the disks while `xsan health` on another host reports a problem, because they may \
         hold needed data; to reuse the host, see docs/operate/hosts-and-disks.md, \"Removing a host\"";
    Some(HealthCode::NODE_REMOVED.problem(name, text, advice))
}

/// Names devices of a node that cannot be used, and the pools that have positions on them.
pub(super) fn about_offline(problem: Problem, seen: &Seen<'_>, node: &NodeStatus, only: Option<&str>) -> Problem {
    let view = seen.view;
    let devices = view.devices_of(NodeId(node.id)).map(|device| device.id);
    let devices: Vec<DeviceId> = devices.filter(|id| only.is_none_or(|only| id.to_string() == only)).collect();
    let pools = view.pools.values().filter(|pool| devices.iter().any(|device| pool.table.holds(*device)));
    problem.about(ObjectKind::Device, &devices).about(ObjectKind::Pool, pools.map(|pool| &pool.name))
}

/// What becomes of the data of a node, or of its device, while that is offline.
pub(super) fn fate(node: &NodeStatus, seen: &Seen<'_>) -> String {
    if node.witness && seen.volumes_that_need(node).is_empty() {
        return match seen.view.data_nodes().count() {
            ..=2 => "without the witness, guest I/O stops if a host fails".to_owned(),
            _ => "it is the witness".to_owned(),
        };
    }
    if (node.devices.is_empty() || is_drained(node)) && !matches!(node.rebuild, Some(Rebuild::Done)) {
        let votes = node.state == "down" && node.metadata.is_some_and(|role| role != xsan_api::MetadataRole::Learner);
        let quorum = if votes { ", but it is still a voter, so the quorum survives one failure less" } else { "" };
        return format!("it holds no data{quorum}");
    }
    let by_hand = |reason| format!(", and no rebuild will start automatically: {reason}{}", drained_nodes(seen));
    if seen.pools.iter().any(|pool| is_stalled(pool, seen.volumes)) {
        return match &node.rebuild {
            Some(Rebuild::ByHand { reason }) => format!("some data is unavailable{}", by_hand(reason)),
            _ => "some data is unavailable".to_owned(),
        };
    }
    let needy = seen.volumes_that_need(node);
    if !needy.is_empty() {
        return format!("it is needed by {}", these(&needy));
    }
    let rebuilds = || seen.moves.iter().filter(|status| status.node == node.name && status.is_rebuilt);
    let is_held_up = rebuilds().any(|status| status.waits_for.is_some());
    let is_planned = rebuilds().next().is_some();
    let rebuilt = match &node.rebuild {
        None | Some(Rebuild::Runs) if is_held_up => ", and the rebuild is waiting".to_owned(),
        None => String::new(),
        Some(Rebuild::Runs) if !is_planned && seen.view.is_paused(Job::Moves) => {
            ", and the rebuild cannot start while rebalancing is paused".to_owned()
        }
        Some(Rebuild::Runs) if !is_planned => ", and the rebuild has not started yet".to_owned(),
        Some(Rebuild::Waits { seconds }) => {
            format!(", and a rebuild starts in {}{}", in_words(*seconds), most_patient(seen.pools))
        }
        Some(Rebuild::Runs) => ", and a rebuild is in progress".to_owned(),
        Some(Rebuild::Done) => ", and the rebuild is complete".to_owned(),
        Some(Rebuild::ByHand { reason }) => by_hand(reason),
    };
    if !seen.volumes_unchecked_without(node).is_empty() {
        format!("its disks are offline{rebuilt}; XSAN has not yet checked that enough shards remain")
    } else if seen.volumes.iter().any(|volume| volume.redundancy == "lost") {
        format!("its disks are offline{rebuilt}")
    } else {
        format!("its data is served from the remaining disks{rebuilt}")
    }
}

/// Which pool a rebuild waits for, if those that miss something differ in that.
fn most_patient(pools: &[PoolStatus]) -> String {
    let waiting = || pools.iter().filter(|pool| !pool.away.is_empty());
    let most = waiting().max_by_key(|pool| pool.rebuild_after_seconds);
    let most = most.filter(|most| waiting().any(|pool| pool.rebuild_after_seconds != most.rebuild_after_seconds));
    most.map_or_else(String::new, |most| format!(" (pool {} has the longest rebuild delay)", most.name))
}

/// A rebuild cannot use a draining node.
fn drained_nodes(seen: &Seen<'_>) -> String {
    let draining = seen.nodes.iter().find(|node| node.state == "draining");
    draining.map_or_else(String::new, |node| {
        format!(" (it cannot use {} until `{}`)", node.name, command!("node drain {} --cancel", node.name))
    })
}
