//! The resources that a daemon is built from. `xsan node run` opens those of the machine, and the simulator provides its own.

use crate::join::identity::Identity;
use crate::lazy_directory::LazyDirectory;
use crate::membership::{gate, rejoin};
use crate::settings::{Settings, changes};
use lsm_block::Tuning;
use raft_meta::{Consensus, FormatError, GroupOptions, MetaState, RaftGroup};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_cluster::connectivity::Resolver;
use xsan_cluster::connectivity::links::{CLONE_ANSWERS_WITHIN, Links, MetaTransport, Tcp};
use xsan_cluster::{ClusterError, refused};
use xsan_env::os_disk::Backend;
use xsan_env::scratch::Scratch;
use xsan_env::{Directory, Disk, Env, Listener};
use xsan_node::Node;
use xsan_serving::cold_tier::{BucketOpener, system_opener};
use xsan_storage::devices::{Disks, Os};
use xsan_storage::files::lock_directory;
use xsan_storage::memory::Budget;
use xsan_storage::{Storage, metadata_copy};
use xsan_types::{DeviceId, ErrorKind, NodeId};
use xsan_wire::config::{Endpoint, Limits};

/// Connections from other nodes. Hosts aim at far fewer, but keep their lanes while the cluster grows (docs/design/scheduling.md#lanes).
const CONNECTIONS_MAX: usize = 8192;

/// The id of a daemon that is no node. The metadata counts nodes from 1.
const NO_NODE: NodeId = NodeId(0);

/// The options of a daemon that are not in its settings.
#[derive(Clone, Copy, Debug)]
pub struct HostOptions {
    /// The disk I/O backend.
    pub backend: Backend,
    /// The most I/O memory that is registered with the kernel, in bytes.
    pub arena_bytes: usize,
    /// A limit for the index cache in addition to the memory budget, in bytes.
    pub page_cache_bytes: usize,
    /// The tuning of the volume engine.
    pub tuning: Tuning,
    /// Small appends of several volumes may share a device write (docs/design/writes.md#shared-device-writes).
    pub shares_writes: bool,
}

impl HostOptions {
    /// The write paths that [`HostOptions::without`] knows.
    pub const WRITE_PATHS: [&str; 4] = ["rows", "bands", "choice", "shared"];

    /// Turns a write path off, so that a benchmark can measure its gain. `None`: there is no such path.
    #[must_use]
    pub fn without(mut self, write_path: &str) -> Option<Self> {
        let paths = &mut self.tuning.write_paths;
        *match write_path {
            "rows" => &mut paths.rows,
            "bands" => &mut paths.bands,
            "choice" => &mut paths.choice,
            "shared" => &mut self.shares_writes,
            _ => return None,
        } = false;
        Some(self)
    }
}

impl Default for HostOptions {
    fn default() -> Self {
        Self {
            backend: Backend::Auto,
            arena_bytes: 96 << 20,
            page_cache_bytes: usize::MAX,
            tuning: Tuning::default(),
            shares_writes: true,
        }
    }
}

/// Everything that is open before a daemon starts its tasks.
pub struct Parts {
    /// The lock on its directory.
    pub lock: Option<std::fs::File>,
    /// Its directory. Apart from the settings and the identity, the files there only save work after a restart.
    pub dir: PathBuf,
    /// Its settings.
    pub settings: Settings,
    /// The file that they were read from.
    pub settings_file: Option<PathBuf>,
    /// Its identity.
    pub identity: Identity,
    /// Holds its audit log and its events.
    pub logs: Arc<dyn Directory>,
    /// Opens further disks.
    pub storage: Storage,
    /// This process's end of its connections.
    pub endpoint: Endpoint,
    /// Its connections to other nodes, which deliver to `group`.
    pub links: Arc<Links>,
    /// Its replica of the metadata.
    pub group: RaftGroup,
    /// Where other nodes connect.
    pub listener: Listener,
    /// Its storage, with its devices.
    pub node: Arc<Node>,
    /// Their disks.
    pub opened: BTreeMap<DeviceId, Arc<dyn Disk>>,
    /// The paths of these disks, and the disks that are not open.
    pub disks: Disks,
    /// Opens the buckets of pools.
    pub reach: BucketOpener,
}

