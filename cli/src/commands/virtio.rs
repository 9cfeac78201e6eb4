//! A socket for each volume, by which QEMU has it as a virtio disk (docs/protocol/vhost-user.md).

use super::service::give_to_qemu;
use raft_meta::{MetaState, Name};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use xsan_admin::Cluster;
use xsan_env::descriptors::{self, Purpose};
use xsan_env::net::{Listener, UnixOptions};
use xsan_env::runtime::{BoxFuture, TaskHandle};
use xsan_gateway::server::Server;
use xsan_gateway::{Export, ExportInfo, Exports, OpenError, Transport};
use xsan_types::VolumeId;
use xsan_virt::disk::{NAMES_FOLDER, VIRTIO_FOLDER, virtio_socket as socket};

/// They take this part of the files that the process may open. Guests, nodes and disks need the rest.
const FILES_DIVISOR: usize = 4;
/// Interval between attempts to create a socket while clients use the descriptors, or the system disk fails.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps one socket for each volume, and a link to it under the volume's name.
pub(super) async fn keep(
    cluster: Arc<dyn Cluster>,
    gateway: Server,
    dir: PathBuf,
    options: UnixOptions,
    for_qemu: bool,
) {
    let folder = dir.join(VIRTIO_FOLDER);
    if let Err(error) = prepare(&folder) {
        tracing::warn!(folder = %folder.display(), %error, "cannot create the directory for vhost-user sockets");
        return;
    }
    let (env, mut changes) = (cluster.env().clone(), cluster.changes());
    let (runtime, state) = (Handle::current(), State::default());
    let mut sockets = Sockets { cluster, gateway, dir, options, for_qemu, runtime, state };
    loop {
        changes.borrow_and_update();
        let is_complete;
        // The system disk may hang, and guests need this thread.
        (is_complete, sockets) = env.blocking(move || (sockets.update(), sockets)).await;
        let changed = match is_complete {
            true => Some(changes.changed().await),
            false => env.timeout(RETRY_INTERVAL, changes.changed()).await,
        };
        if matches!(changed, Some(Err(_))) {
            return;
        }
    }
}

struct Sockets {
    cluster: Arc<dyn Cluster>,
    gateway: Server,
    dir: PathBuf,
    options: UnixOptions,
    for_qemu: bool,
    runtime: Handle,
    state: State,
}

#[derive(Default)]
struct State {
    listening: BTreeMap<VolumeId, TaskHandle>,
    links: BTreeMap<Name, VolumeId>,
    /// The files that could not be created. Each is logged once.
    failed: BTreeSet<PathBuf>,
    has_warned: bool,
}

impl Sockets {
    /// Returns whether nothing is left to try again.
    fn update(&mut self) -> bool {
        let view = self.cluster.view();
        let mut failed = BTreeMap::new();
        self.remove_links(&view, &mut failed);
        let has_descriptors = self.update_sockets(&view, &mut failed);
        self.add_links(&view, &mut failed);
        for (path, error) in failed.iter().filter(|(path, _)| !self.state.failed.contains(*path)) {
            tracing::warn!(path = %path.display(), %error, "cannot create a vhost-user socket or its link; will retry");
        }
        self.state.failed = failed.into_keys().collect();
        has_descriptors && self.state.failed.is_empty()
    }

    /// Returns `false` if clients use the descriptors that a socket needs.
    fn update_sockets(&mut self, view: &MetaState, failed: &mut BTreeMap<PathBuf, io::Error>) -> bool {
        let State { listening, has_warned, links, .. } = &mut self.state;
        // A link that could not be removed must not lead a new guest to the former volume of that name.
        let misnamed = links.iter().filter(|(name, id)| view.volume_names.get(*name).is_some_and(|now| now != *id));
        let misnamed = BTreeSet::from_iter(misnamed.map(|(_, id)| *id));
        let is_wanted = |id: &VolumeId| view.volume(*id).is_some() && !misnamed.contains(id);
        listening.retain(|id, task| {
            let is_gone = !is_wanted(id);
            if is_gone {
                // The listener would remove it on the thread of its task.
                let _ = std::fs::remove_file(socket(&self.dir, *id));
                task.abort();
            }
            !is_gone
        });
        let sockets_max = descriptors::limit() / FILES_DIVISOR;
        for &id in view.volumes.keys().filter(|id| is_wanted(id)) {
            if listening.contains_key(&id) {
                continue;
            }
            let (path, is_full) = (socket(&self.dir, id), listening.len() >= sockets_max);
            match if is_full { Ok(None) } else { self.runtime.block_on(listen(&path, &self.options)) } {
                Ok(None) => {
                    if !std::mem::replace(has_warned, true) {
                        tracing::warn!(
                            sockets = listening.len(),
                            files_max = descriptors::limit(),
                            "some volumes have no vhost-user socket; raise LimitNOFILE and restart the daemon"
                        );
                    }
                    return is_full;
                }
                Ok(Some(listener)) => {
                    if self.for_qemu {
                        give_to_qemu(&path);
                    }
                    let exports = Arc::new(One { id, cluster: Arc::clone(&self.cluster), all: self.gateway.exports() });
                    listening.insert(id, self.gateway.with_exports(exports).listen_for_virtio(listener));
                }
                Err(error) => drop(failed.insert(path, error)),
            }
        }
        true
    }

