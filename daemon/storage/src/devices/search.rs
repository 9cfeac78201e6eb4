//! Finds the disks of missing devices under other paths (docs/design/disks.md#reopening).

use super::Devices;
use super::reopening::TEST_EVERY;
use crate::disks::blank::refuse_repeated;
use crate::disks::label::device_label;
use crate::map::wait_for_newest;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_cluster::ClusterError;
use xsan_cluster::ticks::until_next;
use xsan_env::Disk;
use xsan_node::DiskLabel;
use xsan_types::DeviceId;

impl Devices {
    /// Runs until it is aborted. A disk that hangs delays no other.
    pub(super) async fn search_missing(&self) {
        let (env, mut running, mut busy) = (&self.member.env, FuturesUnordered::new(), BTreeSet::new());
        let mut refused = BTreeMap::<DeviceId, PathBuf>::new();
        loop {
            tokio::select! {
                biased;
                Some((device, path)) = running.next() => {
                    busy.remove(&device);
                    refused.extend(Option::map(path, |path| (device, path)));
                    continue;
                }
                () = self.released.notified() => {}
                () = env.sleep(until_next(env, TEST_EVERY)) => {}
            }
            // Otherwise the operator has taken the disk out of the settings.
            let lacks_disk = !self.disks.lock().unidentified().is_empty();
            let missing = if lacks_disk { self.missing() } else { Vec::new() };
            refused.retain(|device, _| missing.contains(device));
            for device in missing.into_iter().filter(|device| busy.insert(*device)) {
                let before = refused.remove(&device);
                running.push(async move { (device, self.search(device, before).await) });
            }
        }
    }

    /// The devices of this node that are neither open nor being opened.
    fn missing(&self) -> Vec<DeviceId> {
        let (disks, view) = (self.disks.lock(), self.member.view());
        let own = view.devices_of(self.node.id()).map(|device| device.id).filter(|id| !view.is_given_up(*id));
        own.filter(|id| !self.node.has_device(*id) && !disks.is_opening(*id)).collect()
    }

    /// Returns the path of a disk that was refused for a lasting reason. That one is not opened again while it stays there.
    async fn search(&self, device: DeviceId, refused: Option<PathBuf>) -> Option<PathBuf> {
        let found = self.platform.find_disk(self.node.cluster(), device).await?;
        if refused.as_ref() == Some(&found) {
            return refused;
        }
        wait_for_newest(&self.member.env, &self.member.group).await;
        let error = self.serve_found(device, found.clone()).await.err()?;
        tracing::warn!(%device, path = %found.display(), %error, "cannot serve the disk of a missing device");
        (!matches!(error, ClusterError::Disk(_) | ClusterError::Io { .. })).then_some(found)
    }

    async fn serve_found(&self, device: DeviceId, found: PathBuf) -> Result<(), ClusterError> {
        let is_it = |listed: &PathBuf| *listed == found || refuse_repeated(&found, [listed]).is_err();
        let path = self.settings.paths()?.into_iter().find(is_it).unwrap_or(found);
        let _path = self.locks.path(&path).await;
        let is_handled = {
            let disks = self.disks.lock();
            disks.served.contains_key(&path) || disks.awaited().contains(&path)
        };
        if is_handled || !self.missing().contains(&device) {
            return Ok(());
        }
        let (disk, label) = self.open_as(&path, device).await?;
        self.serve_and_list(path, &disk, &label, true, false).await?;
        self.forget_former_paths()
    }

    /// While several devices are missing, nothing shows which path was whose. Once none is, all those paths are outdated.
    fn forget_former_paths(&self) -> Result<(), ClusterError> {
        let former = if self.missing().is_empty() { self.disks.lock().awaited() } else { Vec::new() };
        for path in former.iter().filter(|path| self.disks.lock().device_at(path).is_none()) {
            self.replace_path(Some(path), None)?;
            self.disks.lock().unopened.remove(path);
        }
        Ok(())
    }

    /// Opens a disk that must have the label of `device`.
    pub(super) async fn open_as(
        &self,
        path: &Path,
        device: DeviceId,
    ) -> Result<(Arc<dyn Disk>, DiskLabel), ClusterError> {
        let disk = self.storage.open_disk(path, None).await?;
        let label = device_label(&disk, path, self.node.cluster()).await?;
        match label.identity.device == device {
            true => Ok((disk, label)),
            false => Err(ClusterError::Invalid(format!("{} is not device {device}", path.display()))),
        }
    }
}
