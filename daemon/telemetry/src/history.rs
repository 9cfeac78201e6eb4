//! The guest I/O of one process over the last hour and day, and the sum over all hosts. Pure.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use xsan_api::{History, HistoryPoint, HistoryRange};
use xsan_cluster::report::IoCounts;
use xsan_types::{NodeId, PoolId, VolumeId};

/// The time between two samples. *Tick* N is the N-th such period since 1970, so that all hosts agree on it.
pub(crate) const TICK_MILLIS: u64 = 10_000;
/// How long after the end of a step all hosts are expected to have sampled it.
const SAMPLED_WITHIN_MILLIS: u64 = 2000;

/// The ticks in a step, and the steps in the range.
fn shape(range: HistoryRange) -> (u64, u64) {
    match range {
        HistoryRange::Hour => (1, 360),
        HistoryRange::Day => (30, 288),
    }
}

/// The number of the first step that is not complete at this time.
pub(crate) fn end_step(range: HistoryRange, now_millis: u64) -> u64 {
    now_millis.saturating_sub(SAMPLED_WITHIN_MILLIS) / (shape(range).0 * TICK_MILLIS)
}

/// What one process measured in one step. It travels between hosts as JSON: fields are added, never changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Step {
    /// Counted from 1970.
    pub number: u64,
    /// The ticks that were sampled.
    pub ticks: u64,
    /// Their length on the monotonic clock.
    pub millis: u64,
    /// The processes that the cluster had. Hosts that have since joined or left must not decide whether the step is complete.
    pub processes: u64,
    /// The requests of guests.
    pub io: IoCounts,
}

/// The steps of one process, oldest first.
#[derive(Default)]
pub(crate) struct Log {
    hour: VecDeque<Step>,
    day: VecDeque<Step>,
}

impl Log {
    /// Records a step of one tick.
    pub fn add(&mut self, tick: Step) {
        for (steps, range) in [(&mut self.hour, HistoryRange::Hour), (&mut self.day, HistoryRange::Day)] {
            let (ticks, count) = shape(range);
            let number = tick.number / ticks;
            // The clock may have been set back.
            steps.truncate(steps.partition_point(|step| step.number <= number));
            match steps.back_mut().filter(|last| last.number == number) {
                Some(last) => {
                    (last.ticks, last.millis) = (last.ticks + tick.ticks, last.millis + tick.millis);
                    (last.processes, last.io) = (last.processes.max(tick.processes), last.io.plus(tick.io));
                }
                None => steps.push_back(Step { number, ..tick }),
            }
            // The newest step may be outside the range that is reported.
            if steps.len() as u64 > count + 1 {
                steps.pop_front();
            }
        }
    }

    pub fn steps(&self, range: HistoryRange) -> Vec<Step> {
        match range {
            HistoryRange::Hour => self.hour.clone().into(),
            HistoryRange::Day => self.day.clone().into(),
        }
    }
}

/// A part of the cluster that has its own history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// A volume, on whichever hosts it was served.
    Volume(VolumeId),
    /// The volumes that were in a pool.
    Pool(PoolId),
    /// The volumes that a node served.
    Node(NodeId),
}

/// The I/O of the volumes and pools of one process. Only steps with requests are stored, so idle volumes cost nothing.
#[derive(Default)]
pub(crate) struct SubjectLogs(BTreeMap<Subject, Log>);

impl SubjectLogs {
    /// Records the requests of the tick with this number.
    pub fn add(&mut self, number: u64, requests: impl Iterator<Item = (Subject, IoCounts)>) {
        for (subject, io) in requests {
            self.0.entry(subject).or_default().add(Step { number, io, ..Step::default() });
        }
        let (ticks, count) = shape(HistoryRange::Day);
        self.0.retain(|_, log| log.day.back().is_some_and(|last| last.number.abs_diff(number / ticks) <= count));
    }

    /// The steps of the process, with only the requests of `subject`.
    pub fn select(&self, subject: Subject, range: HistoryRange, mut steps: Vec<Step>) -> Vec<Step> {
        let own = self.0.get(&subject).map(|log| log.steps(range)).unwrap_or_default();
        for step in &mut steps {
            match (subject, own.binary_search_by_key(&step.number, |own| own.number)) {
                (Subject::Node(_), _) => step.processes = 1,
                (_, found) => step.io = found.map(|at| own[at].io).unwrap_or_default(),
            }
        }
        steps
    }
}

