//! Reconciliation (P7): compares the shards that devices hold with the segments that the volume lists.
//!
//! It deletes segments that the registered checkpoint has decided and does not list. Deletes are sent only once, so a node that was
//! offline or a process that ended leaves such orphans. It also finds missing shards that nothing could record, such as those of the
//! segment that holds the root, and starts their repair.
//!
//! It runs after the start, after nodes have returned, after the next checkpoint if some names were undecided, after a delay if a
//! device did not answer, and every week. It holds one page of names for each device that it is asking, and 16 bytes per listed segment.
//!
//! The first and the weekly runs ask all devices. The others ask only those in their [scope](super::scope).

use super::ShardRepair;
use super::scope::{Contents, Scope, Verified};
use crate::store::stand_ins::{self, StandIn};
use crate::store::{Cooling, HeldShard, Holes, StoreError};
use crate::volume::checkpoint::reclaim::Reclaimer;
use crate::volume::context::{Context, Event};
use crate::volume::shared::Shared;
use crate::volume::{Tuning, tier};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::{DeviceId, Epoch, Register, SealedSegment, SegmentName, ShardId, ShardIndex};

/// Devices that are asked at a time. Each request may wait behind whole shards on its connection.
const LISTINGS_MAX: usize = 64;

/// What reconciliation uses and knows of the rest of the volume.
pub struct Handles<'a> {
    pub cx: &'a Context,
    pub register: &'a Register,
    /// Whether a segment is unsealed, or in the manifest.
    pub is_in_log: &'a dyn Fn(&SegmentName) -> bool,
    pub reclaimer: &'a mut Reclaimer,
    pub repair: &'a mut ShardRepair,
}

pub enum ReconcileEvent {
    Start,
    /// The timer for a periodic or repeated run, which was set for this moment, has expired.
    Due(Moment),
    /// One page of the shards of a device.
    Page(DeviceId, Result<Vec<HeldShard>, StoreError>),
    /// The segments of the volume in the pool's bucket.
    Bucket(Vec<SegmentName>),
}

#[derive(Default)]
pub struct Reconciler {
    /// A run is scheduled or in progress.
    is_running: bool,
    /// Another run was requested during this one.
    again: bool,
    /// A checkpoint has decided names during this run. Another run deletes them, but the volume counts as checked meanwhile.
    has_leftovers: bool,
    /// When the next run begins if nothing else starts one.
    due: Option<Moment>,
    /// An online device has not answered during this run.
    met_unavailable: bool,
    /// The delay after the last run if a device did not answer, or else zero.
    backoff: Duration,
    /// Devices that have not been asked yet.
    devices: VecDeque<DeviceId>,
    /// How many devices are being asked.
    listing: usize,
    /// The run has seen names that no checkpoint has decided.
    undecided: bool,
    /// The devices that have listed those names.
    undecided_on: BTreeSet<DeviceId>,
    scope: Scope,
    verified: Verified,
    /// The last run took in a change. The next checkpoint lists the copies that were being written then.
    may_have_missed: bool,
    /// When the last complete run ended.
    completed_at: Moment,
    /// The segments that were listed when the run began, and a bit for each position whose shard was found.
    held: BTreeMap<u64, u64>,
    /// Positions whose device has unfinished rows of a segment that was sealed without it. Readers get those rows, and do not ask
    /// a former device.
    hidden: BTreeSet<(u64, ShardIndex)>,
    /// Stand-ins of listed segments (docs/design/writes.md#stand-ins).
    stand_ins: BTreeMap<SegmentName, Vec<StandIn>>,
    /// Devices that have listed all their shards.
    asked: BTreeSet<DeviceId>,
    /// The map under which the run began.
    epoch: Epoch,
    has_listed_bucket: bool,
}

pub(in crate::volume) fn is_listed(shared: &Shared, name: &SegmentName) -> bool {
    shared.index.segment(name.number).is_some_and(|record| record.sealed.name == *name)
}

/// The segments of other volumes are checked by their owners, and cold ones have no shards.
fn own_segments(shared: &Shared) -> Vec<SegmentName> {
    let with_shards = shared.index.segments().into_iter().filter(|record| record.needs_shards);
    with_shards.map(|record| record.sealed.name).filter(|name| name.volume == shared.id).collect()
}

fn list_page(cx: &Context, device: DeviceId, after: Option<ShardId>) {
    let page = cx.shared.store.list(device, cx.shared.id, after);
    cx.push(async move { Event::Reconcile(ReconcileEvent::Page(device, page.await)) });
}

