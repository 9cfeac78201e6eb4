//! A daemon among the services of its host: what systemd is told of it (sd_notify(3)), and that libvirt's guests may use its socket.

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

/// What libvirt runs QEMU as: on Debian and Ubuntu, and on Fedora and openSUSE.
const QEMU_USERS: [&str; 2] = ["libvirt-qemu", "qemu"];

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

    pub(super) fn tell(&self, state: &str) {
        if let Some(socket) = &self.0
            && let Err(error) = socket.send(state.as_bytes())
        {
            tracing::warn!(%error, state, "cannot notify systemd");
        }
    }

    /// Ready is a host whose guests find their volumes: the metadata answers. One that stays alone is called ready as well after a
    /// while, for the sake of what else runs on it.
    pub(super) async fn tell_when_ready(self, host: Arc<Host>) {
        let env = host.env();
        let mut answers = pin!(async {
            while host.newest_view().await.is_err() {
                env.sleep(LOOK_EVERY).await;
            }
        });
        if env.timeout(READY_WITHIN, &mut answers).await.is_none() {
            self.tell("READY=1\nSTATUS=waiting for quorum: see `xsan status`");
            answers.await;
        }
        self.tell("READY=1\nSTATUS=serving");
    }
}

/// Makes a socket that of the user that libvirt runs QEMU as, if there is one. (Its group may have other members.)
pub(super) fn give_to_qemu(socket: &Path) {
    if let Some((_, user, _)) = qemu_user_of_this_host()
        && let Err(error) = std::os::unix::fs::chown(socket, Some(user), None)
    {
        tracing::warn!(%error, user, socket = %socket.display(), "cannot give the socket to libvirt's QEMU user");
    }
}

/// What libvirt runs QEMU as on this host: name, user and group. `None`: as root, or there is no libvirt.
pub(super) fn qemu_user_of_this_host() -> Option<(&'static str, u32, u32)> {
    // Users of packages stand in this file.
    qemu_user(&std::fs::read_to_string("/etc/passwd").unwrap_or_default())
}

/// The same by the lines of passwd(5).
fn qemu_user(users: &str) -> Option<(&'static str, u32, u32)> {
    let numbers = |wanted: &'static str| {
        let mut fields = users.lines().map(|line| line.split(':')).find_map(|mut fields| {
            let is_it = fields.next() == Some(wanted);
            is_it.then_some(fields)
        })?;
        let user = fields.nth(1)?.parse().ok()?;
        Some((wanted, user, fields.next()?.parse().ok()?))
    };
    QEMU_USERS.into_iter().find_map(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_that_libvirt_runs_guests_as_is_found() {
        let root = "root:x:0:0:root:/root:/bin/bash\n";
        let debian = format!("{root}libvirt-qemu:x:64055:994:Libvirt Qemu:/var/lib/libvirt:/usr/sbin/nologin\n");
        let fedora = format!("{root}qemu:x:107:107:qemu user:/:/sbin/nologin\n");
        let found = [Some(("libvirt-qemu", 64055, 994)), Some(("qemu", 107, 107)), None];
        assert_eq!([&debian, &fedora, root].map(qemu_user), found);
    }
}
