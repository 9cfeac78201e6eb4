//! Reads a disk's superblock periodically, so that a disk that hangs, is slow or has disappeared is noticed before it is needed.

use crate::disk_errors::ErrorLog;
use crate::stalls::Progress;
use raft_meta::detector::Options;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::report::{DiskErrors, SlowDisk, Slowness};
use xsan_cluster::ticks::until_next;
use xsan_env::{BufPool, Disk, Env, Moment, Mutex};
use xsan_node::format::{SUPERBLOCK_OFFSETS, Superblock};
use xsan_node::{DiskRequests, Node, NodeCounters};
use xsan_types::DeviceId;

/// How often, and how much: the block that holds the superblock.
const PROBE_EVERY: Duration = Duration::from_millis(500);
const PROBE_BYTES: usize = 4096;
/// Within this time a running host notices that another one has labelled its disk.
pub(crate) const NOTICED_WITHIN: Duration = PROBE_EVERY.saturating_mul(4);

/// A disk that completes nothing for so many periods of the probe refuses calls, just before its host is marked down.
const HUNG_AFTER_PERIODS: u32 = 5;

/// The same for one whose shard index does not end a call. The first period only notices the call.
const INDEX_HUNG_AFTER_PERIODS: u32 = HUNG_AFTER_PERIODS - 1;

/// The same for one that completes other kinds of requests, for example reads but no write. A busy disk may take seconds for a flush.
const KIND_HUNG_AFTER_PERIODS: u32 = 20;

/// How often a log without a mirror is checked for space.
const MIRROR_EVERY: Duration = Duration::from_secs(60);

/// A write or flush that is pending for so long marks the host down, even if others complete.
pub(crate) const WRITE_HANGS_AFTER: Duration = Duration::from_secs(20);

/// Throughput is judged over intervals of this length.
const INTERVAL: Duration = Duration::from_secs(5);
/// A disk is slow after so many slow intervals in a row. A single stall makes one at most.
const SLOW_INTERVALS_MIN: u32 = 3;
/// A slow disk stays below both rates, although it is busy. Any working hard disk exceeds one of them several times.
const SLOW_REQUESTS_PER_SECOND: u64 = 25;
const SLOW_BYTES_PER_SECOND: u64 = 16 << 20;
/// Its reads and writes take this long on average.
const SLOW_LATENCY: Duration = Duration::from_millis(80);

/// Finds a disk that is busy all the time and still completes very little. Pure.
#[derive(Default)]
struct Throughput {
    /// The start of the current interval, and the counters then.
    start: Option<(Moment, NodeCounters)>,
    slow_intervals: u32,
    /// The average latency in the last interval.
    latency: Duration,
}

impl Throughput {
    fn observe(&mut self, now: Moment, counters: NodeCounters) {
        let &mut (began, before) = self.start.get_or_insert((now, counters));
        let elapsed = now.since(began);
        if elapsed < INTERVAL {
            return;
        }
        let growth = |of: fn(&NodeCounters) -> u64| of(&counters).saturating_sub(of(&before));
        let requests = growth(|counters| counters.device_reads + counters.device_writes);
        let bytes = growth(|counters| counters.device_read_bytes + counters.device_write_bytes);
        let micros = growth(|counters| counters.device_read_micros + counters.device_write_micros);
        self.latency = Duration::from_micros(micros / requests.max(1));
        let is_slow = Duration::from_micros(micros) >= elapsed * 3 / 4
            && self.latency >= SLOW_LATENCY
            && requests < SLOW_REQUESTS_PER_SECOND * elapsed.as_secs()
            && bytes < SLOW_BYTES_PER_SECOND * elapsed.as_secs();
        self.slow_intervals = if is_slow { self.slow_intervals.saturating_add(1) } else { 0 };
        self.start = Some((now, counters));
    }

    /// The average latency, if the disk is slow.
    fn slow_latency(&self) -> Option<Duration> {
        (self.slow_intervals >= SLOW_INTERVALS_MIN).then_some(self.latency)
    }
}

/// Finds a disk whose writes or flushes hang, although it serves reads. It counts periods of the probe. Pure.
#[derive(Default)]
struct WriteWatch {
    requests: DiskRequests,
    /// For how long it has completed none of the pending requests of each kind.
    stuck: [u32; 3],
    /// When the oldest unanswered write began, and for how long it has been the oldest.
    oldest: Option<(Moment, u32)>,
}

