//! What a tenant, or a volume without one, asks of this host (docs/design/scheduling.md#tenant-isolation).
//! No I/O: the caller passes the time.

use super::ceiling::Ceiling;
use std::time::Duration;
use xsan_env::Moment;

/// Requests are free of charge while so many units are in flight at most.
const FREE_UNITS: u64 = 4;
/// It is heavy while it has used so many units more than the lowest ceiling permits.
const HEAVY_FROM: f64 = 250.0;
/// That excess is bounded, so that it is light again a second after a flood.
const EXCESS_MAX: f64 = 1250.0;
/// Absorbs late timers.
const BURST: Duration = Duration::from_millis(20);
/// A request waits at most so long for each unit, so that a quiet guest does not queue behind the floods of its tenant.
const WAIT_PER_UNIT: Duration = Duration::from_millis(10);
/// Nor does any request wait longer. A connection admits them in order, and a guest that has queued 256 must not reach the usual
/// timeout of 30 s.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// Units that are paid off at a rate.
#[derive(Debug, Default)]
struct Debt {
    units: f64,
    at: Moment,
}

impl Debt {
    fn units(&self, now: Moment, ceiling: Ceiling) -> f64 {
        (self.units - now.since(self.at).as_secs_f64() * ceiling.rate()).max(0.0)
    }

    /// Returns the debt before.
    fn add(&mut self, now: Moment, ceiling: Ceiling, units: u64, max: f64) -> f64 {
        let before = self.units(now, ceiling);
        *self = Self { units: (before + units as f64).min(max), at: self.at.max(now) };
        before
    }
}

#[derive(Debug, Default)]
pub(super) struct Usage {
    /// In flight.
    units: u64,
    /// Against the lowest ceiling.
    excess: Debt,
    /// Against the ceiling in force.
    debt: Debt,
}

impl Usage {
    /// Charges a request, and returns how long it must wait.
    pub(super) fn delay(&mut self, now: Moment, ceiling: Ceiling, units: u64) -> Option<Duration> {
        if self.units + units <= FREE_UNITS {
            return None;
        }
        // A second's worth at most, because the bounded waits let a flood run up more than it will ever pay.
        let debt = self.debt.add(now, ceiling, units, ceiling.rate());
        let ahead = Duration::from_secs_f64(debt / ceiling.rate());
        let longest = WAIT_PER_UNIT.saturating_mul(u32::try_from(units).unwrap_or(u32::MAX)).min(WAIT_MAX);
        // Half of the burst remains, so that a late timer does not lower the rate.
        (ahead > BURST && (debt > HEAVY_FROM || self.is_heavy(now)))
            .then(|| ahead.saturating_sub(BURST / 2).min(longest))
    }

    /// Counts a new request. If its latency counts, returns the divisor that discounts the owner's own queue.
    pub(super) fn begin(&mut self, now: Moment, units: u64) -> Option<u32> {
        self.units += units;
        if self.units > FREE_UNITS {
            self.excess.add(now, Ceiling::FLOOR, units, EXCESS_MAX);
        }
        u32::try_from(self.units.div_ceil(FREE_UNITS).max(1)).ok().filter(|_| !self.is_heavy(now))
    }

    pub(super) fn end(&mut self, units: u64) {
        self.units -= units;
    }

    pub(super) fn is_heavy(&self, now: Moment) -> bool {
        self.excess.units(now, Ceiling::FLOOR) > HEAVY_FROM
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The units per second of a client that keeps `depth` requests in flight, each for a millisecond; and whether it is heavy.
    fn rate(ceiling: Ceiling, depth: usize, units: u64) -> (u64, bool) {
        const SECONDS: u64 = 20;
        let (mut usage, mut now, mut sum) = (Usage::default(), Moment(0), 0);
        let mut ends = std::collections::VecDeque::new();
        while now.0 < SECONDS * 1_000_000_000 {
            if ends.len() == depth {
                now = now.max(ends.pop_front().expect("in flight"));
                usage.end(units);
            }
            now = now.after(usage.delay(now, ceiling, units).unwrap_or_default());
            while ends.pop_front_if(|end| *end <= now).is_some() {
                usage.end(units);
            }
            usage.begin(now, units);
            ends.push_back(now.after(Duration::from_millis(1)));
            sum += units;
        }
        (sum / SECONDS, usage.is_heavy(now))
    }

    #[test]
    fn a_flood_gets_the_ceiling_and_its_latency_does_not_count() {
        for (depth, units) in [(1, 64), (32, 64), (32, 1)] {
            let (rate, is_heavy) = rate(Ceiling::from(8000), depth, units);
            assert!((7900..11_000).contains(&rate) && is_heavy, "{rate} at a depth of {depth} x {units}");
        }
    }

    #[test]
    fn a_guest_with_a_short_queue_is_never_limited() {
        assert_eq!(rate(Ceiling::FLOOR, 4, 1), (4000, false));
    }

    #[test]
    fn a_short_burst_is_not_delayed_and_its_latency_is_discounted() {
        let (mut usage, now) = (Usage::default(), Moment(0));
        let mut request = || (usage.delay(now, Ceiling::FLOOR, 1), usage.begin(now, 1));
        assert_eq!((0..200).map(|_| request()).last(), Some((None, Some(50))));
    }

    #[test]
    fn a_small_request_does_not_queue_behind_the_floods_of_its_tenant() {
        let (mut usage, now) = (Usage::default(), Moment(0));
        usage.begin(now, 64);
        assert_eq!((0..9).filter_map(|_| usage.delay(now, Ceiling::FLOOR, 64)).last(), Some(WAIT_MAX));
        assert_eq!(usage.delay(now, Ceiling::FLOOR, 1), Some(WAIT_PER_UNIT));
    }

    #[test]
    fn a_flood_is_forgotten_after_two_seconds() {
        let (mut usage, now) = (Usage::default(), Moment(0));
        assert!((0..1000).filter_map(|_| usage.delay(now, Ceiling::FLOOR, 64)).count() > 900);
        assert_eq!(usage.delay(now.after(Duration::from_secs(2)), Ceiling::FLOOR, 8), None);
    }

    #[test]
    fn a_full_queue_drains_within_a_guests_timeout_however_much_its_tenant_has_queued() {
        for units in [1, 8, 64, 2048] {
            let (mut usage, mut now) = (Usage::default(), Moment(0));
            usage.begin(now, 2048);
            for _ in 0..256 {
                let longest = (0..64).filter_map(|_| usage.delay(now, Ceiling::FLOOR, units)).last();
                now = now.after(longest.unwrap_or_default());
            }
            let waited = now.since(Moment(0));
            assert!(waited > Duration::from_secs(2) && waited < Duration::from_secs(26), "{waited:?} for {units}");
        }
    }
}
