//! The IOPS and bandwidth limits of a volume, for all of its clients together (docs/design/scheduling.md#policies-and-rate-limits).

use raft_meta::{Term, Terms};
use std::time::Duration;
use xsan_env::Moment;

/// The default burst, which absorbs late timers.
const BURST: Duration = Duration::from_millis(20);

/// Limits of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rates {
    requests: Option<u64>,
    bytes: Option<u64>,
    burst: Duration,
}

impl Rates {
    /// `None`: nothing is limited.
    pub(crate) fn of(terms: &Terms) -> Option<Self> {
        let most = |term| terms.get(&term).copied().filter(|most| *most > 0);
        let burst = most(Term::Burst).map_or(BURST, Duration::from_secs);
        let rates = Self { requests: most(Term::MaxIops), bytes: most(Term::MaxBandwidth), burst };
        (rates.requests.is_some() || rates.bytes.is_some()).then_some(rates)
    }
}

/// The rate limiter of one volume: when its next request is due if it runs exactly at its limits.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    rates: Rates,
    request: Moment,
    byte: Moment,
}

impl Throttle {
    /// Accounts for a request of `bytes`, and returns when it may begin.
    pub fn take(&mut self, now: Moment, rates: Rates, bytes: u64) -> Moment {
        if self.rates != rates {
            *self = Self { rates, request: now, byte: now };
        }
        let of_requests = pass(&mut self.request, now, rates.requests, 1);
        let of_bytes = pass(&mut self.byte, now, rates.bytes, bytes);
        Moment(of_requests.max(of_bytes).0.saturating_sub(u64::try_from(rates.burst.as_nanos()).unwrap_or(u64::MAX)))
    }
}

/// Advances `due` by the cost of `count`, and returns its previous value.
fn pass(due: &mut Moment, now: Moment, a_second: Option<u64>, count: u64) -> Moment {
    let Some(a_second) = a_second else { return Moment(0) };
    let was = (*due).max(now);
    let cost = u128::from(count) * 1_000_000_000 / u128::from(a_second);
    *due = was.after(Duration::from_nanos(u64::try_from(cost).unwrap_or(u64::MAX)));
    was
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn rates(terms: &[(Term, u64)]) -> Rates {
        Rates::of(&terms.iter().copied().collect()).expect("limits")
    }

    /// Requests that begin within so many nanoseconds, from a client that always has one.
    fn begun(due: &mut Throttle, rates: Rates, bytes: u64, from: u64, until: u64) -> u64 {
        let (mut now, mut count) = (Moment(from), 0);
        loop {
            now = due.take(now, rates, bytes).max(now);
            if now.0 >= until {
                return count;
            }
            count += 1;
        }
    }

    #[test]
    fn a_volume_does_what_it_may_within_two_percent_over_two_seconds() {
        for (terms, bytes, a_second) in [
            (vec![(Term::MaxIops, 1000)], 4096, 1000),
            (vec![(Term::MaxBandwidth, 4096 * 5000)], 4096, 5000),
            (vec![(Term::MaxIops, 1000), (Term::MaxBandwidth, 4096 * 200)], 4096, 200),
        ] {
            let (rates, mut due) = (rates(&terms), Throttle::default());
            for from in [0, 10 * SECOND, 12 * SECOND] {
                let count = begun(&mut due, rates, bytes, from, from + 2 * SECOND);
                let allowed = 2 * a_second..=2 * a_second * 102 / 100 + 1;
                assert!(allowed.contains(&(count + 1)), "{terms:?}: {count} in two seconds");
            }
        }
    }

    #[test]
    fn what_a_resting_volume_saves_up_is_its_burst_and_no_more() {
        let (rates, mut due) = (rates(&[(Term::MaxIops, 100), (Term::Burst, 10)]), Throttle::default());
        assert_eq!(begun(&mut due, rates, 4096, 3600 * SECOND, 3600 * SECOND + 1), 1001);
        let later = begun(&mut due, rates, 4096, 3605 * SECOND, 3605 * SECOND + 1);
        assert!((498..=500).contains(&later), "half of it is back, not {later}");
    }

    #[test]
    fn other_limits_do_not_wait_for_what_was_done_under_the_old_ones() {
        let mut due = Throttle::default();
        let slow = rates(&[(Term::MaxBandwidth, 1 << 20)]);
        due.take(Moment(SECOND), slow, 32 << 20);
        assert!(due.take(Moment(SECOND), slow, 4096).0 > 30 * SECOND);
        let fast = rates(&[(Term::MaxBandwidth, 100 << 20)]);
        assert!(due.take(Moment(SECOND), fast, 4096).0 <= SECOND);
    }

    #[test]
    fn without_limits_nothing_waits() {
        assert_eq!(Rates::of(&Terms::new()), None);
        assert_eq!(Rates::of(&[(Term::Burst, 60)].into()), None);
    }
}
