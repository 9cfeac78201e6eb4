//! Chooses whether concurrent small writes go as bands or through the journal (docs/design/writes.md#rows-and-bands).
//! No I/O; the caller passes the time.
//!
//! Bands need a third of the bytes and three times the calls. Which is faster depends on the hardware, so the other path is
//! measured for one interval from time to time.

use std::time::Duration;
use xsan_env::Moment;

/// The journal must be so many times as fast: it wears devices more.
const JOURNAL_LEAD: f64 = 1.15;
/// Intervals of the chosen path between two of the other. They double with each win of the chosen path, so many times at most.
const INTERVALS_MIN: u32 = 2;
const DOUBLINGS_MAX: u32 = 3;
/// A rate is the mean of about so many intervals.
const INTERVALS_COUNTED: u32 = 4;

/// How writes go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum WritePath {
    #[default]
    Bands,
    Journal,
}

/// What the write path is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    /// No guest waits.
    Idle,
    Busy,
    /// Busy, also with seals of what went through the journal.
    Sealing,
}

/// A time in which guests waited, and what was acknowledged in it.
#[derive(Default)]
struct Interval {
    time: Duration,
    bytes: u64,
    /// Enough for a band has waited.
    had_choice: bool,
}

/// Measures both paths, and chooses the faster one.
#[derive(Default)]
pub(super) struct PathSelector {
    chosen: WritePath,
    /// Bytes a second of the chosen path. Recent intervals count most.
    rate: f64,
    /// Its intervals since the other path had one.
    intervals: u32,
    /// Comparisons in a row that it has won, up to [`DOUBLINGS_MAX`].
    wins: u32,
    /// Bands were chosen the last time, and lost. Once may be a pause of the disk.
    is_in_doubt: bool,
    interval: Interval,
    /// Since when the interval's time runs.
    since: Option<Moment>,
}

impl PathSelector {
    fn is_trying(&self) -> bool {
        self.intervals >= INTERVALS_MIN << self.wins
    }

    /// How writes go now.
    pub(super) fn now(&self) -> WritePath {
        match (self.chosen, self.is_trying()) {
            (WritePath::Bands, false) | (WritePath::Journal, true) => WritePath::Bands,
            _ => WritePath::Journal,
        }
    }

    /// Enough for a band waits.
    pub(super) fn note_choice(&mut self) {
        self.interval.had_choice = true;
    }

    pub(super) fn note_acknowledged(&mut self, bytes: u64) {
        self.interval.bytes += if self.since.is_some() { bytes } else { 0 };
    }

    /// Must be called whenever the activity may have changed. An interval ends when guests have waited for `interval`.
    pub(super) fn note(&mut self, now: Moment, activity: Activity, interval: Duration) {
        self.interval.time += self.since.map_or(Duration::ZERO, |since| now.since(since));
        if self.interval.time >= interval {
            self.end_interval();
        }
        // Bands do not pay for what the journal has put off.
        let counts = activity == Activity::Busy || (activity == Activity::Sealing && self.now() == WritePath::Journal);
        self.since = counts.then_some(now);
    }

    fn end_interval(&mut self) {
        let Interval { time, bytes, had_choice: true } = std::mem::take(&mut self.interval) else { return };
        let rate = bytes as f64 / time.as_secs_f64();
        if !self.is_trying() {
            self.intervals += 1;
            self.rate += (rate - self.rate) / f64::from(self.intervals.min(INTERVALS_COUNTED));
            return;
        }
        let (bands, journal) = if self.chosen == WritePath::Bands { (self.rate, rate) } else { (rate, self.rate) };
        let winner = if journal > bands * JOURNAL_LEAD { WritePath::Journal } else { WritePath::Bands };
        // Bands are believed at once: they spare devices.
        let is_believed = winner == WritePath::Bands || self.is_in_doubt;
        self.is_in_doubt = (self.chosen, winner) == (WritePath::Bands, WritePath::Journal);
        self.wins = if winner == self.chosen { (self.wins + 1).min(DOUBLINGS_MAX) } else { 0 };
        self.intervals = 0;
        if is_believed {
            self.chosen = winner;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);

    /// Of so many milliseconds, those with bands. `rate` tells the bytes of each, and what the writer is at.
    fn run(
        selector: &mut PathSelector,
        millis: std::ops::Range<u64>,
        rate: impl Fn(WritePath, u64) -> (u64, Activity),
    ) -> usize {
        let is_of_bands = |&millis: &u64| {
            let (path, now) = (selector.now(), Moment(0).after(Duration::from_millis(millis)));
            let (bytes, activity) = rate(path, millis);
            selector.note(now, activity, INTERVAL);
            selector.note_choice();
            selector.note_acknowledged(bytes);
            path == WritePath::Bands
        };
        millis.filter(is_of_bands).count()
    }

    fn rates(bands: u64, journal: u64) -> impl Fn(WritePath, u64) -> (u64, Activity) {
        move |path, _| (if path == WritePath::Bands { bands } else { journal }, Activity::Busy)
    }

    #[test]
    fn the_faster_way_is_taken_nearly_always_also_when_that_changes() {
        let mut selector = PathSelector::default();
        assert!(run(&mut selector, 0..100_000, rates(200, 100)) > 93_000);
        assert!(run(&mut selector, 100_000..200_000, rates(100, 200)) < 9_000);
        assert!(run(&mut selector, 200_000..300_000, rates(200, 100)) > 91_000);
    }

    #[test]
    fn a_journal_that_is_hardly_faster_is_not_worth_its_bytes() {
        assert!(run(&mut PathSelector::default(), 0..100_000, rates(100, 110)) > 93_000);
    }

    #[test]
    fn one_lucky_turn_of_the_journal_changes_nothing() {
        let mut selector = PathSelector::default();
        run(&mut selector, 0..350, rates(100, 200));
        assert!(selector.is_in_doubt);
        assert!(run(&mut selector, 350..3000, rates(100, 100)) >= 2300);
    }

    #[test]
    fn a_faster_journal_is_chosen_within_six_intervals() {
        let mut selector = PathSelector::default();
        run(&mut selector, 0..650, rates(100, 200));
        assert_eq!(selector.chosen, WritePath::Journal);
    }

    #[test]
    fn bands_are_not_blamed_for_the_seals_that_the_journal_left() {
        let last_journal = std::cell::Cell::new(0);
        let bands = run(&mut PathSelector::default(), 0..100_000, |path, millis| match path {
            WritePath::Journal => {
                last_journal.set(millis);
                (100, Activity::Sealing)
            }
            WritePath::Bands if millis < last_journal.get() + 300 => (10, Activity::Sealing),
            WritePath::Bands => (200, Activity::Busy),
        });
        assert!(bands > 93_000, "{bands}");
    }

    #[test]
    fn writes_that_come_alone_decide_nothing() {
        let mut selector = PathSelector::default();
        for second in 0..100 {
            selector.note(Moment(0).after(Duration::from_secs(second)), Activity::Busy, INTERVAL);
            selector.note_acknowledged(second << 20);
            assert_eq!(selector.now(), WritePath::Bands);
        }
    }
}
