//! Access to libvirt: through its library with the feature `libvirt`, otherwise through `virsh`.

#[cfg(feature = "libvirt")]
mod events;
#[cfg(feature = "libvirt")]
mod library;
#[cfg(feature = "libvirt")]
mod unbound;
#[cfg(not(feature = "libvirt"))]
mod virsh;

#[cfg(feature = "libvirt")]
pub use library::{connect, define, open, rename};
#[cfg(not(feature = "libvirt"))]
pub use virsh::{connect, define, rename};

use crate::needs::Machine;
use crate::{Error, error};
use futures::stream::BoxStream;
use xsan_types::ErrorKind::{NotFound, Unavailable};

/// A connection to libvirt. `domain` is the name, ID or UUID of a guest.
#[allow(async_fn_in_trait, reason = "only the futures that the daemon awaits must be `Send`")]
pub trait Libvirt {
    /// The versions of the daemon and its hypervisor.
    async fn versions(&self) -> Result<Versions, Error>;
    /// The names of all guests.
    fn domains(&self) -> impl Future<Output = Result<Vec<String>, Error>> + Send;
    /// Whether the guest runs, and why.
    fn state(&self, domain: &str) -> impl Future<Output = Result<State, Error>> + Send;
    /// Whether its next start resumes memory that `virsh managedsave` has saved. [`State`] forgets that when libvirt restarts.
    fn has_saved_memory(&self, domain: &str) -> impl Future<Output = Result<bool, Error>> + Send;
    /// The current domain XML or, if `inactive`, the one for the guest's next start.
    fn definition(&self, domain: &str, inactive: bool) -> impl Future<Output = Result<String, Error>> + Send;
    /// The domain XML for the guest's next start, including secrets such as the VNC password.
    fn full_definition(&self, domain: &str) -> impl Future<Output = Result<String, Error>> + Send;
    /// Freezes the guest's file systems through its agent, and returns their number.
    fn freeze(&self, domain: &str) -> impl Future<Output = Result<u32, Error>> + Send;
    /// Thaws the guest's file systems, and returns their number.
    fn thaw(&self, domain: &str) -> impl Future<Output = Result<u32, Error>> + Send;
    /// Adds the device that `xml` defines.
    async fn attach_device(&self, domain: &str, xml: &str, scope: Scope) -> Result<(), Error>;
    /// Removes a device. A running guest may release it only after this returns.
    async fn detach_device(&self, domain: &str, xml: &str, scope: Scope) -> Result<(), Error>;
    /// Notifies a running guest of the new size of a disk.
    async fn resize_disk(&self, domain: &str, target: &str, bytes: u64) -> Result<(), Error>;
    /// Changes the state of a guest.
    fn order(&self, domain: &str, order: Order) -> impl Future<Output = Result<(), Error>> + Send;
    /// The UUIDs of the guests that have a process.
    fn active(&self) -> impl Future<Output = Result<Vec<String>, Error>> + Send;
    /// The names of the active networks.
    fn networks(&self) -> impl Future<Output = Result<Vec<String>, Error>> + Send;
    /// Starts a network that has no persistent definition.
    fn create_network(&self, xml: &str) -> impl Future<Output = Result<(), Error>> + Send;
    /// The memory of the host, in bytes.
    fn memory_bytes(&self) -> impl Future<Output = Result<u64, Error>> + Send;
    /// Fails unless the host can run such a machine.
    fn check_machine(&self, machine: &Machine) -> impl Future<Output = Result<(), Error>> + Send;
    /// Sends a QMP command to the guest's QEMU, and returns the response.
    fn monitor(&self, domain: &str, command: &str) -> impl Future<Output = Result<String, Error>> + Send;
    /// Yields when the state of a guest may have changed, and ends when the connection is lost.
    async fn events(&self) -> Result<BoxStream<'static, ()>, Error>;
}

/// One call of libvirt that changes a guest.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    /// `virsh start`
    Start,
    /// `virsh resume`
    Resume,
    /// `virsh destroy`
    Destroy,
    /// `virsh undefine`, also of a guest that has saved memory, snapshots or checkpoints. Its UEFI variables stay.
    Undefine {
        /// So does the state of its TPM. That needs libvirt 8.9.
        keeps_tpm: bool,
    },
    /// `virsh undefine --nvram`
    Delete,
    /// `virsh shutdown`
    ShutDown,
    /// `virsh domtime`, which needs the guest agent.
    Ping,
}

/// Where a change to a guest applies.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    /// To the running guest.
    pub live: bool,
    /// To the persistent definition.
    pub config: bool,
}

/// Each is `None` if libvirt does not report it.
pub struct Versions {
    /// Of libvirt's daemon, such as `9.0.0`.
    pub daemon: Option<String>,
    /// Such as `QEMU 10.0.2`.
    pub hypervisor: Option<String>,
}

/// A guest's state and the reason for it, in the words of `virsh domstate --reason`: `paused (user)`.
pub struct State(pub String);

impl State {
    /// Whether the guest has a process: it runs, or is paused.
    pub fn is_active(&self) -> bool {
        !self.0.starts_with("shut")
    }

    /// Whether it is paused, for any reason.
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
