//! Starts, pauses and ends guests for the cluster (docs/design/restarts.md). A guest is named by its UUID.

use crate::libvirt::{HELD, Libvirt, Order, connect};
use crate::needs::{DRILL_NETWORK, Need};
use crate::{Error, error, monitor};
use std::path::Path;
use xsan_types::ErrorKind::{Invalid, NotFound};

/// What the cluster does to a guest. Each action can be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Action {
    /// Starts it.
    Start,
    /// Pauses it, unless an administrator has done that.
    Hold,
    /// Resumes it, if it is held.
    Release,
    /// Ends its process.
    Destroy,
    /// Also removes its definition, but not its UEFI variables.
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

pub(crate) async fn is_held(libvirt: &impl Libvirt, domain: &str) -> Result<bool, Error> {
    Ok(libvirt.definition(domain, false).await?.contains(HELD))
}

/// QEMU stops a guest at once, but libvirt shows that only when its I/O has ended. Marks that were waiting for that arrive late.
async fn release(libvirt: &impl Libvirt, domain: &str) -> Result<(), Error> {
    while is_held(libvirt, domain).await? {
        // It waits for an unfinished pause.
        libvirt.order(domain, Order::Mark).await?;
        if libvirt.state(domain).await?.is_paused() {
            libvirt.order(domain, Order::Resume).await?;
        }
        libvirt.order(domain, Order::Unmark).await?;
    }
    Ok(())
}

/// A guest that does not exist needs no action, and cannot be started.
pub async fn act(uuid: &str, action: Action) -> Result<(), Error> {
    let libvirt = connect().await?;
    let acting = async {
        let state = libvirt.state(uuid).await?;
        let orders: &[Order] = match action {
            Action::Start if !state.is_active() => &[Order::Start],
            Action::Hold if state.is_active() && !state.is_paused() => &[Order::Mark, Order::Pause],
            // Otherwise `xsan virt resume` would resume it.
            Action::Hold if monitor::is_paused_by_error(&libvirt, uuid).await? => &[Order::Mark],
            Action::Release => return release(&libvirt, uuid).await,
            Action::Destroy if state.is_active() => &[Order::Destroy],
            Action::Undefine => &[Order::Destroy, Order::Undefine][usize::from(!state.is_active())..],
            Action::Delete => &[Order::Destroy, Order::Delete][usize::from(!state.is_active())..],
            Action::ShutDown if state.is_active() => &[Order::ShutDown],
            Action::Ping => &[Order::Ping],
            Action::Start | Action::Hold | Action::Destroy | Action::ShutDown => &[],
        };
        for order in orders {
            libvirt.order(uuid, *order).await?;
        }
        Ok(())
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
