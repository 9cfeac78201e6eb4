//! The order and the duration of a disk's requests. Pure.

use super::profile::{Cache, DiskProfile};
use crate::executor::Dice;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;
use xsan_env::Moment;

/// A hard disk serves a request whose caller has waited so long before nearer ones.
const STARVES_AFTER: Duration = Duration::from_millis(50);
/// The size of a write-back cache.
const CACHE_BYTES: u64 = 32 << 20;
/// A hard disk passes over a shorter gap without a seek.
const TRACK_BYTES: u64 = 1 << 20;
/// A write continues the previous one if it begins within this time.
const LATE_AFTER: Duration = Duration::from_micros(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    Write,
    Flush,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub kind: Kind,
    pub offset: u64,
    pub bytes: u64,
    pub arrived: Moment,
}

/// What serving a request takes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Service {
    /// The disk serves nothing else meanwhile.
    pub busy: Duration,
    /// Follows `busy`, and overlaps with other requests.
    pub latency: Duration,
    pub seeks: bool,
}

/// The requests of one disk that have not reached the medium. `T` stands for whoever waits for one.
pub(super) struct Queue<T> {
    profile: DiskProfile,
    dice: Dice,
    /// Nobody waits for a write that is in the cache.
    waiting: VecDeque<(Request, Option<T>)>,
    /// Bytes of the writes in the cache.
    dirty: u64,
    head: u64,
    /// When the last transfer ends.
    free_at: Moment,
    /// The part of the disk that holds shards. Seeks are as long as if it covered the entire disk.
    pub used: Range<u64>,
}

impl<T> Queue<T> {
    pub(super) fn new(profile: DiskProfile, dice: Dice, used: Range<u64>) -> Self {
        Self { profile, dice, waiting: VecDeque::new(), dirty: 0, head: 0, free_at: Moment(0), used }
    }

    pub(super) fn is_write_through(&self) -> bool {
        matches!(self.profile.cache, Cache::WriteThrough)
    }

    pub(super) fn push(&mut self, request: Request, caller: T) {
        self.waiting.push_back((request, Some(caller)));
    }

    /// Returns the callers that need not wait for the medium any longer, and their latency.
    pub(super) fn acknowledge(&mut self) -> (Vec<T>, Duration) {
        let mut callers = Vec::new();
        for (request, caller) in self.waiting.iter_mut().filter(|(_, caller)| caller.is_some()) {
            match (request.kind, self.profile.cache) {
                (Kind::Write, Cache::WriteBack) if self.dirty + request.bytes <= CACHE_BYTES => {
                    self.dirty += request.bytes;
                    callers.extend(caller.take());
                }
                (Kind::Flush, _) => break,
                _ => {}
            }
        }
        self.waiting.retain(|(request, caller)| request.kind != Kind::Flush || caller.is_some());
        (callers, self.profile.write_latency)
    }

    /// Takes the request that the disk serves next.
    pub(super) fn pop(&mut self, now: Moment) -> Option<(Request, Service, Option<T>)> {
        let (request, caller) = self.waiting.remove(self.next(now)?)?;
        let profile = self.profile;
        let (latency, rate) = match request.kind {
            Kind::Read => (profile.read_latency, profile.read_rate),
            Kind::Write => (profile.write_latency, profile.write_rate),
            Kind::Flush => return Some((request, Service { busy: profile.flush, ..Service::default() }, caller)),
        };
        if caller.is_none() {
            self.dirty -= request.bytes;
        }
        let transfer = |bytes: u64| Duration::from_secs_f64(bytes as f64 / rate);
        let mut service =
            Service { busy: transfer(request.bytes).max(latency / profile.queue_depth), latency, seeks: false };
        if let Some(mechanics) = profile.mechanics {
            let revolution = mechanics.revolution.as_nanos() as u64;
            service.busy += match request.offset.checked_sub(self.head) {
                // A write that comes too late waits until its place comes round again. Reads are served by read-ahead.
                Some(gap @ ..TRACK_BYTES) => match now.since(self.free_at).saturating_sub(transfer(gap)) {
                    late if request.kind == Kind::Write && late > LATE_AFTER => {
                        Duration::from_nanos(revolution - late.as_nanos() as u64 % revolution)
                    }
                    _ => transfer(gap),
                },
                _ => {
                    service.seeks = true;
                    let rotation = Duration::from_nanos(self.dice.below(revolution));
                    mechanics.seek((self.position(request.offset) - self.position(self.head)).abs()) + rotation
                }
            };
        }
        (self.head, self.free_at) = (request.offset + request.bytes, now.after(service.busy));
        Some((request, service, caller))
    }

    /// The log lies before the shards, and journals behind them.
    fn position(&self, offset: u64) -> f64 {
        let bytes = self.used.end.saturating_sub(self.used.start).max(1);
        offset.saturating_sub(self.used.start).min(bytes) as f64 / bytes as f64
    }