/// Adds up the logs of the processes, for the range that ends before step `end`.
pub(crate) fn merge(range: HistoryRange, end: u64, logs: &[Vec<Step>], silent_nodes: Vec<String>) -> History {
    let (ticks, count) = shape(range);
    let (first, step_millis) = (end.saturating_sub(count), ticks * TICK_MILLIS);
    let mut by_number: BTreeMap<u64, Vec<&Step>> = BTreeMap::new();
    for step in logs.iter().flatten().filter(|step| (first..end).contains(&step.number) && step.millis > 0) {
        by_number.entry(step.number).or_default().push(step);
    }
    let point = |(number, steps): (u64, Vec<&Step>)| {
        let rate = |of: fn(&IoCounts) -> u64| {
            steps.iter().map(|step| of(&step.io) as f64 * 1000.0 / step.millis as f64).sum::<f64>().round() as u64
        };
        let sum = steps.iter().fold(IoCounts::default(), |sum, step| sum.plus(step.io));
        let complete = steps.iter().filter(|step| step.ticks >= ticks).count() as u64;
        HistoryPoint {
            at_millis: number * step_millis,
            partial: steps.iter().any(|step| step.processes > complete),
            read_iops: rate(|io| io.reads),
            write_iops: rate(|io| io.writes),
            read_bytes_per_second: rate(|io| io.read_bytes),
            write_bytes_per_second: rate(|io| io.write_bytes),
            read_latency_us: sum.read_latency(),
            write_latency_us: sum.write_latency(),
        }
    };
    History {
        from_millis: first * step_millis,
        to_millis: end * step_millis,
        step_seconds: step_millis / 1000,
        points: by_number.into_iter().map(point).collect(),
        silent_nodes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use HistoryRange::{Day, Hour};

    /// A host of a cluster of `processes` with this many writes per second, of 4 KiB and `micros` each.
    fn log(ticks: impl IntoIterator<Item = u64>, processes: u64, iops: u64, micros: u64) -> Log {
        let writes = iops * 10;
        let io = IoCounts { writes, write_bytes: writes * 4096, write_micros: writes * micros, ..IoCounts::default() };
        let mut log = Log::default();
        ticks.into_iter().for_each(|number| log.add(Step { number, ticks: 1, millis: TICK_MILLIS, processes, io }));
        log
    }

    fn points(range: HistoryRange, end: u64, logs: &[&Log]) -> Vec<(u64, u64, bool)> {
        let logs: Vec<_> = logs.iter().map(|log| log.steps(range)).collect();
        let history = merge(range, end, &logs, Vec::new());
        let number = |point: &HistoryPoint| point.at_millis / 1000 / history.step_seconds;
        history.points.iter().map(|point| (number(point), point.write_iops, point.partial)).collect()
    }

    #[test]
    fn rates_add_up_and_latency_is_weighted_by_requests() {
        let logs = [log([7], 2, 300, 100).steps(Hour), log([7], 2, 100, 500).steps(Hour)];
        let expected = HistoryPoint {
            at_millis: 70_000,
            write_iops: 400,
            write_bytes_per_second: 400 * 4096,
            write_latency_us: Some(200),
            ..HistoryPoint::default()
        };
        assert_eq!(merge(Hour, 8, &logs, Vec::new()).points, [expected]);
    }

    #[test]
    fn missing_data_is_a_gap_or_partial_and_never_zero() {
        let (steady, restarted) = (log([1, 2, 4, 5], 2, 100, 1), log([4, 5], 2, 10, 1));
        assert_eq!(points(Hour, 5, &[&steady, &restarted]), [(1, 100, true), (2, 100, true), (4, 110, false)]);
        let (steady, restarted) = (log(0..90, 2, 100, 1), log(40..90, 2, 10, 1));
        assert_eq!(points(Day, 3, &[&steady, &restarted]), [(0, 100, true), (1, 110, true), (2, 110, false)]);
        // A host that joins later was not missing.
        assert_eq!(points(Hour, 2, &[&log([1], 1, 100, 1), &Log::default()]), [(1, 100, false)]);
    }

    #[test]
    fn memory_is_bounded_and_a_clock_that_goes_back_keeps_the_order() {
        let long = log(0..=20_000, 1, 1, 1);
        assert_eq!((long.hour.len(), long.day.len()), (361, 289));
        assert_eq!((points(Hour, 20_000, &[&long]).len(), points(Day, 666, &[&long]).len()), (360, 288));
        assert_eq!(points(Hour, 9, &[&log([1, 2, 8, 2, 3], 1, 5, 1)]), [(1, 5, false), (2, 5, false), (3, 5, false)]);
    }
}
