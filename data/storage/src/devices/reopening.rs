//! Opens a failed device again when its fault has passed (docs/design/evidence.md, "Reopening").

use super::Devices;
use super::inventory::Unopened;
use crate::disks::label::device_label;
use crate::lock;
use crate::map::wait_for_newest;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_cluster::ticks::until_next;
use xsan_env::Moment;
use xsan_env::blocking::Queue;
use xsan_env::file::{free_bytes, write_file};
use xsan_env::quote::shell;
use xsan_node::PassingFault;
use xsan_types::{DeviceId, ErrorKind};

/// How often a failed device is tested.
const TEST_EVERY: Duration = Duration::from_secs(5);
const TEST_WITHIN: Duration = Duration::from_secs(10);
/// The least time after the first, second and any later reopening. A disk that keeps failing must stay failed until it is rebuilt.
const DISK_BACKOFF: [Duration; 3] = [Duration::from_secs(30), Duration::from_secs(180), FORGOTTEN_AFTER];
/// The same if only the system disk is at fault.
const INDEX_BACKOFF: Duration = Duration::from_secs(30);
const FORGOTTEN_AFTER: Duration = Duration::from_secs(24 * 3600);
/// A shard index is opened only with this much free space.
const INDEX_BYTES_MIN: u64 = 16 << 20;

/// When a device was last reopened, and how often in a row because of its disk. Pure.
#[derive(Clone, Copy, Default)]
struct Backoff {
    last: Option<Moment>,
    disk_faults: usize,
}

impl Backoff {
    fn is_due(&self, fault: PassingFault, now: Moment) -> bool {
        let delay = match (fault, self.disk_faults) {
            (PassingFault::Disk, faults @ 1..) => DISK_BACKOFF[faults.min(DISK_BACKOFF.len()) - 1],
            _ => INDEX_BACKOFF,
        };
        self.last.is_none_or(|last| now.since(last) >= delay)
    }

    fn note_reopened(&mut self, fault: PassingFault, now: Moment) {
        let is_recent = self.last.is_some_and(|last| now.since(last) < 2 * FORGOTTEN_AFTER);
        let earlier = if is_recent { self.disk_faults } else { 0 };
        *self = Self { last: Some(now), disk_faults: earlier + usize::from(fault == PassingFault::Disk) };
    }
}

impl Devices {
    /// Runs until it is aborted.
    pub(super) async fn reopen_failed(&self) {
        let (env, mut backoffs) = (&self.member.env, BTreeMap::<DeviceId, Backoff>::new());
        let (mut running, mut busy) = (FuturesUnordered::new(), BTreeSet::<PathBuf>::new());
        loop {
            tokio::select! {
                biased;
                Some((path, reopened)) = running.next() => {
                    busy.remove(&path);
                    if let Some((device, fault)) = reopened {
                        backoffs.entry(device).or_default().note_reopened(fault, env.now());
                    }
                    continue;
                }
                () = env.sleep(until_next(env, TEST_EVERY)) => {}
            }
            let is_due = |device: &DeviceId| {
                let backoff = backoffs.get(device).copied().unwrap_or_default();
                self.fault(*device).is_some_and(|fault| backoff.is_due(fault, env.now()))
            };
            let failed = self.served().into_iter().filter(|(_, device)| is_due(device)).map(|(path, _)| path);
            let released = lock(&self.disks).released.clone();
            for path in failed.chain(released) {
                if busy.insert(path.clone()) {
                    running.push(self.reopen(path));
                }
            }
        }
    }

    /// Returns the device and its fault if it has closed one.
    async fn reopen(&self, path: PathBuf) -> (PathBuf, Option<(DeviceId, PassingFault)>) {
        let locked = self.locks.path(&path).await;
        let device = lock(&self.disks).served.get(&path).copied();
        let mut reopened = device.and_then(|device| Some((device, self.fault(device)?)));
        if let Some((device, _)) = reopened
            && self.release(&path, device).await.is_err()
        {
            reopened = None;
        }
        drop(locked);
        self.await_disk(path.clone()).await;
        lock(&self.disks).released.remove(&path);
        (path, reopened)
    }

