//! The redundancy of volumes, computed from the metadata and the reports of nodes. No I/O, so every caller gets the same answer.
//!
//! Only an owner can find out which shards of a volume are missing. The last owner's finding stays valid while the volume is idle, as
//! long as the [`layout`] of its pool is unchanged. A host that was only offline changes nothing: the owner knows what it missed.

use crate::maps::answers;
use crate::report::{Account, Asked, Fault, Finding, layout};
use crate::report::{DeviceReport, NodeReport, Space, VolumeReport};
use raft_meta::{MetaState, Pool, Tier, Volume};
use std::collections::{BTreeMap, BTreeSet};
use xsan_placement::PgTable;
use xsan_types::{DeviceId, Epoch, Generation, PoolId, VolumeId};

/// Footers, tags and the index take less than this fraction of plain data.
const OVERHEAD_DIVISOR: u64 = 32;

/// How a volume is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// There is nothing of it.
    Blank,
    /// Every host has what it should have.
    Whole,
    /// Nobody has looked since something happened that matters.
    Unchecked,
    /// These devices lack parts of it. None are named before its owner has asked them.
    Lacks(BTreeSet<DeviceId>),
    /// It could not be taken over, or a part of it is lost.
    Closed(Fault),
}

impl Condition {
    /// Whether it is known which devices lack parts of it, or that it is lost. Else nobody can say which losses it survives.
    pub fn is_known(&self) -> bool {
        match self {
            Self::Blank | Self::Whole => true,
            Self::Lacks(devices) => !devices.is_empty(),
            Self::Unchecked => false,
            Self::Closed(fault) => fault.is_lost,
        }
    }
}

/// Whether there is nothing of a volume.
fn is_blank(volume: &Volume) -> bool {
    let register = volume.register();
    // Whoever has taken it and ended before he served it has left journal members behind.
    let is_left = register.generation == Generation::default() || volume.register.is_handed_over();
    register.set.is_none() && register.checkpoint.is_none() && is_left
}

/// Everything that is known at a moment.
pub struct Known<'a> {
    view: &'a MetaState,
    findings: BTreeMap<VolumeId, Vec<&'a Finding>>,
    served: BTreeMap<VolumeId, &'a VolumeReport>,
    devices: BTreeMap<DeviceId, &'a DeviceReport>,
    /// Devices that take what is missing on them.
    present: BTreeSet<DeviceId>,
    /// Volumes of killed owners with rows that keep a device from being emptied.
    open_rows: BTreeSet<VolumeId>,
    /// By pool, what says something of the present.
    valid: BTreeMap<PoolId, Asked>,
    /// Devices on which a scrub has found damage that it could not repair.
    damaged: BTreeMap<VolumeId, BTreeSet<DeviceId>>,
    /// See [`Known::recheck_before`].
    due_before_millis: u64,
    /// Some host keeps garbage for one that may have a newer history.
    has_unmet: bool,
}

impl<'a> Known<'a> {
    /// From the metadata and what nodes say that answer.
    pub fn new(view: &'a MetaState, reports: impl IntoIterator<Item = &'a NodeReport>) -> Self {
        // While data moves it is where it was as well, and the end of the move is a new layout.
        let epoch = |pool: &Pool| if pool.next.is_none() { pool.map_epoch } else { Epoch::default() };
        let valid = view.pools.values().map(|pool| (pool.id, Asked { epoch: epoch(pool), layout: layout(view, pool) }));
        let mut known = Self {
            view,
            findings: BTreeMap::new(),
            served: BTreeMap::new(),
            devices: BTreeMap::new(),
            present: BTreeSet::new(),
            open_rows: BTreeSet::new(),
            valid: valid.collect(),
            damaged: BTreeMap::new(),
            due_before_millis: 0,
            has_unmet: false,
        };
        reports.into_iter().for_each(|report| known.learn(report));
        known
    }

    /// Whether the devices free no old data, however full they are (docs/design/history.md).
    pub fn frees_nothing(&self) -> bool {
        self.has_unmet
    }

