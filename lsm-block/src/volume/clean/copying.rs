//! The copies of a pass: when each begins, and whether it may replace its sources.

use super::copy::{self, Copy, Victim};
use super::purpose::Purpose;
use super::{Cleaner, Handles, Stage, Step, defragment, pack};
use crate::error::VolumeError;
use crate::segment::footer::footer_bytes;
use crate::store::{Permit, StoreError, Work};
use crate::volume::segments::footers::BlockRef;
use crate::volume::shared::{Shared, count};
use futures::FutureExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_types::{BLOCK_BYTES, SegmentName};

/// The most copies of one volume at a time. The pool limits those of all volumes.
const COPIES_MAX: usize = 8;

/// A checkpoint waits at most this long for a copy, which is then aborted.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);
/// The same under pressure, when copies share the disks and the workers.
const PARALLEL_TIMEOUT: Duration = Duration::from_secs(15);
/// The same for a migration.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Without pressure, devices throttle copies for guests. Such a copy may take this long while no checkpoint waits for it.
const THROTTLED_TIMEOUT: Duration = Duration::from_secs(60);

impl Cleaner {
    /// Asks for the permit of one more copy, or waits for the checkpoint or the copies in progress.
    pub(super) fn copy_next(&mut self, volume: &mut Handles) {
        if self.are_survivors_pinned(&volume.cx.shared) {
            (self.survivors, self.prefetched, self.is_partial) = (Vec::new(), None, true);
        }
        let prefetch = self.blocks_to_prefetch(volume.cx.shared.untagged_segment_bytes());
        // A prefetch discards the blocks of the previous one, which a running copy may need.
        let is_blocked = self.is_copying() && (prefetch.is_some() || !self.has_work());
        if is_blocked || self.copying.len() >= self.copies_max(&volume.cx.shared) {
            self.stage = Stage::Waiting;
        } else if let Some(why) = self.failure.take() {
            self.abort_pass(volume, &why);
        } else if !self.has_work() {
            self.end_pass(volume, !self.is_partial);
        } else if let Some(blocks) = prefetch {
            // Checkpoints wait for a copy, so a copy must not wait for a bucket.
            self.stage = Stage::Preparing;
            let (shared, victims) = (Arc::clone(&volume.cx.shared), Arc::clone(&self.victims));
            self.spawn_step(
                volume.cx,
                async move { Step::Prefetched(copy::prefetch(&shared, &victims, blocks).await) },
            );
        } else if volume.checkpoints.is_idle() {
            self.stage = Stage::Preparing;
            let work = if self.is_under_pressure() { Work::UrgentCleaning } else { Work::Cleaning };
            volume.cx.push(volume.cx.shared.store.admit(work).map(Step::Permit).map(self.step_event()));
        } else {
            self.stage = Stage::Waiting;
        }
    }

    /// Whether the pass has more copies to begin.
    fn has_work(&self) -> bool {
        self.failure.is_none() && !(self.survivors.is_empty() && self.members.is_empty() && self.regions.is_empty())
    }

    /// Parallel copies delay guests, so they begin only when one at a time is too slow. In a full pool, seals take the reserve one at a
    /// time (docs/design/space.md#the-device-reserve).
    fn copies_max(&self, shared: &Shared) -> usize {
        let is_behind = self.is_urgent() || self.has_paced_pass;
        if self.is_under_pressure() && is_behind && !shared.store.is_full() { COPIES_MAX } else { 1 }
    }

    /// The cold blocks of the next copy or pack, unless it has none or they are in memory.
    fn blocks_to_prefetch(&self, segment_bytes: u64) -> Option<Vec<BlockRef>> {
        if !self.has_work() || self.prefetched.is_some() || !self.victims.values().any(Victim::is_cold) {
            return None;
        }
        let mut blocks = match self.survivors.is_empty() {
            true => pack::next_blocks(&self.members, segment_bytes),
            false => self.survivors[self.survivors.len().saturating_sub(blocks_of_copy(segment_bytes))..].to_vec(),
        };
        blocks.retain(|block| self.victims[&block.place.number].is_cold());
        Some(blocks).filter(|blocks| !blocks.is_empty())
    }

