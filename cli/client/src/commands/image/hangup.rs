//! The terminal or the ssh session that a command was given in is gone.

use std::future::pending;
use tokio::signal::unix::{SignalKind, signal};

/// The signal's bit in a mask of signals: its number is 1.
const HANGUP: u64 = 1;

/// Ends when that happens. Never for whoever has said before that it does not matter, as `nohup` does.
pub(super) async fn wait() {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    // A handler would replace the ignoring for the rest of the process.
    match (!is_ignored(&status)).then(|| signal(SignalKind::hangup())) {
        Some(Ok(mut hangup)) => drop(hangup.recv().await),
        _ => pending().await,
    }
}

/// `status`: what the kernel tells of this process.
fn is_ignored(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & HANGUP != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_ignores_it_goes_on() {
        assert!(is_ignored("SigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n"));
        assert!(!is_ignored("SigBlk:\t0000000000000001\nSigIgn:\t0000000000001000\n"));
    }
}