    fn remove_links(&mut self, view: &MetaState, failed: &mut BTreeMap<PathBuf, io::Error>) {
        let (folder, links) = (self.dir.join(VIRTIO_FOLDER).join(NAMES_FOLDER), &mut self.state.links);
        links.retain(|name, id| {
            let is_current = view.volume_names.get(name) == Some(id);
            if !is_current {
                let path = folder.join(name.as_str());
                if let Some(error) = std::fs::remove_file(&path).err().filter(|it| it.kind() != io::ErrorKind::NotFound)
                {
                    failed.insert(path, error);
                    return true;
                }
            }
            is_current
        });
    }

    fn add_links(&mut self, view: &MetaState, failed: &mut BTreeMap<PathBuf, io::Error>) {
        let (folder, links) = (self.dir.join(VIRTIO_FOLDER).join(NAMES_FOLDER), &mut self.state.links);
        for (name, id) in &view.volume_names {
            if !links.contains_key(name) {
                let path = folder.join(name.as_str());
                match std::os::unix::fs::symlink(format!("../{id}"), &path) {
                    Ok(()) => drop(links.insert(name.clone(), *id)),
                    Err(error) => drop(failed.insert(path, error)),
                }
            }
        }
    }
}

/// Creates the directories and removes the sockets and links that an earlier daemon left there, so that none is stale.
fn prepare(folder: &Path) -> io::Result<()> {
    let names = folder.join(NAMES_FOLDER);
    std::fs::create_dir_all(&names)?;
    for entry in std::fs::read_dir(names)?.chain(std::fs::read_dir(folder)?).flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_socket() || kind.is_symlink()) {
            // If this fails, so does listening there, which is logged.
            let _ = std::fs::remove_file(entry.path());
        }
    }
    Ok(())
}

/// Returns `None` if the socket would take a descriptor from the reserve.
async fn listen(path: &Path, options: &UnixOptions) -> io::Result<Option<Listener>> {
    match Listener::unix(path, options).await {
        Ok(listener) => Ok(listener.may_be_kept(Purpose::NewClient).then_some(listener)),
        Err(error) if xsan_env::error::errno(&error) == Some(Errno::MFILE.raw_os_error()) => Ok(None),
        Err(error) => Err(error),
    }
}

/// One volume, whatever it is called now.
struct One {
    id: VolumeId,
    cluster: Arc<dyn Cluster>,
    all: Arc<dyn Exports>,
}

/// `None` for a volume in the trash: its name may belong to another volume.
fn name(view: &MetaState, id: VolumeId) -> Option<String> {
    view.volume(id).filter(|_| !view.is_trashed(id)).map(|volume| volume.name.to_string())
}

impl Exports for One {
    fn list(&self) -> BoxFuture<'static, Vec<(String, String)>> {
        let names = name(&self.cluster.view(), self.id).map(|name| (name, String::new())).into_iter().collect();
        Box::pin(std::future::ready(names))
    }
    fn info(&self, name: &str, transport: Transport) -> BoxFuture<'static, Option<ExportInfo>> {
        self.all.info(name, transport)
    }
    fn open(&self, name: &str, transport: Transport) -> BoxFuture<'static, Result<Arc<dyn Export>, OpenError>> {
        self.all.open(name, transport)
    }
    fn open_read_only(
        &self,
        name: &str,
        transport: Transport,
    ) -> BoxFuture<'static, Result<Arc<dyn Export>, OpenError>> {
        self.all.open_read_only(name, transport)
    }
}
