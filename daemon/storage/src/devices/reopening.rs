//! Opens a failed device again when its fault has passed (docs/design/disks.md#reopening).

use super::Devices;
use super::inventory::Unopened;
use crate::disks::label::{check_servable, read_label};
use crate::map::wait_for_newest;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::ticks::until_next;
use xsan_cluster::{ClusterError, refused};
use xsan_env::quote::shell;
use xsan_env::{Disk, Moment};
use xsan_node::{PassingFault, TestDepth};
use xsan_types::{DeviceId, ErrorKind};

/// How often a failed device is tested.
pub(super) const TEST_EVERY: Duration = Duration::from_secs(5);
const TEST_WITHIN: Duration = Duration::from_secs(10);
/// The least time after the first, second and any later attempt. A device that keeps failing must stay failed until it is rebuilt.
const DISK_BACKOFF: [u64; 3] = [30, 180, 24 * 3600];
/// The same if only the system disk is at fault.
const INDEX_BACKOFF: [u64; 3] = [30, 180, 900];
const FORGOTTEN_AFTER: Duration = Duration::from_secs(48 * 3600);

/// When the last attempt to reopen a device was made, and how many were made in a row. Pure.
#[derive(Clone, Copy, Default)]
struct Backoff {
    last: Moment,
    attempts: usize,
}

impl Backoff {
    fn is_due(&self, fault: PassingFault, now: Moment) -> bool {
        let seconds = if fault == PassingFault::Disk { DISK_BACKOFF } else { INDEX_BACKOFF };
        self.attempts == 0 || now.since(self.last).as_secs() >= seconds[self.attempts.min(seconds.len()) - 1]
    }

    fn note_attempt(&mut self, now: Moment) {
        let earlier = if now.since(self.last) < FORGOTTEN_AFTER { self.attempts } else { 0 };
        *self = Self { last: now, attempts: earlier + 1 };
    }
}

impl Devices {
    /// Runs until it is aborted.
    pub(super) async fn reopen_failed(&self) {
        let (env, mut backoffs) = (&self.member.env, BTreeMap::<_, Backoff>::new());
        // The faults of the system disk do not count against a data disk.
        let key = |device: DeviceId, fault| (device, fault == PassingFault::Disk);
        let (mut running, mut busy) = (FuturesUnordered::new(), BTreeSet::<PathBuf>::new());
        loop {
            tokio::select! {
                biased;
                Some((path, attempted)) = running.next() => {
                    busy.remove(&path);
                    if let Some((device, fault)) = attempted {
                        backoffs.entry(key(device, fault)).or_default().note_attempt(env.now());
                    }
                    continue;
                }
                () = env.sleep(until_next(env, TEST_EVERY)) => {}
            }
            let is_due = |device: &DeviceId| {
                let backoff = |fault| backoffs.get(&key(*device, fault)).copied().unwrap_or_default();
                self.fault(*device).is_some_and(|fault| backoff(fault).is_due(fault, env.now()))
            };
            let failed = self.served().into_iter().filter(|(_, device)| is_due(device)).map(|(path, _)| path);
            let released: Vec<PathBuf> = self.disks.lock().released.keys().cloned().collect();
            for path in failed.chain(released) {
                if busy.insert(path.clone()) {
                    running.push(self.reopen(path));
                }
            }
        }
    }

    /// Returns the device and its fault, if that seemed to have passed.
    async fn reopen(&self, path: PathBuf) -> (PathBuf, Option<(DeviceId, PassingFault)>) {
        let locked = self.locks.path(&path).await;
        let (device, mut attempted) = (self.disks.lock().served.get(&path).copied(), None);
        if let Some(device) = device
            && let Some(fault) = self.fault(device)
            && self.has_fault_passed(&path, device, TestDepth::Write).await
        {
            attempted = Some((device, fault));
            if let Err(error) = self.release(&path, device).await {
                tracing::warn!(%error, "a failed device responds, but stays failed");
            }
        }
        drop(locked);
        self.await_disk(path.clone()).await;
        self.disks.lock().released.remove(&path);
        (path, attempted)
    }

    /// Why a served device needs to be reopened. A disk that has returned as another kernel device stays unreadable until then.
    pub(super) fn fault(&self, device: DeviceId) -> Option<PassingFault> {
        if self.node.is_unreadable(device) { Some(PassingFault::Disk) } else { self.node.passing_fault(device) }
    }

