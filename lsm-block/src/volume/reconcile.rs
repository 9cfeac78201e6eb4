//! Reconcile (P7): asks devices which segments they hold and deletes those that the registered checkpoint decided and does
//! not list. Deletes are sent once and not repeated: a node that was away, or a process that ended, left such names behind.
//!
//! The other way round, a listed segment whose shard is not on the device of its position misses that position: holes that nobody could write down
//! (those of the segment that holds the root, when its writer ended) are found that way, and are filled.
//!
//! Runs once after the start and once after nodes have come back, again behind the next checkpoint if some names were not
//! decided yet, again after a pause if a device did not answer, and every week.
//! Bounds: one page of names at a time, and 16 bytes a listed segment.

use super::Tuning;
use super::writer::{Event, Writer};
use crate::store::stand_ins::{self, StandIn};
use crate::store::{Cooling, HeldShard, Holes, StoreError};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::{DeviceId, Epoch, SegmentName, ShardId, ShardIndex};

/// How far it is.
#[derive(Default)]
pub(super) struct Reconcile {
    /// The timer, or a page, is under way.
    is_running: bool,
    /// Asked for while it ran.
    again: bool,
    /// A checkpoint has decided names while it ran. Another run deletes them; the volume counts as checked meanwhile.
    has_rest: bool,
    /// When the next one begins though nothing happens.
    due: Option<Moment>,
    /// A device that is up has not answered this one.
    has_met_silence: bool,
    /// Waited since the last one, if that met silence. Else zero.
    pause: Duration,
    /// Devices not asked yet, the present one first, and the last name it told.
    devices: VecDeque<DeviceId>,
    after: Option<ShardId>,
    /// Names that no checkpoint has decided were seen.
    undecided: bool,
    /// Segments that were listed before the first device was asked, and their positions that were found, as bits.
    held: BTreeMap<u64, u64>,
    /// Positions whose place has rows of a segment that was sealed without it. Readers get those, and ask no past place.
    hidden: BTreeSet<(u64, ShardIndex)>,
    /// Stand-ins of listed segments (RFC 0035).
    stand_ins: BTreeMap<SegmentName, Vec<StandIn>>,
    /// Devices that have told all their names.
    asked: BTreeSet<DeviceId>,
    /// The map under which it began.
    epoch: Epoch,
    /// The pool's bucket was asked since the volume was opened.
    has_asked_bucket: bool,
}

impl Writer {
    /// Nodes have come back, or the volume has just been opened.
    pub(super) fn reconcile_later(&mut self) {
        if self.reconcile.is_running {
            self.reconcile.again = true;
            return;
        }
        self.reconcile.is_running = true;
        let sleep = self.shared.env.sleep(self.shared.tuning.reconcile_after);
        self.events.push(Box::pin(async move {
            sleep.await;
            Event::Reconcile
        }));
    }

    /// A timer has run out. An earlier one may have taken its place.
    pub(super) fn reconcile_if_due(&mut self, due: Moment) {
        if self.reconcile.due.take_if(|next| *next == due).is_some() {
            self.reconcile_later();
        }
    }

    /// A node that is restarted at once is never called down: nobody tells when it answers again.
    fn ask_again_later(&mut self) {
        let &Tuning { reconcile_after, reconcile_every, .. } = &self.shared.tuning;
        let reconcile = &mut self.reconcile;
        let doubled = (reconcile.pause * 2).max(reconcile_after).min(reconcile_every);
        reconcile.pause = if reconcile.has_met_silence { doubled } else { Duration::ZERO };
        let pause = if reconcile.has_met_silence { doubled } else { reconcile_every };
        let due = self.shared.env.now().after(pause);
        if reconcile.due.is_none_or(|next| due < next) {
            reconcile.due = Some(due);
            let sleep = self.shared.env.sleep(pause);
            self.events.push(Box::pin(async move {
                sleep.await;
                Event::ReconcileDue(due)
            }));
        }
    }

    /// A checkpoint was registered: more is decided.
    pub(super) fn reconcile_rest(&mut self) {
        self.reconcile.has_rest |= std::mem::take(&mut self.reconcile.undecided);
        if !self.reconcile.is_running && std::mem::take(&mut self.reconcile.has_rest) {
            self.reconcile_later();
        }
    }

