//! The client side of the command line: the [`commands`] that call a daemon, and what all commands share (arguments,
//! confirmations, output, errors and exit codes).
//!
//! It reaches the daemon through the admin API and NBD, and depends on none of the daemon's crates.
#![forbid(unsafe_code)]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it uses the terminal and the user's files")]

pub mod arguments;
pub mod commands;
pub mod consent;
pub mod endpoint;
pub mod failure;
pub mod node_dir;
pub mod output;
pub mod secret;
pub mod signals;
pub mod stale;

pub use failure::{Failure, refused};
pub use output::Output;

/// The width of `xsan status`.
const STATUS_COLUMNS: usize = 100;