impl WriteWatch {
    /// Takes in a sample, and returns whether the disk must refuse calls. That needs an `unanswered` write, which goes on to mark
    /// the host down; otherwise nothing would report the disk.
    fn observe(&mut self, requests: DiskRequests, unanswered: Option<Moment>) -> bool {
        let Progress { is_stuck, .. } = Progress::between(&std::mem::replace(&mut self.requests, requests), &requests);
        self.stuck = std::array::from_fn(|kind| if is_stuck[kind] { self.stuck[kind].saturating_add(1) } else { 0 });
        let same = self.oldest.filter(|(began, _)| Some(*began) == unanswered);
        self.oldest = unanswered.map(|began| (began, same.map_or(0, |(_, periods)| periods.saturating_add(1))));
        self.oldest.is_some_and(|(_, periods)| {
            PROBE_EVERY * periods >= WRITE_HANGS_AFTER || self.stuck.iter().any(|it| *it >= KIND_HUNG_AFTER_PERIODS)
        })
    }
}

/// The probe of one disk.
pub struct DiskProbe {
    env: Env,
    buffers: BufPool,
    pub(crate) disk: Arc<dyn Disk>,
    /// When the request that is out was made.
    asked: Mutex<Option<Moment>>,
    /// How many requests the disk had completed, and since when.
    progress: Mutex<(u64, Moment)>,
    /// The last excessive delay, and when it was seen.
    delayed: Mutex<Option<(Duration, Moment)>>,
    throughput: Mutex<Throughput>,
    errors: Mutex<ErrorLog>,
}

impl DiskProbe {
    /// Creates a probe; [`run`] drives it.
    pub fn new(env: &Env, buffers: &BufPool, disk: &Arc<dyn Disk>) -> Self {
        Self {
            env: env.clone(),
            buffers: buffers.clone(),
            disk: Arc::clone(disk),
            asked: Mutex::new(None),
            progress: Mutex::default(),
            delayed: Mutex::new(None),
            throughput: Mutex::default(),
            errors: Mutex::default(),
        }
    }

    pub(crate) fn errors(&self) -> DiskErrors {
        self.errors.lock().last_day()
    }

    /// Age of the request that is out; zero if none is.
    pub fn silent_for(&self) -> Duration {
        let asked = *self.asked.lock();
        asked.map_or(Duration::ZERO, |asked| self.env.now().since(asked))
    }

    /// The same, but only while the disk completes nothing else either: a busy disk is not silent.
    pub(crate) fn unresponsive_for(&self, node: &Node, device: DeviceId) -> Duration {
        let (age, now, completed) = (self.silent_for(), self.env.now(), node.completed_requests(device));
        let mut progress = self.progress.lock();
        if progress.0 != completed {
            *progress = (completed, now);
        }
        if age > WRITE_HANGS_AFTER { age } else { age.min(now.since(progress.1)) }
    }

    /// The age of an unanswered request, if it is excessive. `probe` is that of the probe.
    fn excessive_delay(&self, node: &Node, device: DeviceId, probe: Duration) -> Option<Duration> {
        let write = node.oldest_unanswered_of(device).map(|began| self.env.now().since(began));
        let probe = Some(probe).filter(|age| *age > Options::default().disk_silent_max);
        probe.max(write.filter(|age| *age > WRITE_HANGS_AFTER))
    }

    /// Whether the disk is slow now, or was so recently that its host may still be marked down.
    pub fn slowness(&self, node: &Node, device: DeviceId) -> Option<SlowDisk> {
        let options = Options::default();
        let is_recent = |at: Moment| self.env.now().since(at) < options.back_off_max + options.down_after;
        let past = *self.delayed.lock();
        let delays = [
            (Slowness::Waiting, self.excessive_delay(node, device, self.unresponsive_for(node, device))),
            (Slowness::LowThroughput, self.throughput.lock().slow_latency()),
            (Slowness::Waited, past.filter(|(_, at)| is_recent(*at)).map(|(delay, _)| delay)),
        ];
        let (slowness, delay) = delays.into_iter().find_map(|(slowness, delay)| Some((slowness, delay?)))?;
        let delay_millis = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        Some(SlowDisk { device, delay_millis, slowness })
    }

    /// One damaged copy is left to the scrub.
    async fn finds_superblock(&self) -> bool {
        for offset in SUPERBLOCK_OFFSETS {
            let block = self.disk.read(offset, self.buffers.get(PROBE_BYTES)).await;
            if block.is_ok_and(|block| Superblock::decode(&block).is_ok()) {
                return true;
            }
        }
        false
    }
}

/// Runs beside a probe, and never completes. It counts periods instead of time, so a pause of the process is only one of them.
async fn watch_for_hang(env: &Env, node: &Node, device: DeviceId, is_hung: bool) {
    let (mut completed, mut silent) = (node.completed_requests(device), 0);
    loop {
        env.sleep(PROBE_EVERY).await;
        let before = std::mem::replace(&mut completed, node.completed_requests(device));
        silent = if before == completed { silent + 1 } else { 0 };
        node.set_hung(device, is_hung || silent >= HUNG_AFTER_PERIODS);
    }
}

