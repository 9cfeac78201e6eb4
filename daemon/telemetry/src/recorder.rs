//! The telemetry of one process. It records locally, and calls other hosts only when a request needs their data.

use crate::disks::DiskLog;
use crate::history::{self, Log, Step, Subject, SubjectLogs, TICK_MILLIS};
use crate::os::Smartctl;
use crate::shared::Shared;
use crate::snapshot::{self, Snapshot};
use raft_meta::{BackupSchedule, MetaState, NodeState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use xsan_api::{ApiError, BackupInfo, History, HistoryRange, SmartState, VolumeBackup};
use xsan_cluster::Member;
use xsan_cluster::report::{IoCounts, NodeReport};
use xsan_env::{Moment, Mutex};
use xsan_types::{DeviceId, VolumeId};

/// How long a host may take to send its history.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// A history is fetched again when a step has ended, and after this time.
const HISTORY_MAX_AGE: Duration = Duration::from_secs(60);
/// How often SMART data is read...
const CHECK_EVERY: Duration = Duration::from_secs(3600);
/// ...unless the last attempt gave no verdict, or a warning that may be temporary.
const RECHECK_AFTER: Duration = Duration::from_secs(300);
/// While a device without a class is not open, or there is no quorum.
const DETECT_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// How long requests share the listing of a backup repository.
const LISTING_MAX_AGE: Duration = Duration::from_secs(60);

/// The backups in a repository, by volume.
pub type Listing = Result<BTreeMap<VolumeId, Vec<VolumeBackup>>, ApiError>;

/// Requests the steps that a host has recorded.
#[derive(Serialize, Deserialize)]
pub struct IoHistory(HistoryRange);
xsan_cluster::request!(IoHistory -> Vec<Step>);

/// As [`IoHistory`], for one volume, pool or node.
#[derive(Serialize, Deserialize)]
pub struct ObjectHistory(HistoryRange, Subject);
xsan_cluster::request!(ObjectHistory -> Vec<Step>);

/// Results that requests share, by key.
struct SharedByKey<K, T>(Mutex<BTreeMap<K, Arc<Shared<T>>>>);

impl<K: Ord, T> SharedByKey<K, T> {
    const KEYS_MAX: usize = 64;

    fn new() -> Self {
        Self(Mutex::default())
    }

    fn of(&self, key: K) -> Arc<Shared<T>> {
        let mut all = self.0.lock();
        if all.len() > Self::KEYS_MAX {
            all.clear();
        }
        Arc::clone(all.entry(key).or_default())
    }
}

/// An open device.
pub struct Device {
    /// Its ID.
    pub id: DeviceId,
    /// Its block device or file.
    pub path: PathBuf,
    /// Its counters.
    pub io: IoCounts,
}

/// The counters of a process.
pub trait Source: Send + Sync + 'static {
    /// The requests that it has completed for guests since it started.
    fn guest_io(&self) -> IoCounts;
    /// The requests of each volume since the previous call.
    fn take_volume_io(&self) -> Vec<(VolumeId, IoCounts)>;
    /// Its devices.
    fn open_devices(&self) -> Vec<Device>;
}

/// The counters at one moment.
struct Reading {
    at: Moment,
    /// Since the previous reading.
    volumes: Vec<(VolumeId, IoCounts)>,
    guests: IoCounts,
    devices: BTreeMap<DeviceId, IoCounts>,
}

/// The history, the state of the disks and the shared results of a process.
pub struct Telemetry {
    member: Member,
    log: Mutex<Log>,
    disks: Mutex<BTreeMap<DeviceId, DiskLog>>,
    /// Counts the changes that were requested through this process.
    changes: AtomicU64,
    snapshot: Shared<Snapshot>,
    subjects: Mutex<SubjectLogs>,
    /// By subject, and by whether the range is a day.
    histories: SharedByKey<(Option<Subject>, bool), History>,
    /// By the identity of the repository, and a version.
    repositories: SharedByKey<(String, u64), Result<Vec<BackupInfo>, ApiError>>,
    /// By the ID of the schedule.
    listings: SharedByKey<u32, Listing>,
}

impl Telemetry {
    /// Has recorded nothing yet.
    pub fn new(member: &Member) -> Arc<Self> {
        let (log, disks, changes, snapshot, subjects) = Default::default();
        let member = member.clone();
        let (histories, repositories, listings) = (SharedByKey::new(), SharedByKey::new(), SharedByKey::new());
        Arc::new(Self { member, log, disks, changes, snapshot, subjects, histories, repositories, listings })
    }

