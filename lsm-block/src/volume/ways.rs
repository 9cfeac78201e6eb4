//! Whether writes that wait together go as bands or through the journal (RFC 0025). Pure: time is told.
//!
//! Bands take a third of the bytes and three times the calls. Which of the two devices, links and processors mind more is
//! found by trying: now and then the other way gets a turn.

use std::time::Duration;
use xsan_env::Moment;

/// The journal must be so many times as fast: it wears devices more.
const JOURNAL_LEAD: f64 = 1.15;
/// Turns of the chosen way between two of the other: in doubt, and else.
const TURNS_IN_DOUBT: u32 = 2;
const TURNS: u32 = 16;
/// A rate is the mean of about so many turns.
const TURNS_COUNTED: u32 = 4;

/// How writes go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Way {
    #[default]
    Bands,
    Journal,
}

/// What a volume's writer is at.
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
struct Turn {
    time: Duration,
    bytes: u64,
    /// Enough for a band has waited.
    had_choice: bool,
}

/// The choice.
#[derive(Default)]
pub(super) struct Ways {
    chosen: Way,
    /// Bytes a second of the chosen way. Recent turns count most.
    rate: f64,
    /// Its turns since the other way had one.
    turns: u32,
    /// Bands were chosen the last time, and lost. Once may be a pause of the disk.
    is_in_doubt: bool,
    turn: Turn,
    /// Since when the turn's time runs.
    since: Option<Moment>,
}

impl Ways {
    fn is_trying(&self) -> bool {
        self.turns >= if self.is_in_doubt { TURNS_IN_DOUBT } else { TURNS }
    }

    /// How writes go now.
    pub(super) fn now(&self) -> Way {
        match (self.chosen, self.is_trying()) {
            (Way::Bands, false) | (Way::Journal, true) => Way::Bands,
            _ => Way::Journal,
        }
    }

    /// Enough for a band waits.
    pub(super) fn note_choice(&mut self) {
        self.turn.had_choice = true;
    }

    pub(super) fn note_acknowledged(&mut self, bytes: u64) {
        self.turn.bytes += if self.since.is_some() { bytes } else { 0 };
    }

    /// To be told whenever the activity may have changed. A turn ends when guests have waited for `turn`.
    pub(super) fn note(&mut self, now: Moment, activity: Activity, turn: Duration) {
        self.turn.time += self.since.map_or(Duration::ZERO, |since| now.since(since));
        if self.turn.time >= turn {
            self.end_turn();
        }
        // Bands do not pay for what the journal has put off.
        let counts = activity == Activity::Busy || (activity == Activity::Sealing && self.now() == Way::Journal);
        self.since = counts.then_some(now);
    }

    fn end_turn(&mut self) {
        let Turn { time, bytes, had_choice: true } = std::mem::take(&mut self.turn) else { return };
        let rate = bytes as f64 / time.as_secs_f64();
        if !self.is_trying() {
            self.turns += 1;
            self.rate += (rate - self.rate) / f64::from(self.turns.min(TURNS_COUNTED));
            return;
        }
        let (bands, journal) = if self.chosen == Way::Bands { (self.rate, rate) } else { (rate, self.rate) };
        let winner = if journal > bands * JOURNAL_LEAD { Way::Journal } else { Way::Bands };
        // Bands are believed at once: they spare devices.
        let is_believed = winner == Way::Bands || self.is_in_doubt;
        self.is_in_doubt = (self.chosen, winner) == (Way::Bands, Way::Journal);
        self.turns = 0;
        if is_believed {
            self.chosen = winner;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TURN: Duration = Duration::from_millis(100);

    /// Of so many milliseconds, those with bands. `rate` tells the bytes of each, and what the writer is at.
    fn run(ways: &mut Ways, millis: std::ops::Range<u64>, rate: impl Fn(Way, u64) -> (u64, Activity)) -> usize {
        let is_of_bands = |&millis: &u64| {
            let (way, now) = (ways.now(), Moment(0).after(Duration::from_millis(millis)));
            let (bytes, activity) = rate(way, millis);
            ways.note(now, activity, TURN);
            ways.note_choice();
            ways.note_acknowledged(bytes);
            way == Way::Bands
        };
        millis.filter(is_of_bands).count()
    }

    fn rates(bands: u64, journal: u64) -> impl Fn(Way, u64) -> (u64, Activity) {
        move |way, _| (if way == Way::Bands { bands } else { journal }, Activity::Busy)
    }

    #[test]
    fn the_faster_way_is_taken_nearly_always_also_when_that_changes() {
        let mut ways = Ways::default();
        assert!(run(&mut ways, 0..100_000, rates(200, 100)) > 93_000);
        assert!(run(&mut ways, 100_000..200_000, rates(100, 200)) < 9_000);
        assert!(run(&mut ways, 200_000..300_000, rates(200, 100)) > 91_000);
    }

    #[test]
    fn a_journal_that_is_hardly_faster_is_not_worth_its_bytes() {
        assert!(run(&mut Ways::default(), 0..100_000, rates(100, 110)) > 93_000);
    }

    #[test]
    fn one_lucky_turn_of_the_journal_changes_nothing() {
        let mut ways = Ways::default();
        run(&mut ways, 0..1750, rates(100, 200));
        assert!(ways.is_in_doubt);
        assert!(run(&mut ways, 1750..3000, rates(100, 100)) >= 1100);
    }

    #[test]
    fn bands_are_not_blamed_for_the_seals_that_the_journal_left() {
        let last_journal = std::cell::Cell::new(0);
        let bands = run(&mut Ways::default(), 0..100_000, |way, millis| match way {
            Way::Journal => {
                last_journal.set(millis);
                (100, Activity::Sealing)
            }
            Way::Bands if millis < last_journal.get() + 300 => (10, Activity::Sealing),
            Way::Bands => (200, Activity::Busy),
        });
        assert!(bands > 93_000, "{bands}");
    }

    #[test]
    fn writes_that_come_alone_decide_nothing() {
        let mut ways = Ways::default();
        for second in 0..100 {
            ways.note(Moment(0).after(Duration::from_secs(second)), Activity::Busy, TURN);
            ways.note_acknowledged(second << 20);
            assert_eq!(ways.now(), Way::Bands);
        }
    }
}
