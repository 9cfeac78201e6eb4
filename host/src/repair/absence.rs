//! Marks devices out and in, as [`xsan_control::absence`] decides (RFC 0014).

use crate::keeper::{Keeper, Reports};
use raft_meta::{Command, Consensus, MetaState};
use std::sync::PoisonError;
pub use xsan_control::absence::*;

/// Marks devices out that have been offline too long, and marks returned devices in.
pub async fn look(keeper: &dyn Keeper, view: &MetaState, reports: &Reports) {
    let now = keeper.env().now();
    let commands = keeper.memory().absences.lock().unwrap_or_else(PoisonError::into_inner).decide(now, view, reports);
    for command in commands {
        if let Command::SetDeviceState { device, .. } = &command
            && !keeper.group().view().set_aside.contains(device)
        {
            // An administrator has drained it meanwhile.
            continue;
        }
        if let Err(error) = keeper.propose(command).await {
            tracing::info!(%error, "cannot mark devices out or in; will retry");
        }
    }
}
