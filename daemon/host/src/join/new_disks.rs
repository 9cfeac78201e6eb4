//! The disks of a node to be.

use super::messages::BroughtDisk;
use super::{Place, discard};
use std::path::Path;
use std::sync::Arc;
use xsan_cluster::error::ClusterError;
use xsan_env::{Buf, BufPool, Disk, Env};
use xsan_node::format::DEVICE_BYTES_MIN;
use xsan_node::{DeviceIdentity, DiskLabel, Node, NodeOpenError};
use xsan_storage::Storage;
use xsan_storage::disks::blank::{refuse_repeated, refuse_used};
use xsan_storage::disks::label::{check_cluster, read_label};
use xsan_storage::files::{index_of, share_of_space};
use xsan_types::{ClusterId, DeviceId, NodeId};

/// Bytes from a device's start in which both copies of its superblock lie (docs/format/device.md).
const SUPERBLOCKS_BYTES: usize = 128 << 10;

/// The disks of a node to be. They are opened, and found fit, before anything changes here or in the cluster.
pub(super) struct NewDisks<'a> {
    env: &'a Env,
    place: &'a Place,
    storage: Storage,
    /// Each with the device that it is already, by an earlier attempt. None if a file is to be made.
    named: Vec<(Arc<dyn Disk>, Option<DeviceId>)>,
    /// Those that hold data of the cluster. Nothing is written to them here.
    brought: Vec<BroughtDisk>,
    /// Bytes of the file that is made if no disk is named.
    file_bytes: Option<u64>,
}

impl<'a> NewDisks<'a> {
    /// `cluster`: the one that is joined; `None`: a new one is made. `before`: the node for which an earlier attempt may have
    /// formatted them.
    pub(super) async fn open(
        env: &'a Env,
        place: &'a Place,
        cluster: Option<ClusterId>,
        before: Option<NodeId>,
    ) -> Result<Self, ClusterError> {
        let buffers = BufPool::new(0, 4 << 20);
        let storage = Storage::start(env, place.backend, &buffers)?;
        let mut disks = Self { env, place, storage, named: Vec::new(), brought: Vec::new(), file_bytes: None };
        let is_named = place.settings.devices.is_some();
        let paths = place.settings.device_paths(&place.dir);
        paths.iter().enumerate().try_for_each(|(at, path)| refuse_repeated(path, &paths[..at]))?;
        for path in paths {
            if !is_named && std::fs::metadata(&path).ok().is_none_or(|file| file.len() < DEVICE_BYTES_MIN) {
                continue;
            }
            let disk = disks.storage.open_disk(&path, None).await?;
            match read_label(&disk, &path).await? {
                Some(label) if !label.is_new => disks.bring(&label, &path, cluster)?,
                // The file of an earlier attempt is made anew.
                _ if !is_named => {}
                Some(DiskLabel { identity, .. }) if cluster.zip(before) == Some((identity.cluster, identity.node)) => {
                    disks.named.push((disk, Some(identity.device)));
                }
                _ => {
                    refuse_used(&buffers, &disk, &path).await?;
                    Node::check_new(&disk).await.map_err(|error| unfit(&path, &error))?;
                    disks.named.push((disk, None));
                }
            }
        }
        if !is_named && disks.brought.is_empty() {
            let bytes = place.device_bytes.map_or_else(|| share_of_space(&place.dir, place.sharers), Ok)?;
            if bytes < DEVICE_BYTES_MIN {
                return Err(unfit(&place.dir, &NodeOpenError::TooSmall { bytes, min: DEVICE_BYTES_MIN }));
            }
            disks.file_bytes = Some(bytes);
        }
        Ok(disks)
    }

    fn bring(&mut self, label: &DiskLabel, path: &Path, cluster: Option<ClusterId>) -> Result<(), ClusterError> {
        let DeviceIdentity { cluster: found, device, .. } = label.identity;
        let cluster = cluster.ok_or_else(|| ClusterError::HoldsCluster { path: path.to_owned(), cluster: found })?;
        check_cluster(label, path, cluster)?;
        if let Some(other) = self.brought.iter().find(|other| other.device == device) {
            let (one, other) = (other.path.display(), path.display());
            return Err(ClusterError::Invalid(format!("{one} and {other} are both device {device}: specify only one")));
        }
        self.brought.push(BroughtDisk { device, stamp: label.stamp, path: path.to_owned() });
        Ok(())
    }

    pub(super) fn brought(&self) -> &[BroughtDisk] {
        &self.brought
    }

    /// Whether data would go into a new file in the node's directory.
    pub(super) fn makes_file(&self) -> bool {
        self.file_bytes.is_some()
    }

    pub(super) fn count(&self) -> usize {
        self.named.len() + self.brought.len() + usize::from(self.makes_file())
    }

    /// What an earlier attempt formatted was for a node that this host has not become: it is blank again. Nobody has used it.
    pub(super) async fn forget_earlier(&mut self) -> Result<(), ClusterError> {
        let zeroes = Buf::copied(&vec![0; SUPERBLOCKS_BYTES]);
        for (disk, known) in self.named.iter_mut().filter(|(_, known)| known.is_some()) {
            disk.write(0, zeroes.clone()).await.map_err(ClusterError::io("cannot format the disk"))?;
            disk.flush().await.map_err(ClusterError::io("cannot format the disk"))?;
            *known = None;
        }
        Ok(())
    }

