//! Guests that cannot open their volume, because they are fenced or it is in use on another node (docs/design/ownership.md).

use raft_meta::ClientId;
use raft_meta::fences::{client_name, is_lasting};
use xsan_api::{ClientState, HealthCode, ObjectKind, Problem, Severity, command};
use xsan_cluster::report::{Facts, LockedOut, NodeReport};
use xsan_types::{NodeId, VolumeId};

/// Whether a node has a writer of the volume that is connected, or a client that is known to be running.
fn uses(report: &NodeReport, volume: VolumeId) -> bool {
    let mut disconnected = report.disconnected.get(&volume).into_iter().flatten();
    let readers = report.readers.get(&volume).copied().unwrap_or(0);
    report.volumes.get(&volume).is_some_and(|served| served.clients > readers)
        || disconnected.any(|client| client.state == ClientState::Running)
}

fn fenced(name: &str, client: &str, node: &str, fence: &str) -> Problem {
    let effect = if is_lasting(fence) { "is refused" } else { "gets I/O errors" };
    let snapshot = fence.split_once(ClientId::SNAPSHOT_SEPARATOR).map(|(_, snapshot)| snapshot);
    let lost =
        snapshot.map_or_else(|| format!("volume {name}"), |snapshot| format!("an earlier snapshot {name}@{snapshot}"));
    let message = format!("{client} on node {node} has lost {lost}; it is fenced, and {effect}");
    let unfence = command!("volume unfence {} --client {}", name, client_name(fence));
    let advice = match is_lasting(fence) {
        _ if snapshot.is_some() => {
            format!("stop the program that read it, because it would mix the two snapshots; then run `{unfence}`")
        }
        true => format!(
            "stop the guest or device that used the volume there, because it would damage the data; then run `{unfence}`, \
             which admits every client from there"
        ),
        false => format!(
            "stop it, because its cached data does not match the volume; a new process is admitted. If it no longer has \
             the old disk, run `{unfence}`, and attach the volume again"
        ),
    };
    Problem::new(HealthCode::CLIENT_FENCED, Severity::Warning, name, message, advice).about(ObjectKind::Volume, [name])
}

/// A warning for each fenced client that has returned, and for each refused one while the volume is in use elsewhere.
pub(super) fn problems(facts: &Facts) -> Vec<Problem> {
    let reports = || facts.nodes.iter().filter_map(|node| Some((node.id, node.reported()?)));
    let problem = |(node, LockedOut { volume, client, fence, .. }): (NodeId, &LockedOut)| {
        let name = facts.view.volume(*volume)?.name.to_string();
        if let Some(fence) = fence {
            return Some(fenced(&name, client, facts.view.node(node)?.name.as_str(), fence));
        }
        let (holder, _) = reports().find(|(other, report)| *other != node && uses(report, *volume))?;
        let (node, holder) = (&facts.view.node(node)?.name, &facts.view.node(holder)?.name);
        let message =
            format!("{client} on node {node} is locked out of volume {name}, which is in use on node {holder}");
        let advice = format!(
            "stop the client that should not use the volume; to disconnect the clients on {holder} and move the volume, \
             run `{}` on {node}; for the destination of a live migration, add --standby",
            command!("volume attach {}", name)
        );
        Some(Problem::new(HealthCode::VOLUME_LOCKED_OUT, Severity::Warning, &name, message, advice))
    };
    let refused = reports().flat_map(|(node, report)| report.locked_out.iter().map(move |client| (node, client)));
    refused.filter_map(problem).collect()
}
