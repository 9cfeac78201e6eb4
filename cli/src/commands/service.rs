//! A daemon among the services of its host: its notifications to systemd (sd_notify(3)), and access to its sockets for libvirt's guests.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use xsan_host::Host;

/// How long whoever waits for this service (libvirt and its guests, when the host boots) waits for other hosts.
const READY_WITHIN: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The exit status after `xsan cluster shutdown`, for which the unit does not restart the daemon.
const STAY_STOPPED: i32 = 100;

/// Who started this process, if it wants to know how it goes.
#[derive(Clone)]
pub(super) struct Manager(Option<Arc<UnixDatagram>>);

impl Manager {
    pub(super) fn of_environment() -> Self {
        let connect = |name: &[u8]| {
            let address = match name.strip_prefix(b"@") {
                Some(name) => SocketAddr::from_abstract_name(name)?,
                None => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(name))?,
            };
            let socket = UnixDatagram::unbound()?;
            socket.connect_addr(&address)?;
            std::io::Result::Ok(Arc::new(socket))
        };
        let connected = std::env::var_os("NOTIFY_SOCKET").map(|name| connect(name.as_bytes()));
        Self(connected.and_then(|connected| {
            connected
                .inspect_err(|error| tracing::warn!(%error, "cannot connect to the notification socket of systemd"))
                .ok()
        }))
    }

    pub(super) fn notify(&self, state: &str) {
        if let Some(socket) = &self.0
            && let Err(error) = socket.send(state.as_bytes())
        {
            tracing::warn!(%error, state, "cannot notify systemd");
        }
    }

    /// Ends the process so that systemd does not restart it. Without systemd it returns, and the exit status stays 0.
    pub(super) fn stay_stopped(&self) {
        if self.0.is_some() {
            self.notify("STATUS=stopped by `xsan cluster shutdown`");
            std::process::exit(STAY_STOPPED);
        }
    }

    /// Ready is a host whose guests find their volumes: the metadata answers. One that stays alone is called ready as well after a
    /// while, for the sake of what else runs on it.
    pub(super) async fn notify_when_ready(self, host: Arc<Host>) {
        let env = host.env();
        let mut answers = pin!(async {
            while host.newest_view().await.is_err() {
                env.sleep(LOOK_EVERY).await;
            }
        });
        if env.timeout(READY_WITHIN, &mut answers).await.is_none() {
            self.notify("READY=1\nSTATUS=waiting for quorum: see `xsan status`");
            answers.await;
        }
        self.notify("READY=1\nSTATUS=serving");
    }
}

/// See [`xsan_env::exit_monitor`].
pub(super) fn start_exit_monitor() {
    let on_stuck = || {
        // systemd learns of a process's end only when all its threads are gone.
        Manager::of_environment().notify("WATCHDOG=trigger\nSTATUS=ended, but waits for a stalled disk");
        tracing::warn!(
            "the daemon has ended, but the kernel still waits for a disk; its files are closed, so it can be restarted"
        );
    };
    if let Err(error) = xsan_env::exit_monitor::start(on_stuck) {
        tracing::warn!(%error, "cannot start the exit monitor; after a crash, a stalled disk would delay the restart");
    }
}

/// Makes a socket that of the user that libvirt runs QEMU as, if there is one. (Its group may have other members.)
pub(super) fn give_to_qemu(socket: &Path) {
    if let Some((_, user, _)) = xsan_virt::check::qemu_user()
        && let Err(error) = std::os::unix::fs::chown(socket, Some(user), None)
    {
        tracing::warn!(%error, user, socket = %socket.display(), "cannot give the socket to libvirt's QEMU user");
    }
    if let Err(error) = xsan_virt::selinux::label_for_guests(socket) {
        tracing::warn!(%error, socket = %socket.display(), "cannot set the SELinux label of the socket");
    }
}
