//! Scrubbing: reads every shard of this node's devices periodically, so that damage is repaired before the shard is needed. A
//! corrupt shard is reconstructed from the others, and written only if the result has the hash recorded when it was stored.
//!
//! A pass reads all devices in parallel, each at the rate that spreads it over days, and resumes after a restart
//! (docs/design/placement.md#scrub). Damage that a read or a rebuild has found is repaired at once, even while scrubbing is paused, and a
//! failed repair is retried (`retries`).

mod progress;
mod retries;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use lsm_block::store::StoreError;
use progress::{Devices, Progress};
use raft_meta::Job;
use retries::Retries;
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use xsan_api::{Damage, ScrubReport};
use xsan_cluster::PoolAccess;
use xsan_cluster::events::News;
use xsan_env::{Env, Moment, Mutex};
use xsan_node::{Node, Symptom};
use xsan_types::{DeviceId, ShardId, VolumeId};
use xsan_wire::node::{NodeApi, NodeError, Priority, ShardInfo};

/// The interval between passes, and the longest duration of one: every shard is read within twice this time.
const EVERY: Duration = Duration::from_secs(7 * 24 * 3600);
/// On each device: one is read while the other is hashed.
const SHARDS_IN_FLIGHT: usize = 2;
/// A device that is behind its rate by less than this reads without waiting.
const LATE_MAX: Duration = Duration::from_secs(10);
/// Names listed at a time.
const PAGE: u32 = 256;
/// How often a pause, the devices or a pending retry are checked.
const LOOK_AGAIN: Duration = Duration::from_secs(2);
/// The most entries in the report. Repaired damage is dropped first, then the oldest.
const DAMAGE_MAX: usize = 100;
/// How often the progress is saved.
const SAVE_EVERY: Duration = Duration::from_secs(60);
/// Name of the file in a node's directory.
const FILE: &str = "scrub.json";
/// A larger file is ignored, and its work is repeated.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The contents of [`FILE`].
#[derive(Serialize)]
struct Saved<'a> {
    #[serde(flatten)]
    report: &'a ScrubReport,
    #[serde(flatten)]
    progress: &'a Progress,
}

/// A device has stalled, cannot be read at all, or was closed.
struct Offline;

/// Scrubs the devices of one node.
pub struct Scrubber {
    env: Env,
    node: Arc<Node>,
    pools: Box<dyn PoolAccess>,
    emit: Box<dyn Fn(News) + Send + Sync>,
    file: Option<PathBuf>,
    every: Duration,
    report: Mutex<ScrubReport>,
    /// Of the running pass. It may be locked while `report` is, not the other way round.
    progress: Mutex<Progress>,
    is_hurried: AtomicBool,
    /// [`Self::hurry`] starts a pass with the first, and ends the devices' waits with the second.
    asked: Notify,
    hurried: Notify,
    /// All unrepaired shards; the report has only the newest.
    retries: Mutex<Retries>,
    /// Held while the file is written.
    saving: tokio::sync::Mutex<()>,
    /// Damage was noted.
    noted: Notify,
}

impl Scrubber {
    /// For `node`. `pools` reconstruct damaged shards, and `emit` receives events. It resumes from the progress saved in `dir`.
    pub fn new(
        env: &Env,
        node: &Arc<Node>,
        pools: &(impl PoolAccess + Clone),
        dir: Option<&Path>,
        emit: impl Fn(News) + Send + Sync + 'static,
    ) -> Self {
        let file = dir.map(|dir| dir.join(FILE));
        let text = file.as_ref().and_then(|file| xsan_env::input::read(file, FILE_BYTES_MAX).ok()).unwrap_or_default();
        let known: Option<ScrubReport> = serde_json::from_slice(&text).ok();
        let progress: Progress = serde_json::from_slice(&text).unwrap_or_default();
        let now = env.wall_millis();
        let mut report = known.unwrap_or_else(|| ScrubReport { began_millis: now, ..ScrubReport::default() });
        // If the clock was ahead then, the next pass might never be due.
        report.began_millis = report.began_millis.min(now);
        (report.rate, report.eta_seconds) = (None, None);
        let mut retries = Retries::default();
        let left = report.damage.iter().filter(|damage| damage.left.is_some());
        for shard in left.filter_map(|damage| Some((damage.device, damage.id?))) {
            retries.insert(env.now(), shard);
        }
        Self {
            env: env.clone(),
            node: Arc::clone(node),
            pools: Box::new(pools.clone()),
            emit: Box::new(emit),
            file,
            every: EVERY,
            report: Mutex::new(report),
            progress: Mutex::new(progress),
            is_hurried: AtomicBool::new(false),
            asked: Notify::new(),
            hurried: Notify::new(),
            retries: Mutex::new(retries),
            saving: tokio::sync::Mutex::new(()),
            noted: Notify::new(),
        }
    }

