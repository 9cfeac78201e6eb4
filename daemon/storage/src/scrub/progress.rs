//! How far a pass is on each device, and how fast it has to go. No I/O: the caller passes the time.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_api::ScrubReport;
use xsan_env::Moment;
use xsan_types::{DeviceId, ShardId};

/// The minimum read rate of a device.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// A pass that is due to end waits this long for a device that is offline.
const OFFLINE_FOR: Duration = Duration::from_secs(30);

/// The bytes in use on each device of the node; `None` for one that is offline.
pub(super) type Devices = BTreeMap<DeviceId, Option<u64>>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DeviceProgress {
    /// The last shard that was read.
    pub(super) at: Option<ShardId>,
    done_bytes: u64,
    total_bytes: u64,
    pub(super) is_done: bool,
    /// Since when its rate is measured, and `done_bytes` then.
    #[serde(skip)]
    measured: Option<(Moment, u64)>,
    #[serde(skip)]
    offline_since: Option<Moment>,
}

impl DeviceProgress {
    pub(super) fn advance(&mut self, shard: ShardId, bytes: u64) {
        (self.at, self.done_bytes) = (Some(shard), self.done_bytes.saturating_add(bytes));
        self.total_bytes = self.total_bytes.max(self.done_bytes);
    }

    pub(super) fn finish(&mut self) {
        (self.is_done, self.total_bytes) = (true, self.done_bytes);
    }

    /// The rate so far says nothing of the rate from now on.
    pub(super) fn measure_from(&mut self, now: Moment) {
        self.measured = Some((now, self.done_bytes));
    }

    fn left_bytes(&self) -> u64 {
        self.total_bytes.saturating_sub(self.done_bytes)
    }

    fn rate(&self, now: Moment) -> Option<u64> {
        let (since, before) = self.measured.filter(|_| self.offline_since.is_none())?;
        let millis = u64::try_from(now.since(since).as_millis()).unwrap_or(u64::MAX).max(1);
        Some(self.done_bytes.saturating_sub(before).saturating_mul(1000) / millis).filter(|rate| *rate > 0)
    }

    /// The time that reading `bytes` may take in a pass of `duration`, of which `left` remains. A device that is late catches up
    /// at up to twice its rate.
    pub(super) fn time_for(&self, bytes: u64, duration: Duration, left: Duration) -> Duration {
        let even = (self.total_bytes / duration.as_secs().max(1)).max(BYTES_PER_SECOND_MIN);
        let rate = (self.left_bytes() / left.as_secs().max(1)).clamp(even, even.saturating_mul(2));
        Duration::from_secs_f64(bytes as f64 / rate as f64)
    }
}

/// The part of the saved state that older releases ignore (docs/design/placement.md#scrub).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Progress {
    devices: BTreeMap<DeviceId, DeviceProgress>,
}

impl Progress {
    pub(super) fn of(&mut self, device: DeviceId) -> &mut DeviceProgress {
        self.devices.entry(device).or_default()
    }

    /// Adds the devices that are new, and drops those that the node no longer has.
    pub(super) fn update(&mut self, now: Moment, devices: &Devices) {
        self.devices.retain(|device, _| devices.contains_key(device));
        for (device, used) in devices {
            let progress = self.of(*device);
            progress.offline_since = used.is_none().then(|| progress.offline_since.unwrap_or(now));
            if let Some(used) = used.filter(|_| !progress.is_done) {
                progress.total_bytes = used.max(progress.done_bytes);
            }
        }
    }

    fn unfinished(&self) -> impl Iterator<Item = &DeviceProgress> {
        self.devices.values().filter(|progress| !progress.is_done)
    }

    /// If the pass is over, the number of devices that it leaves unfinished. It waits for offline devices until it `is_due`.
    pub(super) fn outcome(&self, now: Moment, is_due: bool) -> Option<u64> {
        let is_gone = |it: &DeviceProgress| it.offline_since.is_some_and(|since| now.since(since) >= OFFLINE_FOR);
        self.unfinished().all(|progress| is_due && is_gone(progress)).then(|| self.unfinished().count() as u64)
    }

    pub(super) fn measure_from(&mut self, now: Moment) {
        self.devices.values_mut().for_each(|progress| progress.measure_from(now));
    }