    /// Whether a snapshot was taken since the victims were chosen. Copies would duplicate blocks that it shares.
    fn are_survivors_pinned(&self, shared: &Shared) -> bool {
        !self.survivors.is_empty() && shared.index.newest_pin() > self.newest_pin
    }

    pub(super) fn copy(&mut self, volume: &mut Handles, permit: Permit) {
        if !volume.checkpoints.is_idle() || self.are_survivors_pinned(&volume.cx.shared) || !self.has_work() {
            // That happened during the wait for the permit.
            return self.copy_next(volume);
        }
        let (shared, victims) = (Arc::clone(&volume.cx.shared), Arc::clone(&self.victims));
        let (segment_bytes, name) = (shared.untagged_segment_bytes(), shared.new_name());
        let name = match self.purpose {
            Purpose::Move(pg) if pg.pool == name.pg.pool => SegmentName { pg, ..name },
            _ => name,
        };
        let survivors = self.survivors.split_off(self.survivors.len().saturating_sub(blocks_of_copy(segment_bytes)));
        let members: Vec<_> = if survivors.is_empty() && self.regions.is_empty() {
            self.members.drain(..pack::next_count(&self.members, segment_bytes)).collect()
        } else {
            Vec::new()
        };
        if members.iter().any(|member| victims[&member.number].stored().name.pg.pool != name.pg.pool) {
            // Pinned data stays in its pool (docs/design/index.md#changing-pools).
            self.failure = Some("the volume has changed its pool".to_owned());
            return self.copy_next(volume);
        }
        let regions =
            self.regions.split_off(self.regions.len().saturating_sub(defragment::regions_of_copy(segment_bytes)));
        self.prefetched = None;
        self.copying.insert(name);
        let timeout = match (self.is_migrating(), self.is_under_pressure()) {
            (true, _) => MIGRATION_TIMEOUT,
            (false, true) => PARALLEL_TIMEOUT,
            (false, false) => COPY_TIMEOUT,
        };
        let rounds = if self.is_under_pressure() { 1 } else { THROTTLED_TIMEOUT.as_secs() / timeout.as_secs() };
        let is_checkpoint_waiting = Arc::clone(&self.is_checkpoint_waiting);
        let work = async move {
            let write = async {
                match members.is_empty() {
                    true if !regions.is_empty() => defragment::rewrite(&shared, regions, name).await,
                    true => copy::copy(&shared, &victims, survivors, name).await,
                    false => pack::pack(&shared, &victims, members, name).await,
                }
            };
            let (mut write, mut copy) = (std::pin::pin!(write), None);
            for _ in 0..rounds {
                copy = shared.env.timeout(timeout, &mut write).await;
                if copy.is_some() || is_checkpoint_waiting.load(Ordering::Relaxed) {
                    break;
                }
            }
            drop(permit);
            Step::Copied(name, copy.unwrap_or(Err(VolumeError::TimedOut)))
        };
        let failed = self.step_event()(Step::Copied(name, Err(StoreError::Internal.into())));
        volume.cx.spawn("volume-cleaning", Some(name.number), failed, work.map(self.step_event()));
        self.copy_next(volume);
    }

