//! The command line. The binary `xsan` is [`run`]; what it starts is `xsan-host`.
#![forbid(unsafe_code)]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it makes the runtime, and starts processes")]

pub mod commands;
mod version;

/// Parses the command line and runs the command.
pub fn run() -> std::process::ExitCode {
    xsan_cluster::version::set(version::VERSION);
    commands::run()
}
