//! Starts and stops the processes of a cluster on this machine, for the end-to-end tests and all benchmarks.
//!
//! [`Dev`] is `xsan dev`, and [`Daemons`] are nodes that are started one by one. The caller supplies the program as a [`Command`],
//! so that it can choose a release, an environment or a network namespace. The caller also decides how long to wait, and for what.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it runs real processes on the real machine")]

mod daemons;
mod dev;
pub mod garage;
pub mod process;

pub use daemons::{Daemons, Invitation};
pub use dev::Dev;

use std::path::Path;
use std::process::Command;

/// A client of the daemon whose sockets are in `dir`. It prints JSON, and still needs a command.
#[must_use]
pub fn client(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg("--admin").arg(dir.join("admin.sock")).args(["--output", "json"]);
    command
}

/// The text of a log, which is empty if the file is missing.
fn read_log(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

/// The last `count` lines of `text`.
#[must_use]
pub fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// Keeps a daemon from watching the guests of the machine that runs it, unless the caller has given it a hypervisor.
fn hide_guests(daemon: &mut std::process::Command) {
    const ROOT: &str = "XSAN_HYPERVISOR_ROOT";
    if daemon.get_envs().all(|(name, _)| name != ROOT) {
        daemon.env(ROOT, "/nonexistent");
    }
}
