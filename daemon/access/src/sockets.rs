//! The sockets that serve one volume to one user.
#![allow(clippy::disallowed_methods, reason = "it creates the folder of the sockets, and sets their owners")]

use crate::context::Context;
use crate::gate::VolumeGate;
use crate::records::{Grantee, Grants, SINGLE};
use raft_meta::{MetaState, Name};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::sync::Arc;
use xsan_api::{VOLUME_SOCKETS_FOLDER, volume_socket};
use xsan_env::descriptors::{NEAR_LIMIT, Purpose};
use xsan_env::net::{Listener, UnixOptions};
use xsan_env::runtime::TaskHandle;
use xsan_gateway::{Server, Tls};
use xsan_types::VolumeId;

#[derive(Clone, PartialEq, Eq)]
struct Wanted {
    volume: Name,
    user: Name,
}

fn wanted(view: &MetaState, id: VolumeId) -> Option<Wanted> {
    let Grants(grants) = view.record(Some(id), SINGLE).ok()??;
    let user = grants.into_iter().find_map(|grant| match grant.grantee {
        Grantee::Socket(user) => Some(user),
        _ => None,
    })?;
    // The name of a volume in the trash may belong to another one.
    Some(Wanted { volume: view.volume(id).filter(|_| !view.is_trashed(id))?.name.clone(), user })
}

pub(crate) struct Sockets {
    context: Arc<Context>,
    gateway: Server,
    listening: BTreeMap<VolumeId, (Wanted, TaskHandle)>,
    failed: BTreeSet<VolumeId>,
}

impl Sockets {
    pub(crate) fn new(context: Arc<Context>, gateway: Server) -> Self {
        Self { context, gateway, listening: BTreeMap::new(), failed: BTreeSet::new() }
    }

    /// Whether a socket could not be created.
    pub(crate) fn has_failures(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Updates the sockets of these volumes, and retries those that failed.
    pub(crate) async fn update(&mut self, view: &MetaState, mut volumes: BTreeSet<VolumeId>) {
        let failed_before = std::mem::take(&mut self.failed);
        volumes.extend(&failed_before);
        // All removals come first, because another volume may need the name.
        for &id in &volumes {
            if self.listening.get(&id).is_some_and(|(current, _)| wanted(view, id).as_ref() != Some(current))
                && let Some((socket, task)) = self.listening.remove(&id)
            {
                // The listener would remove it on a thread that guests need, and the system disk may hang.
                let path = volume_socket(&self.context.dir, socket.volume.as_str());
                drop(self.context.member.env.blocking(move || fs::remove_file(path)).await);
                task.abort();
                task.join().await;
            }
        }
        for id in volumes {
            let Some(socket) = wanted(view, id).filter(|_| !self.listening.contains_key(&id)) else { continue };
            match self.listen(id, &socket).await {
                Ok(task) => drop(self.listening.insert(id, (socket, task))),
                Err(error) => {
                    self.failed.insert(id);
                    if !failed_before.contains(&id) {
                        tracing::warn!(volume = %socket.volume, %error, "cannot create the socket of a volume");
                    }
                }
            }
        }
    }

    async fn listen(&mut self, volume: VolumeId, socket: &Wanted) -> io::Result<TaskHandle> {
        let uid = xsan_api::user_id(socket.user.as_str())?;
        let folder = self.context.dir.join(VOLUME_SOCKETS_FOLDER);
        let prepare = move || {
            fs::create_dir_all(&folder).and_then(|()| fs::set_permissions(&folder, Permissions::from_mode(0o755)))
        };
        self.context.member.env.blocking(prepare).await?;
        let path = volume_socket(&self.context.dir, socket.volume.as_str());
        let listener = Listener::unix(&path, &UnixOptions { mode: 0o600, group: None }).await?;
        if !listener.may_be_kept(Purpose::NewClient) {
            return Err(io::Error::other(NEAR_LIMIT));
        }
        lchown(&path, Some(uid), None)?;
        let gate = VolumeGate { context: Arc::clone(&self.context), volume, user: socket.user.clone() };
        Ok(self.gateway.with_gate(Arc::new(gate)).listen(listener, Tls::off()))
    }
}

impl Drop for Sockets {
    fn drop(&mut self) {
        self.listening.values().for_each(|(_, task)| task.abort());
    }
}