    /// Sets the interval between passes.
    #[must_use]
    pub fn every(self, every: Duration) -> Self {
        Self { every, ..self }
    }

    /// The progress, and the damage found.
    pub fn report(&self) -> ScrubReport {
        self.state().0
    }

    fn state(&self) -> (ScrubReport, Progress) {
        let locked = self.report.lock();
        let (mut report, progress) = (locked.clone(), self.progress.lock().clone());
        progress.summarize(self.env.now(), self.is_hurried.load(Ordering::Relaxed), &mut report);
        (report, progress)
    }

    /// Starts a pass, or continues the current one, as fast as the devices' schedulers allow.
    pub fn hurry(&self) {
        if !self.is_hurried.swap(true, Ordering::Relaxed) {
            self.progress.lock().measure_from(self.env.now());
        }
        self.hurried.notify_waiters();
        self.asked.notify_one();
    }

    /// Saves the progress.
    pub async fn save(&self) {
        let Some(file) = self.file.clone() else { return };
        let _saving = self.saving.lock().await;
        let (report, progress) = self.state();
        let text = serde_json::to_vec(&Saved { report: &report, progress: &progress }).unwrap_or_default();
        // Guests must not wait for this flush.
        if let Err(error) = self.env.blocking(move || crate::files::replace(&file, &text, 0o666)).await {
            tracing::warn!(%error, "cannot save the scrub progress; some shards will be scrubbed again after a restart");
        }
    }

    fn until_due(&self) -> Duration {
        let (mut report, now) = (self.report.lock(), self.env.wall_millis());
        // The clock may have been set back.
        report.began_millis = report.began_millis.min(now);
        let due = report.began_millis.saturating_add(u64::try_from(self.every.as_millis()).unwrap_or(u64::MAX));
        let left = if report.is_running { 0 } else { due.saturating_sub(now) };
        Duration::from_millis(left)
    }

    /// The time until the running pass should end.
    fn time_left(&self) -> Duration {
        let elapsed = self.env.wall_millis().saturating_sub(self.report.lock().began_millis);
        self.every.saturating_sub(Duration::from_millis(elapsed))
    }

    /// The open devices, and the others on which the node should have data.
    async fn devices(&self) -> Devices {
        let mut online = self.node.devices().await.unwrap_or_default();
        online.retain(|status| !self.node.is_unreadable(status.device));
        let view = self.pools.view();
        let own = view.devices.values().filter(|record| record.node == self.node.id() && view.is_placed(record.id));
        let mut devices: Devices = own.map(|record| (record.id, None)).collect();
        devices.extend(self.node.device_ids().into_iter().map(|device| (device, None)));
        devices.extend(online.iter().map(|status| (status.device, Some(status.used))));
        devices
    }

    async fn pass(&self) {
        let devices = self.devices().await;
        {
            let now = self.env.wall_millis();
            let mut report = self.report.lock();
            if !report.is_running {
                let (ended_millis, damage) = (report.ended_millis, std::mem::take(&mut report.damage));
                *report = ScrubReport { began_millis: now, ended_millis, damage, ..ScrubReport::default() };
                *self.progress.lock() = Progress::default();
            }
            report.is_running = true;
            self.progress.lock().update(self.env.now(), &devices);
        }
        // A restart must not drop a pass that somebody has asked for.
        self.save().await;
        let unfinished = self.read_devices().await;
        self.is_hurried.store(false, Ordering::Relaxed);
        let mut report = self.report.lock();
        std::mem::take(&mut *self.progress.lock()).summarize(self.env.now(), false, &mut report);
        (report.is_running, report.at, report.rate, report.eta_seconds) = (false, None, None, None);
        (report.unread, report.ended_millis) = (report.unread + unfinished, Some(self.env.wall_millis()));
        if report.unread == 0 {
            // What an earlier release has found, and this pass has not, was repaired by a read or is not needed any more.
            report.damage.retain(|damage| damage.left.is_none() || damage.id.is_some());
        }
        tracing::info!(bytes = report.done_bytes, unread = report.unread, "scrub of this node finished");
    }