/// Probes until it is aborted. A round begins only after the previous one has ended, so that no requests pile up on a disk that hangs.
pub async fn run(probe: Arc<DiskProbe>, node: Arc<Node>, device: DeviceId) {
    let (mut has_failed_flush, mut mirrored) = (false, probe.env.now());
    let (mut index_call, mut index_periods, mut writes) = (None, 0, WriteWatch::default());
    loop {
        // The index is on the system disk, and no shard can be stored without it.
        let earlier = std::mem::replace(&mut index_call, node.oldest_index_call(device));
        index_periods = if earlier.is_some() && earlier == index_call { index_periods + 1 } else { 0 };
        if PROBE_EVERY * index_periods >= WRITE_HANGS_AFTER {
            node.fail_index(device);
        }
        let is_hung = writes.observe(node.disk_requests_of(device), node.oldest_unanswered_of(device))
            || index_periods >= INDEX_HUNG_AFTER_PERIODS;
        let was_unreadable = node.is_unreadable(device);
        *probe.asked.lock() = Some(probe.env.now());
        // Together, so that both reads share the wake-ups of the disk's worker and of this thread.
        let check_superblock = async { node.set_unreadable(device, !probe.finds_superblock().await) };
        tokio::select! {
            biased;
            _ = futures::future::join(check_superblock, node.check_stamp(device)) => node.set_hung(device, is_hung),
            () = watch_for_hang(&probe.env, &node, device, is_hung) => {}
        }
        match (was_unreadable, node.is_unreadable(device)) {
            // It may have lost its cache. A flush either saves that, or fails and makes the disk refuse all writes (P4).
            (false, true) => has_failed_flush = probe.disk.flush().await.is_err(),
            // This write then fails, so that even an idle device is reopened.
            (true, false) if has_failed_flush => drop(node.advance_stamp(device).await),
            _ => {}
        }
        if let Some(delay) = probe.excessive_delay(&node, device, probe.silent_for()) {
            *probe.delayed.lock() = Some((delay, probe.env.now()));
        }
        *probe.asked.lock() = None;
        if probe.env.now().since(mirrored) >= MIRROR_EVERY && !node.is_unreadable(device) {
            mirrored = probe.env.now();
            drop(node.restore_mirror(device));
        }
        let counters = node.counters_of(device);
        probe.throughput.lock().observe(probe.env.now(), counters);
        probe.errors.lock().observe(probe.env.now(), counters);
        probe.env.sleep(until_next(&probe.env, PROBE_EVERY)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each interval has so many writes of 4 KiB, which take so many milliseconds each.
    fn is_slow_after(intervals: &[(u64, u64)]) -> bool {
        let (mut throughput, mut now, mut counters) =
            (Throughput::default(), Moment::default(), NodeCounters::default());
        throughput.observe(now, counters);
        for (writes, millis) in intervals {
            now = now.after(INTERVAL);
            counters.device_writes += writes;
            counters.device_write_bytes += writes * 4096;
            counters.device_write_micros += writes * millis * 1000;
            throughput.observe(now, counters);
        }
        throughput.slow_latency().is_some()
    }

    /// The seconds until a disk with pending writes refuses calls. It completes so many in each period.
    fn refuses_after(completes: u64, unanswered: impl Fn(u32) -> Option<Moment>) -> Option<u64> {
        let (mut watch, mut requests) = (WriteWatch::default(), DiskRequests::default());
        let refuses = |period: &u32| {
            requests[0].completed += 1;
            requests[1] = xsan_node::Requests { pending: 1, completed: requests[1].completed + completes };
            watch.observe(requests, unanswered(*period))
        };
        (0..200).find(refuses).map(|period| (PROBE_EVERY * period).as_secs())
    }

    #[test]
    fn a_disk_whose_writes_hang_refuses_calls_only_on_the_way_to_being_marked_down() {
        let start = Moment::default();
        assert_eq!(refuses_after(0, |_| Some(start)), Some(10));
        assert_eq!(refuses_after(1, |_| Some(start)), Some(20), "other writes complete");
        assert_eq!(refuses_after(0, |period| (period >= 60).then_some(start)), Some(30), "only an append hung before");
        assert_eq!(refuses_after(1, |period| Some(start.after(PROBE_EVERY * (period / 30)))), None, "it is only slow");
    }

    #[test]
    fn a_disk_is_slow_only_if_it_stays_busy_and_completes_very_little() {
        let (ten_iops, overloaded, idle, stalled) = ((50, 100), (500, 2000), (2, 100), (4, 5000));
        assert!(is_slow_after(&[ten_iops; 3]));
        assert!(!is_slow_after(&[overloaded; 3]));
        assert!(!is_slow_after(&[idle; 3]));
        assert!(!is_slow_after(&[idle, stalled, idle]));
        assert!(!is_slow_after(&[ten_iops, ten_iops, ten_iops, idle]));
    }
}
