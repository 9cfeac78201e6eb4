//! Finds what has survived on this host. It changes neither the disks nor the metadata.

use super::{Progress, invalid};
use crate::join::identity::Identity;
use crate::settings;
use crate::settings::Settings;
use lsm_block::index::{PAGE_MAGIC, ROOT_MAGIC};
use raft_meta::raft::format::{RAFT_LOG_FILE, RAFT_SNAPSHOT_FILE};
use raft_meta::recover::{DiskSurvey, Metadata, SegmentTrace, Survey};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_cluster::error::ClusterError;
use xsan_env::os_disk::Backend;
use xsan_env::{BufPool, Disk, Env, input};
use xsan_node::survey::{Contents, first_bytes};
use xsan_node::{DeviceIdentity, FjallIndex, Node, ShardIndex};
use xsan_storage::files::{index_of, lock_directory};
use xsan_storage::{Storage, metadata_copy};
use xsan_types::{ClusterId, DeviceId, NodeId, SegmentName, VolumeId, format_bytes};
use xsan_wire::NodeKey;

/// Sealed shards that are reported for each volume and disk. A checkpoint is written long before so many follow the last one.
const SHARDS_MAX: usize = 4096;
/// The largest snapshot or log of a replica that is read.
const REPLICA_FILE_BYTES_MAX: u64 = 1 << 30;
/// Where a new replica is written before it replaces the old one.
pub(super) const STAGED: &str = "meta.recovered";

/// What the operator says about this host.
#[derive(Clone, Debug)]
pub struct Options {
    /// The node's directory. It need not exist.
    pub dir: PathBuf,
    /// Its data disks; none: those of its settings.
    pub devices: Vec<PathBuf>,
    /// Where it listens for other nodes; `None`: as before.
    pub listen: Option<SocketAddr>,
    /// Where they reach it; `None`: as before.
    pub address: Option<String>,
}

/// This host, surveyed.
pub struct Survivor {
    pub(super) env: Env,
    pub(super) options: Options,
    /// Its settings, if they have survived.
    pub(super) settings: Option<Settings>,
    pub(super) key: NodeKey,
    pub(super) survey: Survey,
    /// `None` while there is no directory.
    pub(super) lock: Option<std::fs::File>,
}

struct SurveyedDisk {
    identity: DeviceIdentity,
    stamp: u64,
    metadata: Option<Metadata>,
    volumes: DiskSurvey,
}

impl Survivor {
    /// Reads the node's directory and its data disks.
    ///
    /// # Errors
    /// The daemon runs; nothing of a node is here; a disk that was named cannot be read, or is another node's.
    pub async fn survey(env: &Env, options: Options, progress: Progress<'_>) -> Result<Self, ClusterError> {
        let dir = &options.dir;
        let lock = if dir.exists() { Some(lock_directory(env, dir).await?) } else { None };
        let file = dir.join(settings::FILE);
        let settings = file.exists().then(|| Settings::read(&file)).transpose()?;
        // A damaged identity is replaced like any other.
        let mut owner = Identity::read(dir).ok().flatten().map(|identity| (identity.cluster, identity.node));
        let replica = read_replica(dir, progress);
        // Without an identity no daemon starts here, so the replica cannot be part of a quorum.
        let replica = if owner.is_some() { replica } else { replica.map(Metadata::without_vote) };
        let (mut copies, mut disks, mut stamps) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        for (path, disk) in read_disks(env, &options, settings.as_ref(), progress).await? {
            let DeviceIdentity { cluster, node, device } = disk.identity;
            check_owner(&path, *owner.get_or_insert((cluster, node)), (cluster, node))?;
            copies.extend(disk.metadata.map(|copy| (device, copy)));
            disks.insert(device, disk.volumes);
            stamps.insert(device, disk.stamp);
        }
        let Some((cluster, node)) = owner else {
            return Err(invalid(format!(
                "{} is not a node directory; specify this host's data disks with `--device PATH`",
                dir.display()
            )));
        };
        let history = input::read(dir.join("meta").join(raft_meta::raft::HISTORY_FILE), REPLICA_FILE_BYTES_MAX).ok();
        let metadata =
            Metadata::of_host(replica.filter(|replica| replica.state.cluster == cluster), copies, history.as_deref());
        let address = options.address.clone().or_else(|| settings.as_ref().map(|settings| settings.address.clone()));
        let key = NodeKey::new().map_err(invalid)?;
        let (public_key, replica) = (key.public().to_vec(), env.random().max(1));
        let survey = Survey { cluster, node, address, public_key, replica, metadata, disks, stamps };
        Ok(Self { env: env.clone(), options, settings, key, survey, lock })
    }
}

fn check_owner(path: &Path, own: (ClusterId, NodeId), found: (ClusterId, NodeId)) -> Result<(), ClusterError> {
    let other = match found {
        _ if found == own => return Ok(()),
        (cluster, _) if cluster != own.0 => "cluster",
        _ => "node",
    };
    Err(invalid(format!(
        "{} belongs to a different {other} than the other disks or the directory; run the command once for each node, with its own --dir and --device",
        path.display()
    )))
}