impl Parts {
    /// Opens the resources of the node in `dir`, whose `settings` are those of `file`.
    ///
    /// # Errors
    /// `dir` belongs to no cluster, another process uses it, or a resource cannot be opened.
    pub async fn of_machine(
        env: &Env,
        dir: &Path,
        file: &Path,
        settings: Settings,
        options: HostOptions,
    ) -> Result<Self, ClusterError> {
        let budget = Budget::new(settings.memory_budget_bytes()?)?;
        let lock = Some(lock_directory(env, dir).await?);
        let identity = Identity::read(dir)?.ok_or_else(|| {
            let next_step = "create a cluster with `xsan cluster init`, or join one with `xsan node join`";
            refused(ErrorKind::NotFound, format!("{} does not belong to a cluster yet", dir.display()), next_step)
        })?;
        let buffers = budget.buffers(env, options.arena_bytes);
        let storage = Storage::start(env, options.backend, &buffers)?.with_budget(budget);
        let storage = storage.with_shared_writes(options.shares_writes);
        let storage = storage.with_progress_directory(Some(LazyDirectory::new(env, dir.join("backfill"))));
        let endpoint = Endpoint::new(env, buffers, identity.cluster, identity.node)
            .with_tls(identity.tls(env)?)
            .with_limits(Limits { connections_max: CONNECTIONS_MAX, ..Limits::default() });
        let names = Arc::new(LazyDirectory::new(env, dir.join("names")));
        let links = Links::new(endpoint.clone(), Arc::new(Resolver::open(env, Some(names)).await));
        for (&node, address) in &identity.peers {
            links.learn_address(node, address);
        }
        // The replica neither sends nor receives before `set_group`.
        let group = open_group(env, dir, &identity, &links).await?;
        match continuity_memory(dir, &identity) {
            Ok(memory) => group.continue_from(env, Arc::new(memory)),
            Err(error) => {
                tracing::warn!(%error, "cannot use /dev/shm; a restart of this daemon will count as a reboot")
            }
        }
        changes::warn(&settings);
        let view = group.view();
        let checks = async {
            refuse_clone(env, &links, &view, &identity, &settings).await?;
            changes::check(&view, identity.node, &settings, dir)?;
            for (&node, record) in view.hosts.nodes.iter().filter(|(node, _)| **node != identity.node) {
                links.learn_address(node, &record.address);
            }
            gate::refuse_older_hosts(&links, &view, identity.node).await
        };
        if let Err(error) = checks.await {
            group.close().await;
            return Err(error);
        }
        // Bind the address before the replica starts to communicate.
        let listener = Listener::tcp(settings.listen).await;
        let listener = listener.map_err(ClusterError::io(format!("cannot listen on {}", settings.listen)))?;
        links.set_group(group.clone());
        let storage = storage.with_history(&group, &identity.authority);
        let node = storage.open_node(identity.cluster, identity.node).await?;
        let (platform, paths) = (Arc::new(Os(storage.clone())), settings.device_paths(dir));
        let (mut disks, opened) = Disks::open(platform, &storage, &node, &settings.name, dir, paths).await;
        disks.use_stable_names(|renamed| crate::settings::devices::rename(file, renamed));
        let mut readable = disks.responding();
        readable.extend(opened.clone());
        if let Err(error) = prepare_repair(dir, &identity, &group, &readable).await {
            node.close().await;
            group.close().await;
            return Err(error);
        }
        Ok(Self {
            lock,
            dir: dir.to_owned(),
            settings,
            settings_file: Some(file.to_owned()),
            identity,
            logs: Arc::new(LazyDirectory::new(env, dir.join("log"))),
            storage,
            endpoint,
            links,
            group,
            listener,
            node,
            opened,
            disks,
            reach: system_opener(env),
        })
    }

    /// The resources of a daemon that is no node: it has no disks, no certificate and no connections
    /// (docs/design/management.md#the-development-cluster).
    pub(crate) async fn without_node(
        env: &Env,
        dir: &Path,
        lock: std::fs::File,
        settings: Settings,
        storage: Storage,
        group: RaftGroup,
    ) -> Result<Self, ClusterError> {
        let (cluster, buffers) = (group.view().cluster, storage.buffers().clone());
        let node = storage.open_node(cluster, NO_NODE).await?;
        let endpoint = Endpoint::new(env, buffers, cluster, NO_NODE);
        let (authority, certificate, key, peers) = Default::default();
        Ok(Self {
            lock: Some(lock),
            dir: dir.to_owned(),
            settings,
            settings_file: None,
            identity: Identity { cluster, node: NO_NODE, authority, certificate, key, peers },
            logs: Arc::new(LazyDirectory::new(env, dir.join("log"))),
            storage,
            links: Links::new(endpoint.clone(), Arc::new(Tcp)),
            endpoint,
            group,
            listener: Listener::Memory(tokio::sync::Mutex::new(tokio::sync::mpsc::channel(1).1)),
            node,
            opened: BTreeMap::new(),
            disks: Disks::default(),
            reach: system_opener(env),
        })
    }
}

