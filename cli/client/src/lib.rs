//! What all commands share: arguments, confirmations, output, errors and exit codes.
#![forbid(unsafe_code)]
#![allow(clippy::disallowed_methods, reason = "it reads the terminal, and looks for the node's files")]

pub mod arguments;
pub mod consent;
pub mod endpoint;
pub mod failure;
pub mod node_dir;
pub mod output;
pub mod stale;

pub use failure::{Failure, refused};
pub use output::Output;
