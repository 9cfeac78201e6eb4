//! A backup schedule runs while hosts fail (docs/design/management.md#scheduled-backups). The repository only records which backups it has.

use super::domains::Libvirt;
use super::fleet::Fleet;
use super::machine::{Daemon, Machine};
use super::restarts::Server;
use super::sources::{self, Archive};
use raft_meta::{BackupSchedule, MetaState};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use xsan_admin::Cluster;
use xsan_admin::status::cluster_status;
use xsan_api::{ApiError, BackupScheduleSet, Done, HealthCode, SetBackupSchedule, VerifyDepth};
use xsan_backup::{Backup, BackupId, Consistency, List, OnProgress, Progress};
use xsan_backup_client::{Guest, Location};
use xsan_cluster::backup_tasks::Verification;
use xsan_cluster::points::Point;
use xsan_control::backups::snapshots;
use xsan_env::Mutex;
use xsan_env::runtime::BoxFuture;
use xsan_objects::{Listed, Objects, Place, StoreError};
use xsan_scheduler::{Destination, Hypervisor, Pending, Power, Repository, Retention, Runner, Snapshots, Verified};
use xsan_types::{ErrorKind, VolumeId};

pub(super) const SHARED: &str = "/nas";
const KEEP: u32 = 2;
/// Per volume. It is long enough that most faults meet a running backup.
const TRANSFER: Duration = Duration::from_secs(10);
const WITHIN: Duration = Duration::from_secs(400);
const LOOK_EVERY: Duration = Duration::from_secs(3);

/// The contents of a directory.
#[derive(Default)]
struct Contents {
    probes: BTreeMap<String, Vec<u8>>,
    has_repository: bool,
    backups: Vec<Backup>,
    hangs: bool,
}

/// A directory; all hosts share the one at [`SHARED`].
#[derive(Default)]
pub(super) struct Share(Mutex<Contents>);

fn ready<T: Send + 'static>(value: T) -> BoxFuture<'static, Result<T, StoreError>> {
    Box::pin(std::future::ready(Ok(value)))
}

impl Objects for Share {
    fn put(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>> {
        self.0.lock().probes.insert(name, bytes);
        ready(())
    }
    fn create(&self, _: String, _: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>> {
        unreachable!("probes are written with `put`")
    }
    fn get(&self, name: String, _: Option<Range<u64>>, _: u64) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        ready(self.0.lock().probes.get(&name).cloned())
    }
    fn list(&self, _: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        ready(Vec::new())
    }
    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>> {
        self.0.lock().probes.retain(|name, _| !names.contains(name));
        ready(())
    }
}

#[derive(Clone)]
struct Mounts {
    daemon: Daemon,
    shared: Arc<Share>,
    local: Arc<Share>,
    archive: Arc<Archive>,
    libvirt: Libvirt,
    server: Server,
}

/// Starts the scheduler of a machine, if its daemon runs.
pub(super) fn start(machine: &Machine, fleet: &Fleet) {
    let Some(daemon) = machine.daemon() else { return };
    let (shared, archive) = (fleet.share.clone().unwrap_or_default(), Arc::clone(&fleet.archive));
    let libvirt = Libvirt { domains: Arc::clone(&fleet.domains), host: machine.number, env: daemon.env.clone() };
    let server = Server { fleet: fleet.servers.fleet(), host: machine.number, env: daemon.env.clone() };
    let mounts = Mounts { daemon: daemon.clone(), shared, local: Arc::default(), archive, libvirt, server };
    drop(daemon.host.scheduler().expect("a host has one").start_schedules(Arc::new(mounts)));
}

impl Runner for Mounts {
    fn connect<'a>(&'a self, Destination { place, .. }: &'a Destination) -> Pending<'a, Location> {
        let (env, share) = (&self.daemon.env, Arc::clone(if place == SHARED { &self.shared } else { &self.local }));
        Box::pin(std::future::ready(Ok(match place.as_str() {
            sources::PLACE => self.archive.location(env),
            _ => Location::with_objects(env.clone(), Place::Directory(place.into()), share, None),
        })))
    }

    fn hypervisor(&self) -> &dyn Hypervisor {
        if self.server.fleet.strong_count() > 0 { &self.server } else { &self.libvirt }
    }

    fn power(&self) -> &dyn Power {
        &self.server
    }

    fn admin_socket(&self) -> Option<&Path> {
        None
    }

