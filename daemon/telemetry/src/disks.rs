//! What a host remembers of one disk: its recent I/O and its last SMART check. Pure.

use crate::history::TICK_MILLIS;
use std::collections::VecDeque;
use xsan_api::{DiskKind, Smart, SmartState};
use xsan_cluster::report::{BusyMinute, DiskReport, IoCounts};

const TICKS_PER_MINUTE: u64 = 60_000 / TICK_MILLIS;
/// A minute with fewer reads and writes says too little about a disk.
const REQUESTS_MIN: u64 = 100;
/// How many busy minutes are kept...
const MINUTES_MAX: usize = 12;
/// ...and for how many minutes.
const KEPT_MINUTES: u64 = 60;

#[derive(Default)]
pub(crate) struct DiskLog {
    kind: DiskKind,
    smart: Option<Smart>,
    /// See [`DiskReport::class`].
    pub class: Option<&'static str>,
    /// The ticks of the last minute.
    recent: VecDeque<(u64, IoCounts)>,
    minutes: VecDeque<BusyMinute>,
}

impl DiskLog {
    /// Records the I/O of a tick.
    pub fn add(&mut self, tick: u64, io: IoCounts) {
        self.recent.retain(|(earlier, _)| *earlier < tick && tick - earlier < TICKS_PER_MINUTE);
        self.recent.push_back((tick, io));
        let minute = tick / TICKS_PER_MINUTE;
        self.minutes.retain(|earlier| earlier.minute < minute && minute - earlier.minute <= KEPT_MINUTES);
        let sum = self.last_minute();
        let requests = sum.reads + sum.writes;
        // Files and virtual disks share their hardware with unknown others, so they are not compared.
        if (tick + 1).is_multiple_of(TICKS_PER_MINUTE) && requests >= REQUESTS_MIN && self.kind.is_physical() {
            let (bytes, flushes) = (sum.read_bytes + sum.write_bytes, sum.flushes);
            let latency_us = (sum.read_micros + sum.write_micros) / requests;
            self.minutes.push_back(BusyMinute { minute, requests, bytes, flushes, latency_us });
            self.minutes.drain(..self.minutes.len().saturating_sub(MINUTES_MAX));
        }
    }

    fn last_minute(&self) -> IoCounts {
        self.recent.iter().fold(IoCounts::default(), |sum, (_, io)| sum.plus(*io))
    }

    /// Records a check. A disk that has predicted its failure and then stops responding is still failing.
    pub fn checked(&mut self, kind: DiskKind, smart: Smart) {
        self.kind = kind;
        let was_failing = self.smart.as_ref().is_some_and(|last| last.state == SmartState::Failing);
        if !was_failing || smart.state != SmartState::NotChecked {
            self.smart = Some(smart);
        }
    }

    pub fn report(&self) -> DiskReport {
        let io = self.last_minute();
        DiskReport {
            kind: self.kind,
            smart: self.smart.clone().unwrap_or_else(|| Smart::not_checked("the first check has not finished")),
            read_latency_us: io.read_latency(),
            write_latency_us: io.write_latency(),
            minutes: self.minutes.clone().into(),
            class: self.class.map(str::to_owned),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(kind: DiskKind, minutes_and_reads: &[(u64, u64)]) -> DiskReport {
        let (mut log, mut tick) = (DiskLog::default(), 0);
        log.checked(kind, Smart::default());
        for &(minutes, reads) in minutes_and_reads {
            for _ in 0..minutes * TICKS_PER_MINUTE {
                log.add(tick, IoCounts { reads, read_micros: reads * 700, ..IoCounts::default() });
                tick += 1;
            }
        }
        log.report()
    }

    #[test]
    fn only_recent_busy_minutes_of_physical_disks_are_offered_for_comparison() {
        let busy = after(DiskKind::Ssd, &[(20, 50)]);
        assert_eq!((busy.minutes.len(), busy.read_latency_us, busy.write_latency_us), (MINUTES_MAX, Some(700), None));
        assert_eq!(busy.minutes[0], BusyMinute { minute: 8, requests: 300, bytes: 0, flushes: 0, latency_us: 700 });
        assert_eq!(after(DiskKind::Ssd, &[(3, 50), (30, 1)]).minutes.len(), 3);
        assert_eq!(after(DiskKind::Ssd, &[(3, 50), (61, 0)]).minutes, []);
        assert_eq!(after(DiskKind::File, &[(20, 50)]).minutes, []);
    }

    #[test]
    fn a_failed_check_replaces_a_pass_but_not_a_predicted_failure() {
        for (first, kept) in [(SmartState::Passed, SmartState::NotChecked), (SmartState::Failing, SmartState::Failing)]
        {
            let mut log = DiskLog::default();
            log.checked(DiskKind::Hdd, Smart { state: first, ..Smart::default() });
            log.checked(DiskKind::Hdd, Smart::not_checked("timeout"));
            assert_eq!(log.report().smart.state, kept);
        }
    }
}
