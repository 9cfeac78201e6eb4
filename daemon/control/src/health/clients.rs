//! Clients that are locked out, fenced or frozen, or that write at the same time (docs/design/ownership.md).

use super::Seen;
use raft_meta::fences::{client_name, is_lasting};
use raft_meta::{ClientId, MetaState};
use xsan_api::health::Alarm;
use xsan_api::{ClientState, HealthCode, ObjectKind, Problem, command};
use xsan_cluster::report::{Facts, FrozenGuest, KeptOut, LockedOut, NodeReport, WriteConflict, disconnected_client};
use xsan_env::quote;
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
    HealthCode::CLIENT_FENCED.problem(name, message, advice)
}

/// A warning for each fenced client that has returned, and for each refused one while the volume is in use elsewhere.
pub(super) fn locked_out(facts: &Facts) -> Vec<Problem> {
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
        Some(HealthCode::VOLUME_LOCKED_OUT.problem(&name, message, advice))
    };
    let refused = reports().flat_map(|(node, report)| report.locked_out.iter().map(move |client| (node, client)));
    refused.filter_map(problem).collect()
}

/// Whether the node of the disconnected client confirms that it is running, or it has reconnected there.
fn is_running(view: &MetaState, reports: &[&NodeReport], conflict: &WriteConflict) -> bool {
    let WriteConflict { volume, client, node, .. } = conflict;
    let mut disconnected = reports.iter().filter_map(|report| report.disconnected.get(volume)).flatten();
    match disconnected.find(|other| other.id == client.id) {
        Some(found) => found.state == ClientState::Running,
        None => {
            node.is_none_or(|node| view.hosts.served.get(volume).is_some_and(|served| served.node == node))
                && reports.iter().filter_map(|report| report.volumes.get(volume)).any(|served| served.clients > 0)
        }
    }
}

/// A warning for each guest whose disk was changed, until that guest exits.
pub(super) fn write_conflicts(seen: &Seen<'_>) -> Vec<Problem> {
    let (view, reports) = (seen.view, &Vec::from_iter(seen.facts.reports()));
    let conflicts = reports.iter().flat_map(|report| &report.write_conflicts);
    let problem = |WriteConflict { volume, client, writer, .. }: &WriteConflict| {
        let (name, guest) = (view.volume(*volume)?.name.to_string(), &client.description);
        let node = client.node.as_ref().map(|node| format!(" from node {node}")).unwrap_or_default();
        let mut recorded = view.attachments.get(volume).into_iter().flatten();
        let is_fenced = recorded.any(|(it, attachment)| {
            disconnected_client(view, it, attachment, client.state).id == client.id && view.is_fenced(*volume, it)
        });
        let effect = if is_fenced { "gets I/O errors" } else { "its cached data may not match the volume" };
        let message = format!(
            "volume {name}: {writer} wrote to it while {guest} was disconnected{node}; that client is still \
             running, and {effect}"
        );
        let advice = format!(
            "power off {guest}, and check the file system before you start it again; if it is disconnected and no \
             longer uses the volume, run `{}`. A program that only reads has \
             done no harm: stop it, and open `{name}#read-only` next time",
            command!("volume release {} --client {}", name, client.id)
        );
        Some(Problem { alarm: Some(Alarm::WriteConflict), ..HealthCode::TWO_WRITERS.problem(&name, message, advice) })
    };
    conflicts.filter(|conflict| is_running(view, reports, conflict)).filter_map(problem).collect()
}

pub(super) fn second_writers(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    for KeptOut { volume, client, writer, .. } in seen.facts.reports().flat_map(|report| &report.kept_out) {
        let Some(name) = seen.view.volume(*volume).map(|volume| &volume.name) else { continue };
        let text = format!("volume {name}: writes from {client} are blocked because {writer} is already writing");
        let advice = format!(
            "during a live migration, the guest continues when its source exits; if two guests use the \
             volume, stop the second and start it again after the first has stopped; to allow several \
             writers, run `{}`",
            command!("volume set-shared {}", name)
        );
        found.push(HealthCode::TWO_WRITERS.problem(name, text, advice));
    }
}

/// A guest that a backup may have left frozen (docs/design/guest-backups.md#guests).
pub(super) fn frozen(node: &str, FrozenGuest { domain, cause, record, thaw }: &FrozenGuest) -> Problem {
    let message = format!("guest {domain} on node {node} may still be frozen by a backup; the thaw fails: {cause}");
    let thaw = thaw.clone().unwrap_or_else(|| format!("virsh domfsthaw {}", quote::shell(domain)));
    let advice = format!(
        "the node keeps trying; check the hypervisor and the guest agent, and run `{thaw}` on {node}; if the guest \
         was restarted or is not frozen, run `rm {}` there",
        quote::shell(record)
    );
    HealthCode::GUEST_FROZEN.problem(domain, message, advice).about(ObjectKind::Node, [node])
}
