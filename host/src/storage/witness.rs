//! Keeps older copies of disks out (RFC 0037): checks the stamps of the disks against the metadata when the daemon starts, and
//! records newer stamps there while the disks are written.

use crate::host::Host;
use crate::storage::follow::hear_newest;
use raft_meta::format::SAFEGUARDS_SINCE;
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

/// Runs until it is aborted. It does nothing while no disk is written.
pub(crate) async fn run(host: Arc<Host>) {
    let mut applied = host.group().subscribe();
    hear_newest(host.env(), host.group()).await;
    host.verify_disks();
    // By device, its count of writes before its last recorded stamp.
    let mut recorded: BTreeMap<DeviceId, u64> = BTreeMap::new();
    loop {
        applied.borrow_and_update();
        let view = host.view();
        let devices = host.stamped_devices(&view).into_iter();
        let writes: BTreeMap<DeviceId, u64> = devices.map(|device| (device, host.node().data_writes(device))).collect();
        let has_changed = |device: &DeviceId| recorded.get(device) != writes.get(device);
        let changed: Vec<DeviceId> = writes.keys().copied().filter(has_changed).collect();
        if !changed.is_empty() {
            if host.witness(&changed).await {
                recorded = writes;
            }
            let hosts = u32::try_from(view.hosts.nodes.len()).unwrap_or(u32::MAX);
            host.env().sleep(INTERVAL_MIN.max(INTERVAL_PER_HOST * hosts)).await;
            continue;
        }
        let next_write = |(device, seen): (&DeviceId, &u64)| Box::pin(host.node().next_data_write(*device, *seen));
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

impl Host {
    /// The devices that are served here and whose stamps the metadata can record.
    fn stamped_devices(&self, view: &MetaState) -> Vec<DeviceId> {
        let own = view.devices_of(self.node_id()).map(|device| device.id);
        own.filter(|device| view.version() >= SAFEGUARDS_SINCE && self.node().has_device(*device)).collect()
    }

    /// Advances the stamps of devices and records them. Returns false if the metadata did not answer. A device that takes no
    /// writes keeps its stamp.
    pub(crate) async fn witness(&self, devices: &[DeviceId]) -> bool {
        if self.view().version() < SAFEGUARDS_SINCE {
            return true;
        }
        let advance = |&device| async move { Some((device, self.node().advance_stamp(device).await.ok()?)) };
        let stamps = futures::future::join_all(devices.iter().map(advance)).await;
        let stamps: BTreeMap<DeviceId, u64> = stamps.into_iter().flatten().collect();
        if stamps.is_empty() {
            return true;
        }
        let command = DiskCommand::Witness { node: self.node_id(), stamps };
        let recorded = self.propose(Command::Safeguard(SafeguardCommand::Disk(command))).await;
        recorded.inspect_err(|error| tracing::debug!(%error, "the stamps of the disks were not recorded")).is_ok()
    }

    /// Makes every copy that was taken while this daemon ran an older copy.
    pub(crate) async fn witness_at_stop(&self) {
        self.env().timeout(LAST_STAMP_WITHIN, self.witness(&self.stamped_devices(&self.view()))).await;
    }
}
