//! The rate to which heavy tenants are limited, from the latency of light guests (docs/design/scheduling.md#tenant-isolation).
//! No I/O: the caller passes the time.

use serde::{Deserialize, Serialize};
use std::time::Duration;
use xsan_env::Moment;

/// The lowest ceiling, in units per second.
const FLOOR: u32 = 1000;
/// Each step halves the ceiling. So many lead from the top to the floor.
const STEPS: f64 = 10.0;
/// The first steps limit nobody, so that outliers have no effect.
const FREE_STEPS: f64 = 3.0;
/// The ceiling doubles after so many timely requests, and also after this time.
const DOUBLES_AFTER: (f64, Duration) = (150.0, Duration::from_secs(5));

/// A request is late if it takes this multiple of the baseline.
const TOLERANCE: f64 = 1.5;
/// The baseline starts low, because a flood may be running already.
const FIRST_BASELINE: Duration = Duration::from_millis(2);
const BASELINE_MIN: Duration = Duration::from_micros(250);
/// Unless isolation is strict, a faster request is never late. One large write can take as long, so a flood would have to stop.
const HARMLESS: Duration = Duration::from_millis(3);
/// The baseline follows the slowest of so many requests, and changes at most by these factors each time.
const WINDOW: u32 = 200;
const CHANGE: (f64, f64) = (0.85, 1.4);
/// After this time within three steps of the floor, the queues of a flood have drained.
const DRAINED_AFTER: Duration = Duration::from_millis(500);

/// The units per second that each tenant may use on a host. Travels between nodes as JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "u32")]
pub(crate) struct Ceiling(u32);

impl Ceiling {
    pub(super) const NONE: Self = Self(u32::MAX);
    pub(super) const FLOOR: Self = Self(FLOOR);

    pub(super) fn rate(self) -> f64 {
        self.0.into()
    }
}

impl From<u32> for Ceiling {
    fn from(rate: u32) -> Self {
        Self(rate.max(FLOOR))
    }
}

impl From<Ceiling> for u32 {
    fn from(ceiling: Ceiling) -> Self {
        ceiling.0
    }
}

/// Follows the latency of the light guests of one pool on one host.
#[derive(Debug)]
pub(super) struct Controller {
    pub(super) is_strict: bool,
    /// Their tail latency without a flood.
    baseline: Duration,
    /// The number of requests in the current window, and the slowest one.
    window: (u32, Duration),
    /// How far the ceiling was below the top, at that time.
    steps: f64,
    at: Moment,
    /// The steps for the next late request. A flood delays many in a row, and an outlier comes alone.
    stride: f64,
    /// A request that began earlier says nothing about the current ceiling.
    lowered_at: Moment,
    near_floor_since: Option<Moment>,
}

impl Default for Controller {
    fn default() -> Self {
        let (is_strict, window, at, lowered_at, near_floor_since) = Default::default();
        Self { is_strict, baseline: FIRST_BASELINE, window, steps: 0.0, at, stride: 1.0, lowered_at, near_floor_since }
    }
}

impl Controller {
    pub(super) fn ceiling(&mut self, now: Moment) -> Ceiling {
        self.advance(now);
        match self.steps > FREE_STEPS {
            true => Ceiling::from((f64::from(FLOOR) * (STEPS - self.steps).exp2()) as u32),
            false => Ceiling::NONE,
        }
    }

    /// Counts a request that has ended. Returns whether the ceiling has fallen.
    pub(super) fn observe(&mut self, now: Moment, began: Moment, latency: Duration) -> bool {
        self.advance(now);
        if self.steps <= FREE_STEPS {
            self.learn(latency);
        }
        if latency <= self.baseline.mul_f64(TOLERANCE) || latency <= HARMLESS && !self.is_strict {
            self.stride = 1.0;
            self.raise(1.0 / DOUBLES_AFTER.0);
            return false;
        }
        if began < self.lowered_at {
            return false;
        }
        let has_drained = self.near_floor_since.is_some_and(|since| began.since(since) >= DRAINED_AFTER);
        if has_drained && self.steps >= STEPS - 1.0 {
            // Tenants are not the cause.
            self.baseline = self.baseline.mul_f64(CHANGE.1);
        }
        // Only a new flood needs haste. Otherwise the next requests are late because its queue is still draining.
        let is_new = self.steps <= FREE_STEPS || self.stride > 1.0;
        self.steps = (self.steps + self.stride).min(STEPS);
        self.stride = if is_new { (self.stride * 2.0).min(STEPS) } else { 1.0 };
        self.lowered_at = now;
        if self.steps >= STEPS {
            self.near_floor_since.get_or_insert(now);
        }
        true
    }

    fn learn(&mut self, latency: Duration) {
        self.window = (self.window.0 + 1, self.window.1.max(latency));
        if self.window.0 == WINDOW {
            let (_, slowest) = std::mem::take(&mut self.window);
            let (least, most) = (self.baseline.mul_f64(CHANGE.0), self.baseline.mul_f64(CHANGE.1));
            self.baseline = slowest.clamp(least, most).max(BASELINE_MIN);
        }
    }

    fn advance(&mut self, now: Moment) {
        self.raise(now.since(self.at).div_duration_f64(DOUBLES_AFTER.1));
        self.at = self.at.max(now);
    }

