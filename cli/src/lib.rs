//! The command line. The binary `xsan` is [`run`]; what it starts is `xsan-host`.
#![forbid(unsafe_code)]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it makes the runtime, and starts processes")]

pub mod commands;

/// The version and the commit, for example `0.1.0 (8acb475)`. `build.rs` sets it.
const VERSION: &str = env!("XSAN_VERSION");

/// Parses the command line and does it.
#[must_use]
pub fn run() -> std::process::ExitCode {
    xsan_host::version::set(VERSION);
    commands::run()
}