    /// Fills in the figures of a running pass. It ends with its slowest device.
    pub(super) fn summarize(&self, now: Moment, is_hurried: bool, report: &mut ScrubReport) {
        if self.devices.is_empty() {
            return;
        }
        let sum = |of: fn(&DeviceProgress) -> u64| self.devices.values().map(of).fold(0, u64::saturating_add);
        (report.done_bytes, report.total_bytes) = (sum(|it| it.done_bytes), sum(|it| it.total_bytes));
        let rates: Option<Vec<(u64, u64)>> =
            self.unfinished().map(|it| Some((it.rate(now)?, it.left_bytes()))).collect();
        let rates = rates.unwrap_or_default();
        report.eta_seconds = rates.iter().map(|(rate, left)| left / rate).max();
        report.rate = rates.iter().map(|(rate, _)| *rate).reduce(u64::saturating_add).filter(|_| is_hurried);
        // An older release skips everything before `at`, so no unfinished device may come before it.
        report.at = None;
        for (device, progress) in &self.devices {
            report.at = progress.at.map(|shard| (*device, shard)).or(report.at);
            if !progress.is_done {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::shard;

    const MIB: u64 = 1 << 20;
    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn at(seconds: u64) -> Moment {
        Moment(0).after(Duration::from_secs(seconds))
    }

    fn devices(used: [Option<u64>; 3]) -> Devices {
        (1..).map(DeviceId).zip(used).collect()
    }

    fn summary(progress: &Progress, now: Moment) -> ScrubReport {
        let mut report = ScrubReport::default();
        progress.summarize(now, true, &mut report);
        report
    }

    #[test]
    fn a_full_hard_disk_ends_its_pass_in_time_and_catches_up_when_it_is_late() {
        let mut progress = DeviceProgress { total_bytes: 16_000_000_000_000, ..DeviceProgress::default() };
        let days_for_all = |progress: &DeviceProgress, left| {
            (progress.time_for(progress.left_bytes(), 7 * DAY, left).as_secs_f64() / DAY.as_secs_f64() * 10.0).round()
                / 10.0
        };
        assert_eq!([7, 5, 0].map(|left| days_for_all(&progress, left * DAY)), [7.0, 5.0, 3.5]);
        progress.advance(shard(0), progress.total_bytes / 2);
        assert_eq!(days_for_all(&progress, 6 * DAY), 3.5);
    }

    #[test]
    fn the_time_left_is_that_of_the_slowest_device_and_unknown_while_one_is_offline() {
        let mut progress = Progress::default();
        progress.update(at(0), &devices([Some(100 * MIB); 3]));
        progress.measure_from(at(0));
        for (device, mib) in [(1, 50), (2, 10), (3, 20)] {
            progress.of(DeviceId(device)).advance(shard(0), mib * MIB);
        }
        let report = summary(&progress, at(10));
        assert_eq!((report.done_bytes, report.rate, report.eta_seconds), (80 * MIB, Some(8 * MIB), Some(90)));
        progress.update(at(10), &devices([Some(100 * MIB), None, Some(100 * MIB)]));
        let report = summary(&progress, at(10));
        assert_eq!((report.total_bytes, report.rate, report.eta_seconds), (300 * MIB, None, None));
    }

    #[test]
    fn an_offline_device_delays_the_end_of_a_pass_only_until_that_is_due() {
        let mut progress = Progress::default();
        progress.update(at(0), &devices([Some(MIB), None, Some(MIB)]));
        progress.of(DeviceId(1)).finish();
        assert_eq!(progress.outcome(at(60), true), None);
        progress.of(DeviceId(3)).finish();
        let outcomes = [(1, true), (60, false), (60, true)].map(|(now, is_due)| progress.outcome(at(now), is_due));
        assert_eq!(outcomes, [None, None, Some(1)]);
    }

    #[test]
    fn a_pass_resumes_on_each_device_and_skips_nothing_after_a_downgrade_or_an_upgrade() {
        let all = devices([Some(10 * MIB); 3]);
        let mut progress = Progress::default();
        progress.update(at(0), &all);
        progress.of(DeviceId(3)).advance(shard(3), MIB);
        assert_eq!(summary(&progress, at(1)).at, None);
        progress.of(DeviceId(1)).advance(shard(1), 10 * MIB);
        progress.of(DeviceId(1)).finish();
        progress.of(DeviceId(2)).advance(shard(2), MIB);
        let report = summary(&progress, at(1));
        assert_eq!(report.at, Some((DeviceId(2), shard(2))));

        let places = |mut progress: Progress| {
            progress.update(at(2), &all);
            [1, 2, 3].map(|device| progress.of(DeviceId(device)).clone()).map(|it| (it.is_done, it.at))
        };
        let saved = serde_json::to_vec(&super::super::Saved { report: &report, progress: &progress }).expect("JSON");
        assert_eq!(serde_json::from_slice::<ScrubReport>(&saved).expect("a report"), report);
        let restarted = serde_json::from_slice(&saved).expect("the progress");
        assert_eq!(places(restarted), [(true, Some(shard(1))), (false, Some(shard(2))), (false, Some(shard(3)))]);
        let upgraded = serde_json::from_slice(&serde_json::to_vec(&report).expect("JSON")).expect("no progress");
        assert_eq!(places(upgraded), [(false, None); 3]);
    }
}
