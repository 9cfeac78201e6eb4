//! The files of a node's directory from which a client learns why the daemon cannot be reached.
#![allow(clippy::disallowed_methods, reason = "it looks for files outside the data path")]

use crate::command;
use std::path::Path;

/// The default directory.
pub const DIR: &str = "/var/lib/xsan";
/// This file makes the directory that of a cluster member.
pub const IDENTITY_FILE: &str = "identity.json";
/// The settings of the daemon.
pub const SETTINGS_FILE: &str = "xsan.toml";
/// This file exists while a recovery replaces the node's replica and its identity.
pub const RECOVERY_MARKER: &str = "recovering";
/// What the operator does after a recovery was interrupted on any host.
pub const REPEAT_RECOVERY: &str = "stop the daemon on every host, then run `xsan cluster recover` again on all of them. \
                                   Do not wipe any disk (docs/recover/quorum.md)";

/// Whether a recovery has left this node directory without an identity.
pub fn is_recovery_interrupted(dir: &Path) -> bool {
    dir.join(RECOVERY_MARKER).exists() && !dir.join(IDENTITY_FILE).exists()
}

/// The advice for a failed connection to an admin socket.
pub fn how_to_reach(socket: &Path, error: &std::io::Error) -> String {
    let dir = socket.parent().unwrap_or(Path::new("."));
    if error.kind() == std::io::ErrorKind::PermissionDenied {
        "only the daemon's user can use this socket: try sudo".into()
    } else if is_recovery_interrupted(dir) {
        format!("a cluster recovery was interrupted on this host: {REPEAT_RECOVERY}")
    } else if !dir.join(IDENTITY_FILE).exists() {
        let tried = socket.display();
        format!(
            "start a cluster with `xsan dev --dir DIR`, or specify its socket: --admin DIR/admin.sock, or DIR/n1/admin.sock with --processes (tried {tried})"
        )
    } else if dir == Path::new(DIR) {
        "start this host's daemon: `systemctl start xsan`, or `xsan node run` without systemd".into()
    } else {
        format!("start this node's daemon: `{}`", command!("node run --config {}", dir.join(SETTINGS_FILE).display()))
    }
}
