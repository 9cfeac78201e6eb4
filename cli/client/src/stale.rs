//! Warns of results that a daemon without quorum has given, so that no command has to.

use std::io::Write;
use std::time::{Duration, Instant};
use xsan_env::Mutex;

pub(crate) const CAVEAT: &str =
    "this host cannot reach a metadata quorum, so its information may be out of date or incomplete";

/// A result follows its response at once. An election during a long import says nothing about the result of that import.
const RELEVANT_FOR: Duration = Duration::from_secs(5);

/// When the newest stale response arrived, unless a warning has followed.
static NOTED: Mutex<Option<Instant>> = Mutex::new(None);

/// Records a stale response. Pass it to [`Client::on_stale_response`](xsan_api::client::Client::on_stale_response).
pub fn note() {
    *NOTED.lock() = Some(Instant::now());
}

/// Whether the next result is based on a stale response.
pub fn is_pending() -> bool {
    NOTED.lock().is_some_and(|at| at.elapsed() < RELEVANT_FOR)
}

/// As [`is_pending`], for a caller that gives the warning.
pub(crate) fn take() -> bool {
    NOTED.lock().take().is_some_and(|at| at.elapsed() < RELEVANT_FOR)
}

/// Prints the pending warning, if any. [`show`](crate::output::show) calls it after each result.
pub fn warn() {
    if take() {
        let _ = writeln!(std::io::stderr().lock(), "warning: {CAVEAT}; see `xsan health`");
    }
}