    /// Makes the blank ones devices: under new ids, or under those that the node takes over and has no disk for. Of these the
    /// largest comes first, and their disks get `stamp`.
    pub(super) async fn format(
        mut self,
        cluster: ClusterId,
        node: NodeId,
        taken: &[DeviceId],
        stamp: u64,
    ) -> Result<(), ClusterError> {
        let is_absent = |device: &DeviceId| self.brought.iter().all(|disk| disk.device != *device);
        let taken: Vec<DeviceId> = taken.iter().copied().filter(is_absent).collect();
        match self.count() - self.brought.len() {
            0 if !self.brought.is_empty() => return Ok(()),
            blanks => check_count(taken.len(), blanks)?,
        }
        if self.file_bytes.is_some() {
            for path in self.place.settings.device_paths(&self.place.dir) {
                // Of an earlier attempt: this directory has never been a member's.
                discard(&path)?;
                self.named.push((self.storage.open_disk(&path, self.file_bytes).await?, None));
            }
        }
        // A device keeps its share of the data, whatever disk it is on.
        self.named.sort_by_key(|(disk, _)| std::cmp::Reverse(disk.geometry().bytes));
        let is_there = |device: &&DeviceId| self.named.iter().any(|(_, known)| known.as_ref() == Some(*device));
        let mut left = taken.iter().filter(|device| !is_there(device)).copied();
        for (disk, known) in &self.named {
            let device = known.or_else(|| left.next()).unwrap_or_else(|| DeviceId(self.env.random_u128()));
            let identity = DeviceIdentity { cluster, node, device };
            if known.is_none() {
                // The node that is replaced may have had this directory.
                discard(&index_of(&self.place.dir, device))?;
                self.storage.format(disk, identity).await?;
            }
            if stamp > 0 {
                Node::write_stamp(disk, identity, stamp).await.map_err(ClusterError::io("cannot format the disk"))?;
            }
        }
        Ok(())
    }
}

fn unfit(path: &Path, error: &NodeOpenError) -> ClusterError {
    ClusterError::Invalid(format!("{}: {error}", path.display()))
}

/// Whoever takes devices over has as many disks.
pub(super) fn check_count(taken: usize, here: usize) -> Result<(), ClusterError> {
    if taken == 0 || taken == here {
        return Ok(());
    }
    Err(ClusterError::Invalid(format!(
        "the replaced node has {taken} device(s), but this host has {here}: specify the same number with --device"
    )))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{CLUSTER, place};
    use super::*;
    use xsan_env::OsRuntime;

    #[tokio::test]
    async fn disks_of_a_join_that_was_cut_short_are_taken_again_and_no_others() {
        let env = OsRuntime::current();
        let dir = std::env::temp_dir().join(format!("xsan-new-disks-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("made");
        let paths = [dir.join("a"), dir.join("b")];
        for path in &paths {
            std::fs::File::create(path).and_then(|file| file.set_len(64 << 20)).expect("a blank file");
        }
        let mut place = place(&dir);
        let open = async |place: &Place, node: Option<(ClusterId, NodeId)>| {
            let (cluster, node) = node.unzip();
            let disks = NewDisks::open(&env, place, cluster, node).await;
            disks.map(|disks| disks.named.iter().map(|(_, known)| *known).collect())
        };
        let node = Some((CLUSTER, NodeId(7)));
        // The first was formatted, then the host lost power.
        place.settings.devices = Some(paths[..1].to_vec());
        let first = NewDisks::open(&env, &place, None, None).await.expect("blank");
        first.format(CLUSTER, NodeId(7), &[DeviceId(5)], 0).await.expect("formatted");
        place.settings.devices = Some(paths.to_vec());
        for other in [None, Some((CLUSTER, NodeId(8))), Some((ClusterId(2), NodeId(7)))] {
            let refused: Result<Vec<_>, _> = open(&place, other).await;
            assert!(matches!(refused, Err(ClusterError::Used(_))), "{refused:?}");
        }
        assert_eq!(open(&place, node).await.expect("its own"), [Some(DeviceId(5)), None]);
        let again = NewDisks::open(&env, &place, Some(CLUSTER), Some(NodeId(7))).await.expect("its own");
        again.format(CLUSTER, NodeId(7), &[DeviceId(4), DeviceId(5)], 0).await.expect("formatted");
        assert_eq!(open(&place, node).await.expect("its own"), [Some(DeviceId(5)), Some(DeviceId(4))]);
        // Under another name the host has become another node: its disks must not stay those of the first.
        let mut renamed = NewDisks::open(&env, &place, Some(CLUSTER), Some(NodeId(7))).await.expect("its own");
        renamed.forget_earlier().await.expect("blank");
        renamed.format(CLUSTER, NodeId(9), &[DeviceId(6), DeviceId(7)], 0).await.expect("formatted");
        let node = Some((CLUSTER, NodeId(9)));
        assert_eq!(open(&place, node).await.expect("its own"), [Some(DeviceId(6)), Some(DeviceId(7))]);
        place.settings.devices = Some(vec![paths[0].clone(), paths[0].clone()]);
        assert!(open(&place, node).await.is_err(), "one disk is not two");
        std::fs::remove_dir_all(dir).expect("removed");
    }
}
