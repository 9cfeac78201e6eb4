//! Notes and progress on standard error. The progress line appears only on a terminal.

use std::io::{IsTerminal, Write, stderr};
use std::time::Duration;
use xsan_api::text::in_words;
use xsan_types::format_bytes;

/// Prints a line in place of the progress.
pub fn note(text: &str) {
    show("");
    let _ = writeln!(stderr(), "{text}");
}

/// Replaces the progress line; an empty text removes it.
pub fn show(text: &str) {
    if stderr().is_terminal() {
        let _ = write!(stderr(), "\r\x1b[K{text}");
    }
}

/// The progress of a step of which `share` is done.
pub(crate) fn describe(step: &str, share: f64, requests: u64, bytes: u64, time: Duration) -> String {
    let (seconds, share) = (time.as_secs_f64(), share.min(1.0));
    let (iops, rate) = (requests as f64 / seconds, format_bytes((bytes as f64 / seconds) as u64));
    let left = match share > 0.0 {
        true => format!(", {} left", in_words((seconds / share - seconds).round() as u64)),
        false => String::new(),
    };
    format!("{step}: {:.0} %, {iops:.0} IOPS, {rate}/s{left}", share * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_from_the_share_that_is_done() {
        let time = Duration::from_secs(4);
        assert_eq!(describe("filling", 0.25, 400, 400 << 20, time), "filling: 25 %, 100 IOPS, 100 MiB/s, 12 s left");
        assert_eq!(describe("filling", 0.0, 0, 0, time), "filling: 0 %, 0 IOPS, 0 B/s");
    }
}
