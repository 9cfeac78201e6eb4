//! What a volume with a reservation is owed, and how far it lags behind. No I/O: the caller passes the time.

use super::pressure::Pressure;
use raft_meta::MetaState;
use std::time::Duration;
use xsan_api::MEASURED_DEPTH;
use xsan_env::Moment;
use xsan_types::VolumeId;

/// So much more than the reservation is aimed at: nothing is owed while answers travel and the guest asks again.
const MARGIN: f64 = 1.1;
/// What is missed beyond this is not made up for.
const LAG_MAX: Duration = Duration::from_millis(120);
/// No request is owed sooner.
const ANSWER_TIME_MIN: Duration = Duration::from_millis(2);
/// Full pressure for so long within a trial shows that it does not help.
const PATIENCE: Duration = Duration::from_secs(1);
const TRIAL: Duration = Duration::from_secs(10);
/// A trial that follows a failed one.
const NEXT_TRIAL: Duration = Duration::from_secs(60);
/// After that a volume is owed this part of what it got under full pressure.
const EASED: f64 = 2.0 / 3.0;
/// Fewer answers in a second do not show that things have become better.
const ANSWERS_MIN: u32 = 10;

/// What is reserved for a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reservation {
    iops: u64,
    /// So long each request may take.
    answer_time: Duration,
}

impl Reservation {
    /// `None`: its policy reserves nothing.
    pub fn of(view: &MetaState, volume: VolumeId) -> Option<Self> {
        Some(Self::new(view.reservation(volume)?, view.reservable_iops))
    }

    pub(super) fn new(iops: u64, reservable: u64) -> Self {
        let answer_time = Duration::from_secs_f64(f64::from(MEASURED_DEPTH) / reservable.max(iops) as f64);
        Self { iops, answer_time: answer_time.max(ANSWER_TIME_MIN) }
    }

    fn aim(self) -> f64 {
        self.iops as f64 * MARGIN
    }
}

/// Begins when a volume causes full pressure, and shows whether that helps. Ends early if the volume catches up.
#[derive(Debug)]
struct Trial {
    ends: Moment,
    /// For how long the pressure was full, and what was answered meanwhile.
    pressed: Duration,
    answered: u64,
    /// It did not help.
    eased: Option<Eased>,
}

/// A volume that is owed less than is reserved.
#[derive(Debug)]
struct Eased {
    /// What it got a second under full pressure: nothing, if it waits for a host or for space.
    got: f64,
    /// What was answered in the second that ends then.
    second_ends: Moment,
    answers: u32,
    units: u64,
}

impl Eased {
    /// Counts an answer. True if the volume gets twice as much as it did: what held it up is gone.
    fn is_over(&mut self, now: Moment, units: u64) -> bool {
        if self.second_ends <= now {
            *self = Self { got: self.got, second_ends: now.after(Duration::from_secs(1)), answers: 0, units: 0 };
        }
        self.answers += 1;
        self.units += units;
        self.answers >= ANSWERS_MIN && self.units as f64 > 2.0 * self.got
    }
}

/// Of one volume. Requests are counted in units of the reservation.
#[derive(Debug)]
pub(super) struct Account {
    pub(super) reservation: Reservation,
    at: Moment,
    /// How long it would take to pay what is owed.
    behind: Duration,
    /// Of the newest request: what it will pay is not missing yet.
    newest: u64,
    /// When the next request is due if the volume does exactly what is reserved.
    due: Moment,
    trial: Option<Trial>,
    missed_until: Moment,
}

impl Account {
    pub(super) fn new(now: Moment, reservation: Reservation) -> Self {
        let long_ago = Moment::default();
        let behind = Duration::ZERO;
        Self { reservation, at: now, behind, newest: 0, due: long_ago, trial: None, missed_until: long_ago }
    }

    /// What is owed a second.
    fn aim(&self) -> f64 {
        let eased = self.trial.as_ref().and_then(|trial| trial.eased.as_ref());
        eased.map_or(self.reservation.aim(), |eased| (eased.got * EASED).min(self.reservation.aim()))
    }

    /// For how long so much pays: for ever, if nothing is owed.
    fn worth(&self, units: u64) -> Duration {
        Duration::try_from_secs_f64(units as f64 / self.aim()).unwrap_or(Duration::MAX)
    }

    /// What it asks of all others.
    pub(super) fn pressure(&self) -> Pressure {
        Pressure::of_lag(self.behind.saturating_sub(self.worth(self.newest)))
    }

    /// Whether it has lately got less than is reserved, though all others gave way.
    pub(super) fn is_missed(&self, now: Moment) -> bool {
        now < self.missed_until
    }

    /// Time has passed, with so much under way.
    pub(super) fn pass(&mut self, now: Moment, in_flight: u64) {
        let time = now.since(self.at);
        self.at = self.at.max(now);
        self.trial.take_if(|trial| trial.ends <= now);
        if in_flight == 0 {
            self.behind = self.behind.saturating_sub(time);
            return;
        }
        if self.pressure() == Pressure::FULL {
            self.press(now, time);
        }
        let asked = in_flight as f64 / self.reservation.answer_time.as_secs_f64();
        let owed = time.mul_f64((asked / self.aim()).min(1.0));
        self.behind = (self.behind + owed).min(LAG_MAX.saturating_add(self.worth(self.newest)));
    }

    fn press(&mut self, now: Moment, time: Duration) {
        let ends = now.after(if self.is_missed(now) { NEXT_TRIAL } else { TRIAL });
        let trial = self.trial.get_or_insert(Trial { ends, pressed: Duration::ZERO, answered: 0, eased: None });
        trial.pressed += time;
        if trial.pressed >= PATIENCE {
            let got = trial.answered as f64 / trial.pressed.as_secs_f64();
            let eased = Some(Eased { got, second_ends: now, answers: 0, units: 0 });
            *trial = Trial { ends: trial.ends, pressed: Duration::ZERO, answered: 0, eased };
            // Until the next trial may have failed.
            self.missed_until = trial.ends.after(TRIAL);
            self.behind = Duration::ZERO;
        }
    }

    /// A request begins.
    pub(super) fn begin(&mut self, units: u64) {
        self.newest = units;
    }

    /// One is answered.
    pub(super) fn pay(&mut self, units: u64) {
        let before = self.pressure();
        self.behind = self.behind.saturating_sub(self.worth(units));
        let has_caught_up = before != Pressure::NONE && self.pressure() == Pressure::NONE;
        let Some(trial) = &mut self.trial else { return };
        trial.answered += if before == Pressure::FULL { units } else { 0 };
        if trial.eased.as_mut().map_or(has_caught_up, |eased| eased.is_over(self.at, units)) {
            (self.trial, self.missed_until) = (None, self.missed_until.min(self.at.after(TRIAL)));
        }
    }

    /// Lets a request begin as one of those that are reserved; else it answers how long that takes yet.
    pub(super) fn take(&mut self, now: Moment, units: u64) -> Option<Duration> {
        if self.due > now {
            return Some(self.due.since(now));
        }
        // What is saved up lets it catch up.
        let saved_since = Moment(now.0.saturating_sub(LAG_MAX.as_nanos() as u64));
        self.due = self.due.max(saved_since).after(Duration::from_secs_f64(units as f64 / self.reservation.aim()));
        None
    }
}