impl Reconciler {
    /// Starts a run soon, or another one after the current one.
    pub fn schedule(&mut self, cx: &Context) {
        if self.is_running {
            self.again = true;
        } else {
            self.is_running = true;
            cx.after(cx.shared.tuning.reconcile_after, Event::Reconcile(ReconcileEvent::Start));
        }
    }

    pub fn checkpoint_registered(&mut self, cx: &Context) {
        self.has_leftovers |= std::mem::take(&mut self.undecided);
        self.has_leftovers |= std::mem::take(&mut self.may_have_missed) && self.has_missed(&cx.shared);
        if !self.is_running && std::mem::take(&mut self.has_leftovers) {
            self.schedule(cx);
        }
    }

    fn has_missed(&self, shared: &Shared) -> bool {
        own_segments(shared).iter().any(|name| self.verified.has_missed(name.number))
    }

    /// Deletes in the bucket get lost too. It is listed again only on request: nodes do not affect it, and each request costs money.
    pub fn list_bucket(&mut self, cx: &Context) {
        self.has_listed_bucket &= !cx.shared.jobs.has_cold_garbage.swap(false, Ordering::Relaxed);
        if cx.shared.store.cooling() != Cooling::Never && !std::mem::replace(&mut self.has_listed_bucket, true) {
            let names = cx.shared.store.list_cold(cx.shared.id);
            cx.push(async move { Event::Reconcile(ReconcileEvent::Bucket(names.await.unwrap_or_default())) });
        }
    }

    pub fn handle(&mut self, volume: &mut Handles, event: ReconcileEvent) {
        match event {
            ReconcileEvent::Start => self.start(volume, false),
            // An earlier timer may have replaced this one.
            ReconcileEvent::Due(due) if self.due.take_if(|next| *next == due).is_none() => {}
            ReconcileEvent::Due(_) => self.schedule(volume.cx),
            ReconcileEvent::Page(device, page) => self.page_listed(volume, device, page),
            ReconcileEvent::Bucket(names) => self.delete_orphans(volume, names, None),
        }
    }

    fn start(&mut self, volume: &mut Handles, must_be_complete: bool) {
        let Shared { env, store, index, tuning, .. } = &*volume.cx.shared;
        let revisions = store.revisions();
        self.epoch = revisions.as_ref().map_or_else(|| store.map_epoch(), |revisions| revisions.epoch);
        (self.undecided, self.has_leftovers, self.met_unavailable) = (false, false, false);
        // Segments that are sealed from now on may be listed incompletely, which proves nothing.
        let own = own_segments(&volume.cx.shared);
        self.held = own.iter().map(|name| (name.number, 0)).collect();
        let mut undecided = std::mem::take(&mut self.undecided_on);
        // A former owner may have written a stand-in since the last run, and the witness has no space to keep it for a week.
        undecided.extend(store.witness_devices());
        let is_periodic = env.now().since(self.completed_at) >= tuning.reconcile_every;
        // Stand-ins can be on any device, and a drained device passes them on.
        self.scope = if must_be_complete || is_periodic || store.has_stand_ins() {
            Scope::complete(revisions)
        } else {
            self.verified
                .scope(revisions, &Contents { segments: &own, missing: &index.missing(), undecided: &undecided })
        };
        self.devices = store.devices().into_iter().filter(|device| self.scope.includes(*device)).collect();
        self.asked.clear();
        self.hidden.clear();
        self.stand_ins.clear();
        self.list_next_devices(volume);
        self.list_bucket(volume.cx);
    }

    /// Asks further devices, or ends the run when all have answered.
    fn list_next_devices(&mut self, volume: &mut Handles) {
        let cx = volume.cx;
        while self.listing < LISTINGS_MAX
            && let Some(device) = self.devices.pop_front()
        {
            self.listing += 1;
            list_page(cx, device, None);
        }
        if self.listing > 0 {
            return;
        }
        let store = &cx.shared.store;
        if self.scope.is_complete() {
            self.completed_at = cx.shared.env.now();
        } else if !self.stand_ins.is_empty()
            || store.has_stand_ins()
            || self.scope.is_overtaken(store.revisions().as_deref())
        {
            // These answers cannot be interpreted without those of other devices.
            return self.start(volume, true);
        }
        self.is_running = false;
        self.note_missing(volume);
        let again = std::mem::take(&mut self.again);
        if !again {
            cx.shared.unchecked.store(false, Ordering::Release);
            self.schedule_repeat(cx);
        }
        if again || self.has_leftovers {
            self.schedule(cx);
        }
    }