    /// Reads all devices in parallel, each whenever it is online. Returns the number of those that it could not finish.
    async fn read_devices(&self) -> u64 {
        let (mut readers, mut reading) = (FuturesUnordered::new(), BTreeSet::new());
        let mut saved = self.env.now();
        loop {
            if self.env.now().since(saved) > SAVE_EVERY {
                self.save().await;
                saved = self.env.now();
            }
            let (devices, now) = (self.devices().await, self.env.now());
            let is_due = self.is_hurried.load(Ordering::Relaxed) || self.time_left().is_zero();
            {
                let mut progress = self.progress.lock();
                progress.update(now, &devices);
                if let Some(unfinished) = progress.outcome(now, is_due) {
                    return unfinished;
                }
                for (device, used) in devices {
                    // Its superblocks may only be damaged.
                    let may_respond = used.is_some() || self.node.is_unreadable(device);
                    if may_respond && !progress.of(device).is_done && reading.insert(device) {
                        readers.push(async move {
                            match self.read_device(device).await {
                                Ok(()) => self.progress.lock().of(device).finish(),
                                Err(Offline) => self.env.sleep(LOOK_AGAIN).await,
                            }
                            device
                        });
                    }
                }
            }
            tokio::select! {
                biased;
                Some(device) = readers.next() => { reading.remove(&device); }
                () = self.env.sleep(LOOK_AGAIN) => {}
            }
        }
    }

    /// Counts what could not be read, unless the device is offline: then it is read when the device returns.
    fn count_unread(&self, device: DeviceId, error: &NodeError) -> Result<(), Offline> {
        if *error == NodeError::Unavailable || !self.node.has_device(device) {
            return Err(Offline);
        }
        self.report.lock().unread += 1;
        Ok(())
    }

    /// Checks the device log, which is otherwise read only at the next start, when damage would lose the device.
    async fn read_log(&self, device: DeviceId) -> Result<(), Offline> {
        match self.node.repair_log(device).await {
            Ok(false) => {}
            Ok(true) => {
                let message = format!("a superblock or the log of device {device} was damaged and has been rewritten");
                tracing::warn!("{message}");
                (self.emit)(vec![("damage_found".into(), device.to_string(), message)]);
            }
            Err(error) => self.count_unread(device, &error)?,
        }
        Ok(())
    }

    /// Reads a device from where it stopped.
    async fn read_device(&self, device: DeviceId) -> Result<(), Offline> {
        let mut due = self.env.now();
        self.progress.lock().of(device).measure_from(due);
        let after = self.progress.lock().of(device).at;
        self.read_log(device).await?;
        let mut volumes: Vec<VolumeId> = self.pools.view().live_volumes().map(|volume| volume.id).collect();
        volumes.retain(|volume| after.is_none_or(|after| *volume >= after.segment.volume));
        for volume in volumes {
            let mut last = after.filter(|after| after.segment.volume == volume);
            loop {
                let mut page = match self.node.list_shards(device, volume, last, PAGE).await {
                    Ok(page) => page,
                    Err(error) => {
                        self.count_unread(device, &error)?;
                        break;
                    }
                };
                let Some(end) = page.last() else { break };
                last = Some(end.shard);
                page.retain(|info| !info.open);
                for shards in page.chunks(SHARDS_IN_FLIGHT) {
                    self.read_shards(device, shards).await?;
                    let bytes = shards.iter().map(|info| info.bytes).sum();
                    due = self.pace(device, due, bytes).await;
                }
            }
        }
        Ok(())
    }