    fn learn(&mut self, report: &'a NodeReport) {
        self.has_unmet |= !report.unmet.is_empty();
        for finding in &report.findings {
            self.findings.entry(finding.volume).or_default().push(finding);
        }
        for (&id, volume) in report.volumes.iter().filter(|(_, volume)| volume.state != "closed") {
            // Of two that both believe to serve it, the one that does not wait.
            if self.served.get(&id).is_none_or(|known| known.state != "serving") {
                self.served.insert(id, volume);
            }
        }
        self.devices.extend(report.devices.iter().map(|device| (device.id, device)));
        let is_up = |device: &DeviceId| {
            let node = self.view.devices.get(device).and_then(|record| self.view.node(record.node));
            node.is_some_and(|node| answers(node.state))
        };
        let well = report.devices.iter().filter(|device| !device.failed).map(|device| device.id);
        self.present.extend(well.filter(is_up));
        self.open_rows.extend(report.backfills.iter().flat_map(|backfill| &backfill.open_volumes));
        let damage = report.scrub.iter().flat_map(|scrub| &scrub.damage);
        for damage in damage.filter(|damage| damage.left.is_some() && self.view.is_placed(damage.device)) {
            self.damaged.entry(damage.volume).or_default().insert(damage.device);
        }
    }

    /// Only what was found under map `epoch` or a newer one counts for a pool.
    pub fn since(&mut self, pool: PoolId, epoch: Epoch) {
        if let Some(valid) = self.valid.get_mut(&pool) {
            valid.epoch = valid.epoch.max(epoch);
        }
    }

    /// Idle volumes whose findings are older than this time need an owner. The findings still count meanwhile.
    pub fn recheck_before(&mut self, millis: u64) {
        self.due_before_millis = millis;
    }

    /// Whether a process serves it.
    pub fn is_served(&self, volume: &Volume) -> bool {
        self.served.contains_key(&volume.id)
    }

    /// Whether it is served, and nothing was ever written to it. It then has a journal, but no shards.
    pub fn is_unwritten(&self, volume: &Volume) -> bool {
        let has_no_data = |served: &&VolumeReport| {
            served.state == "serving"
                && (served.engine.segments, served.engine.open_segments, served.engine.writes) == (0, 0, 0)
                && served.space.is_some_and(|space| space.live_bytes == 0)
        };
        volume.register().checkpoint.is_none() && self.served.get(&volume.id).is_some_and(has_no_data)
    }

    /// Whether its last owner ended without handing it over.
    pub fn lost_its_server(&self, volume: &Volume) -> bool {
        volume.register().set.is_some() && !self.is_served(volume)
    }

    /// Whether a part of it is lost.
    pub fn is_lost(&self, volume: &Volume) -> bool {
        matches!(self.condition(volume), Condition::Closed(fault) if fault.is_lost)
    }

    /// Whether it is known to need a part that is lost.
    pub fn has_confirmed_loss(&self, volume: &Volume) -> bool {
        matches!(self.condition(volume), Condition::Closed(fault) if fault.is_lost && !fault.is_unconfirmed)
    }

    /// Whether it is lost, and nothing more of it can be rebuilt.
    pub fn is_beyond_repair(&self, volume: &Volume) -> bool {
        let Some(newest) = self.newest(volume).filter(|_| self.is_lost(volume)) else { return false };
        let was_opened = newest.space.is_some();
        !was_opened || newest.has_filled_all && self.lacks(volume, newest).is_some()
    }