    /// A node that restarts quickly is never reported as offline, so no event says when it answers again.
    fn schedule_repeat(&mut self, cx: &Context) {
        let Tuning { reconcile_after, reconcile_every, .. } = cx.shared.tuning;
        let backoff = self.met_unavailable.then(|| (self.backoff * 2).max(reconcile_after).min(reconcile_every));
        self.backoff = backoff.unwrap_or_default();
        let until_complete = reconcile_every.saturating_sub(cx.shared.env.now().since(self.completed_at));
        let delay = backoff.map_or(until_complete, |backoff| backoff.min(until_complete));
        cx.schedule(&mut self.due, delay, |at| Event::Reconcile(ReconcileEvent::Due(at)));
    }

    fn page_listed(&mut self, volume: &mut Handles, device: DeviceId, page: Result<Vec<HeldShard>, StoreError>) {
        let shared = &volume.cx.shared;
        let is_complete = page.as_ref().is_ok_and(Vec::is_empty);
        self.met_unavailable |= page.is_err();
        let page = page.unwrap_or_default();
        let after = page.last().map(|last| last.shard);
        if is_complete {
            self.asked.insert(device);
        }
        self.note_held(shared, device, &page);
        let mut names: Vec<SegmentName> = page.into_iter().map(|held| held.shard.segment).collect();
        names.dedup();
        // A device that was offline may still have shards of cold segments.
        let cold = names.iter().copied().filter(|name| shared.index.listed_cold(name.number) == Some(*name));
        tier::free_shards(volume.cx, cold.collect());
        self.delete_orphans(volume, names, Some(device));
        if after.is_some() {
            return list_page(volume.cx, device, after);
        }
        self.listing -= 1;
        self.list_next_devices(volume);
    }

    /// `device` has listed the names, or else the bucket.
    fn delete_orphans(&mut self, volume: &mut Handles, mut names: Vec<SegmentName>, device: Option<DeviceId>) {
        // A stand-in is deleted with its segment.
        let segment = |name: SegmentName| stand_ins::original(name).map_or(name, |shard| shard.segment);
        names.retain(|name| self.is_orphan(volume, &segment(*name), device));
        if !names.is_empty() {
            tracing::info!(volume = %volume.cx.shared.id, names = names.len(), "deleting orphaned segments");
            volume.reclaimer.delete(volume.cx, names);
        }
    }

    /// Whether a name can never become valid again: the registered checkpoint decides it, and nothing lists it.
    fn is_orphan(&mut self, volume: &Handles, name: &SegmentName, device: Option<DeviceId>) -> bool {
        let (shared, Register { generation, checkpoint, .. }) = (&volume.cx.shared, volume.register);
        if name.volume != shared.id
            || name.generation > *generation
            || is_listed(shared, name)
            || (volume.is_in_log)(name)
        {
            return false;
        }
        // Since this owner has committed, only the registered checkpoint counts for what earlier owners left.
        let is_decided = name.generation < *generation || checkpoint.is_some_and(|it| name.number < it.border);
        self.undecided |= !is_decided;
        self.undecided_on.extend(device.filter(|_| !is_decided));
        is_decided
    }

    fn note_held(&mut self, shared: &Shared, device: DeviceId, page: &[HeldShard]) {
        for &HeldShard { shard, open, .. } in page {
            if let Some(ShardId { segment, index }) = stand_ins::original(shard.segment) {
                if is_listed(shared, &segment) {
                    self.stand_ins.entry(segment).or_default().push(StandIn { index, device });
                }
                continue;
            }
            let (index, number) = (usize::from(shard.index.0), shard.segment.number);
            if index >= 64 || !is_listed(shared, &shard.segment) {
                continue;
            }
            let (store, pg) = (&shared.store, shard.segment.pg);
            let is_place = store.positions(pg).get(index) == Some(&Some(device));
            if open && is_place {
                self.hidden.insert((number, shard.index));
            }
            // A copy on another device than the position's is of no use, unless it is the source of a backfill.
            if !open && (is_place || store.is_backfilled_from(pg, index, device)) {
                self.held.entry(number).and_modify(|bits| *bits |= 1 << index);
            }
        }
    }

