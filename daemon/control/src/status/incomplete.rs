//! Whether the writer of an incomplete volume is still running (docs/design/ownership.md#incomplete-volumes).

use xsan_api::{ClientState, IncompleteInfo};
use xsan_cluster::maps::answers;
use xsan_cluster::report::Facts;
use xsan_types::VolumeId;

/// `None`: the volume is complete.
pub(super) fn incomplete_info(facts: &Facts, volume: VolumeId) -> Option<IncompleteInfo> {
    let (view, mark) = (&facts.view, facts.view.incomplete(volume)?);
    // The writer may run on any host.
    let is_online = |node| view.node(node).is_some_and(|node| answers(node.state));
    let is_silent = facts.nodes.iter().any(|node| is_online(node.id) && node.reported().is_none());
    // Only the writer can connect.
    let is_connected = facts.volume(volume).is_some_and(|report| report.clients > 0);
    // A writer that has lost its connection stays attached until its process is known to have exited (docs/design/ownership.md#clients).
    let disconnected = facts.disconnected_clients(volume);
    // It also has no connection before its first one, during a resize, and after its last one.
    let has_process = facts.reports().any(|report| report.writers.contains(&mark.token));
    let is_running =
        is_connected || has_process || disconnected.iter().any(|client| client.state == ClientState::Running);
    let running = (is_running || (!is_silent && disconnected.is_empty())).then_some(is_running);
    Some(IncompleteInfo { token: mark.token, operation: mark.operation.clone(), running })
}
