//! How strongly volumes are throttled in favour of those that lag behind their reservations. No I/O.

use serde::{Deserialize, Serialize};
use std::time::Duration;
use xsan_env::Moment;

/// Each step of lag halves the queue depth of other volumes. Less than two steps is no lag.
const STEP: Duration = Duration::from_millis(5);
/// Pressure falls by one in this time. If it fell at once, a flood would fill all queues again.
const FALL: Duration = Duration::from_millis(50);
/// The pressure at which a volume may have one request under way.
const ONE: u8 = 6;

/// Travels between nodes as JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "u8")]
pub struct Pressure(u8);

impl Pressure {
    /// No volume is throttled.
    pub const NONE: Self = Self(0);
    /// The strongest throttling.
    pub const FULL: Self = Self(9);

    pub(super) fn of_lag(lag: Duration) -> Self {
        let steps = u8::try_from(lag.as_nanos() / STEP.as_nanos()).unwrap_or(u8::MAX);
        Self::from(steps.saturating_sub(1))
    }

    /// The queue depth that a volume may use.
    pub(super) fn depth(self) -> u32 {
        if self == Self::NONE { u32::MAX } else { 1 << ONE.saturating_sub(self.0) }
    }

    /// The factor by which a volume's single request occupies its slot longer than it takes; `None` if there are no pauses.
    pub(super) fn stretch(self) -> Option<u32> {
        (self.0 > ONE).then(|| 1 << (self.0 - ONE))
    }
}

impl From<u8> for Pressure {
    fn from(number: u8) -> Self {
        Self(number).min(Self::FULL)
    }
}

impl From<Pressure> for u8 {
    fn from(pressure: Pressure) -> Self {
        pressure.0
    }
}

/// Pressure that rises at once and falls step by step.
#[derive(Debug, Default)]
pub(super) struct Damper {
    pressure: Pressure,
    falls: Moment,
}

impl Damper {
    /// The pressure now, given what the lags demand.
    pub(super) fn follow(&mut self, now: Moment, asked: Pressure) -> Pressure {
        if asked >= self.pressure {
            *self = Self { pressure: asked, falls: now.after(FALL) };
        } else if self.falls <= now {
            *self = Self { pressure: Pressure(self.pressure.0 - 1), falls: now.after(FALL) };
        }
        self.pressure
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_yield_the_more_the_longer_the_lag() {
        let at = |millis| Pressure::of_lag(Duration::from_millis(millis));
        let allowed = [9, 10, 35, 40, 50, 9000].map(|millis| (at(millis).depth(), at(millis).stretch()));
        assert_eq!(allowed, [(u32::MAX, None), (32, None), (1, None), (1, Some(2)), (1, Some(8)), (1, Some(8))]);
    }

    #[test]
    fn it_travels_as_a_number_and_no_host_can_ask_for_more_than_full() {
        assert_eq!(serde_json::to_string(&Pressure::FULL).expect("encoded"), "9");
        assert_eq!(serde_json::from_str::<Pressure>("200").expect("a number"), Pressure::FULL);
    }
}
