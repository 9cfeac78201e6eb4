//! The requests of one volume that are in flight, and whether another may begin. No I/O: the caller passes the time.

use super::account::{Account, Reservation};
use super::pressure::Pressure;
use std::time::Duration;
use xsan_env::Moment;

/// No request is throttled for longer: those in flight may be waiting for free space or for a host.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(250);
/// Timer lateness that is not charged to the volume.
const SLACK: Duration = Duration::from_millis(2);
/// A request counts as its size in these units, rounded up.
const UNIT_BYTES: u64 = 16 << 10;

pub(super) fn units(bytes: u64) -> u64 {
    bytes.div_ceil(UNIT_BYTES)
}

#[derive(Debug, Default)]
pub(super) struct Admission {
    requests: u32,
    units: u64,
    rests_until: Moment,
    account: Option<Account>,
}

impl Admission {
    /// Sets the reservation.
    pub(super) fn reserve(&mut self, now: Moment, reservation: Option<Reservation>) {
        if self.account.as_ref().map(|account| account.reservation) != reservation {
            self.account = reservation.map(|reservation| Account::new(now, reservation));
        }
    }

    /// Its account as of now, if it has a reservation.
    pub(super) fn account(&mut self, now: Moment) -> Option<&mut Account> {
        let account = self.account.as_mut()?;
        account.pass(now, self.units);
        Some(account)
    }

    pub(super) fn is_busy(&self) -> bool {
        self.requests > 0
    }

    /// Admits a request and returns `None`, or returns the longest wait unless another request completes first.
    pub(super) fn wait(&mut self, now: Moment, pressure: Pressure, bytes: u64) -> Option<Duration> {
        let for_share = match pressure.stretch() {
            _ if self.requests >= pressure.depth() => WAIT_MAX,
            Some(_) if self.rests_until > now => self.rests_until.since(now),
            _ => return None,
        };
        match &mut self.account {
            Some(account) => account.take(now, units(bytes)).map(|for_reserved| for_reserved.min(for_share)),
            None => Some(for_share),
        }
    }

    /// Admits a request if the reservation covers it.
    pub(super) fn take_reserved(&mut self, now: Moment, bytes: u64) -> bool {
        self.account.as_mut().is_some_and(|account| account.take(now, units(bytes)).is_none())
    }

    /// Counts a new request. Returns whether the volume has a reservation.
    pub(super) fn begin(&mut self, now: Moment, bytes: u64) -> bool {
        let is_reserved = self.account(now).map(|account| account.begin(units(bytes))).is_some();
        self.requests += 1;
        self.units += units(bytes);
        is_reserved
    }

