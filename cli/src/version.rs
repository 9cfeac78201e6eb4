//! The version of this program.

/// The version and the commit, for example `0.1.0 (8acb475)`. `build.rs` sets it.
pub(crate) const VERSION: &str = env!("XSAN_VERSION");
