//! The version that this process reports. The program sets it at startup: if this crate named the commit, every commit would
//! rebuild it.

use std::sync::OnceLock;

static VERSION: OnceLock<&'static str> = OnceLock::new();

/// Sets the version, for example `0.1.0 (8acb475)`. Only the first call has an effect.
pub fn set(version: &'static str) {
    VERSION.get_or_init(|| version);
}

/// `None` in programs that set no version, such as the simulator.
pub fn get() -> Option<String> {
    VERSION.get().map(|version| (*version).to_owned())
}
