//! Volumes as block devices of this host, through the kernel's NBD driver
//! (docs/design/ownership.md#mapped-devices, docs/use/block-devices.md).
//!
//! Each device has a process, its *mapper*, which relays the kernel's requests to a daemon and reconnects when necessary.
//! This crate is a client of the daemon, and prints nothing.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`relay`] | forwards requests, and resends them after a reconnect |
//! | [`mapping`] | the description and the state of a mapping, and their files |
//! | [`server`] | connects to a daemon |
//! | `kernel`, `host` | the NBD driver; systemd, udev, mounts and LVM |
//! | [`process`] | the mapper |
//! | [`control`] | maps, unmaps and lists |
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "it drives the kernel and the services of its host"
)]

pub mod control;
mod host;
mod kernel;
pub mod mapping;
pub mod process;
pub mod relay;
mod resize;
pub mod server;

use xsan_api::ApiError;

/// Converts an error of the operating system; `what` says what failed.
fn io_error(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> ApiError {
    move |error| {
        let is_denied = error.kind() == std::io::ErrorKind::PermissionDenied;
        let advice = if is_denied { "run the command as root" } else { "" };
        ApiError::new(xsan_env::error::kind(&error), format!("{}: {error}", what.into()), advice)
    }
}