/// The node's replica, or the one that an interrupted recovery was about to put in its place. A staged replica beside the node's own
/// never ran: the old group may have continued since, and must not be outranked by it.
fn read_replica(dir: &Path, progress: Progress<'_>) -> Option<Metadata> {
    let files = ["meta", STAGED].into_iter().map(|name| dir.join(name)).find(|files| files.exists())?;
    let read = |name| {
        let bytes = input::read(files.join(name), REPLICA_FILE_BYTES_MAX);
        let is_unexpected = |error: &&std::io::Error| error.kind() != std::io::ErrorKind::NotFound;
        if let Some(error) = bytes.as_ref().err().filter(is_unexpected) {
            progress(&format!("warning: cannot read {name} of the metadata replica: {error}"));
        }
        bytes.ok()
    };
    let snapshot = read(RAFT_SNAPSHOT_FILE)?;
    let log = read(RAFT_LOG_FILE);
    let replica = Metadata::of_replica(&snapshot, log.as_deref());
    replica.inspect_err(|error| progress(&format!("warning: the metadata replica is not used: {error}"))).ok()?
}

async fn read_disks(
    env: &Env,
    options: &Options,
    settings: Option<&Settings>,
    progress: Progress<'_>,
) -> Result<Vec<(PathBuf, SurveyedDisk)>, ClusterError> {
    let storage = Storage::start(env, Backend::Auto, &BufPool::new(0, 4 << 20))?;
    let are_named = !options.devices.is_empty();
    let paths = match settings {
        Some(settings) if !are_named => settings.device_paths(&options.dir),
        _ => options.devices.clone(),
    };
    let reads = paths.iter().map(|path| read_disk(env, &storage, &options.dir, path, progress));
    let mut disks = Vec::new();
    for (path, read) in paths.iter().zip(futures::future::join_all(reads).await) {
        match read {
            Ok(disk) => disks.push((path.clone(), disk)),
            Err(error) if are_named => return Err(error),
            // The plan lists its device as missing.
            Err(error) => progress(&format!("warning: skipping a disk: {error}")),
        }
    }
    Ok(disks)
}

async fn read_disk(
    env: &Env,
    storage: &Storage,
    dir: &Path,
    path: &Path,
    progress: Progress<'_>,
) -> Result<SurveyedDisk, ClusterError> {
    let disk = storage.open_disk(path, None).await?;
    let label = Node::read_label(&disk).await.map_err(ClusterError::io(format!("cannot read {}", path.display())))?;
    let label = label.ok_or_else(|| invalid(format!("{} is not an XSAN data disk", path.display())))?;
    let (identity, stamp) = (label.identity, label.stamp);
    let metadata = match metadata_copy::read(&disk).await {
        Ok(copy) => copy.map(|copy| Metadata::of_copy(copy.state, copy.position.term, copy.position.index)),
        Err(error) => {
            progress(&format!("warning: the metadata copy on {} is not used: {error}", path.display()));
            None
        }
    };
    let index = index_of(dir, identity.device);
    let index = if index.exists() { FjallIndex::open(env, index).await.ok() } else { None };
    if index.is_none() {
        let size = format_bytes(disk.geometry().bytes);
        progress(&format!("{} has no shard index; scanning the entire disk ({size})", path.display()));
    }
    let contents = xsan_node::survey::read(env, &disk, index.map(|index| Box::new(index) as Box<dyn ShardIndex>)).await;
    let contents = contents.map_err(|error| invalid(format!("{}: {error}", path.display())))?;
    progress(&format!("{}: {} found", path.display(), xsan_api::text::counted(contents.shards.len(), "shard")));
    Ok(SurveyedDisk { identity, stamp, metadata, volumes: traces(&disk, identity.device, &contents).await })
}

/// What the planner needs to know of a disk with these contents.
pub async fn traces(disk: &Arc<dyn Disk>, device: DeviceId, contents: &Contents) -> DiskSurvey {
    let mut volumes = DiskSurvey::new();
    let mut note = |name: SegmentName, is_data: bool| {
        let segments = &mut volumes.entry(name.volume).or_default().segments;
        let trace = SegmentTrace { pool: name.pg.pool, is_data };
        segments.entry((name.generation, name.number)).or_insert(trace).is_data |= is_data;
    };
    let mut counts: BTreeMap<VolumeId, usize> = BTreeMap::new();
    for (&shard, entry) in contents.shards.iter().rev() {
        let count = counts.entry(shard.segment.volume).or_default();
        *count += 1;
        if *count <= SHARDS_MAX {
            // A segment begins with its first shard.
            let first = if shard.index.0 == 0 { first_bytes(disk, device, shard, entry).await } else { None };
            note(
                shard.segment,
                first.is_some_and(|first| ![PAGE_MAGIC, ROOT_MAGIC].contains(&u32::from_le_bytes(first))),
            );
        }
    }
    // Checkpoints pass through neither journals nor open shards.
    let members = &contents.state.members;
    for member in members.values() {
        let sealed = member.manifest.iter().map(|sealed| sealed.name);
        sealed.chain(member.replicas.keys().copied()).for_each(|name| note(name, true));
    }
    contents.state.open_shards.keys().for_each(|shard| note(shard.segment, true));
    for (&(volume, set), member) in members {
        volumes.entry(volume).or_default().sets.insert(set, member.incarnation);
    }
    for (&volume, &border) in &contents.trimmed {
        volumes.entry(volume).or_default().trimmed = border;
    }
    // No volume has this id: it reserves the space of the metadata copy.
    volumes.remove(&VolumeId(0));
    volumes
}
