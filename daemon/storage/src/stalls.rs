//! Takes a stalled disk offline alone, and brings it back (docs/design/disks.md#stalled-disks).
//!
//! A disk is judged only against the other disks of its host, and time is counted in samples. A pause of the process, the machine or a
//! whole controller therefore takes no disk offline. If no disk answers, the heartbeat reports that, and the host is marked down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::ticks::until_next;
use xsan_env::Env;
use xsan_node::{Availability, DiskRequests, Node};
use xsan_types::DeviceId;

const SAMPLES_PER_SECOND: u32 = 8;
const SAMPLE_EVERY: Duration = Duration::from_millis(1000 / SAMPLES_PER_SECOND as u64);

/// A disk that completes nothing for so many samples, while another one answers, is bypassed. Up to two samples pass before the first counts.
const PATIENCE_MIN: u32 = 2;
/// The patience doubles up to this with each pause that ends by itself: some hard disks answer nothing during a long flush.
const PATIENCE_MAX: u32 = SAMPLES_PER_SECOND;
/// The patience with a disk that completes other kinds of requests, for example reads but no flush.
const PATIENCE_PARTIAL: u32 = 10 * SAMPLES_PER_SECOND;
/// A disk that is bypassed for so long goes offline.
const OFFLINE_AFTER: u32 = 3 * SAMPLES_PER_SECOND;
/// How long an offline disk must answer before it returns. It doubles with each further stall, but stays below the timeout of guests' requests.
const STEADY_MIN: u32 = SAMPLES_PER_SECOND;
const STEADY_MAX: u32 = 32 * SAMPLES_PER_SECOND;
/// Earlier stalls are forgotten after so long without one.
const FORGET_AFTER: u32 = 600 * SAMPLES_PER_SECOND;

/// What a disk has done between two samples.
#[derive(Clone, Copy, Default)]
pub(crate) struct Progress {
    has_completed: bool,
    /// Requests of some kind were pending at both, and none of that kind was completed.
    pub is_stuck: [bool; 3],
}

impl Progress {
    pub fn between(before: &DiskRequests, now: &DiskRequests) -> Self {
        let has_completed = |kind: usize| now[kind].completed != before[kind].completed;
        let is_stuck = |kind: usize| before[kind].pending > 0 && now[kind].pending > 0 && !has_completed(kind);
        Self { has_completed: (0..now.len()).any(has_completed), is_stuck: std::array::from_fn(is_stuck) }
    }

    fn is_suspect(self) -> bool {
        self.is_stuck.contains(&true)
    }

    /// Whether it proves that the host can do I/O.
    fn is_witness(self) -> bool {
        self.has_completed && !self.is_suspect()
    }
}

/// What is known of one disk. Times are in samples.
#[derive(Default)]
struct Watch {
    requests: DiskRequests,
    progress: Progress,
    availability: Availability,
    /// For how long it has completed nothing, and nothing of each kind, while another disk answered.
    silent: u32,
    stuck: [u32; 3],
    /// For how long it has been bypassed.
    bypassed: u32,
    /// For how long it has answered while offline.
    steady: u32,
    /// For how long it has been online.
    online: u32,
    /// Its recent stalls that ended before it went offline, and the others.
    pauses: u32,
    outages: u32,
}

fn doubled(least: u32, times: u32, most: u32) -> u32 {
    (least << times.min(16)).min(most)
}

impl Watch {
    fn judge(&mut self, has_witness: bool) {
        let (progress, elapsed) = (self.progress, u32::from(has_witness));
        let extend = |time: u32, continues: bool| if continues { time.saturating_add(elapsed) } else { 0 };
        self.silent = extend(self.silent, progress.is_suspect() && !progress.has_completed);
        self.stuck = std::array::from_fn(|kind| extend(self.stuck[kind], progress.is_stuck[kind]));
        let stuck = self.stuck.into_iter().max().unwrap_or(0);
        match self.availability {
            Availability::Online => {
                self.online = self.online.saturating_add(1);
                if self.online >= FORGET_AFTER {
                    (self.pauses, self.outages) = (0, 0);
                }
                if self.silent >= doubled(PATIENCE_MIN, self.pauses, PATIENCE_MAX) || stuck >= PATIENCE_PARTIAL {
                    (self.availability, self.bypassed, self.online) = (Availability::Bypassed, 0, 0);
                }
            }
            Availability::Bypassed if progress.is_witness() => {
                (self.availability, self.pauses) = (Availability::Online, self.pauses.saturating_add(1));
            }
            Availability::Bypassed => {
                self.bypassed += 1;
                if self.bypassed >= OFFLINE_AFTER {
                    (self.availability, self.steady) = (Availability::Offline, 0);
                }
            }
            // A slow request does not restart the time, but another stall does.
            Availability::Offline if stuck >= PATIENCE_MAX => self.steady = 0,
            Availability::Offline => {
                self.steady += u32::from(progress.is_witness());
                if self.steady >= doubled(STEADY_MIN, self.outages, STEADY_MAX) {
                    (self.availability, self.outages) = (Availability::Online, self.outages.saturating_add(1));
                }
            }
        }
    }
}

/// Decides the availability of a host's disks from samples of their requests. Pure.
#[derive(Default)]
struct Detector(BTreeMap<DeviceId, Watch>);

