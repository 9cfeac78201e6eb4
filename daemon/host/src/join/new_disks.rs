//! The disks of a node to be.

use super::messages::BroughtDisk;
use super::{Place, discard};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_cluster::error::ClusterError;
use xsan_env::{Buf, BufPool, Disk, Env};
use xsan_node::format::DEVICE_BYTES_MIN;
use xsan_node::{DeviceIdentity, DiskLabel, Node, NodeOpenError};
use xsan_storage::Storage;
use xsan_storage::disks::blank::{given_twice, refuse_repeated, refuse_used};
use xsan_storage::disks::label::{check_cluster, read_label};
use xsan_storage::files::{index_of, share_of_space};
use xsan_types::{ClusterId, DeviceId, ErrorKind, NodeId};

/// Bytes from a device's start in which both copies of its superblock and its signature lie (docs/format/device.md).
const SUPERBLOCKS_BYTES: usize = 128 << 10;

struct NewDisk {
    path: PathBuf,
    disk: Arc<dyn Disk>,
    /// The device that it is already, by an earlier attempt.
    known: Option<DeviceId>,
}

impl NewDisk {
    async fn erase(&self) -> Result<(), ClusterError> {
        let failed = || ClusterError::io(format!("cannot format {}", self.path.display()));
        self.disk.write(0, Buf::copied(&vec![0; SUPERBLOCKS_BYTES])).await.map_err(failed())?;
        self.disk.flush().await.map_err(failed())
    }
}