    fn next(&self, now: Moment) -> Option<usize> {
        self.waiting.front()?;
        if self.profile.mechanics.is_none() {
            return Some(0);
        }
        // A flush is not queued: nothing overtakes it, and it overtakes nothing.
        let eligible = || self.waiting.iter().enumerate().take_while(|(_, (request, _))| request.kind != Kind::Flush);
        let distance = |(_, (request, _)): &(usize, &(Request, Option<T>))| request.offset.abs_diff(self.head);
        // While the cache is full, the disk writes it before it takes further writes.
        let is_served = |request: &Request| request.kind == Kind::Read || self.dirty == 0;
        let awaited = eligible().filter(|(_, (request, caller))| caller.is_some() && is_served(request));
        let awaited = awaited.take(self.profile.queue_depth as usize);
        let starved = awaited.clone().next().filter(|(_, (request, _))| now.since(request.arrived) >= STARVES_AFTER);
        let cached = || eligible().filter(|(_, (_, caller))| caller.is_none()).min_by_key(distance);
        let Some(mut next) = starved.or_else(|| awaited.min_by_key(distance)).or_else(cached) else { return Some(0) };
        // Adjacent requests are merged, so they are served from their beginning.
        while let Some(before) = eligible().find(|(_, other)| precedes(other, next.1)) {
            next = before;
        }
        Some(next.0)
    }
}

/// Whether `one` ends where `other` begins, and both are reads, cached writes or other writes.
fn precedes<T>((one, caller): &(Request, Option<T>), (other, other_caller): &(Request, Option<T>)) -> bool {
    one.offset + one.bytes == other.offset
        && one.bytes > 0
        && (one.kind, caller.is_some()) == (other.kind, other_caller.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn request(kind: Kind, offset: u64, bytes: u64) -> Request {
        Request { kind, offset, bytes, arrived: Moment(0) }
    }

    fn queue(profile: DiskProfile) -> Queue<()> {
        Queue::new(profile, Dice::new(1), 0..GIB)
    }

    /// Reads per second, one at a time.
    fn reads_per_second(profile: DiskProfile, bytes: u64, offsets: impl Iterator<Item = u64>) -> f64 {
        let mut queue = queue(profile);
        let busy = offsets.take(2000).map(|offset| {
            queue.push(request(Kind::Read, offset, bytes), ());
            queue.pop(Moment(0)).expect("it waits").1.busy
        });
        2000.0 / busy.sum::<Duration>().as_secs_f64()
    }

    #[test]
    fn disks_reach_the_rates_of_their_profiles_and_only_random_requests_seek() {
        let mut dice = Dice::new(2);
        let mut random = std::iter::repeat_with(|| dice.below(GIB));
        let hdd = DiskProfile::HDD;
        for (measured, expected) in [
            (reads_per_second(hdd, 100_000, (0..).step_by(100_000)), 2000.0),
            (reads_per_second(hdd, 4096, &mut random), 1.0 / hdd.positioning()),
            (reads_per_second(DiskProfile::NVME, 4096, &mut random), 800_000.0),
            (reads_per_second(DiskProfile::NVME, 1_000_000, &mut random), 6000.0),
        ] {
            assert!((measured / expected - 1.0).abs() < 0.05, "{measured} instead of {expected}");
        }
    }

    #[test]
    fn a_hard_disk_serves_the_nearest_request_unless_one_starves_or_a_flush_is_between() {
        let order = |now| {
            let mut queue = queue(DiskProfile::HDD);
            for (kind, offset) in [(Kind::Write, GIB), (Kind::Read, 8192), (Kind::Flush, 0), (Kind::Read, 4096)] {
                queue.push(request(kind, offset, 4096), ());
            }
            std::iter::from_fn(|| queue.pop(now)).map(|(request, ..)| request.offset).collect::<Vec<_>>()
        };
        assert_eq!(order(Moment(0)), [8192, GIB, 0, 4096]);
        assert_eq!(order(Moment(0).after(STARVES_AFTER)), [GIB, 8192, 0, 4096]);
    }

    #[test]
    fn a_hard_disk_serves_adjacent_requests_from_their_beginning() {
        let mut queue = queue(DiskProfile::HDD);
        queue.head = GIB;
        [0, 4096, 8192].into_iter().for_each(|offset| queue.push(request(Kind::Read, offset, 4096), ()));
        let seeks: Vec<bool> =
            std::iter::from_fn(|| queue.pop(Moment(0))).map(|(_, service, _)| service.seeks).collect();
        assert_eq!(seeks, [true, false, false]);
    }

    #[test]
    fn only_a_write_back_cache_with_free_space_acknowledges_writes_early_and_not_behind_a_flush() {
        let acknowledged = |profile, requests: &[Request]| {
            let mut queue = Queue::new(profile, Dice::new(1), 0..GIB);
            requests.iter().enumerate().for_each(|(number, request)| queue.push(*request, number));
            queue.acknowledge().0
        };
        let [small, large] = [4096, CACHE_BYTES].map(|bytes| request(Kind::Write, 0, bytes));
        let flush = request(Kind::Flush, 0, 0);
        assert_eq!(acknowledged(DiskProfile::HDD, &[large, small]), [0]);
        assert_eq!(acknowledged(DiskProfile::HDD, &[small, flush, small]), [0]);
        assert!(acknowledged(DiskProfile::NVME, &[small]).is_empty());
    }

    #[test]
    fn a_hard_disk_reads_before_it_writes_its_cache_and_a_late_write_waits_for_a_revolution() {
        let mut queue = queue(DiskProfile::HDD);
        queue.push(request(Kind::Write, 0, 4096), ());
        queue.push(request(Kind::Read, GIB, 4096), ());
        queue.acknowledge();
        assert_eq!(queue.pop(Moment(0)).expect("it waits").0.kind, Kind::Read);
        let late = Moment(0).after(queue.pop(Moment(0)).expect("it waits").1.busy + Duration::from_millis(1));
        queue.push(request(Kind::Write, 4096, 4096), ());
        assert_eq!(queue.pop(late).expect("it waits").1.busy.as_millis(), 7);
    }
}