    fn open<'a>(&'a self, destination: &'a Destination, may_create: bool) -> Pending<'a, Box<dyn Repository>> {
        Box::pin(async move {
            assert_eq!(destination.place, SHARED, "a repository is opened in a directory that is not shared");
            while self.shared.0.lock().hangs {
                self.daemon.env.sleep(LOOK_EVERY).await;
            }
            let mut contents = self.shared.0.lock();
            contents.has_repository |= may_create;
            assert!(contents.has_repository, "nobody has created the repository");
            Ok(Box::new(self.clone()) as Box<dyn Repository>)
        })
    }
}

/// The name of the snapshots of the running attempt.
fn current_snapshot(view: &MetaState) -> Option<String> {
    let schedule = view.backup_schedules.get("all")?;
    Some(snapshots::name(schedule.id, schedule.running?.number))
}

impl Repository for Mounts {
    fn id(&self) -> String {
        SHARED.into()
    }

    fn store(&self, group: Snapshots, on_progress: OnProgress) -> Pending<'_, u64> {
        Box::pin(async move {
            let (Daemon { env, host, .. }, before) = (&self.daemon, self.daemon.host.view());
            let gone = || ApiError::new(ErrorKind::NotFound, "the snapshot is gone", "");
            for (done, name) in (1..).zip(&group.volumes) {
                let volume = before.volume_named(name).ok_or_else(gone)?.id;
                env.sleep(TRANSFER).await;
                let view = host.view();
                let Some((.., snapshot)) = view.snapshots_of(volume).find(|(.., it)| it.name.as_str() == group.name)
                else {
                    assert_ne!(
                        current_snapshot(&view).as_ref(),
                        Some(&group.name),
                        "a running backup lost its snapshot"
                    );
                    return Err(gone());
                };
                let (label, made_at) = (Some(group.label.clone()), snapshot.created_millis);
                let backups = &mut self.shared.0.lock().backups;
                if !backups.iter().any(|backup| (backup.volume, &backup.label) == (volume, &label)) {
                    let (id, cluster) = (BackupId(env.random_u128()), view.cluster);
                    backups.push(Backup { id, cluster, volume, label, made_at, ..Backup::default() });
                }
                on_progress(Progress { done, total: group.volumes.len() as u64 });
            }
            Ok(0)
        })
    }

    fn add_guest(&self, label: String, guest: Guest, consistency: Consistency) -> Pending<'_, BackupId> {
        Box::pin(async move {
            let attempt =
                label.rsplit('#').next().and_then(|number| number.parse().ok()).expect("a label of a schedule");
            if let Some(id) = self.daemon.host.view().backup_schedules.get("all").map(|schedule| schedule.id) {
                let snapshot = snapshots::name(id, attempt);
                self.libvirt.domains.check_backup(&self.daemon, &snapshot, &guest, consistency).await;
            }
            Ok(BackupId(self.daemon.env.random_u128()))
        })
    }

    fn faults(&self, points: Vec<Point>) -> Pending<'_, Vec<Option<String>>> {
        Box::pin(async move { Ok(vec![None; points.len()]) })
    }

    fn damage(&self, _: String) -> Pending<'_, Option<String>> {
        Box::pin(async { Ok(None) })
    }

    fn verify(&self, _: String, first: VolumeId, _: VerifyDepth, _: OnProgress) -> Pending<'_, Option<Verified>> {
        Box::pin(async move {
            self.daemon.env.sleep(TRANSFER).await;
            let volumes = Vec::from_iter(self.shared.0.lock().backups.iter().map(|backup| backup.volume));
            Ok(volumes
                .into_iter()
                .filter(|volume| *volume >= first)
                .min()
                .map(|volume| Verified { volume, backups: 1 }))
        })
    }

    fn count_damaged(&self, _: String) -> Pending<'_, u64> {
        Box::pin(async { Ok(0) })
    }

    fn prune(&self, retention: Retention) -> Pending<'_, bool> {
        Box::pin(async move {
            let backups = self.shared.0.lock().backups.clone();
            let outdated = retention.outdated(&List { backups, ..List::default() }, &[]);
            // Another attempt may start meanwhile.
            self.daemon.env.sleep(LOOK_EVERY).await;
            let backups = &mut self.shared.0.lock().backups;
            for backup in backups.extract_if(.., |backup| outdated.contains(&backup.id)).collect::<Vec<_>>() {
                assert!(backups.iter().any(|other| other.volume == backup.volume), "the last backup was deleted");
            }
            Ok(true)
        })
    }
}

async fn until<F: Future<Output = bool>>(fleet: &Fleet, otherwise: &str, holds: impl Fn() -> F) {
    let waiting = async {
        while !holds().await {
            fleet.env.sleep(LOOK_EVERY).await;
        }
    };
    if fleet.env.timeout(WITHIN, waiting).await.is_none() {
        fleet.executor.fail(format!("{otherwise}: {:?}", fleet.view().backup_schedules));
    }
}

