//! The version of a host's report. Heartbeats carry it, so that the leader fetches only reports that have changed
//! (docs/design/hosts.md#reports).

use super::{BackfillReport, NodeReport, RefusedClient};
use serde::{Deserialize, Serialize};
use xsan_api::Damage;
use xsan_types::DeviceId;

/// Counts the changes that matter to the leader's loops, since the process started. Traffic counters and latencies do not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportVersion {
    /// Which devices it serves, and whether they have failed or are full.
    pub devices: u64,
    /// That, and free space, backfills, damage, volumes and findings.
    pub all: u64,
}

/// Derives the version of this process's report, without visiting its volumes.
#[derive(Default)]
pub struct VersionCounter {
    version: ReportVersion,
    devices: Vec<(DeviceId, bool, bool)>,
    storage: (Vec<u64>, Vec<BackfillReport>, Vec<Damage>, Vec<xsan_types::NodeId>),
    refused: Vec<RefusedClient>,
    was_active: bool,
}

impl VersionCounter {
    /// `storage` is the report without volumes. `is_active`: the rest may have changed since the last call, or is changing.
    pub fn update(&mut self, storage: NodeReport, is_active: bool) -> ReportVersion {
        let devices: Vec<_> = storage.devices.iter().map(|it| (it.id, it.failed, it.is_full())).collect();
        let used = storage.devices.iter().map(|device| device.used).collect();
        let damage = storage.scrub.map(|scrub| scrub.damage).unwrap_or_default();
        let is_active = is_active || storage.refused != self.refused;
        self.refused = storage.refused;
        let storage = (used, storage.backfills, damage, storage.unmet);
        let devices_differ = devices != self.devices;
        self.version.devices += u64::from(devices_differ);
        self.version.all += u64::from(devices_differ || storage != self.storage || is_active || self.was_active);
        (self.devices, self.storage, self.was_active) = (devices, storage, is_active);
        self.version
    }
}