    /// A volume that has lost data, and that this one is a clone of. A clone's owner does not check what it reads of others.
    pub fn lost_origin(&self, clone: &Volume) -> Option<&'a Volume> {
        if !self.view.is_clone(clone.id) || self.space(clone).is_some_and(|space| space.borrowed_bytes == 0) {
            return None;
        }
        let faulty = self.findings.iter().filter(|(_, findings)| findings.iter().any(|one| one.fault.is_some()));
        let mut faulty = faulty.filter_map(|(id, _)| self.view.volume(*id));
        faulty.find(|origin| self.is_lost(origin) && self.view.readers_of(origin.id).contains(&clone.id))
    }

    /// Devices with damaged shards of a volume that could not be repaired. A read, a rebuild or a scrub has found them.
    pub fn damaged(&self, volume: &Volume) -> BTreeSet<DeviceId> {
        self.damaged.get(&volume.id).cloned().unwrap_or_default()
    }

    /// The finding that says which shards a volume lacks, if its condition is [`Condition::Lacks`].
    pub fn finding(&self, volume: &Volume) -> Option<&'a Finding> {
        if self.is_served(volume) { self.of_owner(volume) } else { self.final_report(volume) }
    }

    /// Whether a device takes what is missing on it.
    pub fn is_present(&self, device: DeviceId) -> bool {
        self.present.contains(&device)
    }

    /// A device, if its node answers.
    pub fn device(&self, device: DeviceId) -> Option<&'a DeviceReport> {
        self.devices.get(&device).copied()
    }

    /// What a volume takes; `None`: nobody serves it, and its last owner ended without a word.
    pub fn space(&self, volume: &Volume) -> Option<Space> {
        match self.served.get(&volume.id) {
            Some(served) => served.space,
            None if is_blank(volume) => Some(Space::default()),
            None => self.final_report(volume)?.space,
        }
    }

    /// Whether an idle volume has something that is to go to its pool's bucket, or to come back from there.
    pub fn cools(&self, volume: &Volume, tier: &Tier, now_millis: u64) -> bool {
        let Some((report, space)) = self.final_report(volume).and_then(|report| Some((report, report.space?))) else {
            return false;
        };
        match u64::from(tier.cold_after_seconds) * 1000 {
            // The plain data of snapshots is not rewritten.
            0 => space.cold_live_bytes > 0 || space.cold_in(volume.pool).0 > 0 && !self.view.is_converting(volume.id),
            // Nobody has touched it since.
            after => {
                let is_old = report.noted_millis.is_some_and(|noted| noted.saturating_add(after) <= now_millis);
                is_old && space.live_bytes > space.cold_live_bytes
            }
        }
    }

    /// Whether an idle volume has data to move to its pool, or was moved and nobody has said so.
    pub fn changes_pool(&self, volume: &Volume) -> bool {
        let space = self.final_report(volume).and_then(|report| report.space);
        let has_work = || is_blank(volume) || space.is_some_and(|space| !space.is_held_elsewhere(volume));
        self.view.leaving.contains_key(&volume.id) && has_work()
    }

    /// Whether an idle volume has plain data to encrypt, or has none left and nobody has recorded that.
    pub fn needs_encryption(&self, volume: &Volume) -> bool {
        let plain = || self.final_report(volume).and_then(|report| report.space?.plain);
        self.view.is_converting(volume.id) && plain().is_none_or(|plain| !plain.is_held(self.view, volume))
    }

    /// Whether an idle volume had no space for stand-ins, and devices may have been added since.
    pub fn may_gain_stand_ins(&self, volume: &Volume) -> bool {
        self.final_report(volume).is_some_and(|report| {
            let epoch = report.asked.map(|it| it.epoch).max(report.silent.as_ref().map(|it| it.epoch));
            report.protection.unprotected > 0 && epoch < Some(self.view.epoch)
        })
    }

    /// Whether an idle volume had no space for some stand-ins.
    pub fn lacks_stand_ins(&self, volume: &Volume) -> bool {
        self.final_report(volume).is_some_and(|report| report.protection.unprotected > 0)
    }

    /// Whether an idle volume has garbage that an owner would reclaim.
    pub fn needs_cleaning(&self, volume: &Volume) -> bool {
        let space = self.final_report(volume).filter(|report| report.fault.is_none()).and_then(|report| report.space);
        space.is_some_and(|space| !space.is_settled)
    }

    /// The space of all volumes of a pool; `None` if that of any is unknown.
    pub fn pool_space(&self, pool: &Pool) -> Option<Space> {
        let volumes = self.view.live_volumes().filter(|volume| volume.pool == pool.id);
        volumes.map(|volume| self.space(volume)).sum()
    }

    /// What a volume needs of its pool. For a finding that an older release has saved, that is an estimate.
    pub fn account(&self, volume: &Volume) -> Option<Account> {
        let space = self.space(volume)?;
        let mut account = space.account.unwrap_or_else(|| {
            let needed_bytes = space.stored_bytes.saturating_sub(space.cleanable_bytes());
            // Its next owner will count it.
            let uncounted_bytes = if self.is_served(volume) { space.unclassified_bytes } else { needed_bytes };
            Account { needed_bytes, uncounted_bytes, reclaimable_bytes: space.cleanable_bytes(), is_stuck: true }
        });
        // Plain data that nothing shares needs no more than its live blocks, whichever of the stored ones those are.
        if volume.register().pins.is_empty() && space.saved_bytes == 0 && space.account.is_some() {
            let garbage = account
                .needed_bytes
                .saturating_sub(space.live_bytes.saturating_add(space.live_bytes / OVERHEAD_DIVISOR))
                .min(account.uncounted_bytes);
            account.needed_bytes -= garbage;
            account.uncounted_bytes -= garbage;
            account.reclaimable_bytes += garbage;
        }
        // Its owner has yet to release a deleted snapshot.
        if space.held_bytes > 0 && !self.view.unneeded_pins(volume.id).is_empty() {
            account.uncounted_bytes = account.uncounted_bytes.saturating_add(space.held_bytes);
        }
        Some(account)
    }

    /// How a volume is.
    pub fn condition(&self, volume: &Volume) -> Condition {
        if is_blank(volume) {
            return Condition::Blank;
        }
        match self.served.get(&volume.id) {
            Some(served) => self.of_served(volume, served),
            None => self.of_idle(volume),
        }
    }

    fn reported(&self, volume: &Volume) -> impl Iterator<Item = &'a Finding> {
        self.findings.get(&volume.id).into_iter().flatten().copied()
    }

    /// The finding of the present owner. A host that could not take the volume over has an older generation.
    fn of_owner(&self, volume: &Volume) -> Option<&'a Finding> {
        self.reported(volume).filter(|finding| !finding.is_last).max_by_key(|finding| finding.generation)
    }

    /// What is lacking by a finding, if it says something of the present.
    fn lacks(&self, volume: &Volume, finding: &Finding) -> Option<BTreeSet<DeviceId>> {
        let valid = Asked::of_all(self.view.pools_of(volume).map(|pool| self.valid.get(&pool).copied()))?;
        let asked = finding.asked?;
        if asked.layout != valid.layout {
            return None;
        }
        if asked.epoch >= valid.epoch {
            return Some(finding.lacks.clone());
        }
        // All others have answered since.
        let silent = finding.silent.as_ref().filter(|silent| silent.epoch >= valid.epoch)?;
        Some(&finding.lacks | &silent.devices)
    }

    fn of_served(&self, volume: &Volume, served: &VolumeReport) -> Condition {
        let own = self.of_owner(volume);
        if let Some(fault) = own.and_then(|own| own.fault.as_ref()).filter(|_| served.engine.segments_lost > 0) {
            return Condition::Closed(fault.clone());
        }
        // A new owner needs a moment to find the loss again. Until it has asked the devices, its predecessor's report stands.
        if served.engine.segments_with_holes > 0 && own.is_none_or(|own| own.asked.is_none()) {
            let is_predecessor = |it: &&Finding| it.is_last && it.generation.next() == volume.register().generation;
            let mut faults = self.reported(volume).filter(is_predecessor).filter_map(|it| it.fault.as_ref());
            if let Some(fault) = faults.find(|fault| fault.is_lost) {
                return Condition::Closed(fault.clone());
            }
        }
        let lacks = match own {
            // Handing a volume over changes nothing: until this owner has asked, the word of the one before counts.
            Some(own) => self.lacks(volume, own).or_else(|| {
                let mut before = self.reported(volume).filter(|f| f.is_last && f.generation.next() == own.generation);
                before.find_map(|before| self.lacks(volume, before)).map(|lacks| &lacks | &own.lacks)
            }),
            // The report lacks the finding of its owner.
            None => {
                let is_asked = !served.engine.unchecked && served.engine.checked_epoch >= self.view.epoch.0;
                is_asked.then(BTreeSet::new)
            }
        };
        match lacks {
            Some(lacks) if lacks.is_empty() && served.engine.segments_with_holes == 0 => Condition::Whole,
            None if served.engine.segments_with_holes == 0 => Condition::Unchecked,
            lacks => Condition::Lacks(lacks.unwrap_or_default()),
        }
    }

    fn newest(&self, volume: &Volume) -> Option<&'a Finding> {
        self.reported(volume).reduce(|known, finding| if finding.replaces(known) { finding } else { known })
    }

    /// What the last owner of an idle volume said at its end, if nobody has changed anything since.
    fn final_report(&self, volume: &Volume) -> Option<&'a Finding> {
        let (newest, register) = (self.newest(volume)?, volume.register());
        // Somebody may have taken it since, and ended before it changed anything.
        let is_handed_over = volume.register.is_handed_over();
        let last = if is_handed_over { newest.generation } else { newest.generation.next() };
        (register.set.is_none() && newest.is_last && last == register.generation).then_some(newest)
    }

    fn of_idle(&self, volume: &Volume) -> Condition {
        let fault = self.newest(volume).filter(|newest| !newest.is_outdated(self.view));
        if let Some(fault) = fault.and_then(|newest| newest.fault.as_ref()) {
            return Condition::Closed(fault.clone());
        }
        let Some(report) = self.final_report(volume) else { return Condition::Unchecked };
        match self.lacks(volume, report) {
            None => Condition::Unchecked,
            Some(lacks) if lacks.is_empty() => Condition::Whole,
            Some(lacks) => Condition::Lacks(lacks),
        }
    }

    /// Whether somebody has to take an idle volume over: only an owner finds and fills what is missing, leaves a journal, seals open rows.
    pub fn needs_owner(&self, volume: &Volume) -> bool {
        let noted = || self.final_report(volume)?.noted_millis;
        let is_needed = || match self.condition(volume) {
            Condition::Blank => false,
            _ if noted().is_some_and(|noted| noted < self.due_before_millis) => true,
            Condition::Whole => false,
            Condition::Unchecked | Condition::Closed(_) => true,
            // Before they are back there is nothing to do.
            Condition::Lacks(devices) => devices.iter().any(|device| self.is_present(*device)),
        };
        !self.is_served(volume) && (self.open_rows.contains(&volume.id) || is_needed())
    }
}

