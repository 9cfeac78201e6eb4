//! Warns of results that a daemon without quorum has given, so that no command has to.

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) const CAVEAT: &str =
    "this host cannot reach a metadata quorum, so its information may be out of date or incomplete";

/// A stale response has arrived since the last warning.
static IS_PENDING: AtomicBool = AtomicBool::new(false);

/// Records a stale response. Pass it to [`Client::on_stale_response`](xsan_api::client::Client::on_stale_response).
pub fn note() {
    IS_PENDING.store(true, Ordering::Relaxed);
}

/// Whether the next result is based on a stale response.
pub fn is_pending() -> bool {
    IS_PENDING.load(Ordering::Relaxed)
}

/// Prints the pending warning, if any. [`show`](crate::output::show) calls it after each result.
pub fn warn() {
    if IS_PENDING.swap(false, Ordering::Relaxed) {
        let _ = writeln!(std::io::stderr().lock(), "warning: {CAVEAT}; see `xsan health`");
    }
}
