//! Giving up devices (RFC 0065): the one rule by which disks and hosts are discarded with their contents.

use super::handler::Admin;
use raft_meta::format::GIVE_UP_SINCE;
use raft_meta::{Command, NodeState};
use std::collections::BTreeSet;
use xsan_cluster::error::ClusterError;
use xsan_cluster::report::Facts;
use xsan_control::{headroom, survival};
use xsan_types::DeviceId;

/// Whether a device is missing, has failed, or is on a node that is down.
pub(super) fn is_unusable(facts: &Facts, device: DeviceId) -> bool {
    let node = facts.view.devices.get(&device).and_then(|record| facts.view.node(record.node));
    facts.is_missing(device) || facts.has_failed(device) || node.is_some_and(|node| node.state == NodeState::Down)
}

/// Marks devices as lost. Without consent, their data must be readable from the others, and fit there. Below [`GIVE_UP_SINCE`] it
/// must always fit, because only a rebuild lets the devices be removed.
pub(super) async fn give_up(
    admin: &Admin,
    facts: &Facts,
    devices: &BTreeSet<DeviceId>,
    accept_data_loss: bool,
) -> Result<(), ClusterError> {
    survival::check_consent(facts, devices, accept_data_loss)?;
    if !accept_data_loss || facts.view.version() < GIVE_UP_SINCE {
        check_fit(facts, devices)?;
    }
    for &device in devices {
        admin.cluster.propose(Command::LoseDevice { device }).await?;
    }
    Ok(())
}

/// Removes a device that was given up, whether or not tables and journal sets name it.
pub(super) async fn remove_lost(admin: &Admin, device: DeviceId) -> Result<(), ClusterError> {
    let view = admin.cluster.view();
    let command = match view.version() {
        GIVE_UP_SINCE.. => Command::RemoveLostDevice { device },
        _ if !view.is_in_use(device) => Command::RemoveDevice { device },
        _ => {
            return Err(ClusterError::Invalid(format!(
                "device {device} is given up, but during an upgrade, a cluster can remove it only after its data has \
                 been rebuilt; repeat the command when `xsan job list` shows no rebuild, and add disks if it cannot start"
            )));
        }
    };
    admin.cluster.propose(command).await.map(drop)
}

/// Checks that the data of `devices` fits on the others. The refusal names the option that continues regardless.
pub(super) fn check_fit(facts: &Facts, devices: &BTreeSet<DeviceId>) -> Result<(), ClusterError> {
    let force = if devices.iter().all(|device| is_unusable(facts, *device)) { "" } else { "--force " };
    headroom::check_without(facts, devices).map_err(|error| {
        ClusterError::Invalid(match facts.view.version() {
            GIVE_UP_SINCE.. => format!("{error}. To discard the disk and continue with less redundancy, pass {force}--accept-data-loss"),
            _ => format!(
                "{error}. Or replace the host with `xsan node join --replace`, or the disk with `xsan device replace`. To \
                 continue with less redundancy instead, first run `xsan cluster upgrade finalize`"
            ),
        })
    })
}