    async fn read_shards(&self, device: DeviceId, shards: &[ShardInfo]) -> Result<(), Offline> {
        while self.pools.view().is_paused(Job::Scrub) {
            self.env.sleep(LOOK_AGAIN).await;
            self.progress.lock().of(device).measure_from(self.env.now());
        }
        let reads: Vec<_> = shards.iter().map(|info| self.read_shard(device, info)).collect();
        let outcomes = futures::future::join_all(reads).await;
        for (info, outcome) in shards.iter().zip(outcomes) {
            outcome.or_else(|error| self.count_unread(device, &error))?;
            self.progress.lock().of(device).advance(info.shard, info.bytes);
        }
        Ok(())
    }

    /// Waits until the next read is due, and returns that time. The last one, of `bytes`, was due at `due`, so the time that it
    /// took is part of the wait.
    async fn pace(&self, device: DeviceId, due: Moment, bytes: u64) -> Moment {
        let (hurried, now) = (self.hurried.notified(), self.env.now());
        if self.is_hurried.load(Ordering::Relaxed) {
            return now;
        }
        let left = self.time_left();
        let time = self.progress.lock().of(device).time_for(bytes, self.every, left);
        // After a pause or a stall, the rate makes up for the lost time, not a burst.
        let next = if now.since(due) > LATE_MAX { now } else { due.after(time) };
        if next > now {
            self.env.timeout(next.since(now), hurried).await;
        }
        next
    }

    /// Checks a shard, and repairs it if necessary. An error means that it could not be checked.
    async fn read_shard(&self, device: DeviceId, info: &ShardInfo) -> Result<(), NodeError> {
        let Some(pool) = self.pools.pool(info.shard.segment.pg.pool) else { return Ok(()) };
        match self.node.check_shard(device, info.shard).await {
            // Or it was deleted meanwhile.
            Ok(()) | Err(NodeError::NotFound) => self.forget(device, info.shard),
            // An overwritten disk returns wrong bytes, and is reported as failed.
            Err(NodeError::Corrupt) if self.node.is_unreadable(device) => return Err(NodeError::Unavailable),
            Err(NodeError::Corrupt) => {
                let left = self.repair(&pool, device, info).await.err();
                if left.is_some() && self.node.is_unreadable(device) {
                    return Err(NodeError::Unavailable);
                }
                self.note(device, info.shard, left);
            }
            Err(error) => return Err(error),
        }
        // Rewrite a header only if the data is intact, which proves that the index has the right location.
        let is_intact = !self.retries.lock().contains((device, info.shard));
        if is_intact && self.node.repair_header(device, info.shard).await? {
            self.note(device, info.shard, None);
        }
        Ok(())
    }

    /// Checks one shard outside a pass. If it cannot be checked now, its state is unchanged.
    async fn read_now(&self, device: DeviceId, shard: ShardId) {
        match self.node.shard_info(device, shard).await {
            Ok(info) => drop(self.read_shard(device, &info).await),
            Err(NodeError::NotFound) => self.forget(device, shard),
            Err(_) => {}
        }
    }

    fn is_reported(&self, device: DeviceId, shard: ShardId) -> bool {
        self.report.lock().damage.iter().any(|known| (known.device, known.id) == (device, Some(shard)))
    }

    /// Clears the damage of a shard that is intact or deleted.
    fn forget(&self, device: DeviceId, shard: ShardId) {
        self.retries.lock().remove((device, shard));
        self.report
            .lock()
            .damage
            .retain(|known| known.left.is_none() || (known.device, known.id) != (device, Some(shard)));
    }

