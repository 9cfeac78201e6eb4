//! Applies confinement to a connection to the shared sockets.

use crate::confinement::{self, Confined};
use crate::context::Context;
use raft_meta::MetaState;
use std::sync::Arc;
use tokio::sync::OnceCell;
use xsan_cluster::report::{RefusedClient, RefusedPeer};
use xsan_env::Mutex;
use xsan_env::blocking::Queue;
use xsan_env::process::Process;
use xsan_gateway::gate::Permission;
use xsan_types::VolumeId;

/// The process behind a connection.
pub(crate) struct Local {
    context: Arc<Context>,
    user: u32,
    pid: i32,
    /// The process that had this ID when it connected.
    process: Option<Process>,
    confined: OnceCell<Option<Confined>>,
    /// The volume that it has opened, whether that is a snapshot, and its permission then. An offer ends before the connection does.
    opened: Mutex<Option<(VolumeId, bool, Permission)>>,
}

impl Local {
    /// `None` if the daemon cannot tell guests apart: it cannot see the process, or may not read libvirt's files.
    pub fn new(context: &Arc<Context>, user: u32, pid: i32) -> Option<Self> {
        (pid > 0 && rustix::process::geteuid().is_root()).then(|| Self {
            context: Arc::clone(context),
            user,
            pid,
            process: Process::with_id(pid),
            confined: OnceCell::new(),
            opened: Mutex::default(),
        })
    }

    /// Finds out, once, whether it is confined.
    pub async fn identify(&self) {
        let (socket, user, pid, process) =
            (self.context.dir.join("nbd.sock"), self.user, self.pid, self.process.clone());
        let find = move || {
            // It may have passed its connection on, and left its ID to a QEMU.
            let guest = xsan_virt::running::guest_of(pid, &socket).filter(|_| Process::with_id(pid) == process);
            let identity = process.map(|process| process.to_string());
            (guest.is_some() || xsan_virt::check::may_run_guests(user, &socket)).then_some(Confined {
                pid,
                identity,
                guest,
            })
        };
        let queue = Queue::named("libvirt's run directory");
        self.confined.get_or_init(|| self.context.member.env.blocking_in(&queue, find)).await;
    }

    /// Also while that is not known yet.
    pub fn is_confined(&self) -> bool {
        !matches!(self.confined.get(), Some(None))
    }

    fn confined(&self) -> Option<&Confined> {
        self.confined.get()?.as_ref()
    }

    /// Its permission for the export `name` of `volume`. If it `opens` that, it gets the volume's offer for itself.
    pub fn permission(&self, view: &MetaState, volume: VolumeId, name: &str, opens: bool) -> Option<Permission> {
        let (confined, Context { offers, member, .. }) = (self.confined()?, &*self.context);
        let (own, is_snapshot) = (confined.own(view, volume, name), name.contains('@'));
        let offered = || offers.admits(volume, confined, member.env.now(), opens).then_some(Permission::ReadWrite);
        let permission = own.or_else(offered)?;
        if opens {
            *self.opened.lock() = Some((volume, is_snapshot, permission));
            if own.is_some() && !is_snapshot {
                offers.withdraw(volume, None);
            }
        }
        confinement::limit(view, volume, permission)
    }

    /// Its permission for the export that it has opened.
    pub fn opened(&self, view: &MetaState, volume: VolumeId, is_snapshot: bool) -> Option<Permission> {
        let (.., permission) = self.opened.lock().filter(|it| (it.0, it.1) == (volume, is_snapshot))?;
        confinement::limit(view, volume, permission)
    }

    /// How health would list it.
    pub fn as_refused(&self, volume: VolumeId) -> Option<RefusedClient> {
        let (node, guest) = (self.context.member.own(), self.confined()?.guest_name().cloned());
        Some(RefusedClient { volume, peer: RefusedPeer::Process { node, user: self.user, guest } })
    }
}
