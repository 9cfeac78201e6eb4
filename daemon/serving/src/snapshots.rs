//! The owner's background work for snapshots (docs/design/index.md#snapshots): schedules, releasing the pins of deleted snapshots, and
//! flattening clones.

use crate::volumes::{Attached, VolumeCursor, VolumeManager};
use raft_meta::{Command, Consensus, MetaError, MetaState, Name, PinId, Snapshot, SnapshotCommand};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_api::text::name_of_time;
use xsan_cluster::clock::ClusterTime;
use xsan_cluster::mapped::snapshot_device;
use xsan_cluster::schedule::{Rule, due_in, outdated, rule_of_volume};
use xsan_cluster::zone::Zone;
use xsan_cluster::{ClusterError, Member, refused};
use xsan_env::{Env, Moment};
use xsan_types::{BLOCK_BYTES, ErrorKind, VolumeId};

/// The pause after a scheduled snapshot has failed.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// How often a snapshot is attempted whose pins are released before they have their name.
const ATTEMPTS: u32 = 16;

/// Repeats an `attempt` to pin volumes and name the pins. Only the owner that has created a pin waits for its name, so the pin
/// may be gone if the volume has moved in between. A group may also get the same pin as another request.
///
/// # Errors
/// Those of `attempt`.
pub async fn until_named<T, F: Future<Output = Result<T, ClusterError>>>(
    attempt: impl Fn() -> F,
) -> Result<T, ClusterError> {
    for _ in 0..ATTEMPTS {
        match attempt().await {
            Err(ClusterError::Meta(MetaError::NoSnapshot)) => {}
            outcome => return outcome,
        }
    }
    let message = "the volume kept moving between nodes, or other snapshots kept interfering; no snapshot was created";
    Err(refused(ErrorKind::Unavailable, message, "try again"))
}

/// When volumes must be checked again, although the metadata has not changed them.
#[derive(Default)]
struct Timers {
    by_volume: BTreeMap<VolumeId, Moment>,
    by_time: BTreeSet<(Moment, VolumeId)>,
}

impl Timers {
    fn set(&mut self, volume: VolumeId, at: Option<Moment>) {
        if let Some(before) = self.by_volume.remove(&volume) {
            self.by_time.remove(&(before, volume));
        }
        self.by_volume.extend(at.map(|at| (volume, at)));
        self.by_time.extend(at.map(|at| (at, volume)));
    }

    fn next(&self) -> Option<Moment> {
        self.by_time.first().map(|(at, _)| *at)
    }

    fn take_due(&mut self, now: Moment) -> BTreeSet<VolumeId> {
        let due: BTreeSet<VolumeId> = self.by_time.iter().take_while(|(at, _)| *at <= now).map(|(_, id)| *id).collect();
        due.iter().for_each(|volume| self.set(*volume, None));
        due
    }
}

/// Performs that work for the attached volumes, until it is aborted. Schedules follow the time of the `cluster`, or without one
/// the clock of this process.
pub async fn follow(volumes: VolumeManager, cluster: Option<Member>) {
    let (env, meta) = (volumes.env(), volumes.meta());
    let (mut applied, mut arrivals) = (meta.subscribe(), volumes.arrivals());
    let (mut cursor, mut timers) = (VolumeCursor::default(), Timers::default());
    loop {
        applied.borrow_and_update();
        arrivals.borrow_and_update();
        let (view, now) = (meta.view(), env.now());
        let mut ids = timers.take_due(now);
        ids.extend(volumes.changed(&mut cursor, &view).iter().map(|attached| attached.id));
        for attached in ids.into_iter().filter_map(|id| volumes.serving(id)) {
            attached.volume.keep_warm(!view.readers_of(attached.id).is_empty());
            let (roots, mut next) = attached.pins.take_unneeded(&view, attached.id, now);
            if !roots.is_empty() {
                release_pins(env, &attached, roots);
            }
            let is_skipped =
                attached.is_for_repair() || view.incomplete(attached.id).is_some() || view.is_replica(attached.id);
            let is_skipped = is_skipped || xsan_cluster::sources::job_of(&view, attached.id).is_some();
            if let Some(schedule) = rule_of_volume(&view, attached.id).filter(|_| !is_skipped) {
                let due = run_schedule(&volumes, &cluster, &attached, schedule);
                next = next.into_iter().chain([now.after(due)]).min();
            }
            if view.is_clone(attached.id) {
                follow_clone(env, &attached, &view, meta);
            }
            timers.set(attached.id, next);
        }
        let changes = async {
            tokio::select! {
                biased;
                changed = applied.changed() => changed,
                changed = arrivals.changed() => changed,
            }
        };
        let changed = match timers.next() {
            Some(next) => env.timeout(next.since(now).max(Duration::from_secs(1)), changes).await,
            None => Some(changes.await),
        };
        if changed.is_some_and(|changed| changed.is_err()) {
            return;
        }
    }
}

fn release_pins(env: &Env, attached: &Arc<Attached>, roots: Vec<u64>) {
    let attached = Arc::clone(attached);
    drop(env.spawn("unpin", async move {
        match attached.volume.unpin(roots).await {
            Ok(()) => tracing::debug!(volume = attached.name(), "released the data of deleted snapshots"),
            // This process or the next owner retries.
            Err(error) => tracing::info!(volume = attached.name(), %error, "cannot release the data of deleted snapshots yet; will retry"),
        }
    }));
}