    /// Serves the request of another host.
    pub fn serve(&self, request: &IoHistory) -> Vec<Step> {
        self.log.lock().steps(request.0)
    }

    /// As [`Telemetry::serve`].
    pub fn serve_object(&self, &ObjectHistory(range, subject): &ObjectHistory) -> Vec<Step> {
        let steps = self.serve(&IoHistory(range));
        self.subjects.lock().select(subject, range, steps)
    }

    /// Waits for the end of the current tick.
    async fn next_tick(&self) {
        let env = &self.member.env;
        let left = TICK_MILLIS - env.wall_millis() % TICK_MILLIS;
        // A timer that fired slightly early must not fire again at once.
        env.sleep(Duration::from_millis(if left < TICK_MILLIS / 16 { left + TICK_MILLIS } else { left })).await;
    }

    /// Samples the counters until it is aborted.
    pub async fn record(self: Arc<Self>, source: Arc<dyn Source>) {
        let env = &self.member.env;
        let read = || Reading {
            at: env.now(),
            volumes: source.take_volume_io(),
            guests: source.guest_io(),
            devices: source.open_devices().into_iter().map(|device| (device.id, device.io)).collect(),
        };
        let mut before = read();
        loop {
            self.next_tick().await;
            let now = read();
            self.add(&before, &now);
            before = now;
        }
    }

    fn add(&self, before: &Reading, now: &Reading) {
        let millis = u64::try_from(now.at.since(before.at).as_millis()).unwrap_or(u64::MAX);
        // After a start or a freeze, the interval does not correspond to a tick. It becomes a gap.
        if millis.abs_diff(TICK_MILLIS) > TICK_MILLIS / 2 {
            return;
        }
        let number = self.member.env.wall_millis().saturating_sub(millis / 2) / TICK_MILLIS;
        let processes = 1 + members(&self.member.view()).filter(|node| !self.member.is(node.id)).count() as u64;
        self.log.lock().add(Step { number, ticks: 1, millis, processes, io: now.guests.since(before.guests) });
        let view = self.member.view();
        let volumes = now.volumes.iter().filter_map(|(id, io)| Some((view.volume(*id)?, *io)));
        let requests = volumes.flat_map(|(it, io)| [(Subject::Volume(it.id), io), (Subject::Pool(it.pool), io)]);
        self.subjects.lock().add(number, requests);
        let mut disks = self.disks.lock();
        disks.retain(|id, _| now.devices.contains_key(id));
        for (id, io) in &now.devices {
            disks.entry(*id).or_default().add(number, io.since(before.devices.get(id).copied().unwrap_or_default()));
        }
    }

    /// Reads the SMART data of the disks until it is aborted. It needs a real machine.
    pub async fn check_disks(self: Arc<Self>, source: Arc<dyn Source>) {
        let (env, mut smartctl) = (&self.member.env, Smartctl::from_environment());
        let mut next_checks: BTreeMap<DeviceId, Moment> = BTreeMap::new();
        loop {
            let devices = source.open_devices();
            next_checks.retain(|id, at| *at > env.now() && devices.iter().any(|device| device.id == *id));
            let due: Vec<Device> = devices.into_iter().filter(|device| !next_checks.contains_key(&device.id)).collect();
            for Device { id, path, .. } in due {
                let (kind, smart) = smartctl.check(env, path).await;
                let is_settled = matches!(smart.state, SmartState::Passed | SmartState::Failing);
                next_checks.insert(id, env.now().after(if is_settled { CHECK_EVERY } else { RECHECK_AFTER }));
                self.disks.lock().entry(id).or_default().checked(kind, smart);
            }
            self.next_tick().await;
        }
    }

    /// Records the class of each open device that has none, until it is aborted.
    pub async fn detect_classes(self: Arc<Self>, source: Arc<dyn Source>) {
        let (env, mut applied) = (&self.member.env, self.member.consensus.subscribe());
        loop {
            applied.borrow_and_update();
            let view = self.member.view();
            let own = view.devices.values().filter(|device| self.member.own().is_none_or(|own| device.node == own));
            let own = own.filter(|device| view.class_of(device.id).is_none());
            let pending: Vec<DeviceId> =
                own.filter(|device| !view.is_witness(device.node)).map(|device| device.id).collect();
            drop(view);
            if pending.is_empty() {
                let Ok(()) = applied.changed().await else { return };
                continue;
            }
            let mut classes = BTreeMap::new();
            for Device { id, path, .. } in source.open_devices().into_iter().filter(|it| pending.contains(&it.id)) {
                let class = env.blocking(move || crate::os::detect_class(path)).await;
                self.disks.lock().entry(id).or_default().class = class;
                classes.extend(class.and_then(|class| Some((id, class.parse().ok()?))));
            }
            if classes.is_empty()
                || self.member.propose(raft_meta::ClassCommand::Detected(classes).into()).await.is_err()
            {
                env.sleep(DETECT_AGAIN_AFTER).await;
            }
        }
    }