/// The schedule as the daemons that are not cut off know it.
fn newest(fleet: &Fleet) -> BackupSchedule {
    let daemons = fleet.machines().into_iter().filter_map(|machine| machine.daemon());
    let known = daemons.map(|daemon| daemon.host.view().backup_schedules["all"].clone());
    known.max_by_key(|schedule| (schedule.attempts, schedule.running.is_none())).expect("a daemon runs")
}

async fn next_success(fleet: &Fleet, otherwise: &str) {
    let started = newest(fleet).attempts;
    let succeeded = || newest(fleet).success.map_or(0, |success| success.attempt.number);
    until(fleet, otherwise, || std::future::ready(succeeded() > started)).await;
}

async fn is_late_and_failed(fleet: &Fleet) -> bool {
    let leader = fleet.machines().iter().filter_map(|machine| machine.daemon()).find(|it| it.host.member().leads());
    let Some(leader) = leader else { return false };
    let problems = cluster_status(&*leader.host, &[]).await.problems;
    [HealthCode::BACKUP_LATE, HealthCode::BACKUP_FAILED]
        .iter()
        .all(|code| problems.iter().any(|problem| problem.code == *code))
}

/// Sets a schedule for all volumes.
pub(super) async fn schedule(fleet: &Fleet) {
    let daemon = fleet.any().expect("a daemon runs");
    let volumes = Some(fleet.seats().iter().map(|seat| seat.volume.name.clone()).collect());
    let request = SetBackupSchedule { volumes, every_seconds: Some(60), keep: Some(KEEP), ..Default::default() };
    let request = SetBackupSchedule { verify_every_seconds: Some(60), allow_plain: Some(true), ..request };
    for place in ["/local", SHARED] {
        let request = SetBackupSchedule { place: Some(place.into()), ..request.clone() };
        let set: Result<BackupScheduleSet, _> = daemon.call("POST /v1/backup-schedules/all", &request).await;
        assert_eq!(set.is_ok(), place == SHARED, "{place}: {set:?}");
    }
}

/// After the faults: backups survive a partition of their host, a hung repository is reported, and nothing is left behind.
pub(super) async fn check(fleet: &Fleet) {
    let share = fleet.share.as_ref().expect("the daemons run schedules");
    // The rest takes minutes, in which guests would only cost CPU time.
    for seat in fleet.seats() {
        seat.pause().await;
    }
    let most_snapshots = || {
        let view = fleet.view();
        let of_backups =
            |volume| view.snapshots_of(volume).filter(|(.., it)| it.name.as_str().starts_with("backup-")).count();
        view.volumes.keys().copied().map(of_backups).max().unwrap_or(0)
    };
    until(fleet, "no backup starts after the faults", || std::future::ready(newest(fleet).running.is_some())).await;
    let node = newest(fleet).running.and_then(|attempt| Some(fleet.view().node(attempt.node)?.name.to_string()));
    let machine = fleet.machines().into_iter().find(|machine| Some(machine.name()) == node);
    fleet.cables.cut(&machine.expect("a host runs the backup").address());
    next_success(fleet, "no other host takes the backup over").await;
    fleet.cables.repair();
    share.0.lock().hangs = true;
    until(fleet, "a hung repository is not reported", || is_late_and_failed(fleet)).await;
    assert_eq!(most_snapshots(), 1, "snapshots besides the base are left");
    // A leader that has just started may have known too few clocks to outvote the wrong one.
    let jumps = fleet.any().expect("a daemon runs").host.member().time().jumps.map_or(0, |jumps| jumps.count());
    assert!(
        share.0.lock().backups.len() <= (KEEP + 2 * jumps) as usize * fleet.seats().len(),
        "the retention was not applied"
    );
    share.0.lock().hangs = false;
    next_success(fleet, "backups do not resume with the repository").await;
    let verification = || Verification::of(&fleet.view(), newest(fleet).id).expect("the schedule is verified");
    let started = verification().attempts;
    let verdict = || verification().result.filter(|result| result.attempt > started);
    until(fleet, "the verification does not resume", || std::future::ready(verdict().is_some())).await;
    assert_eq!(verdict().map(|it| it.backups), Some(fleet.seats().len() as u64), "a pass checks each volume once");
    let removed = fleet.any().expect("a daemon runs").call("DELETE /v1/backup-schedules/all", &Done {}).await;
    let Done {} = removed.expect("the schedule is removed");
    until(fleet, "snapshots of a removed schedule are left", || std::future::ready(most_snapshots() == 0)).await;
}