    /// Closes a failed device if its fault has passed. Until then it stays open, because it may still serve reads. The caller has
    /// locked the path.
    pub(super) async fn release(&self, path: &Path, device: DeviceId) -> Result<(), ClusterError> {
        if !self.has_fault_passed(path, device, TestDepth::Opening).await {
            return Err(self.still_failed(path, device));
        }
        self.close_failed(path, device).await
    }

    /// Closes an unreadable device if `disk` is its disk, which has returned under another path.
    pub(super) async fn release_renamed(&self, disk: &Arc<dyn Disk>, path: &Path) -> Result<(), ClusterError> {
        let Some(label) = read_label(disk, path).await? else { return Ok(()) };
        let device = label.identity.device;
        let old_path = self.disks.lock().path_of_served(device);
        let Some(old_path) = old_path.filter(|_| self.node.is_unreadable(device)) else { return Ok(()) };
        check_servable(&*self.member.newest_view().await?, self.node.id(), &label, path)?;
        let _path = self.locks.path(&old_path).await;
        self.close_failed(&old_path, device).await
    }

    async fn close_failed(&self, path: &Path, device: DeviceId) -> Result<(), ClusterError> {
        let _device = self.locks.device(device).await;
        // It may have been removed or adopted meanwhile.
        let view = self.member.view();
        let is_own = view.devices.get(&device).is_some_and(|record| record.node == self.node.id());
        if !is_own || view.is_given_up(device) || !self.node.has_device(device) {
            return Err(self.still_failed(path, device));
        }
        tracing::info!(%device, path = %path.display(), "the fault of a device has passed: reopening it");
        let is_disk_sound = self.fault(device) == Some(PassingFault::Index);
        let disk = self.stop_probe(device).filter(|_| is_disk_sound);
        {
            let mut disks = self.disks.lock();
            let why = format!("{} is being reopened after a fault", path.display());
            disks.served.remove(path);
            disks.unopened.insert(path.to_owned(), Unopened { why, may_appear: true, older_copy_of: None });
            disks.released.insert(path.to_owned(), disk);
        }
        self.node.release_device(device).await;
        (self.on_change)();
        self.released.notify_one();
        Ok(())
    }

    /// Opens a disk, unless it has stayed open when its device was closed.
    pub(super) async fn open_disk(&self, path: &Path) -> Result<Arc<dyn Disk>, ClusterError> {
        let open = self.disks.lock().released.get_mut(path).and_then(Option::take);
        match open {
            Some(disk) => Ok(disk),
            None => self.storage.open_disk(path, None).await,
        }
    }

    /// Opening also needs current metadata.
    async fn has_fault_passed(&self, path: &Path, device: DeviceId, depth: TestDepth) -> bool {
        let test = async {
            wait_for_newest(&self.member.env, &self.member.group).await;
            self.test(path, device, depth).await
        };
        self.member.env.timeout(TEST_WITHIN, test).await == Some(true)
    }

    async fn test(&self, path: &Path, device: DeviceId, depth: TestDepth) -> bool {
        if self.node.is_unreadable(device) {
            // The open disk is locked, so this succeeds only if a path now leads to another kernel device.
            if self.open_as(path, device).await.is_ok() {
                return true;
            }
            let Some(found) = self.platform.find_disk(self.node.cluster(), device).await else { return false };
            let opened = self.open_as(&found, device).await;
            return opened
                .is_ok_and(|(_, it)| check_servable(&self.member.view(), self.node.id(), &it, &found).is_ok());
        }
        match self.node.passing_fault(device) {
            Some(PassingFault::Disk) => {
                let Ok(test) = self.node.prepare_test(device, depth).await else { return false };
                self.node.run_test(device, test.clone()).await.is_ok() || self.platform.passes(path, test).await
            }
            Some(PassingFault::Index) => self.platform.is_writable(self.settings.dir()).await,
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
        refused(ErrorKind::Unavailable, message, next_step)
    }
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
                backoff.note_attempt(now);
            }
            is_due
        };
        (0..seconds).step_by(10).filter(reopens).collect()
    }

    #[test]
    fn a_disk_that_keeps_failing_is_reopened_once_a_day() {
        assert_eq!(reopenings(PassingFault::Disk, 200_000), [0, 30, 210, 86_610, 173_010]);
        assert_eq!(reopenings(PassingFault::Index, 2100), [0, 30, 210, 1110, 2010]);
    }
}