/// Starts the next scheduled snapshot if it is due. Returns when to check again.
fn run_schedule(
    volumes: &VolumeManager,
    cluster: &Option<Member>,
    attached: &Arc<Attached>,
    schedule: Rule,
) -> Duration {
    let now_millis = cluster.as_ref().map_or_else(|| volumes.env().wall_millis(), |member| member.time().millis);
    let due = due_in(&schedule, &snapshots_of(&volumes.view(), attached.id), now_millis);
    if due > 0 {
        return Duration::from_millis(due);
    }
    if !attached.snapshot_tasks.is_creating.swap(true, Ordering::Relaxed) {
        let (env, volumes, cluster, attached) = (volumes.env(), volumes.clone(), cluster.clone(), Arc::clone(attached));
        drop(env.spawn("scheduled snapshot", async move {
            if let Err(error) = snapshot_on_schedule(&volumes, &cluster, &attached, schedule).await {
                tracing::warn!(volume = attached.name(), %error, "cannot create a scheduled snapshot; will retry");
                volumes.env().sleep(RETRY_AFTER).await;
            }
            attached.snapshot_tasks.is_creating.store(false, Ordering::Relaxed);
        }));
    }
    // The last change of the metadata may precede the end of that task.
    Duration::from_secs(schedule.every_seconds.into()).min(RETRY_AFTER)
}

fn snapshots_of(view: &MetaState, volume: VolumeId) -> Vec<Snapshot> {
    view.snapshots_of(volume).map(|(_, _, snapshot)| snapshot.clone()).collect()
}

async fn snapshot_on_schedule(
    volumes: &VolumeManager,
    cluster: &Option<Member>,
    attached: &Attached,
    schedule: Rule,
) -> Result<(), ClusterError> {
    let (volume, meta) = (attached.id, volumes.meta());
    let recorded_time = || async {
        match cluster {
            Some(member) => member.recorded_time().await,
            None => Ok(ClusterTime::of_clock(volumes.env().wall_millis())),
        }
    };
    let is_due = |time: &ClusterTime| due_in(&schedule, &snapshots_of(&meta.view(), volume), time.millis) == 0;
    // The clocks that this host knows may disagree with the leader's time.
    if !is_due(&recorded_time().await?) {
        return Ok(());
    }
    let pin = attached.pin(volumes.env()).await?;
    // Taken after the pin, so that the content is no newer than the name says.
    let time = recorded_time().await?;
    if !is_due(&time) {
        // A pin without a name is released.
        return Ok(());
    }
    let (created_millis, now_millis) = (time.millis, time.confirmed_millis);
    let name = name_of_time(created_millis).parse()?;
    let snapshot = Snapshot { name, created_millis, locked_until_millis: 0, is_scheduled: true };
    let pins = vec![PinId { volume, root: pin.segment.number }];
    meta.propose(Command::Snapshot(SnapshotCommand::Name { pins, snapshot })).await?;
    let view = meta.view();
    // The retention may have been extended meanwhile.
    let Some(schedule) = rule_of_volume(&view, volume) else { return Ok(()) };
    let known = snapshots_of(&view, volume);
    let is_unmapped = |name: &Name| snapshot_device(&meta.view(), volume, Some(name.as_str())).is_none();
    let unneeded = match repeated(volumes, volume, &known).await?.filter(is_unmapped) {
        Some(name) => vec![name],
        None => outdated(&Zone::of_snapshots(&view, volume), &schedule, &known, &time),
    };
    for name in unneeded.into_iter().filter(is_unmapped) {
        meta.propose(Command::Snapshot(SnapshotCommand::DeleteUnmapped { volume, name, now_millis })).await?;
    }
    Ok(())
}

/// The second newest scheduled snapshot, if it equals both of its neighbours. Identical snapshots would displace older ones that
/// differ, and a guest that is shut down would lose its history.
async fn repeated(volumes: &VolumeManager, id: VolumeId, known: &[Snapshot]) -> Result<Option<Name>, ClusterError> {
    let scheduled: Vec<&Snapshot> = known.iter().rev().filter(|one| one.is_scheduled).collect();
    let [newest, middle, before, ..] = scheduled[..] else { return Ok(None) };
    let is_free = middle.locked_until_millis == 0;
    let is_repeated = is_free
        && are_equal(volumes, id, &newest.name, &middle.name).await?
        && are_equal(volumes, id, &middle.name, &before.name).await?;
    Ok(is_repeated.then(|| middle.name.clone()))
}

/// Flattens a clone if that was requested, and records when it no longer depends on its parent.
fn follow_clone(env: &Env, attached: &Arc<Attached>, view: &MetaState, meta: &Arc<dyn Consensus>) {
    let is_wanted = view.flattening.contains(&attached.id);
    if attached.snapshot_tasks.is_flattening.swap(is_wanted, Ordering::Relaxed) != is_wanted {
        // The call itself submits the request.
        drop(if is_wanted { attached.volume.flatten() } else { attached.volume.stop_flattening() });
    }
    if !attached.snapshot_tasks.is_watched.swap(true, Ordering::Relaxed) {
        let (volume, flat, meta) = (attached.id, attached.volume.flattened(), Arc::clone(meta));
        drop(env.spawn("clone", async move {
            if flat.await {
                // If this fails, the next owner records it.
                let _ = meta.propose(Command::Snapshot(SnapshotCommand::Flattened { volume })).await;
            }
        }));
    }
}

/// Whether two snapshots of a volume hold the same.
async fn are_equal(volumes: &VolumeManager, volume: VolumeId, one: &Name, other: &Name) -> Result<bool, ClusterError> {
    let one = volumes.read_snapshot(volume, one.as_str()).await?;
    let other = volumes.read_snapshot(volume, other.as_str()).await?;
    let (size, mut at) = (one.size(), 0);
    while at < size {
        let runs = one.changes(&other, at, size - at, 2).await?;
        if runs.iter().any(|run| run.is_changed) {
            return Ok(false);
        }
        at += runs.iter().map(|run| run.blocks).sum::<u64>() * BLOCK_BYTES;
    }
    Ok(size == other.size())
}
