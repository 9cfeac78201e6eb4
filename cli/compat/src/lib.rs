//! This package only keeps the paths of release 0.1.0 working. New code uses `xsan_terminal::commands`.
#![forbid(unsafe_code)]

pub use xsan_cli::commands::key;
pub use xsan_terminal::commands::{audit, certificate, client, grant, token};
