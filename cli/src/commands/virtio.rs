//! A socket for each volume, by which QEMU has it as a virtio disk (docs/protocol/vhost-user.md).

use super::service::give_to_qemu;
use raft_meta::{MetaState, Name};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::descriptors::{self, Purpose};
use xsan_env::net::{Listener, UnixOptions};
use xsan_env::runtime::{BoxFuture, TaskHandle};
use xsan_gateway::server::Server;
use xsan_gateway::{Export, ExportInfo, Exports, OpenError, Transport};
use xsan_host::Cluster;
use xsan_types::VolumeId;
use xsan_virt::disk::{NAMES_FOLDER, VIRTIO_FOLDER, virtio_socket as socket};

/// They take this part of the files that the process may open. Guests, nodes and disks need the rest.
const FILES_DIVISOR: usize = 4;
/// Interval between attempts to create a socket while clients use the descriptors.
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
    let mut has_warned = false;
    let mut links = BTreeMap::new();
    let mut changes = cluster.changes();
    let mut sockets: BTreeMap<VolumeId, Option<TaskHandle>> = BTreeMap::new();
    loop {
        changes.borrow_and_update();
        let view = cluster.view();
        let gone = |id: &VolumeId| view.volume(*id).is_none();
        sockets.retain(|id, task| {
            let is_there = !gone(id);
            task.iter().filter(|_| !is_there).for_each(TaskHandle::abort);
            is_there
        });
        let (sockets_max, mut is_short) = (descriptors::limit() / FILES_DIVISOR, false);
        for &id in view.volumes.keys().filter(|id| !gone(id)) {
            if sockets.contains_key(&id) {
                continue;
            }
            let path = socket(&dir, id);
            let is_full = sockets.len() >= sockets_max;
            let listening = match if is_full { Ok(None) } else { listen(&path, &options).await } {
                Ok(None) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(
                            sockets = sockets.len(),
                            files_max = descriptors::limit(),
                            "some volumes have no vhost-user socket; raise LimitNOFILE and restart the daemon"
                        );
                    }
                    is_short = !is_full;
                    break;
                }
                Ok(Some(listener)) => {
                    if for_qemu {
                        give_to_qemu(&path);
                    }
                    let exports = Arc::new(One { id, cluster: Arc::clone(&cluster), all: gateway.exports() });
                    Some(gateway.with_exports(exports).listen_for_virtio(listener))
                }
                Err(error) => {
                    tracing::warn!(socket = %path.display(), %error, "cannot create the vhost-user socket");
                    None
                }
            };
            sockets.insert(id, listening);
        }
        update_links(&folder.join(NAMES_FOLDER), &mut links, &view);
        let changed = match is_short {
            true => cluster.env().timeout(RETRY_INTERVAL, changes.changed()).await,
            false => Some(changes.changed().await),
        };
        if matches!(changed, Some(Err(_))) {
            return;
        }
    }
}

/// `links` are the links that exist in `folder`.
fn update_links(folder: &Path, links: &mut BTreeMap<Name, VolumeId>, view: &MetaState) {
    links.retain(|name, id| {
        let is_current = view.volume_names.get(name) == Some(id);
        if !is_current {
            // If this fails, so does the next link of that name, which is logged.
            let _ = std::fs::remove_file(folder.join(name.as_str()));
        }
        is_current
    });
    for (name, id) in &view.volume_names {
        if !links.contains_key(name) {
            links.insert(name.clone(), *id);
            if let Err(error) = std::os::unix::fs::symlink(format!("../{id}"), folder.join(name.as_str())) {
                tracing::warn!(volume = %name, %error, "cannot create the link to the vhost-user socket");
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