async fn open_group(env: &Env, dir: &Path, identity: &Identity, links: &Arc<Links>) -> Result<RaftGroup, ClusterError> {
    let path = dir.join("meta");
    let files = crate::join::meta_directory(env, dir).await?;
    let transport = Arc::new(MetaTransport(Arc::clone(links)));
    match RaftGroup::open_guarded(env, Arc::new(files), transport, GroupOptions::default(), identity.cluster).await {
        Err(FormatError::Io(error)) => {
            Err(ClusterError::io(format!("cannot open the metadata replica in {}", path.display()))(error))
        }
        opened => Ok(opened?),
    }
}

/// See docs/format/history.md.
fn continuity_memory(dir: &Path, identity: &Identity) -> std::io::Result<Scratch> {
    let dir = std::path::absolute(dir)?;
    let place = xsan_types::crc32c(dir.as_os_str().as_encoded_bytes()).0;
    Scratch::open(&format!("continuity1-{:x}-{}-{place:x}", identity.cluster.0, identity.node.0), &dir)
}

/// Gives an empty replica the newest copy on the data disks as its view: it has the addresses of the hosts that can repair it.
///
/// # Errors
/// The replica is damaged, and no other host is known.
pub async fn prepare_repair(
    dir: &Path,
    identity: &Identity,
    group: &RaftGroup,
    disks: &BTreeMap<DeviceId, Arc<dyn Disk>>,
) -> Result<(), ClusterError> {
    if group.status().borrow().applied > 0 {
        return Ok(());
    }
    for disk in disks.values() {
        match metadata_copy::read(disk).await {
            Ok(Some(copy)) if copy.state.hosts.nodes.contains_key(&identity.node) => {
                group.preload_view(copy.position, copy.state);
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "cannot read a metadata copy"),
        }
    }
    let Some(damage) = group.condition().damage else { return Ok(()) };
    let path = dir.join("meta");
    if rejoin::peers(&group.view(), identity).is_empty() {
        let message = format!(
            "the metadata replica in {} is damaged or missing ({damage}), and no other host is known to have one",
            path.display()
        );
        let next_step = "its files are unchanged, and the data disks hold a copy: restore it with `xsan cluster recover` \
                         (docs/recover/metadata-replica.md)";
        return Err(refused(ErrorKind::Corrupt, message, next_step));
    }
    tracing::error!(
        path = %path.display(), damage,
        "the metadata replica is damaged or missing; the other hosts will repair it as soon as they have quorum. \
         If they cannot reach quorum, stop the daemons and run `xsan cluster recover`"
    );
    Ok(())
}

/// Refuses to run from a copy of a node's directory while the node itself runs: two processes with the same vote and devices would
/// break every guarantee. Whatever responds at the node's address before this process listens is such a second process.
async fn refuse_clone(
    env: &Env,
    links: &Links,
    view: &MetaState,
    identity: &Identity,
    settings: &Settings,
) -> Result<(), ClusterError> {
    let own = identity.node;
    let known = view.hosts.nodes.get(&own).map(|record| record.address.clone());
    let places: BTreeSet<String> = known.into_iter().chain([settings.address.clone()]).collect();
    for address in places {
        links.learn_address(own, &address);
        let is_there = links.is_there(env, own, CLONE_ANSWERS_WITHIN).await;
        links.forget(own);
        if is_there {
            let message = format!(
                "node {} is already running at {address}: this directory is a copy of its files",
                settings.name
            );
            let next_step = "do not run this copy; to move a node to another host, stop it on the old host first; to add \
                             a node, run `xsan node join` with a new directory";
            return Err(refused(ErrorKind::Exists, message, next_step));
        }
    }
    Ok(())
}
