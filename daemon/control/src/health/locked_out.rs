//! Guests that cannot open their volume because it is in use on another node (docs/design/ownership.md#owners).

use xsan_api::{ClientState, Problem, command};
use xsan_cluster::report::{Facts, LockedOut, NodeReport};
use xsan_types::{NodeId, VolumeId};

/// Whether a node has a writer of the volume that is connected, or a client that is known to be running.
fn uses(report: &NodeReport, volume: VolumeId) -> bool {
    let mut disconnected = report.disconnected.get(&volume).into_iter().flatten();
    let readers = report.readers.get(&volume).copied().unwrap_or(0);
    report.volumes.get(&volume).is_some_and(|served| served.clients > readers)
        || disconnected.any(|client| client.state == ClientState::Running)
}

/// A warning for each refused client, while the volume is in use elsewhere.
pub(super) fn problems(facts: &Facts) -> Vec<Problem> {
    let reports = || facts.nodes.iter().filter_map(|node| Some((node.id, node.told()?)));
    let problem = |(node, LockedOut { volume, client }): (NodeId, &LockedOut)| {
        let (holder, _) = reports().find(|(other, report)| *other != node && uses(report, *volume))?;
        let (node, holder) = (&facts.view.node(node)?.name, &facts.view.node(holder)?.name);
        let name = facts.view.volume(*volume)?.name.to_string();
        let message =
            format!("{client} on node {node} is locked out of volume {name}, which is in use on node {holder}");
        let advice = format!(
            "stop the client that should not use the volume; to disconnect the clients on {holder} and move the volume, \
             run `{}` on {node}; for the destination of a live migration, add --standby",
            command!("volume attach {}", name)
        );
        Some(Problem::new("VOLUME_LOCKED_OUT", "warning", &name, message, advice))
    };
    let refused = reports().flat_map(|(node, report)| report.locked_out.iter().map(move |client| (node, client)));
    refused.filter_map(problem).collect()
}
