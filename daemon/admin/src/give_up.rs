//! Giving up devices (docs/design/disks.md#giving-up): the one rule by which disks and hosts are discarded with their contents.

use super::handler::Admin;
use crate::commit;
use raft_meta::{Command, NodeState};
use std::collections::BTreeSet;
use xsan_api::LossQuery;
use xsan_api::{ApiError, ErrorCode};
use xsan_cluster::report::Facts;
use xsan_cluster::{ClusterError, refused};
use xsan_control::headroom;
use xsan_control::survival::{self, AtRisk};
use xsan_types::DeviceId;

/// Whether a device is missing, has failed, or is on a node that is down.
pub(super) fn is_unusable(facts: &Facts, device: DeviceId) -> bool {
    let node = facts.view.devices.get(&device).and_then(|record| facts.view.node(record.node));
    facts.is_missing(device) || facts.has_failed(device) || node.is_some_and(|node| node.state == NodeState::Down)
}

/// The volumes that depend on devices.
pub(super) fn data_loss(
    facts: &Facts,
    devices: &BTreeSet<DeviceId>,
    query: &LossQuery,
) -> Result<Vec<AtRisk>, ClusterError> {
    if query.for_removal {
        check_quorum(facts)?;
    }
    Ok(survival::data_loss(facts, devices))
}

/// Without quorum, the recorded states of nodes are out of date, and consent to a loss would not help.
pub(super) fn check_quorum(facts: &Facts) -> Result<(), ClusterError> {
    if facts.metadata_answers || survival::assess(facts, &survival::Scenario::default()).quorum.holds {
        return Ok(());
    }
    Err(refused(
        xsan_types::ErrorKind::Unavailable,
        "nothing can be removed while the metadata has no quorum",
        "start the hosts that are down; if they are permanently lost, see `xsan cluster recover --help`",
    ))
}

/// The refusal to lose the data of `devices`. It tells the caller to retry if volumes only have to be checked first.
pub(super) fn unless_pending(facts: &Facts, devices: &BTreeSet<DeviceId>, refusal: ClusterError) -> ClusterError {
    if !survival::data_loss(facts, devices).iter().all(|volume| volume.is_pending) {
        return refusal;
    }
    let error = ApiError::from(refusal).with_code(ErrorCode::Busy);
    let wait =
        |otherwise| format!("try again when the volumes have been checked; if that does not happen, {otherwise}");
    ApiError { next_step: error.next_step.map(wait), ..error }.into()
}

/// Marks devices as lost. Without consent, their data must be readable from the others, and fit there.
pub(super) async fn give_up(
    admin: &Admin,
    facts: &Facts,
    devices: &BTreeSet<DeviceId>,
    accept_data_loss: bool,
) -> Result<(), ClusterError> {
    check_quorum(facts)?;
    survival::check_consent(facts, devices, accept_data_loss).map_err(|error| unless_pending(facts, devices, error))?;
    if !accept_data_loss {
        check_fit(facts, devices)?;
    }
    // A client repeats its request during the rebuild, so only changes are proposed.
    for &device in devices.iter().filter(|device| !facts.view.is_given_up(**device)) {
        commit::set(&*admin.cluster, Command::LoseDevice { device }).await?;
    }
    Ok(())
}

/// Removes a device if it was given up and no rebuild of it is running. Until then it stays listed, to show the progress.
pub(super) async fn finish_removal(admin: &Admin, device: DeviceId) -> Result<bool, ClusterError> {
    let view = admin.cluster.view();
    let is_rebuilt = |pool| view.is_on(pool, device) && headroom::misfit(&view, pool).is_none();
    let is_finished = view.is_given_up(device) && !view.pools.values().any(is_rebuilt);
    if is_finished {
        commit::set(&*admin.cluster, Command::RemoveLostDevice { device }).await?;
    }
    Ok(is_finished)
}

/// Checks that the data of `devices` fits on the others. The refusal names the option that continues regardless.
pub(super) fn check_fit(facts: &Facts, devices: &BTreeSet<DeviceId>) -> Result<(), ClusterError> {
    let force = if devices.iter().all(|device| is_unusable(facts, *device)) { "" } else { "--force " };
    headroom::check_without(facts, devices).map_err(|error| {
        ClusterError::Invalid(format!(
            "{error}. To discard the disk and continue with less redundancy, pass {force}--accept-data-loss"
        ))
    })
}