    fn raise(&mut self, steps: f64) {
        self.steps = (self.steps - steps).max(0.0);
        self.near_floor_since.take_if(|_| self.steps < STEPS - 3.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_types::Random;

    /// The units per second that the disks can do.
    const CAPACITY: f64 = 50_000.0;

    /// A guest with 100 requests per second, whose latency grows like that of a queue.
    struct Bench {
        controller: Controller,
        now: Moment,
        rng: Random,
        /// Its mean latency on idle disks.
        service: Duration,
        /// The units per second that another tenant asks for.
        demand: f64,
    }

    impl Bench {
        fn new(service: Duration) -> Self {
            let controller = Controller { is_strict: true, ..Controller::default() };
            Self { controller, now: Moment(0), rng: Random::new(1), service, demand: 0.0 }
        }

        /// Returns the guest's 99th percentile, and the mean load of the other tenant as a fraction of the capacity.
        fn run(&mut self, seconds: usize) -> (Duration, f64) {
            let (mut latencies, mut sum) = (Vec::new(), 0.0);
            for _ in 0..seconds * 100 {
                let load = (self.demand.min(self.controller.ceiling(self.now).rate()) / CAPACITY).min(0.99);
                let random = -((self.rng.below(1 << 20) + 1) as f64 / f64::from(1 << 20)).ln();
                let (began, latency) = (self.now, self.service.mul_f64(random / (1.0 - load)));
                self.controller.observe(began.after(latency), began, latency);
                self.now = began.after(latency.max(Duration::from_millis(10)));
                latencies.push(latency);
                sum += load;
            }
            latencies.sort();
            (latencies[seconds * 99], sum / latencies.len() as f64)
        }
    }

    #[test]
    fn a_flood_at_most_triples_the_latency_of_a_light_guest_and_keeps_a_third_of_the_disks() {
        for service in [100, 1000, 8000].map(Duration::from_micros) {
            let mut bench = Bench::new(service);
            bench.run(100);
            let (quiet, _) = bench.run(100);
            bench.demand = f64::MAX;
            for _ in 0..10 {
                let (beside, load) = bench.run(200);
                assert!(beside <= quiet * 3 && load > 0.33, "{quiet:?} became {beside:?} at a load of {load}");
            }
        }
    }

    #[test]
    fn a_flood_keeps_most_of_fast_disks_unless_isolation_is_strict() {
        let mut bench = Bench { controller: Controller::default(), ..Bench::new(Duration::from_micros(50)) };
        bench.run(100);
        bench.demand = f64::MAX;
        let (beside, load) = bench.run(200);
        assert!(beside <= HARMLESS && load > 0.7, "{beside:?} at a load of {load}");
    }

    #[test]
    fn a_guest_that_starts_beside_a_flood_does_not_take_its_latency_for_normal() {
        let service = Duration::from_millis(1);
        let mut bench = Bench { demand: f64::MAX, ..Bench::new(service) };
        let ((quiet, _), (beside, _)) = (Bench::new(service).run(100), bench.run(100));
        assert!(beside <= quiet * 3, "{quiet:?} became {beside:?}");
    }

    #[test]
    fn tenants_recover_if_the_latency_rises_for_another_reason() {
        let mut bench = Bench { demand: CAPACITY / 5.0, ..Bench::new(Duration::from_micros(200)) };
        assert!(bench.run(100).1 > 0.19, "a moderate load is not limited");
        bench.service *= 20;
        bench.run(60);
        assert!(bench.run(100).1 > 0.18);
    }

    #[test]
    fn tenants_recover_from_delays_that_recur_whatever_the_ceiling() {
        let (mut controller, mut now) = (Controller::default(), Moment(1));
        for request in 0..120_000 {
            let is_delayed = request > 10_000 && request % 182 < 2;
            let (began, latency) = (now, Duration::from_millis(if is_delayed { 10 } else { 1 }));
            now = began.after(latency);
            controller.observe(now, began, latency);
        }
        assert_eq!(controller.ceiling(now), Ceiling::NONE);
    }

    #[test]
    fn a_pause_of_all_guests_limits_nobody() {
        let (mut controller, began, pause) = (Controller::default(), Moment(1), Duration::from_secs(1));
        let now = began.after(pause);
        assert_eq!((0..100).filter(|_| controller.observe(now, began, pause)).count(), 1);
        assert_eq!(controller.ceiling(now), Ceiling::NONE);
    }

    #[test]
    fn a_flood_is_limited_after_four_requests_and_only_until_they_stop() {
        let (mut controller, mut now, slow) = (Controller::default(), Moment(1), Duration::from_millis(50));
        for _ in 0..4 {
            controller.observe(now.after(slow), now, slow);
            now = now.after(slow);
        }
        assert_eq!(controller.ceiling(now), Ceiling::FLOOR);
        assert_eq!(controller.ceiling(now.after(Duration::from_secs(36))), Ceiling::NONE);
    }

    /// The lowest ceiling of all hosts applies, so each must ask for a low one very rarely.
    #[test]
    fn outliers_that_no_tenant_causes_hardly_ever_lower_the_ceiling_far() {
        for (iops, one_in) in
            [20, 100, 2000].into_iter().flat_map(|it| [20, 50, 100, 150, 200, 300, 5000].map(|of| (it, of)))
        {
            let (mut controller, mut now, mut rng, mut low) = (Controller::default(), Moment(0), Random::new(2), 0);
            for request in 0..200_000 {
                let (began, latency) = (now, Duration::from_micros(if rng.one_in(one_in) { 20_000 } else { 400 }));
                now = began.after(latency.max(Duration::from_secs(1) / iops));
                controller.observe(now, began, latency);
                low += u32::from(request >= 20_000 && controller.ceiling(now) < Ceiling(16_000));
            }
            assert!(low < 1800, "during {low} requests at {iops} IOPS with one outlier in {one_in}");
        }
    }

    #[test]
    fn it_travels_as_a_number_and_no_host_can_ask_for_less_than_the_floor() {
        assert_eq!(serde_json::to_string(&Ceiling::FLOOR).expect("encoded"), "1000");
        assert_eq!(serde_json::from_str::<Ceiling>("0").expect("a number"), Ceiling::FLOOR);
    }
}
