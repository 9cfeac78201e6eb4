//! Slows guest writes to what cleaning can sustain, so that they do not stop at a full pool (docs/design/space.md#pressure).
//! It has no I/O and no clock.
//!
//! Each pass of the cleaner grants a budget. Guests write at the rate that would spend what remains of it in the time of one pass.
//! A large budget therefore delays nothing, and a pass that takes longer than the last ones slows guests gradually.

use std::time::Duration;
use xsan_env::Moment;

/// Bounds of the expected time between two grants, and its first value.
const CYCLE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));
const FIRST_CYCLE: Duration = Duration::from_secs(1);
/// The rate does not fall below this fraction of the first one.
const SLOWDOWN_MAX: u64 = 8;
/// Writes may be ahead of their rate by this time, because timers are coarse and guests write in bursts.
const BURST: Duration = Duration::from_millis(20);
/// The longest delay of a batch.
const DELAY_MAX: Duration = Duration::from_millis(250);
/// A grant that is not renewed in this time ends: cleaning is stuck, and slower guests would not help it.
const EXPIRES_AFTER: Duration = Duration::from_secs(30);

struct Grant {
    at: Moment,
    bytes: u64,
    /// The volume's count of written bytes at that time.
    written_bytes: u64,
}

pub(super) struct Pace {
    grant: Option<Grant>,
    /// The expected time between two grants.
    cycle: Duration,
    /// The volume's count of written bytes at the last call.
    written_bytes: u64,
    /// When those bytes are written at the permitted rate.
    due: Moment,
}

impl Default for Pace {
    fn default() -> Self {
        Self { grant: None, cycle: FIRST_CYCLE, written_bytes: 0, due: Moment::default() }
    }
}

impl Pace {
    /// Guests may write `bytes` until the next grant.
    pub(super) fn grant(&mut self, now: Moment, bytes: u64) {
        if let Some(last) = &self.grant {
            self.cycle = ((self.cycle + now.since(last.at)) / 2).clamp(CYCLE.0, CYCLE.1);
        }
        self.grant = Some(Grant { at: now, bytes, written_bytes: self.written_bytes });
    }

    /// Guests write at any rate until the next grant.
    pub(super) fn lift(&mut self) {
        self.grant = None;
    }

    /// Takes the volume's count of written bytes. Returns how long the next batch must wait, if at all.
    pub(super) fn delay(&mut self, written_bytes: u64, now: impl FnOnce() -> Moment) -> Option<Duration> {
        let bytes = written_bytes - std::mem::replace(&mut self.written_bytes, written_bytes);
        let grant = self.grant.as_ref().filter(|_| bytes > 0)?;
        let now = now();
        if now.since(grant.at) >= EXPIRES_AFTER {
            return None;
        }
        let left = grant.bytes.saturating_sub(written_bytes - grant.written_bytes).max(grant.bytes / SLOWDOWN_MAX);
        let cost = self.cycle.mul_f64(bytes as f64 / left.max(bytes) as f64);
        self.due = self.due.max(now).after(cost).min(now.after(DELAY_MAX));
        let ahead = self.due.since(now);
        // Half of the burst remains, so that a late timer does not lower the rate.
        (ahead > BURST).then(|| ahead.saturating_sub(BURST / 2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A guest that could write 1 MiB per millisecond.
    #[derive(Default)]
    struct Guest {
        pace: Pace,
        now: Moment,
        written_bytes: u64,
        longest_delay: Duration,
    }

    impl Guest {
        /// Returns the MiB that it has written.
        fn write_for(&mut self, time: Duration) -> u64 {
            let (end, before) = (self.now.after(time), self.written_bytes);
            while self.now < end {
                self.written_bytes += MIB;
                let delay = self.pace.delay(self.written_bytes, || self.now).unwrap_or_default();
                self.longest_delay = self.longest_delay.max(delay);
                self.now = self.now.after(delay.max(Duration::from_millis(1)));
            }
            (self.written_bytes - before) / MIB
        }
    }

    #[test]
    fn guests_stay_within_what_passes_grant_and_never_stop() {
        for pass in [300, 1000, 8000].map(Duration::from_millis) {
            let mut guest = Guest::default();
            let written = [(); 10].map(|()| {
                guest.pace.grant(guest.now, 100 * MIB);
                guest.write_for(pass)
            });
            assert!((50..=100).contains(&written[9]), "{written:?} MiB in passes of {pass:?}");
            assert!(guest.longest_delay <= DELAY_MAX);
        }
    }

    #[test]
    fn guests_are_not_delayed_without_a_grant_or_with_a_large_one() {
        let (mut guest, second) = (Guest::default(), Duration::from_secs(1));
        assert_eq!(guest.write_for(second), 1000);
        guest.pace.grant(guest.now, u64::MAX);
        assert_eq!(guest.write_for(second), 1000);
        guest.pace.grant(guest.now, MIB);
        guest.pace.lift();
        assert_eq!(guest.write_for(second), 1000);
    }

    #[test]
    fn a_cleaner_that_is_stuck_does_not_slow_guests_for_ever() {
        let mut guest = Guest::default();
        guest.pace.grant(guest.now, 16 * MIB);
        assert!(guest.write_for(EXPIRES_AFTER) < 200);
        assert_eq!(guest.write_for(Duration::from_secs(1)), 1000);
    }
}
