//! Marks devices out and in, as [`xsan_control::absence`] decides (docs/design/disks.md#marking-out).

use super::Leader;
use raft_meta::{Command, Consensus, MetaState};
use xsan_cluster::report::Reports;

/// Marks devices out that have been offline too long, and marks returned devices in.
pub async fn update(process: &dyn Leader, view: &MetaState, reports: &Reports) {
    let now = process.env().now();
    let commands = process.memory().absences.lock().decide(now, view, reports);
    for command in commands {
        if let Command::SetDeviceState { device, .. } = &command
            && !process.group().view().auto_out.contains(device)
        {
            // An administrator has drained it meanwhile.
            continue;
        }
        if let Err(error) = process.propose(command).await {
            tracing::info!(%error, "cannot mark devices out or in; will retry");
        }
    }
}
