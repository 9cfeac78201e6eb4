//! Starts, pauses and ends guests for the cluster (docs/design/restarts.md). A guest is named by its UUID.

use crate::libvirt::{Libvirt, Order, connect};
use crate::needs::{DRILL_NETWORK, Need};
use crate::{Error, error, running};
use rustix::io::Errno;
use rustix::process::{Signal, kill_process};
use std::path::Path;
use xsan_env::OsRuntime;
use xsan_types::ErrorKind::{Invalid, NotFound, Unavailable};

/// What the cluster does to a guest. Each action can be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Action {
    /// Starts it.
    Start,
    /// Ends its process.
    Destroy,
    /// Also removes its definition, but not its UEFI variables and TPM state.
    Undefine,
    /// Also removes those.
    Delete,
    /// Asks it to shut down.
    ShutDown,
    /// Fails unless its guest agent responds.
    Ping,
}

/// The UUIDs of the guests that have a process.
pub async fn active() -> Result<Vec<String>, Error> {
    connect().await?.active().await
}

/// Stops or continues the processes of the selected guests. libvirt cannot pause them: each guest whose disk hangs would occupy one
/// of its 20 workers.
pub async fn hold(is_held: bool, is_selected: impl Fn(&str) -> bool) -> Result<(), Error> {
    let (processes, signal) =
        (OsRuntime::current().blocking(running::processes).await, if is_held { Signal::STOP } else { Signal::CONT });
    let selected = processes.into_iter().filter(|(uuid, _)| is_selected(uuid));
    let errors = selected.filter_map(|(_, pid)| kill_process(pid, signal).err()).filter(|errno| *errno != Errno::SRCH);
    errors
        .last()
        .map_or(Ok(()), |errno| Err(error(Unavailable, format!("cannot signal the QEMU of a guest: {errno}"), "")))
}

/// A guest that does not exist needs no action, and cannot be started.
pub async fn act(uuid: &str, action: Action) -> Result<(), Error> {
    let libvirt = connect().await?;
    let acting = async {
        let is_active = libvirt.state(uuid).await?.is_active();
        if is_active && [Action::Destroy, Action::Undefine, Action::Delete].contains(&action) {
            libvirt.order(uuid, Order::Destroy).await?;
        }
        let order = match action {
            Action::Start if !is_active => Order::Start,
            Action::Undefine if libvirt.order(uuid, Order::Undefine { keeps_tpm: true }).await.is_err() => {
                Order::Undefine { keeps_tpm: false }
            }
            Action::Delete => Order::Delete,
            Action::ShutDown if is_active => Order::ShutDown,
            Action::Ping => Order::Ping,
            Action::Start | Action::Destroy | Action::Undefine | Action::ShutDown => return Ok(()),
        };
        libvirt.order(uuid, order).await
    };
    match acting.await {
        Err(Error::Refused(cause))
            if cause.error_kind() == NotFound && ![Action::Start, Action::Ping].contains(&action) =>
        {
            Ok(())
        }
        done => done,
    }
}

/// Creates [`DRILL_NETWORK`], unless it exists. It has neither an address nor an uplink, and ends with the host's next boot.
pub async fn provide_drill_network() -> Result<(), Error> {
    let libvirt = connect().await?;
    let created = libvirt.create_network(&format!("<network><name>{DRILL_NETWORK}</name></network>")).await;
    if libvirt.networks().await?.iter().any(|name| name == DRILL_NETWORK) { Ok(()) } else { created }
}

/// The memory of this host, in bytes.
pub async fn memory_bytes() -> Result<u64, Error> {
    connect().await?.memory_bytes().await
}

/// Fails unless this host has what a guest needs.
pub async fn check(need: &Need) -> Result<(), Error> {
    let (is_there, what) = match need {
        Need::Machine(machine) => return connect().await?.check_machine(machine).await,
        Need::Network(name) => (connect().await?.networks().await?.contains(name), format!("active network {name}")),
        Need::Interface(name) => (Path::new("/sys/class/net").join(name).exists(), format!("interface {name}")),
        Need::File(path) => (Path::new(path).exists(), format!("file {path}")),
    };
    is_there.ok_or_else(|| error(Invalid, format!("it has no {what}"), ""))
}