    /// Why a served device needs to be reopened. A disk that has returned as another kernel device stays unreadable until then.
    pub(super) fn fault(&self, device: DeviceId) -> Option<PassingFault> {
        if self.node.is_unreadable(device) { Some(PassingFault::Disk) } else { self.node.passing_fault(device) }
    }

    /// Closes a failed device if its fault has passed. Until then it stays open, because it may still serve reads. The caller has
    /// locked the path.
    pub(super) async fn release(&self, path: &Path, device: DeviceId) -> Result<(), ClusterError> {
        let env = &self.member.env;
        let test = async {
            let has_passed = self.has_fault_passed(path, device).await;
            // Opening needs current metadata.
            if has_passed {
                wait_for_newest(env, &self.member.group).await;
            }
            has_passed
        };
        if env.timeout(TEST_WITHIN, test).await != Some(true) {
            return Err(self.still_failed(path, device));
        }
        let _device = self.locks.device(device).await;
        // It may have been removed or adopted meanwhile.
        let view = self.member.view();
        let is_own = view.devices.get(&device).is_some_and(|record| record.node == self.node.id());
        if !is_own || view.is_given_up(device) || !self.node.has_device(device) {
            return Err(self.still_failed(path, device));
        }
        tracing::info!(%device, path = %path.display(), "the fault of a device has passed: reopening it");
        self.stop_probe(device);
        {
            let mut disks = lock(&self.disks);
            let why = format!("{} is being reopened after a fault", path.display());
            disks.served.remove(path);
            disks.unopened.insert(path.to_owned(), Unopened { why, may_appear: true });
            disks.released.insert(path.to_owned());
        }
        self.node.release_device(device).await;
        (self.on_change)();
        Ok(())
    }

    async fn has_fault_passed(&self, path: &Path, device: DeviceId) -> bool {
        if self.node.is_unreadable(device) {
            // The open disk is locked, so this succeeds only if the path now leads to another kernel device.
            let Ok(disk) = self.storage.open_disk(path, None).await else { return false };
            return device_label(&disk, path, self.node.cluster()).await.is_ok_and(|it| it.identity.device == device);
        }
        match self.node.passing_fault(device) {
            Some(PassingFault::Disk) => self.node.test_write(device).await.is_ok(),
            Some(PassingFault::Index) => {
                let dir = self.settings.dir().to_owned();
                self.member.env.blocking_in(&Queue::named(&dir.to_string_lossy()), move || is_writable(&dir)).await
            }
            None => false,
        }
    }

    fn still_failed(&self, path: &Path, device: DeviceId) -> ClusterError {
        let (message, next_step) = match self.fault(device) {
            Some(PassingFault::Index) => (
                format!("the shard index of device {device} cannot be reopened yet"),
                format!("free space in {}, and check that the metadata has a quorum", shell(self.settings.dir())),
            ),
            _ => (
                format!("{} is device {device}, which has failed and cannot be reopened yet", path.display()),
                "check the disk and its cable with `dmesg`, and that the metadata has a quorum".to_owned(),
            ),
        };
        ClusterError::Refused { kind: ErrorKind::Unavailable, message, next_step }
    }
}

fn is_writable(dir: &Path) -> bool {
    let test = dir.join("write-test");
    free_bytes(dir).is_ok_and(|free| free >= INDEX_BYTES_MIN)
        && write_file(&test, &[0]).and_then(|()| std::fs::remove_file(&test)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which a device is reopened that fails again at once.
    fn reopenings(fault: PassingFault, seconds: u64) -> Vec<u64> {
        let mut backoff = Backoff::default();
        let reopens = |second: &u64| {
            let now = Moment(0).after(Duration::from_secs(*second));
            let is_due = backoff.is_due(fault, now);
            if is_due {
                backoff.note_reopened(fault, now);
            }
            is_due
        };
        (0..seconds).step_by(10).filter(reopens).collect()
    }

    #[test]
    fn a_disk_that_keeps_failing_is_reopened_once_a_day() {
        assert_eq!(reopenings(PassingFault::Disk, 200_000), [0, 30, 210, 86_610, 173_010]);
        assert_eq!(reopenings(PassingFault::Index, 100), [0, 30, 60, 90]);
    }
}
