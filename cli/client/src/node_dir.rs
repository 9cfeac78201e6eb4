//! The directory of this host's node, and the admin socket in it.

use std::path::{Path, PathBuf};
use xsan_api::client::Client;
use xsan_api::node_dir::{IDENTITY_FILE, is_recovery_interrupted};
use xsan_env::os::OsRuntime;

pub use xsan_api::node_dir::DIR;

/// A client of the daemon in `dir`.
pub fn client(dir: &Path) -> Client {
    Client::new(OsRuntime::current(), dir.join("admin.sock"))
}

/// The socket of the daemon that is installed on this host, if there is one. It need not be running.
pub fn installed_socket() -> Option<PathBuf> {
    let dir = PathBuf::from(DIR);
    let socket = dir.join("admin.sock");
    (dir.join(IDENTITY_FILE).exists() || socket.exists() || is_recovery_interrupted(&dir)).then_some(socket)
}
