//! The progress of one device's backfill: bytes, rate, time left, and what it waits for. Pure.

use super::queue::LaneId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_cluster::report::BackfillReport;
use xsan_env::Moment;
use xsan_types::{ShardId, VolumeId};

/// Rates cover between one and two periods.
const PERIOD: Duration = Duration::from_secs(30);
/// One target gets few shards in a period. It is credited with this many more, so that chance does not make it look slow.
const CHANCE_SHARDS: u64 = 16;

/// What became of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Its target already had it.
    Present,
    /// It was sent to its target, which has not read it back.
    Sent,
    /// It was deleted meanwhile.
    Gone,
    /// It is corrupt, and could not be reconstructed.
    Damaged,
}

/// What was sent since a moment.
#[derive(Default)]
struct Period {
    began: Moment,
    shards: u64,
    bytes: BTreeMap<LaneId, u64>,
}

#[derive(Default)]
pub(super) struct Progress {
    began: Moment,
    advanced: Moment,
    /// `None` while they are counted.
    totals: Option<BTreeMap<LaneId, u64>>,
    done: BTreeMap<LaneId, u64>,
    damaged: u64,
    /// The previous period and the current one.
    periods: [Period; 2],
    /// Why the last attempt failed, for each shard that is being retried. `None` stands for the steps that concern no shard.
    pub(super) failures: BTreeMap<Option<ShardId>, String>,
    /// The volumes whose owners must seal rows on the device, and the message that says so.
    pub(super) unsealed: Option<(BTreeSet<VolumeId>, String)>,
    /// Whether all shards that were sealed at the start have been copied.
    pub(super) is_copied: bool,
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Progress {
    pub(super) fn new(now: Moment) -> Self {
        let periods = [now; 2].map(|began| Period { began, ..Period::default() });
        Self { began: now, advanced: now, periods, ..Self::default() }
    }

    pub(super) fn set_totals(&mut self, totals: BTreeMap<LaneId, u64>) {
        self.totals = Some(totals);
    }

    pub(super) fn record(&mut self, now: Moment, lane: LaneId, bytes: u64, outcome: Outcome) {
        if now.since(self.advanced) >= PERIOD {
            // The time of a pause or an outage says nothing about the rate after it.
            self.periods = Self::new(now).periods;
        } else if now.since(self.periods[1].began) >= PERIOD {
            self.periods = [std::mem::take(&mut self.periods[1]), Period { began: now, ..Period::default() }];
        }
        self.advanced = now;
        *self.done.entry(lane).or_default() += bytes;
        self.damaged += u64::from(outcome == Outcome::Damaged);
        // Shards that are found at their targets after a restart take almost no time.
        if outcome == Outcome::Sent {
            self.periods[1].shards += 1;
            *self.periods[1].bytes.entry(lane).or_default() += bytes;
        }
    }

    /// The bytes that each lane has left.
    fn left(&self) -> impl Iterator<Item = (LaneId, u64)> {
        let done = |lane: &LaneId| self.done.get(lane).copied().unwrap_or(0);
        self.totals.iter().flatten().map(move |(lane, total)| (*lane, total.saturating_sub(done(lane))))
    }

    /// Bytes a second, and the seconds that the slowest target still needs. `None` if that is not known.
    fn speed(&self, now: Moment) -> Option<(u64, u64)> {
        let elapsed = millis(now.since(self.periods[0].began));
        let sent: u64 = self.periods.iter().flat_map(|period| period.bytes.values()).sum();
        if self.totals.is_none() || sent == 0 || elapsed == 0 || now.since(self.advanced) >= PERIOD {
            return None;
        }
        let shard_bytes = sent / self.periods.iter().map(|period| period.shards).sum::<u64>();
        let rate = |bytes: u64| (bytes.saturating_mul(1000) / elapsed).max(1);
        let seconds = |(lane, left): (LaneId, u64)| {
            let sent: u64 = self.periods.iter().filter_map(|period| period.bytes.get(&lane)).sum();
            left / rate(sent + CHANCE_SHARDS * shard_bytes)
        };
        let overall = self.left().map(|(_, left)| left).sum::<u64>() / rate(sent);
        Some((rate(sent), self.left().map(seconds).fold(overall, u64::max)))
    }

    /// A report without its pool and device.
    pub(super) fn report(&self, now: Moment) -> BackfillReport {
        let total_bytes: u64 = self.totals.iter().flat_map(BTreeMap::values).sum();
        let failure = self.failures.values().next();
        // Unsealed rows delay nothing as long as other shards are being copied.
        let unsealed = self.unsealed.as_ref().filter(|_| self.is_copied || failure.is_some());
        let speed = self.speed(now);
        BackfillReport {
            done_bytes: total_bytes - self.left().map(|(_, left)| left).sum::<u64>(),
            total_bytes,
            running_millis: millis(self.advanced.since(self.began)),
            damaged: self.damaged,
            waits_for: unsealed.map(|(_, reason)| reason).or(failure).cloned(),
            open_volumes: self.unsealed.as_ref().map(|(volumes, _)| volumes.clone()).unwrap_or_default(),
            recent_rate: Some(speed.map_or(0, |(rate, _)| rate)),
            eta_seconds: speed.map(|(_, seconds)| seconds),
            ..BackfillReport::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_types::DeviceId;

    const MIB: u64 = 1 << 20;
    const LANES: [LaneId; 2] = [Some(DeviceId(1)), Some(DeviceId(2))];

    fn at(seconds: u64) -> Moment {
        Moment::default().after(Duration::from_secs(seconds))
    }

    /// Sends so many shards of 1 MiB a second to each target.
    fn send(progress: &mut Progress, seconds: std::ops::RangeInclusive<u64>, rates: [u64; 2]) {
        for second in seconds {
            for (lane, rate) in LANES.into_iter().zip(rates) {
                (0..rate).for_each(|_| progress.record(at(second), lane, MIB, Outcome::Sent));
            }
        }
    }

    fn counted() -> Progress {
        let mut progress = Progress::new(at(0));
        progress.set_totals(LANES.map(|lane| (lane, 10_000 * MIB)).into());
        progress
    }

    #[test]
    fn shards_that_were_copied_before_a_restart_count_as_done_but_not_for_the_rate() {
        let mut progress = counted();
        LANES.into_iter().for_each(|lane| progress.record(at(0), lane, 5000 * MIB, Outcome::Present));
        send(&mut progress, 1..=20, [50, 50]);
        let report = progress.report(at(20));
        assert_eq!((report.done_bytes, report.rate(), report.eta_seconds), (12_000 * MIB, 100 * MIB, Some(80)));
    }

    #[test]
    fn the_slowest_target_decides_the_time_left() {
        let mut progress = counted();
        send(&mut progress, 1..=20, [90, 10]);
        assert!(progress.report(at(20)).eta_seconds.is_some_and(|seconds| (900..=980).contains(&seconds)));
    }

    #[test]
    fn a_backfill_has_no_rate_while_it_counts_or_stalls() {
        let mut progress = Progress::new(at(0));
        send(&mut progress, 1..=5, [50, 50]);
        let report = progress.report(at(5));
        assert_eq!((report.done_bytes, report.total_bytes, report.rate(), report.eta_seconds), (0, 0, 0, None));

        progress.set_totals(LANES.map(|lane| (lane, 10_000 * MIB)).into());
        assert_eq!([5, 600].map(|second| progress.report(at(second)).rate()), [100 * MIB, 0]);
        send(&mut progress, 601..=620, [50, 50]);
        assert_eq!(progress.report(at(621)).rate(), 100 * MIB);
    }
}