    /// Computes a damaged shard from others, and writes those pieces that are wrong.
    async fn repair(&self, pool: &Arc<xsan_pool::Pool>, device: DeviceId, info: &ShardInfo) -> Result<(), String> {
        let (pieces, hash) = pool.compute_shard(info.shard, info.bytes).await.map_err(|error| match error {
            StoreError::Corrupt { .. } => "too many other shards of the segment are also lost or damaged".to_owned(),
            error => error.to_string(),
        })?;
        if hash != info.hash {
            return Err("the shard computed from the other shards has the wrong checksum".to_owned());
        }
        let mut offset = 0;
        for piece in pieces {
            let length = u32::try_from(piece.len()).unwrap_or(u32::MAX);
            let known = self.node.read_shard_with(device, info.shard, offset, length, Priority::Rebuild).await;
            if known.as_deref() != Ok(&*piece) {
                let written = self.node.repair_checked_shard(device, info.shard, offset, piece).await;
                written.map_err(|error| error.to_string())?;
            }
            offset += u64::from(length);
        }
        self.node
            .check_shard(device, info.shard)
            .await
            .map_err(|error| format!("the shard is still damaged after being rewritten: {error}"))
    }

    fn note(&self, device: DeviceId, shard: ShardId, left: Option<String>) {
        let volume = shard.segment.volume;
        let name =
            self.pools.view().volume(volume).map_or_else(|| volume.to_string(), |volume| volume.name.to_string());
        let message = match &left {
            None => format!("repaired a damaged shard of volume {name} on device {device}"),
            Some(left) => {
                format!("a shard of volume {name} on device {device} is damaged and cannot be repaired: {left}")
            }
        };
        if left.is_none() {
            self.retries.lock().remove((device, shard));
        }
        if left.is_none() || self.retries.lock().insert(self.env.now(), (device, shard)) {
            tracing::warn!(%shard, "{message}");
            (self.emit)(vec![("damage_found".into(), name, message)]);
        }
        let mut report = self.report.lock();
        let is_left = |known: &&Damage| known.left.is_some() && (known.device, known.id) == (device, Some(shard));
        let at_millis = report.damage.iter().find(is_left).map_or(self.env.wall_millis(), |known| known.at_millis);
        let damage = Damage { at_millis, device, volume, shard: shard.to_string(), id: Some(shard), left };
        report.damage.retain(|known| (known.device, &known.shard) != (device, &damage.shard));
        report.damage.push(damage);
        if report.damage.len() > DAMAGE_MAX {
            let oldest_repaired = report.damage.iter().position(|known| known.left.is_none());
            report.damage.remove(oldest_repaired.unwrap_or(0));
        }
        self.noted.notify_one();
    }
}

/// Reads and repairs shards until it is aborted.
pub async fn run(scrubber: Arc<Scrubber>) {
    futures::future::join3(scrub_when_due(&scrubber), repair_reported(&scrubber), retry_repairs(&scrubber)).await;
}

async fn scrub_when_due(scrubber: &Scrubber) {
    loop {
        let due = scrubber.until_due();
        // Check again after waking: the requested pass may have run already.
        let _ = scrubber.env.timeout(due, scrubber.asked.notified()).await;
        if scrubber.is_hurried.load(Ordering::Relaxed) || scrubber.until_due().is_zero() {
            scrubber.pass().await;
            scrubber.save().await;
        }
    }
}

async fn repair_reported(scrubber: &Scrubber) {
    loop {
        let ((device, shard), symptom) = scrubber.node.next_damaged().await;
        // A rebuild that fails meets the same damage again and again.
        if !scrubber.retries.lock().contains((device, shard)) {
            scrubber.read_now(device, shard).await;
            // The reader may have repaired all of it. The damage is reported anyway.
            if symptom == Symptom::Rewritten && !scrubber.is_reported(device, shard) {
                scrubber.note(device, shard, None);
            }
            scrubber.save().await;
        }
    }
}

async fn retry_repairs(scrubber: &Scrubber) {
    let mut epoch = scrubber.pools.view().epoch;
    loop {
        while scrubber.retries.lock().is_empty() {
            scrubber.noted.notified().await;
        }
        scrubber.env.sleep(LOOK_AGAIN).await;
        let (now, before) = (scrubber.env.now(), std::mem::replace(&mut epoch, scrubber.pools.view().epoch));
        if epoch != before {
            scrubber.retries.lock().hurry(now);
        }
        let due = scrubber.retries.lock().take_due(now);
        for (device, shard) in &due {
            scrubber.read_now(*device, *shard).await;
        }
        if !due.is_empty() {
            scrubber.save().await;
        }
    }
}