    /// Adds the health of the disks of the devices that a report lists.
    pub fn fill_report(&self, report: &mut NodeReport) {
        let disks = self.disks.lock();
        let of = |id: DeviceId| disks.get(&id).map_or_else(|| DiskLog::default().report(), DiskLog::report);
        report.disks = report.devices.iter().map(|device| (device.id, of(device.id))).collect();
    }

    /// Makes the next snapshot a new one, so that a client sees its own change.
    pub fn note_change(&self) {
        self.changes.fetch_add(1, Ordering::Relaxed);
    }

    /// The shared snapshot. `fetch` makes a new one from the previous one if that is too old, or if the cluster map has changed.
    pub async fn snapshot<F>(&self, fetch: impl FnOnce(Option<Arc<Snapshot>>) -> F) -> Arc<Snapshot>
    where
        F: Future<Output = Snapshot>,
    {
        let version = self.changes.load(Ordering::Relaxed).saturating_add(self.member.view().epoch.0);
        self.snapshot.get(&self.member.env, version, snapshot::MAX_AGE, fetch).await
    }

    /// The shared listing of a repository. `list` is run if that is too old, or `version` has changed.
    pub async fn repository(
        &self,
        identity: &str,
        version: u64,
        list: impl Future<Output = Result<Vec<BackupInfo>, ApiError>>,
    ) -> Arc<Result<Vec<BackupInfo>, ApiError>> {
        self.repositories.of((identity.to_owned(), version)).get(&self.member.env, 0, LISTING_MAX_AGE, |_| list).await
    }

    /// The history of the cluster or of a part of it, which is fetched from all hosts once for each step.
    pub async fn history_of(&self, subject: Option<Subject>, range: HistoryRange) -> Arc<History> {
        let env = &self.member.env;
        let end = history::end_step(range, env.wall_millis());
        let shared = self.histories.of((subject, range == HistoryRange::Day));
        shared.get(env, end, HISTORY_MAX_AGE, |_| self.collect(subject, range, end)).await
    }

    /// The shared listing of a schedule's repository. `list` is run if that is too old, or a backup has finished since.
    pub async fn backups(&self, schedule: &BackupSchedule, list: impl Future<Output = Listing>) -> Arc<Listing> {
        let version = schedule.success.map_or(0, |success| success.attempt.number);
        self.listings.of(schedule.id).get(&self.member.env, version, LISTING_MAX_AGE, |_| list).await
    }

    async fn collect(&self, subject: Option<Subject>, range: HistoryRange, end: u64) -> History {
        let (view, all, one) = (self.member.view(), &IoHistory(range), &subject.map(|it| ObjectHistory(range, it)));
        let only = if let Some(Subject::Node(node)) = subject { Some(node) } else { None };
        let mut calls = Vec::new();
        for node in members(&view).filter(|node| !self.member.is(node.id) && only.is_none_or(|only| only == node.id)) {
            calls.push(async move {
                let steps = match one {
                    Some(one) => self.member.call(node.id, one, CALL_TIMEOUT).await,
                    None => self.member.call(node.id, all, CALL_TIMEOUT).await,
                };
                steps.ok_or_else(|| node.name.to_string())
            });
        }
        let (mut logs, mut silent_nodes) = (Vec::new(), Vec::new());
        if only.is_none_or(|node| self.member.is(node)) {
            logs.push(one.as_ref().map_or_else(|| self.serve(all), |one| self.serve_object(one)));
        }
        for response in futures::future::join_all(calls).await {
            match response {
                Ok(steps) => logs.push(steps),
                Err(name) => silent_nodes.push(name),
            }
        }
        history::merge(range, end, &logs, silent_nodes)
    }
}

fn members(view: &MetaState) -> impl Iterator<Item = &raft_meta::Node> {
    view.nodes.values().filter(|node| node.state != NodeState::Removed)
}
