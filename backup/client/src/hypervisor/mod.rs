//! What a backup needs from the program that runs the guests of this host (docs/design/guest-backups.md#hypervisors).

mod libvirt;
mod proxmox;

use crate::{Error, Guest};
use xsan_api::ClusterStatus;
use xsan_env::os::OsRuntime;
use xsan_env::runtime::BoxFuture;

type Pending<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// Finds, describes and freezes the guests of this host. A guest that the host does not have is the error `NotFound`.
pub(crate) trait Hypervisor: Send + Sync {
    /// The names of all guests; `None` if the hypervisor is not installed.
    fn guests(&self) -> Pending<'_, Option<Vec<String>>>;
    /// Reads the definitions of guests, and with `with_files` what else the host stores for them.
    fn describe<'a>(
        &'a self,
        status: &'a ClusterStatus,
        guests: &'a [String],
        with_files: bool,
    ) -> Pending<'a, Vec<Result<Guest, Error>>>;
    fn state<'a>(&'a self, guest: &'a str) -> Pending<'a, State>;
    /// Returns the number of frozen file systems, or why no freeze has started. After an error, some may be frozen.
    fn freeze<'a>(&'a self, guest: &'a str) -> Pending<'a, Result<u32, String>>;
    /// Returns the number of file systems that were frozen; 0 if the guest has stopped.
    fn thaw<'a>(&'a self, guest: &'a str) -> Pending<'a, u32>;
    /// The command with which an administrator thaws a guest.
    fn thaw_command(&self, guest: &str) -> String;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Running,
    Paused,
    ShutOff,
    /// It has no process, but did not shut down: it was killed, or has crashed.
    Interrupted,
    /// It has no process, but may have its memory, and thus its unwritten data, in a file.
    Saved,
    /// It has no process here, because it runs on another host.
    Migrated,
}

impl State {
    pub(crate) fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Paused)
    }
}

/// Proxmox VE, if this host has it.
pub(crate) fn proxmox_host() -> Option<xsan_proxmox::guests::Host> {
    xsan_proxmox::guests::Host::detect(&OsRuntime::current(), &xsan_virt::hypervisor_root())
}

/// Proxmox VE if it is installed, and otherwise libvirt.
pub(crate) fn of_this_host() -> Box<dyn Hypervisor> {
    match proxmox_host() {
        Some(host) => Box::new(proxmox::Proxmox(host)),
        None => Box::new(libvirt::Domains),
    }
}