/// Whether a volume has at `new_places` all parts that belong there. Other parts may be lacking until the next move.
pub fn lacks_nothing_at(new_places: &BTreeSet<DeviceId>, condition: &Condition) -> bool {
    match condition {
        Condition::Blank | Condition::Whole => true,
        Condition::Lacks(devices) => !devices.is_empty() && devices.is_disjoint(new_places),
        Condition::Unchecked | Condition::Closed(_) => false,
    }
}

/// Most positions of one placement group that these devices have.
pub fn most_of_a_group(pool: &Pool, devices: &BTreeSet<DeviceId>) -> usize {
    most_in(&pool.table, &pool.table, devices)
}

/// The same where a position counts if either table gives it to them.
fn most_in(one: &PgTable, other: &PgTable, devices: &BTreeSet<DeviceId>) -> usize {
    let is_theirs = |place: &Option<DeviceId>| place.is_some_and(|device| devices.contains(&device));
    let groups = one.positions.iter().zip(&other.positions).map(|(one, other)| one.iter().zip(other));
    groups.map(|group| group.filter(|(one, other)| is_theirs(one) || is_theirs(other)).count()).max().unwrap_or(0)
}

/// How many more losses an idle volume is likely to survive.
/// This only orders work, so an outdated finding counts, too.
pub fn likely_survives(view: &MetaState, known: &Known<'_>, volume: &Volume) -> usize {
    let Some(pool) = view.pools.get(&volume.pool) else { return 0 };
    let offline = view.devices.keys().copied().filter(|device| !known.is_present(*device));
    let without = offline.chain(known.newest(volume).into_iter().flat_map(|newest| &newest.lacks).copied()).collect();
    pool.scheme.tolerates().saturating_sub(most_in(&pool.table, pool.places(), &without))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Protection;
    use raft_meta::{Command, NodeState, Outcome, SnapshotCommand};
    use xsan_types::{
        ChangeToken, CheckpointRef, Crc32c, Incarnation, JournalSet, NodeId, PgId, RegisterChange, SegmentName, SetId,
        SetMember,
    };

    /// Three nodes that are up, a pool over them, and a volume that its owner of generation 1 was given.
    fn cluster() -> (MetaState, VolumeId) {
        let (mut state, pool) = (crate::testing::cluster(3, "2+1", 4), PoolId(1));
        let name = "v".parse().expect("a name");
        let volume = state.apply(&Command::CreateVolume { name, pool, size: 4096, ack: None });
        let Ok(Outcome::Volume(id)) = volume else { panic!("a volume") };
        let member = SetMember { device: DeviceId(1), incarnation: Incarnation(1) };
        let set = JournalSet { id: SetId { generation: Generation(1), number: 1 }, members: vec![member] };
        change(&mut state, id, RegisterChange::Take);
        change(&mut state, id, RegisterChange::Commit { set, checkpoint: None });
        (state, id)
    }

    fn change(state: &mut MetaState, volume: VolumeId, change: RegisterChange) {
        let register = state.volumes[&volume].register();
        let (generation, version) = (register.generation, register.version);
        let token = ChangeToken(u128::from(version) + 1);
        state.apply(&Command::ChangeRegister { volume, generation, version, token, change }).expect("changed");
    }

    fn report_of(state: &MetaState, volume: VolumeId, lacks: &[u128]) -> NodeReport {
        let pool = state.pools.values().next().expect("a pool");
        let finding = Finding {
            volume,
            generation: Generation(1),
            asked: Some(Asked { epoch: state.epoch, layout: layout(state, pool) }),
            lacks: lacks.iter().map(|&device| DeviceId(device)).collect(),
            silent: None,
            noted_millis: None,
            is_last: true,
            space: Some(Space { live_bytes: 4096, stored_bytes: 8192, ..Space::default() }),
            fault: None,
            has_filled_all: false,
            gaps: None,
            groups: None,
            protection: Protection::default(),
        };
        NodeReport { findings: vec![finding], ..NodeReport::default() }
    }

    #[test]
    fn a_volume_whose_owner_ended_without_a_word_needs_another_one() {
        let (state, id) = cluster();
        let reports = [report_of(&state, id, &[])];
        let known = Known::new(&state, &reports);
        assert_eq!(known.condition(&state.volumes[&id]), Condition::Unchecked);
        assert!(known.needs_owner(&state.volumes[&id]) && known.lost_its_server(&state.volumes[&id]));
        assert_eq!(known.space(&state.volumes[&id]), None, "and nobody knows what it takes");
    }

    fn write_checkpoint(state: &mut MetaState, id: VolumeId) {
        let pg = PgId { pool: state.volumes[&id].pool, index: 0 };
        let checkpoint = CheckpointRef {
            segment: SegmentName { volume: id, generation: Generation(1), number: 1, pg },
            segment_bytes: 4096,
            root_offset: 0,
            root_bytes: 4096,
            root_crc: Crc32c(0),
            border: 1,
        };
        change(state, id, RegisterChange::Checkpoint(checkpoint));
    }

    #[test]
    fn a_volume_that_is_to_be_checked_anew_is_ranked_by_what_it_lacked_and_by_who_is_offline() {
        let (state, id) = cluster();
        let volume = &state.volumes[&id];
        let survives = |lacks: &[u128], present: &[u128]| {
            let report = report_of(&state, id, lacks);
            let mut known = Known::new(&state, [&report]);
            known.present.extend(present.iter().copied().map(DeviceId));
            known.since(volume.pool, Epoch(state.epoch.0 + 1));
            likely_survives(&state, &known, volume)
        };
        assert_eq!([survives(&[], &[1, 2, 3]), survives(&[2], &[1, 2, 3]), survives(&[], &[1, 2])], [1, 0, 0]);
    }

    #[test]
    fn a_lost_volume_is_beyond_repair_only_when_the_rest_of_it_is_at_the_present_places() {
        let (state, id) = cluster();
        let volume = &state.volumes[&id];
        let is_beyond = |has_filled_all, planned: Epoch| {
            let mut report = report_of(&state, id, &[2]);
            report.findings[0].fault = Some(Fault { is_lost: true, ..Fault::default() });
            report.findings[0].has_filled_all = has_filled_all;
            let mut known = Known::new(&state, [&report]);
            known.since(volume.pool, planned);
            known.is_beyond_repair(volume)
        };
        let (now, later) = (state.epoch, Epoch(state.epoch.0 + 1));
        assert_eq!([is_beyond(true, now), is_beyond(false, now), is_beyond(true, later)], [true, false, false]);
    }

    #[test]
    fn a_clone_shares_the_loss_of_its_origin() {
        let (mut state, id) = cluster();
        write_checkpoint(&mut state, id);
        change(&mut state, id, RegisterChange::Pin);
        let name: raft_meta::Name = "c".parse().expect("a name");
        let snapshot =
            raft_meta::Snapshot { name: name.clone(), created_millis: 0, locked_until_millis: 0, is_scheduled: false };
        let pins = vec![raft_meta::PinId { volume: id, root: 1 }];
        state.apply(&Command::Snapshot(SnapshotCommand::Name { pins, snapshot })).expect("a snapshot");
        let made = state.apply(&Command::Snapshot(SnapshotCommand::Clone { volume: id, snapshot: name.clone(), name }));
        let Ok(Outcome::Volume(clone)) = made else { panic!("a clone") };
        let origin_of = |volume: VolumeId, is_lost| {
            let mut report = report_of(&state, id, &[]);
            report.findings[0].fault = Some(Fault { is_lost, ..Fault::default() });
            Known::new(&state, [&report]).lost_origin(&state.volumes[&volume]).map(|origin| origin.id)
        };
        assert_eq!([origin_of(clone, true), origin_of(clone, false), origin_of(id, true)], [Some(id), None, None]);
    }

    #[test]
    fn what_an_idle_volume_takes_is_known_as_long_as_its_last_owners_word_counts() {
        let (mut state, id) = cluster();
        write_checkpoint(&mut state, id);
        change(&mut state, id, RegisterChange::Set(None));
        let reports = [report_of(&state, id, &[])];
        let space = |state: &MetaState, reports: &[NodeReport]| {
            let known = Known::new(state, reports);
            (known.space(&state.volumes[&id]), known.pool_space(&state.pools[&state.volumes[&id].pool]))
        };
        let reported = Some(Space { live_bytes: 4096, stored_bytes: 8192, ..Space::default() });
        // Its garbage is not pinned, because the volume is opened and cleaned when space is short.
        assert_eq!(space(&state, &reports), (reported, reported));
        assert_eq!(space(&state, &[]), (None, None), "its host is away: that is not nothing");
        change(&mut state, id, RegisterChange::Take);
        change(&mut state, id, RegisterChange::Take);
        assert_eq!(space(&state, &reports), (None, None), "others have had it since");
    }

    #[test]
    fn a_volume_that_was_taken_and_never_served_needs_somebody_who_tidies_up() {
        let (mut state, _) = cluster();
        let (name, pool) = ("w".parse().expect("a name"), *state.pools.keys().next().expect("a pool"));
        let made = state.apply(&Command::CreateVolume { name, pool, size: 4096, ack: None });
        let Ok(Outcome::Volume(id)) = made else { panic!("a volume") };
        assert_eq!(Known::new(&state, &[]).condition(&state.volumes[&id]), Condition::Blank);
        change(&mut state, id, RegisterChange::Take);
        assert!(Known::new(&state, &[]).needs_owner(&state.volumes[&id]));
    }

    #[test]
    fn hosts_that_come_and_go_change_nothing_and_a_replaced_one_does() {
        let (mut state, _) = cluster();
        let of = |state: &MetaState| layout(state, state.pools.values().next().expect("a pool"));
        let before = of(&state);
        for node_state in [NodeState::Down, NodeState::Up] {
            state.apply(&Command::SetNodeState { node: NodeId(3), state: node_state }).expect("changed");
            assert_eq!(of(&state), before);
        }
        state.devices.get_mut(&DeviceId(3)).expect("a device").node = NodeId(4);
        assert_ne!(of(&state), before);
    }
}
