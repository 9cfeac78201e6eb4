//! The directory of this host's node, and the admin socket in it.

use std::path::{Path, PathBuf};
use xsan_api::client::Client;
use xsan_env::os::OsRuntime;
use xsan_env::quote::shell;
use xsan_host::join::identity;
use xsan_host::settings;

/// The default directory.
pub const DIR: &str = "/var/lib/xsan";

/// A client of the daemon in `dir`.
pub fn client(dir: &Path) -> Client {
    Client::new(OsRuntime::current(), dir.join("admin.sock"))
}

/// The socket of the daemon that is installed on this host, if there is one. It need not be running.
pub fn installed_socket() -> Option<PathBuf> {
    let dir = PathBuf::from(DIR);
    let socket = dir.join("admin.sock");
    (dir.join(identity::FILE).exists() || socket.exists() || xsan_host::recover::is_interrupted(&dir)).then_some(socket)
}

/// The advice for a failed connection to an admin socket.
pub fn how_to_reach(socket: &Path, error: &std::io::Error) -> String {
    let dir = socket.parent().unwrap_or(Path::new("."));
    if error.kind() == std::io::ErrorKind::PermissionDenied {
        "only the daemon's user can use this socket: try sudo".into()
    } else if xsan_host::recover::is_interrupted(dir) {
        format!("a cluster recovery was interrupted on this host: {}", xsan_host::recover::REPEAT)
    } else if !dir.join(identity::FILE).exists() {
        let tried = socket.display();
        format!(
            "start a cluster with `xsan dev --dir DIR`, or specify its socket: --admin DIR/admin.sock, or DIR/n1/admin.sock with --processes (tried {tried})"
        )
    } else if dir == Path::new(DIR) {
        "start this host's daemon: `systemctl start xsan`, or `xsan node run` without systemd".into()
    } else {
        format!("start this node's daemon: `xsan node run --config {}`", shell(dir.join(settings::FILE)))
    }
}