    pub(super) fn begin_reconcile(&mut self) {
        self.reconcile.epoch = self.shared.store.map_epoch();
        self.reconcile.devices = self.shared.store.devices().into();
        self.reconcile.after = None;
        (self.reconcile.undecided, self.reconcile.has_rest) = (false, false);
        self.reconcile.has_met_silence = false;
        // What is sealed from here on may be told in part, and says nothing.
        let listed = self.shared.index.segments();
        // Those of other volumes are for their owners. Those that a checkpoint calls cold are in the bucket.
        let own =
            listed.into_iter().filter(|record| record.sealed.name.volume == self.shared.id && record.needs_shards);
        self.reconcile.held = own.map(|record| (record.sealed.name.number, 0)).collect();
        self.reconcile.asked.clear();
        self.ask_for_names();
        self.ask_bucket();
    }

    /// Deletes get lost there as well. A bucket is asked once: it comes and goes with nobody, and each answer is paid for.
    pub(super) fn ask_bucket(&mut self) {
        let is_used = self.shared.store.cooling() != Cooling::Never;
        if is_used && !std::mem::replace(&mut self.reconcile.has_asked_bucket, true) {
            let names = self.shared.store.list_cold(self.shared.id);
            self.events.push(Box::pin(async move { Event::NamesInBucket(names.await) }));
        }
    }

    pub(super) fn names_in_bucket(&mut self, names: Result<Vec<SegmentName>, StoreError>) {
        self.delete_garbage(names.unwrap_or_default());
    }

    fn delete_garbage(&mut self, mut names: Vec<SegmentName>) {
        // A stand-in goes with its segment.
        names.retain(|name| self.is_garbage(&stand_ins::original(*name).map_or(*name, |shard| shard.segment)));
        if !names.is_empty() {
            tracing::info!(volume = %self.shared.id, names = names.len(), "deleting orphaned segments");
            self.delete_behind_reads(names);
        }
    }

    fn ask_for_names(&mut self) {
        let Some(&device) = self.reconcile.devices.front() else {
            self.reconcile.is_running = false;
            self.note_missing();
            let again = std::mem::take(&mut self.reconcile.again);
            if !again {
                self.shared.unchecked.store(false, Ordering::Release);
                self.ask_again_later();
            }
            if again || self.reconcile.has_rest {
                self.reconcile_later();
            }
            return;
        };
        let page = self.shared.store.list(device, self.shared.id, self.reconcile.after);
        self.events.push(Box::pin(async move { Event::Names(page.await) }));
    }

    /// One page of one device.
    pub(super) fn names_told(&mut self, page: Result<Vec<HeldShard>, StoreError>) {
        let asked = self.reconcile.devices.front().copied().unwrap_or_default();
        let told_all = page.as_ref().is_ok_and(Vec::is_empty);
        self.reconcile.has_met_silence |= page.is_err();
        let page = page.unwrap_or_default();
        self.reconcile.after = page.last().map(|last| last.shard);
        if page.is_empty() && self.reconcile.devices.pop_front().is_some() && told_all {
            self.reconcile.asked.insert(asked);
        }
        self.note_held(asked, &page);
        let mut names: Vec<SegmentName> = page.into_iter().map(|held| held.shard.segment).collect();
        names.dedup();
        self.free_again(&names);
        self.delete_garbage(names);
        self.ask_for_names();
    }

    /// Whether nothing can ever make a name valid again: the registered checkpoint decides it, and nothing lists it.
    fn is_garbage(&mut self, name: &SegmentName) -> bool {
        if name.volume != self.shared.id || name.generation > self.register.generation {
            return false;
        }
        let number = name.number;
        let is_listed = self.lists(name)
            || self.manifest.iter().any(|sealed| sealed.name == *name)
            || self.segments.contains_key(&number)
            || self.row_segments.contains_key(&number);
        if is_listed {
            return false;
        }
        // What earlier owners left counts by the registered checkpoint alone since this one has committed.
        let is_old = name.generation < self.register.generation;
        let is_decided = is_old || self.register.checkpoint.is_some_and(|checkpoint| number < checkpoint.border);
        self.reconcile.undecided |= !is_decided;
        is_decided
    }

    fn lists(&self, name: &SegmentName) -> bool {
        self.shared.index.segment(name.number).is_some_and(|record| record.sealed.name == *name)
    }