impl Detector {
    /// Takes in a sample of all disks. Returns those that should be read now: an idle disk proves nothing.
    fn observe(&mut self, sample: &BTreeMap<DeviceId, DiskRequests>) -> Vec<DeviceId> {
        self.0.retain(|device, _| sample.contains_key(device));
        for (device, requests) in sample {
            let watch = self.0.entry(*device).or_default();
            (watch.progress, watch.requests) = (Progress::between(&watch.requests, requests), *requests);
        }
        let witness = self.0.iter().find(|(_, watch)| watch.progress.is_witness()).map(|(device, _)| *device);
        self.0.values_mut().for_each(|watch| watch.judge(witness.is_some()));
        let is_in_doubt = |watch: &Watch| watch.progress.is_suspect() || watch.availability != Availability::Online;
        if !self.0.values().any(is_in_doubt) {
            return Vec::new();
        }
        let is_due = |device: DeviceId, watch: &Watch| is_in_doubt(watch) || witness.is_none_or(|it| it == device);
        self.0.iter().filter(|(device, watch)| is_due(**device, watch)).map(|(device, _)| *device).collect()
    }
}

/// Watches the disks of `node` until it is aborted. `on_return` is called when an offline device is online again.
pub(crate) async fn run(env: Env, node: Arc<Node>, on_return: impl Fn()) {
    let (mut detector, mut added) = (Detector::default(), node.device_changes());
    loop {
        added.borrow_and_update();
        let sample = node.disk_requests();
        // A single disk has no other to be compared with.
        if sample.len() < 2 && !sample.keys().any(|device| node.is_stalled(*device)) {
            detector = Detector::default();
            if added.changed().await.is_err() {
                return;
            }
            continue;
        }
        detector.observe(&sample).into_iter().for_each(|device| node.test_disk(device));
        for (&device, watch) in &detector.0 {
            let before = node.set_availability(device, watch.availability);
            if before == Availability::Offline && watch.availability == Availability::Online {
                on_return();
            }
        }
        env.sleep(until_next(&env, SAMPLE_EVERY)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Availability::{Bypassed, Offline, Online};
    use xsan_node::Requests;

    const SECOND: u32 = SAMPLES_PER_SECOND;

    /// What a disk does during a sample.
    #[derive(Clone, Copy)]
    enum Does {
        /// It has only the test reads to answer.
        Idles,
        /// Its queues are never empty, and it completes one request of each kind.
        Crawls,
        Stalls,
        /// It answers everything but a flush.
        Flushes,
    }
    use Does::{Crawls, Flushes, Idles, Stalls};

    #[derive(Default)]
    struct Host {
        detector: Detector,
        sample: BTreeMap<DeviceId, DiskRequests>,
        tested: Vec<DeviceId>,
    }

    impl Host {
        /// The availability of the two disks after so many samples.
        fn after(&mut self, samples: u32, disks: [Does; 2]) -> [Availability; 2] {
            for _ in 0..samples {
                for (device, does) in (0..).map(DeviceId).zip(disks) {
                    let (pending, completed) = match does {
                        Idles => ([0; 3], [u64::from(self.tested.contains(&device)), 0, 0]),
                        Crawls => ([64; 3], [1; 3]),
                        Stalls => ([1; 3], [0; 3]),
                        Flushes => ([0, 0, 1], [1, 1, 0]),
                    };
                    for (kind, requests) in self.sample.entry(device).or_default().iter_mut().enumerate() {
                        *requests =
                            Requests { pending: pending[kind], completed: requests.completed + completed[kind] };
                    }
                }
                self.tested = self.detector.observe(&self.sample);
            }
            [0, 1].map(|device| self.detector.0[&DeviceId(device)].availability)
        }

        /// The samples until the first disk has this availability.
        fn until(&mut self, availability: Availability, does: Does) -> u32 {
            (1..100 * SECOND).find(|_| self.after(1, [does, Idles]) == [availability, Online]).expect("it happens")
        }
    }

    #[test]
    fn a_stalled_disk_is_bypassed_in_half_a_second_goes_offline_alone_and_returns() {
        let mut host = Host::default();
        assert_eq!(host.until(Bypassed, Stalls), SECOND / 2);
        assert_eq!(host.until(Offline, Stalls), 3 * SECOND);
        assert_eq!(host.after(30 * SECOND, [Stalls, Idles]), [Offline, Online]);
        assert_eq!(host.until(Online, Idles), SECOND);
        host.after(1, [Idles; 2]);
        assert!(host.tested.is_empty(), "healthy disks are not tested");
    }

    #[test]
    fn a_busy_disk_and_a_long_flush_are_no_stall() {
        let mut host = Host::default();
        assert!((0..60 * SECOND).all(|_| host.after(1, [Crawls, Idles]) == [Online; 2]));
        assert!(host.until(Bypassed, Flushes) >= 10 * SECOND);
        assert_eq!(host.until(Offline, Flushes), 3 * SECOND);
    }

    #[test]
    fn a_pause_of_all_disks_takes_none_offline_even_if_one_resumes_first() {
        for other in [Stalls, Flushes] {
            let mut host = Host::default();
            assert!((0..60 * SECOND).all(|_| host.after(1, [Stalls, other]) == [Online; 2]));
            assert_eq!(host.after(1, [Stalls, Crawls]), [Online; 2]);
        }
    }

    #[test]
    fn a_disk_that_stalls_repeatedly_stays_offline_for_longer_each_time() {
        let mut host = Host::default();
        let outage = |host: &mut Host| {
            host.until(Offline, Stalls);
            host.until(Online, Idles) / SECOND
        };
        assert_eq!([(); 7].map(|()| outage(&mut host)), [1, 2, 4, 8, 16, 32, 32]);
        host.after(FORGET_AFTER, [Idles; 2]);
        assert_eq!(outage(&mut host), 1);
    }

    #[test]
    fn a_disk_that_often_pauses_briefly_is_given_more_time() {
        let mut host = Host::default();
        let pause = |_| {
            let samples = host.until(Bypassed, Stalls);
            assert_eq!(host.until(Online, Idles), 1);
            host.after(2, [Idles; 2]);
            samples
        };
        assert_eq!([(); 4].map(pause), [4, 6, 10, 10]);
    }
}
