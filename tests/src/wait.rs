//! Waiting on conditions, always with a bound.

use std::future::Future;
use std::time::{Duration, Instant};

/// Bounds of the pause between two checks of a condition. Most checks run `xsan`, at 20 ms of CPU time each, so the pause grows
/// with the time already waited.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(700);

/// Waits until `holds` says so.
///
/// # Panics
/// It did not within `seconds`; the text says what was waited for and what `holds` last saw.
pub fn eventually(seconds: u64, what: &str, mut holds: impl FnMut() -> Result<(), String>) {
    let (began, limit) = (Instant::now(), Duration::from_secs(seconds));
    loop {
        match holds() {
            // It may fail on a slower machine: `NEXTEST_SUCCESS_OUTPUT=final` shows these.
            Ok(()) if began.elapsed() > limit / 2 => {
                return println!("close: {what}: {:.0?} of {seconds} s", began.elapsed());
            }
            Ok(()) => return,
            Err(seen) => assert!(began.elapsed() < limit, "{what}: not within {seconds} s; last seen: {seen}"),
        }
        // tidy-allow(sleep): the pause between two looks at a condition of another process
        std::thread::sleep((began.elapsed() / 4).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// Runs a future that must end within `seconds`.
///
/// # Panics
/// It did not.
pub async fn within<T>(seconds: u64, what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(Duration::from_secs(seconds), future).await {
        Ok(value) => value,
        Err(_) => panic!("{what}: not within {seconds} s"),
    }
}
