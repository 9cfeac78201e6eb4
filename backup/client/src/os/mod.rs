//! Calls to the operating system that `env` does not offer. The simulator does not use them.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "see the module's description")]

mod freezes;
mod host_files;
mod lock;
mod stamp;

pub use freezes::FreezeRecord;
pub(crate) use host_files::{LibvirtFiles, NewFiles, already_exists};
pub use lock::HostLock;
pub use stamp::guests_stamp;

use std::io;

/// Waits until standard input closes. Returns false if it cannot be watched.
pub(crate) async fn input_closed() -> bool {
    let (sender, closed) = tokio::sync::oneshot::channel();
    // Not on the runtime's threads: the process must be able to exit while this read blocks.
    drop(std::thread::Builder::new().spawn(move || sender.send(io::copy(&mut io::stdin(), &mut io::sink()))));
    closed.await.is_ok()
}