/// The disks of a node to be. They are opened, and found fit, before anything changes here or in the cluster.
pub(super) struct NewDisks<'a> {
    env: &'a Env,
    place: &'a Place,
    storage: Storage,
    /// None if a file is to be made.
    named: Vec<NewDisk>,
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
        before: Option<(ClusterId, NodeId)>,
    ) -> Result<Self, ClusterError> {
        let buffers = BufPool::new(0, 4 << 20);
        let storage = Storage::start(env, place.backend, &buffers)?;
        let mut disks = Self { env, place, storage, named: Vec::new(), brought: Vec::new(), file_bytes: None };
        let is_named = place.settings.devices.is_some();
        let paths = place.settings.device_paths(&place.dir);
        paths.iter().enumerate().try_for_each(|(at, path)| refuse_repeated(path, &paths[..at]))?;
        for path in paths {
            if !is_named && !may_be_device(&path)? {
                continue;
            }
            let disk = disks.storage.open_disk(&path, None).await?;
            match read_label(&disk, &path).await? {
                Some(label) if !label.is_new => disks.bring(&label, &path, cluster)?,
                // The file of an earlier attempt is made anew.
                Some(_) if !is_named => {}
                None if !is_named => refuse_used(&buffers, &disk, &path).await?,
                Some(DiskLabel { identity, .. }) if before == Some((identity.cluster, identity.node)) => {
                    disks.named.push(NewDisk { path, disk, known: Some(identity.device) });
                }
                _ => {
                    refuse_used(&buffers, &disk, &path).await?;
                    Node::check_new(&disk).await.map_err(|error| unfit(&path, &error))?;
                    disks.named.push(NewDisk { path, disk, known: None });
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
        let cluster = cluster.ok_or_else(|| {
            let message = format!("{} holds data of cluster {found}; nothing on it was changed", path.display());
            let next_step = "if that cluster is running, join it with `xsan node join TOKEN --peer HOST --replace --name \
                             NAME --device PATH`; if its hosts have lost their directories, run `xsan cluster recover`; to \
                             reuse the disk, see docs/recover/disk.md";
            xsan_cluster::refused(ErrorKind::Exists, message, next_step)
        })?;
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
        for new in self.named.iter_mut().filter(|new| new.known.is_some()) {
            new.erase().await?;
            new.known = None;
        }
        Ok(())
    }

    /// Makes the blank ones devices: under new ids, or under those that the node takes over and has no disk for. Of these the
    /// largest comes first, and their disks get `stamp`. After an error they are blank again, so that the command can be repeated.
    /// That includes an error of `finish`.
    pub(super) async fn format(
        mut self,
        cluster: ClusterId,
        node: NodeId,
        taken: &[DeviceId],
        stamp: u64,
        finish: impl FnOnce() -> Result<(), ClusterError>,
    ) -> Result<(), ClusterError> {
        let is_absent = |device: &DeviceId| self.brought.iter().all(|disk| disk.device != *device);
        let taken: Vec<DeviceId> = taken.iter().copied().filter(is_absent).collect();
        match self.count() - self.brought.len() {
            0 if !self.brought.is_empty() => return finish(),
            blanks => check_count(taken.len(), blanks)?,
        }
        if self.file_bytes.is_some() {
            for path in self.place.settings.device_paths(&self.place.dir) {
                // Of an earlier attempt: this directory has never been a member's.
                discard(&path)?;
                let disk = self.storage.open_disk(&path, self.file_bytes).await?;
                self.named.push(NewDisk { path, disk, known: None });
            }
        }
        // A device keeps its share of the data, whatever disk it is on.
        self.named.sort_by_key(|new| std::cmp::Reverse(new.disk.geometry().bytes));
        let is_there = |device: &&DeviceId| self.named.iter().any(|new| new.known.as_ref() == Some(*device));
        let mut left = taken.iter().filter(|device| !is_there(device)).copied();
        let mut formatted = Vec::new();
        let format = async {
            for new in &self.named {
                let device = new.known.or_else(|| left.next()).unwrap_or_else(|| DeviceId(self.env.random_u128()));
                self.format_one(new, DeviceIdentity { cluster, node, device }, stamp, &mut formatted).await?;
            }
            finish()
        };
        let Err(error) = format.await else { return Ok(()) };
        for (new, _) in formatted {
            new.erase().await.unwrap_or_else(|error| tracing::warn!(%error, "a disk stays formatted"));
        }
        Err(error)
    }

    /// Adds the disk to `formatted` before it writes to it.
    async fn format_one<'b>(
        &self,
        new: &'b NewDisk,
        identity: DeviceIdentity,
        stamp: u64,
        formatted: &mut Vec<(&'b NewDisk, DeviceId)>,
    ) -> Result<(), ClusterError> {
        if new.known.is_none() {
            // Two paths of a multipath disk look alike only now.
            if let Err(error) = Node::check_new(&new.disk).await {
                let is_same = |device: DeviceId| matches!(error, NodeOpenError::Formatted(found) if found == device);
                return Err(match formatted.iter().find(|(_, device)| is_same(*device)) {
                    Some((first, _)) => given_twice(&first.path, &new.path),
                    None => unfit(&new.path, &error),
                });
            }
            // The node that is replaced may have had this directory.
            discard(&index_of(&self.place.dir, identity.device))?;
            formatted.push((new, identity.device));
            Node::format(self.env, &new.disk, identity).await.map_err(|error| unfit(&new.path, &error))?;
        }
        if stamp > 0 {
            let failed = ClusterError::io(format!("cannot format {}", new.path.display()));
            Node::write_stamp(&new.disk, identity, stamp).await.map_err(failed)?;
        }
        Ok(())
    }
}

/// Whether the default file exists, and is large enough. Otherwise it will be replaced.
fn may_be_device(path: &Path) -> Result<bool, ClusterError> {
    match std::fs::metadata(path) {
        Ok(file) => Ok(file.len() >= DEVICE_BYTES_MIN),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(ClusterError::io(format!("cannot read {}", path.display()))(error)),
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
        let scratch = tempfile::tempdir().expect("a directory");
        let dir = scratch.path();
        let paths = [dir.join("a"), dir.join("b")];
        for path in &paths {
            std::fs::File::create(path).and_then(|file| file.set_len(64 << 20)).expect("a blank file");
        }
        let mut place = place(dir);
        let open = async |place: &Place, node: Option<(ClusterId, NodeId)>| {
            let disks = NewDisks::open(&env, place, node.map(|(cluster, _)| cluster), node).await;
            disks.map(|disks| disks.named.iter().map(|new| new.known).collect())
        };
        let node = Some((CLUSTER, NodeId(7)));
        // The first was formatted, then the host lost power.
        place.settings.devices = Some(paths[..1].to_vec());
        let first = NewDisks::open(&env, &place, None, None).await.expect("blank");
        first.format(CLUSTER, NodeId(7), &[DeviceId(5)], 0, || Ok(())).await.expect("formatted");
        place.settings.devices = Some(paths.to_vec());
        for other in [None, Some((CLUSTER, NodeId(8))), Some((ClusterId(2), NodeId(7)))] {
            let refused: Result<Vec<_>, _> = open(&place, other).await;
            assert!(matches!(refused, Err(ClusterError::Used(_))), "{refused:?}");
        }
        assert_eq!(open(&place, node).await.expect("its own"), [Some(DeviceId(5)), None]);
        let again = NewDisks::open(&env, &place, Some(CLUSTER), node).await.expect("its own");
        again.format(CLUSTER, NodeId(7), &[DeviceId(4), DeviceId(5)], 0, || Ok(())).await.expect("formatted");
        assert_eq!(open(&place, node).await.expect("its own"), [Some(DeviceId(5)), Some(DeviceId(4))]);
        // Under another name the host has become another node: its disks must not stay those of the first.
        let mut renamed = NewDisks::open(&env, &place, Some(CLUSTER), node).await.expect("its own");
        renamed.forget_earlier().await.expect("blank");
        renamed.format(CLUSTER, NodeId(9), &[DeviceId(6), DeviceId(7)], 0, || Ok(())).await.expect("formatted");
        let node = Some((CLUSTER, NodeId(9)));
        assert_eq!(open(&place, node).await.expect("its own"), [Some(DeviceId(6)), Some(DeviceId(7))]);
        place.settings.devices = Some(vec![paths[0].clone(), paths[0].clone()]);
        assert!(open(&place, node).await.is_err(), "one disk is not two");

        // Nor is one that two unrelated paths lead to, and it is blank afterwards.
        std::fs::File::create(&paths[0]).and_then(|file| file.set_len(64 << 20)).expect("a blank file");
        place.settings.devices = Some(paths[..1].to_vec());
        let mut twice = NewDisks::open(&env, &place, None, None).await.expect("blank");
        twice.named.push(NewDisk { path: paths[1].clone(), disk: Arc::clone(&twice.named[0].disk), known: None });
        let refused = twice.format(CLUSTER, NodeId(7), &[], 0, || Ok(())).await.expect_err("one disk");
        assert!(refused.to_string().contains("the same disk is given twice"), "{refused}");
        assert_eq!(open(&place, None).await.expect("blank"), [None]);

        // A later step of `cluster init` fails.
        std::fs::create_dir_all(place.dir.join(crate::settings::FILE)).expect("an obstacle");
        assert!(matches!(super::super::found(&env, &place, false, 1).await, Err(ClusterError::Io { .. })));
        assert_eq!(open(&place, None).await.expect("blank again"), [None]);

        // It is killed before its last step.
        std::fs::remove_dir(place.dir.join(crate::settings::FILE)).expect("removed");
        for _ in 0..2 {
            super::super::found(&env, &place, false, 1).await.expect("created");
            std::fs::remove_file(place.dir.join(super::super::identity::FILE)).expect("removed");
        }
        // Without the replica of that attempt, nothing shows that the cluster is unfinished.
        std::fs::remove_dir_all(place.dir.join("meta")).expect("removed");
        assert!(matches!(super::super::found(&env, &place, false, 1).await, Err(ClusterError::Used(_))));
        std::fs::File::create(&paths[0]).expect("emptied");

        // The default file is not replaced just because it has no superblock.
        place.settings.devices = None;
        std::fs::write(&paths[0], b"data").expect("written");
        std::fs::File::options().write(true).open(&paths[0]).and_then(|file| file.set_len(64 << 20)).expect("grown");
        std::fs::rename(&paths[0], &place.settings.device_paths(&place.dir)[0]).expect("renamed");
        assert!(matches!(open(&place, None).await, Err(ClusterError::Used(_))));
    }
}