    /// Counts the completion of a request that started at `began`.
    pub(super) fn end(&mut self, now: Moment, pressure: Pressure, bytes: u64, began: Moment) {
        if let Some(account) = self.account(now) {
            account.pay(units(bytes));
        }
        self.requests -= 1;
        self.units -= units(bytes);
        if let Some(stretch) = pressure.stretch() {
            let from = self.rests_until.max(Moment(began.0.saturating_sub(SLACK.as_nanos() as u64)));
            self.rests_until = from.after(now.since(began) * stretch).min(now.after(WAIT_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::pressure::Damper;
    use super::*;
    use std::collections::VecDeque;

    const MILLI: u64 = 1_000_000;
    const SECOND: u64 = 1000 * MILLI;
    /// The disk answers one request in this time, and 10,000 in a second. Larger ones take a step for each unit.
    const STEP: u64 = 100_000;

    /// Keeps `depth` requests under way, from a moment on.
    struct Guest {
        admission: Admission,
        depth: u32,
        bytes: u64,
        from: u64,
        /// It asks for no more a second.
        rate: u64,
        /// What its answers take on top of the disk's time, whatever others do.
        delay: u64,
        /// Nothing is answered before this moment.
        stalled_until: u64,
        answers: Vec<u64>,
    }

    fn guest(iops: Option<u64>, depth: u32) -> Guest {
        let mut admission = Admission::default();
        admission.reserve(Moment(0), iops.map(|iops| Reservation::new(iops, 5000)));
        Guest { admission, depth, bytes: 4096, from: 0, rate: SECOND, delay: 0, stalled_until: 0, answers: Vec::new() }
    }

    impl Guest {
        /// Answers a second, in the worst two seconds from a moment on.
        fn worst(&self, from: u64) -> u64 {
            let before = |moment| self.answers.partition_point(|at| *at < moment) as u64;
            let last = self.answers.last().expect("some were answered") - 2 * SECOND;
            let rates = (from..last).step_by(MILLI as usize).map(|at| (before(at + 2 * SECOND) - before(at)) / 2);
            rates.min().expect("it ran for long enough")
        }
    }

    /// One disk serves all in the order in which they ask. Pressure is looked at every 10 ms, and known 10 ms later.
    fn run(guests: &mut [Guest], seconds: u64) {
        let (mut pressure, mut seen, mut free_at) = (Pressure::NONE, Pressure::NONE, 0);
        let mut damper = Damper::default();
        let mut in_flight: Vec<VecDeque<(u64, Moment)>> = guests.iter().map(|_| VecDeque::new()).collect();
        for at in (0..seconds * SECOND).step_by(STEP as usize) {
            let now = Moment(at);
            if at.is_multiple_of(10 * MILLI) {
                let all = guests.iter_mut().filter_map(|guest| Some(guest.admission.account(now)?.pressure()));
                pressure = std::mem::replace(&mut seen, damper.follow(now, all.max().unwrap_or_default()));
            }
            for (guest, asked) in guests.iter_mut().zip(&mut in_flight) {
                while let Some(&(_, began)) = asked.front().filter(|(ends, _)| *ends <= at) {
                    asked.pop_front();
                    guest.admission.end(now, pressure, guest.bytes, began);
                    guest.answers.push(at);
                }
                while at >= guest.from
                    && (guest.answers.len() + asked.len()) as u64 <= at / MILLI * guest.rate / 1000
                    && guest.admission.requests < guest.depth
                    && guest.admission.wait(now, pressure, guest.bytes).is_none()
                {
                    guest.admission.begin(now, guest.bytes);
                    free_at = free_at.max(at) + units(guest.bytes) * STEP;
                    asked.push_back((guest.stalled_until.max(free_at + guest.delay), now));
                }
            }
        }
    }

    #[test]
    fn reservations_hold_within_five_percent_over_any_two_seconds_and_the_disk_stays_busy() {
        for (bytes, depth) in [(4096, 512), (1 << 20, 8)] {
            let reserved = [100, 200, 400, 600, 800, 1200, 1600];
            let mut guests: Vec<Guest> = reserved.map(|iops| guest(Some(iops), (iops / 100) as u32)).into();
            guests.push(Guest { bytes, from: 3 * SECOND, ..guest(None, depth) });
            run(&mut guests, 10);
            for (guest, iops) in guests.iter().zip(reserved) {
                assert!(guest.worst(0) * 100 >= iops * 95, "{} of {iops} beside {bytes} bytes", guest.worst(0));
            }
            let flood = guests[7].worst(3 * SECOND) * units(bytes);
            assert!(flood > 10_000 / 8, "the flood has {flood}");
            let all: u64 = guests.iter().map(|guest| guest.answers.len() as u64 * units(guest.bytes)).sum();
            assert!(all > 10 * 8500, "the disk idles: {} a second", all / 10);
        }
    }

    /// What it has under way when it begins takes 0.4 s, and cannot be taken back.
    #[test]
    fn a_flood_does_not_fill_the_queue_again_when_guests_have_caught_up() {
        let flood = Guest { bytes: 1 << 20, ..guest(None, 64) };
        let mut guests = [Guest { rate: 2000, ..guest(Some(2000), 16) }, flood];
        run(&mut guests, 20);
        assert!(guests[0].worst(2 * SECOND) >= 1900, "{}", guests[0].worst(2 * SECOND));
    }

    #[test]
    fn a_volume_that_floods_beyond_its_reservation_keeps_that_and_yields_with_the_rest() {
        let mut guests = [guest(Some(2500), 512), guest(Some(2500), 20)];
        run(&mut guests, 6);
        assert!(guests.iter().all(|guest| guest.worst(0) * 100 >= 2500 * 95));
    }

    #[test]
    fn nobody_yields_to_a_guest_that_asks_for_too_little_at_a_time() {
        let mut guests = [guest(Some(5000), 1), guest(None, 48)];
        run(&mut guests, 5);
        assert!(guests[1].worst(0) > 9700, "{}", guests[1].worst(0));
        assert!(!guests[0].admission.account(Moment(5 * SECOND)).expect("reserved").is_missed(Moment(5 * SECOND)));
    }

    #[test]
    fn a_volume_that_waits_for_a_host_holds_nobody_back_and_has_its_reservation_when_it_goes_on() {
        let mut guests = [Guest { stalled_until: 30 * SECOND, ..guest(Some(2000), 16) }, guest(None, 512)];
        run(&mut guests, 35);
        let meanwhile = guests[1].answers.iter().filter(|at| **at < 30 * SECOND).count();
        assert!(meanwhile > 30 * 9000, "{} a second", meanwhile / 30);
        assert!(guests[0].worst(30 * SECOND) >= 1900, "{}", guests[0].worst(30 * SECOND));
    }

    #[test]
    fn a_reservation_that_cannot_be_kept_is_called_missed_and_starves_nobody() {
        let mut guests = [Guest { delay: 50 * MILLI, ..guest(Some(2000), 16) }, guest(None, 32)];
        run(&mut guests, 60);
        let end = Moment(60 * SECOND);
        assert!(guests[0].admission.account(end).expect("reserved").is_missed(end));
        assert!(guests[1].answers.len() > 60 * 9000, "{} a second", guests[1].answers.len() / 60);
        assert!(!guests[0].admission.account(end).expect("reserved").is_missed(Moment(120 * SECOND)));
    }
}
