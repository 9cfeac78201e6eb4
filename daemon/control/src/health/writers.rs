//! Writes to a volume whose guest was disconnected but is still running (docs/design/ownership.md#fencing).

use raft_meta::MetaState;
use xsan_api::{ClientState, HealthCode, ObjectKind, Problem, Severity, command};
use xsan_cluster::report::{NodeReport, WriteConflict, disconnected_client};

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
pub(crate) fn problems(view: &MetaState, reports: &[&NodeReport]) -> Vec<Problem> {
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
        Some(
            Problem::new(HealthCode::TWO_WRITERS, Severity::Warning, &name, message, advice)
                .about(ObjectKind::Volume, [&name]),
        )
    };
    conflicts.filter(|conflict| is_running(view, reports, conflict)).filter_map(problem).collect()
}
