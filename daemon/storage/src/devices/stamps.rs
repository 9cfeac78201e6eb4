//! Keeps older copies of disks out (docs/design/disks.md#stamps): checks the stamps of the disks against the metadata when the daemon
//! starts, and records newer stamps there while the disks are written.

use super::Devices;
use crate::map::wait_for_newest;
use raft_meta::{Command, Consensus, DiskCommand, MetaState, SafeguardCommand};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_types::DeviceId;

/// Shortest time between two stamps. A copy that was taken within it before a crash is not recognized.
const INTERVAL_MIN: Duration = Duration::from_secs(10);
/// In a large cluster the interval grows by this much per host, so that stamps cost one metadata command a second at most.
const INTERVAL_PER_HOST: Duration = Duration::from_secs(1);
/// How long a daemon that stops waits for the metadata.
const LAST_STAMP_WITHIN: Duration = Duration::from_secs(1);

impl Devices {
    /// Verifies the disks, then records their stamps until it is aborted. It is idle while no disk is written.
    pub(super) async fn keep_stamps(self: &Arc<Self>) {
        let mut applied = self.member.group.subscribe();
        wait_for_newest(&self.member.env, &self.member.group).await;
        self.verify();
        // By device, its count of writes before its last recorded stamp.
        let mut recorded: BTreeMap<DeviceId, u64> = BTreeMap::new();
        loop {
            applied.borrow_and_update();
            let view = self.member.view();
            let devices = self.stamped_devices(&view).into_iter();
            let writes: BTreeMap<DeviceId, u64> =
                devices.map(|device| (device, self.node.data_writes(device))).collect();
            let has_changed = |device: &DeviceId| recorded.get(device) != writes.get(device);
            let changed: Vec<DeviceId> = writes.keys().copied().filter(has_changed).collect();
            if !changed.is_empty() {
                if self.record_stamps(&changed).await {
                    recorded = writes;
                }
                let hosts = u32::try_from(view.hosts.nodes.len()).unwrap_or(u32::MAX);
                self.member.env.sleep(INTERVAL_MIN.max(INTERVAL_PER_HOST * hosts)).await;
                continue;
            }
            let next_write = |(device, seen): (&DeviceId, &u64)| Box::pin(self.node.next_data_write(*device, *seen));
            let waits: Vec<_> = writes.iter().map(next_write).collect();
            let written = async {
                match waits.is_empty() {
                    true => std::future::pending().await,
                    false => drop(futures::future::select_all(waits).await),
                }
            };
            tokio::select! {
                biased;
                () = written => {}
                changed = applied.changed() => if changed.is_err() { return },
            }
        }
    }

    /// The devices that are served here.
    fn stamped_devices(&self, view: &MetaState) -> Vec<DeviceId> {
        let own = view.devices_of(self.node.id()).map(|device| device.id);
        own.filter(|device| self.node.has_device(*device)).collect()
    }

    /// Advances the stamps of devices and records them. Returns false if the metadata did not answer. A device that takes no
    /// writes keeps its stamp.
    pub(super) async fn record_stamps(&self, devices: &[DeviceId]) -> bool {
        let advance = |&device| async move { Some((device, self.node.advance_stamp(device).await.ok()?)) };
        let stamps = futures::future::join_all(devices.iter().map(advance)).await;
        let stamps: BTreeMap<DeviceId, u64> = stamps.into_iter().flatten().collect();
        if stamps.is_empty() {
            return true;
        }
        let command = DiskCommand::Witness { node: self.node.id(), stamps };
        let recorded = self.member.propose(Command::Safeguard(SafeguardCommand::Disk(command))).await;
        recorded.inspect_err(|error| tracing::debug!(%error, "the stamps of the disks were not recorded")).is_ok()
    }

    /// Makes every copy that was taken while this daemon ran an older copy.
    pub async fn stamp_at_stop(&self) {
        self.member
            .env
            .timeout(LAST_STAMP_WITHIN, self.record_stamps(&self.stamped_devices(&self.member.view())))
            .await;
    }
}
