//! Snapshots where volumes are served (RFC 0016): the owner makes pins and lets them go, and every node reads what is pinned.

use crate::error::ClusterError;
use crate::host::Host;
use crate::membership::{Pin, Pinned};
use crate::serving::schedule::{due_in, outdated};
use crate::serving::shares::Share;
use crate::serving::volumes::{Attached, VolumeManager};
use crate::snapshots::name_of_time;
use lsm_block::{Piece, VolumeError};
use raft_meta::{Command, Consensus, MetaError, MetaState, Name, PinId, Schedule, Snapshot, SnapshotCommand};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::OnceCell;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, Env, Moment};
use xsan_gateway::{ChangedExtent, Export, ExportError, ExportInfo, OpenError, ReadPiece, StatusExtent, Transport};
use xsan_types::{BLOCK_BYTES, CheckpointRef, ErrorKind, VolumeId};

/// A pin that was just made waits for its name for so long.
const NAMED_WITHIN: Duration = Duration::from_secs(60);
/// After a scheduled snapshot that came to nothing.
const TRIED_AGAIN_AFTER: Duration = Duration::from_secs(30);
/// How long the owner of a volume may take to write the checkpoint that is pinned.
const PIN_FOR: Duration = Duration::from_secs(120);

/// How long it may take to say what snapshots hold.
const HELD_FOR: Duration = Duration::from_secs(10);

/// What a process does about the snapshots of a volume that it serves.
#[derive(Default)]
pub(crate) struct SnapshotCare {
    /// Pins are being made.
    pinning: AtomicUsize,
    /// Pins that are left alone until then: they have no name yet, or are being dropped.
    spared: Mutex<BTreeMap<u64, Moment>>,
    /// The schedule's next one is being made.
    is_on_schedule: AtomicBool,
    flattens: AtomicBool,
    is_watched: AtomicBool,
}

impl Attached {
    /// Makes a snapshot that has no name yet.
    ///
    /// # Errors
    /// The volume's.
    pub async fn pin(self: &Arc<Self>, env: &Env) -> Result<CheckpointRef, ClusterError> {
        let pinning = Pinning::begin(self);
        let pinned = self.volume.pin().await;
        pinning.end(env, pinned)
    }

    fn spare(&self, roots: &[u64], now: Moment) {
        let mut spared = self.snapshots.spared.lock().unwrap_or_else(PoisonError::into_inner);
        spared.extend(roots.iter().map(|&root| (root, now.after(NAMED_WITHIN))));
    }

    /// Pins that nobody needs and that are not left alone, and when the next one is looked at again.
    fn unneeded_pins(&self, view: &MetaState, now: Moment) -> (Vec<u64>, Option<Moment>) {
        let mut roots = view.unneeded_pins(self.id);
        let mut spared = self.snapshots.spared.lock().unwrap_or_else(PoisonError::into_inner);
        // With its name it is not waited for any more: when it is deleted it goes at once.
        spared.retain(|root, until| *until > now && !view.snapshots_of(self.id).any(|(named, ..)| named == *root));
        if roots.is_empty() || self.snapshots.pinning.load(Ordering::SeqCst) > 0 {
            return (Vec::new(), None);
        }
        roots.retain(|root| !spared.contains_key(root));
        (roots, spared.values().min().copied())
    }
}

/// A pin is being made: until it is known no pin of the volume is dropped.
pub(super) struct Pinning(Arc<Attached>);

impl Pinning {
    pub(super) fn begin(attached: &Arc<Attached>) -> Self {
        attached.snapshots.pinning.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(attached))
    }

    /// It is made, and will have its name soon.
    pub(super) fn end(
        self,
        env: &Env,
        pinned: Result<CheckpointRef, VolumeError>,
    ) -> Result<CheckpointRef, ClusterError> {
        let pin = pinned?;
        self.0.spare(&[pin.segment.number], env.now());
        Ok(pin)
    }
}