    fn note_held(&mut self, device: DeviceId, page: &[HeldShard]) {
        for &HeldShard { shard, open, .. } in page {
            if let Some(ShardId { segment, index }) = stand_ins::original(shard.segment) {
                if self.lists(&segment) {
                    self.reconcile.stand_ins.entry(segment).or_default().push(StandIn { index, device });
                }
                continue;
            }
            let (index, number) = (usize::from(shard.index.0), shard.segment.number);
            if index >= 64 || !self.lists(&shard.segment) {
                continue;
            }
            let (store, pg) = (&self.shared.store, shard.segment.pg);
            let is_place = store.positions(pg).get(index) == Some(&Some(device));
            if open && is_place {
                self.reconcile.hidden.insert((number, shard.index));
            }
            // A copy on another device than the position's is of no use, unless it is to be carried from there.
            if !open && (is_place || store.is_carried_from(pg, index, device)) {
                self.reconcile.held.entry(number).and_modify(|bits| *bits |= 1 << index);
            }
        }
    }

    /// Passes on what a segment misses, and adds the names of stand-ins whose positions were `found` to `unneeded`.
    fn note_stand_ins(
        &mut self,
        name: SegmentName,
        found: u64,
        missing: &[ShardIndex],
        unneeded: &mut BTreeSet<SegmentName>,
    ) {
        let stand_ins = self.reconcile.stand_ins.remove(&name).unwrap_or_default();
        let is_needed = |one: &StandIn| found >> one.index.0 & 1 == 0 || missing.contains(&one.index);
        let (needed, replaced): (Vec<StandIn>, Vec<StandIn>) = stand_ins.into_iter().partition(is_needed);
        unneeded.extend(replaced.iter().map(|one| stand_ins::id_of(name, one.index).segment));
        // A root cannot record the holes of its own segment. Its stand-ins show them.
        let holes: BTreeSet<ShardIndex> = missing.iter().copied().chain(needed.iter().map(|one| one.index)).collect();
        self.shared.store.note_holes(name, Holes(holes.into_iter().collect()), needed);
    }

    /// Takes over what the devices told of the positions of listed segments.
    fn note_missing(&mut self) {
        let mut held = std::mem::take(&mut self.reconcile.held);
        for (number, index) in std::mem::take(&mut self.reconcile.hidden) {
            held.entry(number).and_modify(|bits| *bits &= !(1 << index.0));
        }
        let asked = std::mem::take(&mut self.reconcile.asked);
        let (mut found, mut complete) = (false, true);
        let (mut silent, mut unneeded) = (BTreeSet::new(), BTreeSet::new());
        for (number, bits) in held {
            // A checkpoint may have called it cold meanwhile. Then it misses nothing.
            let record = self.shared.index.segment(number).filter(|record| record.needs_shards);
            let Some(record) = record else { continue };
            let positions = (0..64).zip(self.shared.store.positions(record.sealed.name.pg));
            complete &= positions.clone().all(|(index, device)| device.is_some() || bits >> index & 1 == 1);
            // Also if a past place has the shard: the place may hold garbage, or rows that hide it.
            silent.extend(positions.clone().filter_map(|(_, device)| device).filter(|device| !asked.contains(device)));
            let missing: Vec<ShardIndex> = positions
                .filter(|(index, device)| match device {
                    Some(device) if asked.contains(device) => bits >> index & 1 == 0,
                    _ => record.holes.contains(&ShardIndex(*index)),
                })
                .map(|(index, _)| ShardIndex(index))
                .collect();
            let name = record.sealed.name;
            self.note_stand_ins(name, bits, &missing, &mut unneeded);
            if missing != record.holes {
                tracing::warn!(volume = %self.shared.id, segment = %name, ?missing, known = ?record.holes, "shards are missing");
                found |= !missing.is_empty();
                if record.holes.iter().any(|hole| !missing.contains(hole)) {
                    // If it is lost all the same, the next fill says so.
                    self.shared.losses.has_shards(number);
                }
                self.shared.index.set_holes(number, missing);
            }
        }
        // These were listed too late for this pass, or no longer need shards.
        for (name, stand_ins) in std::mem::take(&mut self.reconcile.stand_ins) {
            if self.shared.index.segment(name.number).is_none_or(|record| !record.needs_shards) {
                unneeded.extend(stand_ins.iter().map(|one| stand_ins::id_of(name, one.index).segment));
            }
        }
        if !unneeded.is_empty() {
            self.delete_behind_reads(unneeded.into_iter().collect());
        }
        complete &= silent.is_empty();
        *self.shared.asked.lock().expect("asked lock") = (self.reconcile.epoch, silent);
        if complete {
            self.shared.checked_epoch.store(self.reconcile.epoch.0, Ordering::Release);
        }
        if found {
            self.look_after_holes();
        }
    }
}