    pub(super) fn copied(
        &mut self,
        volume: &mut Handles,
        name: SegmentName,
        result: Result<Option<Copy>, VolumeError>,
    ) {
        let shared = &volume.cx.shared;
        self.copying.remove(&name);
        let failure = match result {
            Ok(None) => None,
            Ok(Some(copy)) if self.is_redundant_enough(shared, &copy) => {
                self.copied_bytes += copy.sealed.bytes;
                shared.jobs.is_stuck.store(false, Ordering::Relaxed);
                enter(shared, copy);
                self.continue_rewrite(shared);
                None
            }
            Ok(Some(_)) => Some("shards of a copy are missing".to_owned()),
            Err(error) => {
                self.note_damage(&error);
                Some(error.to_string())
            }
        };
        if failure.is_some() {
            // Nothing will list it, and the next checkpoint may need its space.
            volume.cx.best_effort(shared.store.discard(vec![name]));
            volume.checkpoints.note_abandoned(volume.cx, name);
            self.failure = failure;
        }
        // Otherwise the permit of the next copy is requested already, and the pass continues when it arrives.
        if self.stage == Stage::Waiting {
            self.copy_next(volume);
        }
    }

    /// A survey or a prefetch has failed. No copy runs beside those.
    pub(super) fn step_failed(&mut self, volume: &mut Handles, error: &VolumeError) {
        self.note_damage(error);
        self.abort_pass(volume, &error.to_string());
    }

    /// Otherwise every pass would choose a damaged segment again.
    fn note_damage(&mut self, error: &VolumeError) {
        if let VolumeError::Store(StoreError::Corrupt { segment, .. }) = error {
            self.unreadable.insert(segment.number);
        }
    }

    /// Whether a copy could replace its sources, given the devices that are known to be offline.
    pub(super) fn may_copy(&self, shared: &Shared) -> bool {
        degraded_shards(shared).is_none_or(|(online, needed)| self.may_copy_degraded(shared, online, needed))
    }

    /// Whether a copy may have only so many `shards`, of which `needed` make it readable (P7).
    fn may_copy_degraded(&self, shared: &Shared, shards: usize, needed: usize) -> bool {
        // The little space of the witness is better spent on guests' writes.
        let is_due = if shared.store.relies_on_witness() { self.is_urgent() } else { self.is_under_pressure() };
        is_due && shards >= needed
    }

    /// A copy replaces its sources only if it has a shard at every position that has a device. Under pressure, stand-ins may replace
    /// those of devices that do not respond.
    fn is_redundant_enough(&self, shared: &Shared, copy: &Copy) -> bool {
        let (store, pg) = (&shared.store, copy.sealed.name.pg);
        let positions = store.positions(pg);
        let shards = positions.len().saturating_sub(copy.holes.0.len());
        let mut missing = copy.holes.0.iter().filter_map(|hole| *positions.get(usize::from(hole.0))?);
        missing.next().is_none() || self.may_copy_degraded(shared, shards, store.data_shards(pg))
    }
}

/// If a new segment would miss offline devices: the shards that it would have, and how many make it readable.
pub(super) fn degraded_shards(shared: &Shared) -> Option<(usize, usize)> {
    let (store, up) = (&shared.store, shared.store.devices());
    let pg = store.choose_pg(shared.id, shared.next_number());
    let devices = store.positions(pg).into_iter().flatten();
    let online = devices.clone().filter(|device| up.contains(device)).count();
    (online < devices.count()).then(|| (online, store.data_shards(pg)))
}

/// Lists a copy or a pack.
fn enter(shared: &Shared, Copy { sealed, holes, protection, changes, forwards }: Copy) {
    if forwards.is_empty() {
        count(&shared.counters.copied_blocks, changes.len() as u64);
        // Nothing may come between these two: a checkpoint would drop a listed segment that nothing refers to.
        shared.index.list_segment(sealed, &holes.0, protection);
        shared.index.apply(&changes);
    } else {
        count(&shared.counters.packed_blocks, forwards.iter().map(|member| u64::from(member.blocks)).sum());
        count(&shared.counters.packed_segments, forwards.len() as u64);
        shared.index.pack_sealed(sealed, &holes.0, protection, &forwards);
    }
}

/// The number of blocks that fit into a segment together with their largest possible footer.
pub(super) fn blocks_of_copy(segment_bytes: u64) -> usize {
    let most = (segment_bytes / BLOCK_BYTES) as usize;
    most.saturating_sub(footer_bytes(most, most) / BLOCK_BYTES as usize).max(1)
}