    /// Reports the missing shards of a segment to the store. Returns the names of the stand-ins whose positions were `found`.
    fn report_missing(
        &mut self,
        shared: &Shared,
        sealed: SealedSegment,
        found: u64,
        missing: &[ShardIndex],
    ) -> Vec<SegmentName> {
        let name = sealed.name;
        let stand_ins = self.stand_ins.remove(&name).unwrap_or_default();
        let is_needed = |one: &StandIn| found >> one.index.0 & 1 == 0 || missing.contains(&one.index);
        let (needed, replaced): (Vec<StandIn>, Vec<StandIn>) = stand_ins.into_iter().partition(is_needed);
        // A root cannot record the holes of its own segment. Its stand-ins show them.
        let holes: BTreeSet<ShardIndex> = missing.iter().copied().chain(needed.iter().map(|one| one.index)).collect();
        shared.store.note_holes(sealed, Holes(holes.into_iter().collect()), needed);
        replaced.iter().map(|one| stand_ins::id_of(name, one.index).segment).collect()
    }

    /// Updates the missing shards of the listed segments from what the devices reported.
    fn note_missing(&mut self, volume: &mut Handles) {
        let shared = &volume.cx.shared;
        let mut held = std::mem::take(&mut self.held);
        for (number, index) in std::mem::take(&mut self.hidden) {
            held.entry(number).and_modify(|bits| *bits &= !(1 << index.0));
        }
        let asked = std::mem::take(&mut self.asked);
        let (mut found, mut complete) = (false, true);
        let (mut silent, mut unneeded) = (BTreeSet::new(), BTreeSet::new());
        let judged = held.keys().copied().collect();
        for (number, bits) in held {
            // A checkpoint may have called it cold meanwhile. Then it misses nothing.
            let record = shared.index.segment(number).filter(|record| record.needs_shards);
            let Some(record) = record else { continue };
            let positions = (0..64).zip(shared.store.positions(record.sealed.name.pg));
            complete &= positions.clone().all(|(index, device)| device.is_some() || bits >> index & 1 == 1);
            // Also if a past place has the shard: the place may hold garbage, or rows that hide it.
            let devices = positions.clone().filter_map(|(_, device)| device);
            silent.extend(devices.filter(|device| self.scope.includes(*device) && !asked.contains(device)));
            // Positions without a device cannot be repaired. They matter only if repair has to find out whether the segment is lost.
            let placed = positions.clone().filter(|(_, device)| device.is_some()).count();
            let is_in_doubt = placed < shared.store.data_shards(record.sealed.name.pg);
            let missing: Vec<ShardIndex> = positions
                .filter(|(index, device)| match device {
                    Some(device) if asked.contains(device) => bits >> index & 1 == 0,
                    None if is_in_doubt => bits >> index & 1 == 0,
                    _ => record.holes.contains(&ShardIndex(*index)),
                })
                .map(|(index, _)| ShardIndex(index))
                .collect();
            let name = record.sealed.name;
            unneeded.extend(self.report_missing(shared, record.sealed, bits, &missing));
            if missing != record.holes {
                tracing::warn!(volume = %shared.id, segment = %name, ?missing, known = ?record.holes, "shards are missing");
                found |= !missing.is_empty();
                if record.holes.iter().any(|hole| !missing.contains(hole)) {
                    // If it is lost all the same, the next fill says so.
                    shared.losses.has_shards(number);
                }
                shared.index.set_holes(number, missing);
            }
        }
        // These were listed too late for this pass, or no longer need shards.
        for (name, stand_ins) in std::mem::take(&mut self.stand_ins) {
            if shared.index.segment(name.number).is_none_or(|record| !record.needs_shards) {
                unneeded.extend(stand_ins.iter().map(|one| stand_ins::id_of(name, one.index).segment));
            }
        }
        if !unneeded.is_empty() {
            volume.reclaimer.delete(volume.cx, unneeded.into_iter().collect());
        }
        if self.verified.record(std::mem::take(&mut self.scope), &asked, judged, shared.next_number()) {
            self.may_have_missed = true;
            self.has_leftovers |= self.has_missed(shared);
        }
        complete &= silent.is_empty();
        *shared.jobs.asked.lock().expect("asked lock") = (self.epoch, silent);
        if complete {
            shared.checked_epoch.store(self.epoch.0, Ordering::Release);
        }
        if found {
            volume.repair.start_pass(volume.cx);
        }
    }
}
