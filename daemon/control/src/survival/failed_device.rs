//! Consent to emptying a failed device. A move skips the shards that it cannot read, and the device is then removed for good.
//! So emptying a failed device can discard its data, although the disk might work again after a repair of its cable or controller.

use super::{AtRisk, check_consent, data_loss};
use std::collections::BTreeSet;
use xsan_api::command;
use xsan_cluster::error::ClusterError;
use xsan_cluster::report::Facts;
use xsan_types::DeviceId;

/// Refuses to empty a failed device that a volume depends on, unless the operator has accepted the loss.
///
/// # Errors
/// [`ClusterError::WouldLoseData`], which names the volumes.
pub fn check_removal(facts: &Facts, device: DeviceId, accept_data_loss: bool) -> Result<(), ClusterError> {
    match facts.has_failed(device) {
        true => check_consent(facts, &BTreeSet::from([device]), accept_data_loss),
        false => Ok(()),
    }
}

/// The same for the devices of a node. `node drain` cannot ask for consent, so the error names the command that can.
///
/// # Errors
/// A volume depends on a failed device.
pub fn check_drain(facts: &Facts, devices: &BTreeSet<DeviceId>) -> Result<(), ClusterError> {
    let failed: BTreeSet<DeviceId> = devices.iter().copied().filter(|device| facts.has_failed(*device)).collect();
    let Some(first) = failed.first() else { return Ok(()) };
    let Some(loss) = AtRisk::describe(&data_loss(facts, &failed)) else { return Ok(()) };
    Err(ClusterError::Invalid(format!(
        "device {first} has failed, so {loss}. Bring offline hosts and disks back first, or run `{}`",
        command!("device remove {}", first)
    )))
}