impl Drop for Pinning {
    fn drop(&mut self) {
        self.0.snapshots.pinning.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Does what the metadata says of snapshots and clones that are served here, until it is aborted.
pub async fn follow(env: Env, volumes: VolumeManager, meta: Arc<dyn Consensus>) {
    let (mut applied, mut arrivals) = (meta.subscribe(), volumes.arrivals());
    loop {
        applied.borrow_and_update();
        arrivals.borrow_and_update();
        let (view, now) = (meta.view(), env.now());
        let mut next: Option<Moment> = None;
        for attached in volumes.statuses().keys().filter_map(|&id| volumes.serving(id)) {
            attached.volume.keep_warm(!view.readers_of(attached.id).is_empty());
            let (roots, again) = attached.unneeded_pins(&view, now);
            next = next.into_iter().chain(again).min();
            if !roots.is_empty() {
                attached.spare(&roots, now);
                drop_pins(&env, &attached, roots);
            }
            if let Some(schedule) = view.schedules.get(&attached.id).filter(|_| !attached.is_in_care()) {
                let due = keep_schedule(&env, &volumes, &attached, *schedule, &meta);
                next = next.into_iter().chain([now.after(due)]).min();
            }
            if view.is_clone(attached.id) {
                look_after_clone(&env, &attached, &view, &meta);
            }
        }
        let changes = async {
            tokio::select! {
                biased;
                changed = applied.changed() => changed,
                changed = arrivals.changed() => changed,
            }
        };
        let changed = match next {
            Some(next) => env.timeout(next.since(now).max(Duration::from_secs(1)), changes).await,
            None => Some(changes.await),
        };
        if changed.is_some_and(|changed| changed.is_err()) {
            return;
        }
    }
}

fn drop_pins(env: &Env, attached: &Arc<Attached>, roots: Vec<u64>) {
    let attached = Arc::clone(attached);
    drop(env.spawn("unpin", async move {
        match attached.volume.unpin(roots).await {
            Ok(()) => tracing::debug!(volume = attached.name(), "released the data of deleted snapshots"),
            // Looked at again later, or by the next owner.
            Err(error) => tracing::info!(volume = attached.name(), %error, "cannot release the data of deleted snapshots yet; will retry"),
        }
    }));
}

/// Makes the schedule's next snapshot if it is due; answers when to look again.
fn keep_schedule(
    env: &Env,
    volumes: &VolumeManager,
    attached: &Arc<Attached>,
    schedule: Schedule,
    meta: &Arc<dyn Consensus>,
) -> Duration {
    let now_millis = env.wall_millis();
    let known: Vec<_> = volumes.view().snapshots_of(attached.id).map(|(_, _, snapshot)| snapshot.clone()).collect();
    let due = due_in(&schedule, &known, now_millis);
    if due > 0 {
        return Duration::from_millis(due);
    }
    if !attached.snapshots.is_on_schedule.swap(true, Ordering::Relaxed) {
        let (env, volumes, attached, meta) = (env.clone(), volumes.clone(), Arc::clone(attached), Arc::clone(meta));
        drop(env.clone().spawn("created a scheduled snapshot", async move {
            if let Err(error) = snapshot_on_schedule(&env, &volumes, &attached, schedule, &*meta).await {
                tracing::warn!(volume = attached.name(), %error, "cannot create a scheduled snapshot; will retry");
                env.sleep(TRIED_AGAIN_AFTER).await;
            }
            attached.snapshots.is_on_schedule.store(false, Ordering::Relaxed);
        }));
    }
    TRIED_AGAIN_AFTER
}

async fn snapshot_on_schedule(
    env: &Env,
    volumes: &VolumeManager,
    attached: &Arc<Attached>,
    schedule: Schedule,
    meta: &dyn Consensus,
) -> Result<(), ClusterError> {
    let (volume, pin) = (attached.id, attached.pin(env).await?);
    // What it holds is no newer.
    let now_millis = env.wall_millis();
    let name = name_of_time(now_millis).parse()?;
    let snapshot = Snapshot { name, created_millis: now_millis, locked_until_millis: 0, is_scheduled: true };
    let pins = vec![PinId { volume, root: pin.segment.number }];
    meta.propose(Command::Snapshot(SnapshotCommand::Name { pins, snapshot })).await?;
    let known: Vec<_> = meta.view().snapshots_of(volume).map(|(_, _, snapshot)| snapshot.clone()).collect();
    let unneeded = match repeated(volumes, volume, &known).await? {
        Some(name) => vec![name],
        None => outdated(&schedule, &known, now_millis),
    };
    for name in unneeded {
        meta.propose(Command::Snapshot(SnapshotCommand::Delete { volume, name, now_millis })).await?;
    }
    Ok(())
}

/// The last but one scheduled snapshot, if it is equal to those on both sides. Equal ones would push out the old ones
/// that differ, and a guest that is off would lose its history.
async fn repeated(volumes: &VolumeManager, id: VolumeId, known: &[Snapshot]) -> Result<Option<Name>, ClusterError> {
    let mut scheduled: Vec<&Snapshot> = known.iter().filter(|one| one.is_scheduled).collect();
    scheduled.sort_by_key(|one| std::cmp::Reverse(one.created_millis));
    let [newest, middle, before, ..] = scheduled[..] else { return Ok(None) };
    let is_free = middle.locked_until_millis == 0;
    let is_repeated = is_free
        && volumes.are_equal(id, &newest.name, &middle.name).await?
        && volumes.are_equal(id, &middle.name, &before.name).await?;
    Ok(is_repeated.then(|| middle.name.clone()))
}

/// Says when a clone reads nothing of others any more, and has it copied if somebody wants that.
fn look_after_clone(env: &Env, attached: &Arc<Attached>, view: &MetaState, meta: &Arc<dyn Consensus>) {
    if view.flattening.contains(&attached.id) && !attached.snapshots.flattens.swap(true, Ordering::Relaxed) {
        // It begins with the call.
        drop(attached.volume.flatten());
    }
    if !attached.snapshots.is_watched.swap(true, Ordering::Relaxed) {
        let (volume, flat, meta) = (attached.id, attached.volume.flattened(), Arc::clone(meta));
        drop(env.spawn("clone", async move {
            if flat.await {
                // Else the next owner says it.
                let _ = meta.propose(Command::Snapshot(SnapshotCommand::Flattened { volume })).await;
            }
        }));
    }
}

impl Host {
    /// Makes a snapshot without a name, wherever the volume is served.
    ///
    /// # Errors
    /// No such volume; its owner refused or does not answer.
    pub async fn pin(&self, name: &str) -> Result<PinId, ClusterError> {
        let view = self.newest_view().await?;
        let volume = view.volume_named(name).ok_or_else(|| ClusterError::NoVolume(name.to_owned()))?.id;
        let Some(owner) = self.other_owner(&view, volume).filter(|_| self.volumes().serving(volume).is_none()) else {
            let pin = self.open_for_client(name).await?.pin(self.env()).await?;
            return Ok(PinId { volume, root: pin.segment.number });
        };
        match self.ask_pin(owner, &Pin { volume }, PIN_FOR).await {
            Some(Pinned::Root(root)) => Ok(PinId { volume, root }),
            Some(Pinned::Failed { message }) => Err(ClusterError::Invalid(message)),
            None => Err(self.no_answer(owner)),
        }
    }

    /// Bytes that go with a snapshot alone. Whoever serves the volume knows.
    pub(crate) async fn held_of(&self, name: &str) -> Result<BTreeMap<u64, u64>, ClusterError> {
        let view = self.newest_view().await?;
        let volume = view.volume_named(name).ok_or_else(|| ClusterError::NoVolume(name.to_owned()))?.id;
        match self.other_owner(&view, volume).filter(|_| self.volumes().serving(volume).is_none()) {
            Some(owner) => self.ask_held(owner, &Pin { volume }, HELD_FOR).await.ok_or_else(|| self.no_answer(owner)),
            None => Ok(self.volumes().attach(volume).await?.volume.index().held().alone),
        }
    }

    /// Moves a volume without clients here, and gives it the content of a pinned checkpoint.
    ///
    /// # Errors
    /// As [`Host::attach`], and [`VolumeManager::roll_back`].
    pub async fn roll_back(
        &self,
        name: &str,
        to: CheckpointRef,
        size: u64,
        kept: CheckpointRef,
    ) -> Result<(), ClusterError> {
        let attached = self.attach(name).await?;
        self.volumes().roll_back(attached.id, to, size, kept).await?;
        self.give_volume_up(attached.id).await;
        Ok(())
    }

    /// The same of a volume that this node serves.
    pub async fn pin_here(&self, volume: xsan_types::VolumeId) -> Pinned {
        let Some(attached) = self.serving_for_others(volume).await else {
            return Pinned::Failed { message: "the volume has just moved to another node; try again".into() };
        };
        match attached.pin(self.env()).await {
            Ok(pin) => Pinned::Root(pin.segment.number),
            Err(error) => Pinned::Failed { message: error.to_string() },
        }
    }
}

/// Volume and snapshot of an export that is called `VOLUME@SNAPSHOT`.
#[must_use]
pub fn parts_of(name: &str) -> Option<(&str, &str)> {
    name.split_once('@')
}

/// What a client may know of a snapshot before it opens it.
#[must_use]
pub fn snapshot_info(view: &MetaState, name: &str, transport: Transport) -> Option<ExportInfo> {
    let (volume, snapshot) = parts_of(name)?;
    let volume = view.volume_named(volume)?.id;
    let (_, record) = view.snapshot_named(volume, snapshot)?;
    let names = view.snapshots_of(volume).map(|(_, _, known)| known.name.to_string());
    let others = names.filter(|name| name != snapshot).collect();
    Some(ExportInfo { read_only: true, others, ..super::export::info(name, record.size, transport) })
}

impl VolumeManager {
    /// A session on a snapshot. Nobody is asked for it but the devices that have its data.
    ///
    /// # Errors
    /// There is none of that name; it cannot be read.
    pub async fn open_snapshot(&self, name: &str, transport: Transport) -> Result<Arc<dyn Export>, OpenError> {
        let view = self.view();
        let info = snapshot_info(&view, name, transport).ok_or(OpenError::NotFound)?;
        let (volume, snapshot) = parts_of(name).ok_or(OpenError::NotFound)?;
        let volume = view.volume_named(volume).ok_or(OpenError::NotFound)?.id;
        let (pin, _) = view.snapshot_named(volume, snapshot).ok_or(OpenError::NotFound)?;
        let key = format!("{volume}@{}", pin.segment.number);
        let snapshot = self.read_snapshot(volume, snapshot).await.map_err(|error| {
            tracing::warn!(snapshot = name, %error, "cannot open a snapshot");
            OpenError::Unavailable(error.to_string())
        })?;
        let (volumes, other, share) = (self.clone(), Arc::default(), self.shares().share());
        Ok(Arc::new(SnapshotExport { key, info, snapshot, volumes, volume, other, share }))
    }

    /// Whether two snapshots of a volume hold the same.
    async fn are_equal(&self, volume: VolumeId, one: &Name, other: &Name) -> Result<bool, ClusterError> {
        let one = self.read_snapshot(volume, one.as_str()).await?;
        let other = self.read_snapshot(volume, other.as_str()).await?;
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

    pub(crate) async fn read_snapshot(
        &self,
        volume: VolumeId,
        name: &str,
    ) -> Result<Arc<lsm_block::Snapshot>, ClusterError> {
        let view = self.view();
        let record = view.volume(volume).ok_or_else(|| ClusterError::NoVolume(volume.to_string()))?;
        let (pin, pinned) = view.snapshot_named(volume, name).ok_or(MetaError::NoSnapshot)?;
        Ok(lsm_block::Snapshot::open(self.config(record, self.store(record)?), pin, pinned.size).await?)
    }
}

/// One client's session on a snapshot.
struct SnapshotExport {
    key: String,
    info: ExportInfo,
    snapshot: Arc<lsm_block::Snapshot>,
    volumes: VolumeManager,
    volume: VolumeId,
    /// The one that it is compared with, and its number.
    other: Arc<OnceCell<(usize, Arc<lsm_block::Snapshot>)>>,
    share: Arc<Share>,
}

type Outcome<T> = BoxFuture<'static, Result<T, ExportError>>;

fn read_only<T: Send + 'static>() -> Outcome<T> {
    Box::pin(std::future::ready(Err(ExportError::ReadOnly)))
}

fn error_of(error: &VolumeError) -> ExportError {
    tracing::warn!(%error, "cannot read a snapshot");
    if error.kind() == ErrorKind::Invalid { ExportError::Invalid } else { ExportError::Io }
}

impl Export for SnapshotExport {
    fn key(&self) -> String {
        self.key.clone()
    }

    fn info(&self) -> ExportInfo {
        self.info.clone()
    }

    fn turn(&self, bytes: u64) -> Option<BoxFuture<'static, ()>> {
        self.share.turn(bytes)
    }

    fn read(&self, offset: u64, length: u32) -> Outcome<Vec<ReadPiece>> {
        let (pieces, under_way) = (self.snapshot.read(offset, u64::from(length)), self.share.begin(length.into()));
        Box::pin(async move {
            let _under_way = under_way;
            let pieces = pieces.await.map_err(|error| error_of(&error))?;
            let piece = |piece| match piece {
                Piece::Data(data) => ReadPiece::Data(data),
                Piece::Hole(bytes) => ReadPiece::Hole(bytes),
            };
            Ok(pieces.into_iter().map(piece).collect())
        })
    }

    fn write(&self, _: u64, _: Buf, _: bool) -> Outcome<()> {
        read_only()
    }

    fn flush(&self) -> Outcome<()> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn trim(&self, _: u64, _: u64, _: bool) -> Outcome<()> {
        read_only()
    }

    fn zero(&self, _: u64, _: u64, _: bool, _: bool) -> Outcome<()> {
        read_only()
    }

    fn changes(&self, other: usize, offset: u64, length: u64, extents_max: usize) -> Outcome<Vec<ChangedExtent>> {
        let (snapshot, opened) = (Arc::clone(&self.snapshot), Arc::clone(&self.other));
        let (volumes, volume, name) = (self.volumes.clone(), self.volume, self.info.others.get(other).cloned());
        Box::pin(async move {
            let open = || async {
                let name = name.ok_or(ExportError::Invalid)?;
                let found = volumes.read_snapshot(volume, &name).await.map_err(|error| {
                    tracing::warn!(snapshot = name, %error, "cannot open the base snapshot for a comparison");
                    ExportError::Io
                })?;
                Ok::<_, ExportError>((other, found))
            };
            // A connection has chosen one, once.
            let (number, before) = opened.get_or_try_init(open).await?;
            if *number != other {
                return Err(ExportError::Invalid);
            }
            let skip = offset % BLOCK_BYTES;
            let runs = snapshot.changes(before, offset, length, extents_max).await.map_err(|error| error_of(&error))?;
            let runs = runs.into_iter().map(|run| (run.blocks, run.is_changed));
            let extent = |(length, changed)| ChangedExtent { length, changed };
            Ok(super::export::cut(runs, skip, length).into_iter().map(extent).collect())
        })
    }

    fn status(&self, offset: u64, length: u64, extents_max: usize) -> Outcome<Vec<StatusExtent>> {
        let runs = self.snapshot.allocation(offset, length, extents_max);
        Box::pin(async move {
            let runs = runs.await.map_err(|error| error_of(&error))?;
            Ok(super::export::extents(runs, offset % BLOCK_BYTES, length))
        })
    }
}
