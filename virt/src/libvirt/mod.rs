//! Access to libvirt: through its library with the feature `libvirt`, otherwise through `virsh`.

#[cfg(feature = "libvirt")]
mod events;
#[cfg(feature = "libvirt")]
mod library;
#[cfg(not(feature = "libvirt"))]
mod virsh;

#[cfg(feature = "libvirt")]
pub(crate) use library::connect;
#[cfg(not(feature = "libvirt"))]
pub(crate) use virsh::connect;

use crate::error::{Error, error};
use futures::stream::BoxStream;
use xsan_types::ErrorKind::{NotFound, Unavailable};

/// A connection to libvirt. `domain` is the name, ID or UUID of a guest.
pub(crate) trait Libvirt {
    async fn versions(&self) -> Result<Versions, Error>;
    /// The names of all guests.
    async fn domains(&self) -> Result<Vec<String>, Error>;
    async fn state(&self, domain: &str) -> Result<State, Error>;
    /// The current domain XML or, if `inactive`, the one for the guest's next start.
    async fn definition(&self, domain: &str, inactive: bool) -> Result<String, Error>;
    async fn attach_device(&self, domain: &str, xml: &str, scope: Scope) -> Result<(), Error>;
    /// A running guest may release the device only after this returns.
    async fn detach_device(&self, domain: &str, xml: &str, scope: Scope) -> Result<(), Error>;
    async fn resize_disk(&self, domain: &str, target: &str, bytes: u64) -> Result<(), Error>;
    async fn resume(&self, domain: &str) -> Result<(), Error>;
    /// Sends a QMP command to the guest's QEMU, and returns the response.
    async fn monitor(&self, domain: &str, command: &str) -> Result<String, Error>;
    /// Yields when the state of a guest may have changed, and ends when the connection is lost.
    async fn events(&self) -> Result<BoxStream<'static, ()>, Error>;
}

/// Where a change to a guest applies.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    /// To the running guest.
    pub live: bool,
    /// To the persistent definition.
    pub config: bool,
}

pub(crate) struct Versions {
    /// Of libvirt's daemon, such as `9.0.0`.
    pub daemon: Option<String>,
    /// Such as `QEMU 10.0.2`.
    pub hypervisor: Option<String>,
}

/// A guest's state and the reason for it, in the words of `virsh domstate --reason`: `paused (user)`.
pub(crate) struct State(pub String);

impl State {
    /// Whether the guest has a process: it runs, or is paused.
    pub fn is_active(&self) -> bool {
        !self.0.starts_with("shut")
    }

    pub fn is_paused(&self) -> bool {
        self.0.starts_with("paused")
    }
}

fn no_such_guest(message: String) -> Error {
    error(NotFound, message, "`virsh list --all` lists the guests")
}

fn unreachable(message: String) -> Error {
    error(Unavailable, message, "start libvirt with `systemctl start libvirtd`, or set LIBVIRT_DEFAULT_URI")
}
