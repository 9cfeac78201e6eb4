//! Replaces the journal set (P5) when a member has failed or a better set has become possible. The owner creates the next set,
//! copies the manifest and all unsealed bytes to it durably, and registers it. Meanwhile nothing is acknowledged, flushed or entered
//! in a manifest; everything else continues.

use super::evacuation::{Evacuation, can_leave_departing};
use super::journal::Stage;
use super::set_copy::{SetContents, fill_member, pieces};
use super::{SealOutcome, Writer};
use crate::error::VolumeError;
use crate::store::StoreError;
use crate::volume::context::{Context, Event};
use crate::volume::register::{Purpose, RegisterClient};
use crate::volume::shared::{Health, ServingSet, Shared, count};
use futures::future::{join, join_all, try_join_all};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::{
    BLOCK_BYTES, DeviceId, Generation, Register, RegisterChange, RegisterError, RegisterView, SealedSegment, SetId,
};

/// How long to wait for nodes to come back before the next try, if no change is reported.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// So many devices are tried before a pause.
const TRIED_MAX: usize = 64;

/// Before the second attempt to grow a set.
const GROW_PAUSE: Duration = Duration::from_secs(1);
const GROW_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Longest that new members may hold up a set that serves, and that the register may take to answer before it is asked for another one.
pub(super) const GROW_MAX: Duration = Duration::from_secs(2);

/// How far a change is.
#[derive(Default)]
enum Change {
    /// None is made.
    #[default]
    None,
    /// Is there a newer owner? Then all work would be in vain.
    Asking,
    /// New members are given what they must hold.
    Filling(Arc<SetContents>),
    /// The register decides.
    Registering(Arc<SetContents>),
    /// No set could be made: nodes must come back.
    Waiting,
}

/// The result of a step of a set change.
pub enum SetEvent {
    /// The register was read after a member failed.
    RegisterRead(Result<Register, RegisterError>),
    /// The members of the next set hold their contents, or no such set could be created.
    Filled(Result<ServingSet, SetFailure>),
    /// It is time to look for a set again.
    Retry,
    /// It is time to check whether a better set is possible.
    RetryGrow,
    /// Before the set is grown: whether the register answered in time, and the planned devices that did not.
    Probed(bool, Vec<DeviceId>),
    /// Writes must no longer be held for the evacuation that has held them since then.
    HoldEnded(Moment),
}

/// Receives the segments that become sealed because the new set has them in its manifests.
type OnSealed<'a> = &'a mut dyn FnMut(&Context, SealOutcome);

/// Why there is no next set.
pub enum SetFailure {
    /// Too few devices.
    Plan(StoreError),
    /// This one failed.
    Device(DeviceId, StoreError),
    /// It took longer than a set that serves may be held up.
    Late,
    /// A host has returned during a long copy to the witness.
    Superseded,
}

/// What is wrong with the set that serves, and what is done about it.
#[derive(Default)]
pub(super) struct SetChanges {
    change: Change,
    /// The last set number that was used, in vain or not.
    number: u64,
    /// Members that failed.
    failed: Vec<usize>,
    /// Their hosts have returned, so they may be members of the next set.
    have_returned: bool,
    /// Devices that failed as members of the next set.
    tried: Vec<DeviceId>,
    /// The siblings of devices that did not respond. If their host has failed, each would cost guests another timeout.
    doubted: Vec<DeviceId>,
    /// One of the tried devices had no space.
    is_full: bool,
    /// Devices that failed as members of a better set. The map shows a failed disk as online until it is rebuilt.
    refused: Vec<DeviceId>,
    /// Since when there have been too few devices, and what they say.
    trouble: Option<(Moment, String)>,
    /// A larger set is possible than the one that serves.
    grow: bool,
    /// The copy to a better set has taken too long, so the journal is sealed before the next attempt.
    was_late: bool,
    timer: bool,
    /// The register was asked, and has not answered yet.
    asks_register: bool,
    /// Before the next attempt to grow.
    pause: Duration,
}

impl SetChanges {
    /// `number`: of the first set.
    pub(super) fn new(number: u64) -> Self {
        Self { number, pause: GROW_PAUSE, ..Self::default() }
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.change, Change::None)
    }

    /// Whether the set that serves cannot acknowledge anything more.
    pub(super) fn has_failed(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Whether two sets must hold what the log holds (P5): from the first copy until the register has answered.
    pub(super) fn is_changing(&self) -> bool {
        matches!(self.change, Change::Filling(_) | Change::Registering(_))
    }

    pub(super) fn is_filling(&self) -> bool {
        matches!(self.change, Change::Filling(_))
    }

    /// What a change waits for, and since when if that is known.
    pub(super) fn waits_for(&self) -> Option<(Option<Moment>, String)> {
        match &self.change {
            Change::None if self.failed.is_empty() => None,
            // A register write that runs ends before a change begins.
            Change::None | Change::Asking | Change::Registering(_) => {
                Some((None, "no answer from the metadata".into()))
            }
            Change::Filling(_) | Change::Waiting => Some(match &self.trouble {
                Some((since, reason)) => (Some(*since), reason.clone()),
                None => (None, "no answer from new journal members".into()),
            }),
        }
    }

    fn take_contents(&mut self) -> Arc<SetContents> {
        match std::mem::take(&mut self.change) {
            Change::Filling(contents) | Change::Registering(contents) => contents,
            _ => Arc::default(),
        }
    }
}

impl Writer {
    /// Whether the next register write must be that of a new set.
    pub fn claims_register(&self) -> bool {
        matches!(self.sets.change, Change::Asking) || self.sets.is_changing()
    }

    pub fn handle_set_event(&mut self, event: SetEvent, register: &mut RegisterClient) {
        match event {
            // The member may have failed because a newer owner closed it.
            SetEvent::RegisterRead(Ok(read)) if read.generation > register.current().generation => {
                self.shared.stop(Health::Fenced(read.generation));
            }
            SetEvent::RegisterRead(Err(RegisterError::NotFound)) => self.shared.stop(Health::Closed),
            SetEvent::RegisterRead(_) => self.fill_set(),
            SetEvent::Filled(result) => self.set_filled(result, register),
            SetEvent::Retry => self.retry_set(),
            SetEvent::RetryGrow => {
                self.sets.timer = false;
                self.grow_set();
            }
            // Guests would have to wait for a register write that is in progress.
            SetEvent::Probed(answers, silent) => self.probed(answers && !register.is_busy(), &silent),
            SetEvent::HoldEnded(since) if self.evacuation == Evacuation::Holding(since) => {
                (self.evacuation, self.sets.grow) = (Evacuation::None, false);
                self.grow_later();
            }
            SetEvent::HoldEnded(_) => {}
        }
    }

    /// Notes a failed member; the set is changed (P5) before anything else is acknowledged.
    pub(super) fn member_failed(&mut self, member: usize, error: &StoreError) {
        if !self.sets.failed.contains(&member) {
            tracing::warn!(volume = %self.shared.id, device = %self.set.members[member].at.device, %error, "journal member failed");
            self.sets.failed.push(member);
            self.doubt_siblings(error);
        }
    }

    fn doubt_siblings(&mut self, error: &StoreError) {
        if let StoreError::Unavailable { device } = error {
            self.sets.doubted.extend(self.shared.store.siblings(*device));
        }
    }

    pub fn check_suspects(&mut self) {
        for suspect in self.shared.take_suspects() {
            if let Some(member) = self.set.members.iter().position(|member| member.at == suspect) {
                self.member_failed(member, &StoreError::Unavailable { device: suspect.device });
            }
        }
    }

    /// Begins to replace the set if a member has failed or a better one is possible. A register write that runs already ends first: its
    /// answer carries the version that the next one names.
    pub fn renew_set(&mut self, register: &RegisterClient) {
        if !self.sets.is_idle() || register.is_busy() {
            return;
        }
        if !self.sets.has_failed() {
            if self.sets.grow {
                self.begin_growing();
            }
            return;
        }
        self.evacuation = Evacuation::None;
        self.sets.change = Change::Asking;
        let read = self.shared.registers.read(self.shared.id);
        self.cx.push(async move { Event::Set(SetEvent::RegisterRead(read.await)) });
    }

    fn begin_growing(&mut self) {
        // The map may have changed since the probe.
        let is_possible = self.can_grow_without(&self.sets.refused);
        let seals_first = self.sets.was_late || can_leave_departing(&self.shared, &self.set, &self.sets.refused);
        if is_possible && seals_first && !self.evacuate() {
            return;
        }
        (self.evacuation, self.sets.grow) = (Evacuation::None, false);
        if is_possible { self.fill_set() } else { self.grow_set() }
    }

    /// Nodes came back, or the pause is over.
    pub(super) fn retry_set(&mut self) {
        if matches!(self.sets.change, Change::Waiting) {
            self.sets.change = Change::None;
        }
    }

    /// Makes the members of the next set and copies everything to them, flushed.
    fn fill_set(&mut self) {
        let have_returned = std::mem::take(&mut self.sets.have_returned);
        let failed =
            self.sets.failed.iter().filter(|_| !have_returned).map(|&member| self.set.members[member].at.device);
        let mut avoided: Vec<DeviceId> = failed.chain(self.sets.tried.iter().copied()).collect();
        if self.sets.has_failed() {
            self.sets.refused.clear();
        }
        let size = |avoided: &[DeviceId]| self.shared.store.plan_set(self.shared.id, avoided).map_or(0, |it| it.len());
        let cautious = [&avoided[..], &self.sets.doubted, &self.sets.refused].concat();
        if !self.sets.has_failed() || size(&cautious) == size(&avoided) {
            avoided = cautious;
        }
        // In a small pool a failed member itself may be back, under its new incarnation, while a tried device is dead.
        if size(&avoided) == 0 && size(&self.sets.tried) > 0 {
            avoided.clone_from(&self.sets.tried);
        }
        // A number is used once, whatever becomes of the attempt: members of a failed one keep what they were given.
        self.sets.number += 1;
        let id = SetId { generation: self.set.id.generation, number: self.sets.number };
        let contents = Arc::new(self.contents());
        self.sets.change = Change::Filling(Arc::clone(&contents));
        // Guests wait for new members, but not for long if the set serves.
        let limit = (!self.sets.has_failed()).then_some(GROW_MAX);
        let env = self.shared.env.clone();
        let returned = host_returns(Arc::clone(&self.shared), avoided.clone(), self.sets.tried.clone());
        let set = next_set(Arc::clone(&self.shared), avoided, id, contents);
        self.cx.push(async move {
            Event::Set(SetEvent::Filled(match limit {
                Some(limit) => env.timeout(limit, set).await.unwrap_or(Err(SetFailure::Late)),
                None => tokio::select! {
                    biased;
                    set = set => set,
                    () = returned => Err(SetFailure::Superseded),
                },
            }))
        });
    }

    fn set_filled(&mut self, result: Result<ServingSet, SetFailure>, register: &mut RegisterClient) {
        let contents = self.sets.take_contents();
        match result {
            Ok(set) => {
                // Once the register may know the new set, the members of the old one confirm nothing any more (P5).
                self.shared.pause_reads(true);
                self.sets.change = Change::Registering(contents);
                register.write(&self.cx, RegisterChange::Set(Some(set.registered())), Purpose::Set(set));
            }
            Err(failure) if !self.sets.has_failed() => {
                self.sets.was_late |= matches!(failure, SetFailure::Late);
                if let SetFailure::Device(device, error) = failure {
                    tracing::warn!(volume = %self.shared.id, %device, %error, "new journal member failed");
                    self.sets.refused.push(device);
                }
                self.keep_set(&contents);
            }
            Err(failure) => self.set_failed(failure),
        }
    }

    /// The set that serves goes on. Its members are sent what they were not while another one was made.
    fn keep_set(&mut self, contents: &SetContents) {
        self.send_rest(contents);
        self.grow_later();
    }

    /// The set that serves cannot go on, and there is no other one yet.
    fn set_failed(&mut self, failure: SetFailure) {
        match failure {
            SetFailure::Device(device, error) => {
                if self.sets.trouble.is_none() {
                    tracing::warn!(volume = %self.shared.id, %device, %error, "new journal member failed");
                }
                self.sets.is_full |= error == StoreError::NoSpace;
                self.sets.tried.push(device);
                self.doubt_siblings(&error);
                if self.sets.tried.len() < TRIED_MAX {
                    return;
                }
            }
            SetFailure::Plan(error) => {
                let error = if self.sets.is_full { StoreError::NoSpace } else { error };
                let since = self.sets.trouble.take().map_or_else(|| self.shared.env.now(), |(since, _)| since);
                self.sets.trouble = Some((since, error.to_string()));
                self.shared.wait_for_set(since, &error);
            }
            // A member failed while a larger set was made.
            SetFailure::Late => return,
            SetFailure::Superseded => {
                self.sets.doubted.clear();
                self.sets.have_returned = true;
                return;
            }
        }
        self.look_for_set_later();
    }

    fn look_for_set_later(&mut self) {
        self.sets.tried.clear();
        self.sets.doubted.clear();
        self.sets.change = Change::Waiting;
        self.cx.after(RETRY_AFTER, Event::Set(SetEvent::Retry));
    }

    pub fn set_registered(
        &mut self,
        set: ServingSet,
        result: Result<(), VolumeError>,
        generation: Generation,
        on_sealed: OnSealed,
    ) {
        let contents = self.sets.take_contents();
        match result {
            Ok(()) => self.serve_set(set, &contents, generation, on_sealed),
            Err(error) => {
                // Answered, and refused: the old set stays.
                self.shared.pause_reads(false);
                tracing::error!(volume = %self.shared.id, %error, "the set was not registered");
                if self.sets.has_failed() { self.look_for_set_later() } else { self.keep_set(&contents) }
            }
        }
    }

    /// Nodes came or went: a larger set may be possible now.
    pub fn grow_set_soon(&mut self) {
        self.sets.pause = GROW_PAUSE;
        self.grow_set();
    }

    /// Grows a set that was made while domains were down, or leaves devices that are being emptied, if the register and the
    /// new members answer now. Guests do not wait for that probe, but they do for the change.
    fn grow_set(&mut self) {
        if self.sets.asks_register || self.sets.has_failed() || !self.can_grow_without(&[]) {
            return;
        }
        self.sets.asks_register = true;
        if !self.can_grow_without(&self.sets.refused) {
            self.sets.refused.clear();
        }
        let shared = Arc::clone(&self.shared);
        let planned = shared.store.plan_set(shared.id, &self.sets.refused).unwrap_or_default();
        let read = shared.registers.read(shared.id);
        self.cx.push(async move {
            let probes = planned.iter().map(|device| shared.env.timeout(GROW_MAX, shared.store.responds(*device)));
            let (read, answers) = join(shared.env.timeout(GROW_MAX, read), join_all(probes)).await;
            let silent = planned.iter().zip(answers).filter(|(_, answer)| *answer != Some(true));
            Event::Set(SetEvent::Probed(matches!(read, Some(Ok(_))), silent.map(|(device, _)| *device).collect()))
        });
    }

    fn probed(&mut self, is_register_ready: bool, silent: &[DeviceId]) {
        self.sets.asks_register = false;
        for device in silent {
            self.sets.refused.push(*device);
            self.sets.refused.extend(self.shared.store.siblings(*device));
        }
        if is_register_ready && silent.is_empty() {
            self.sets.grow |= !self.sets.has_failed() && self.can_grow_without(&[]);
        } else {
            // The probe costs guests nothing, so it is retried indefinitely.
            self.sets.pause = self.sets.pause.min(GROW_PAUSE_MAX);
            self.grow_later();
        }
    }

    fn can_grow_without(&self, excluded: &[DeviceId]) -> bool {
        if can_leave_departing(&self.shared, &self.set, excluded) {
            return true;
        }
        let store = &self.shared.store;
        let devices: Vec<DeviceId> = self.set.members.iter().map(|member| member.at.device).collect();
        // In another pool other things fail together.
        let members = store.domains(&devices);
        // A device that is full or being emptied is left as soon as there are others for all members.
        let is_avoided = self.set.members.iter().any(|member| store.is_avoided(member.at.device));
        (members < store.set_size() || is_avoided)
            && store.plan_set(self.shared.id, excluded).is_ok_and(|planned| {
                let is_better = is_avoided && !planned.iter().any(|&device| store.is_avoided(device));
                // After a change of pool, the set may be larger than any that is planned now.
                planned.len() > members || (is_better && planned.len() >= members.min(store.set_size()))
            })
    }

    /// Tries again after a while, longer each time: a try holds up acknowledgements, and one that fails leaves members behind until the
    /// next set is registered. After a few tries, or without enough nodes in the map, only a change of the map gives hope.
    fn grow_later(&mut self) {
        if self.sets.timer || self.sets.pause > GROW_PAUSE_MAX || !self.can_grow_without(&[]) {
            return;
        }
        self.sets.timer = true;
        self.cx.after(self.sets.pause, Event::Set(SetEvent::RetryGrow));
        self.sets.pause *= 2;
    }

    fn contents(&self) -> SetContents {
        let mut manifest = self.manifest.clone();
        manifest.extend(self.entering(|_| true).into_iter().map(|(_, sealed)| sealed));
        let replicas = self
            .segments
            .values()
            .filter(|segment| segment.needs_members() && segment.end > 0)
            .map(|segment| (segment.name, segment.end, pieces(&segment.records)))
            .collect();
        let records = self.segments.values().filter(|segment| segment.needs_members()).flat_map(|it| &it.records);
        let lengths = records.fold(BLOCK_BYTES as usize, |bits, record| bits | record.bytes.len());
        SetContents { manifest, replicas, alignment: 1 << lengths.trailing_zeros() }
    }

    /// The new set is registered: it alone counts from here on.
    fn serve_set(&mut self, set: ServingSet, contents: &SetContents, generation: Generation, on_sealed: OnSealed) {
        count(&self.shared.counters.set_changes, 1);
        tracing::info!(volume = %self.shared.id, set = %set.id, members = set.members.len(), "journal set changed");
        self.sets.failed.clear();
        self.sets.refused.clear();
        self.sets.tried.clear();
        self.sets.doubted.clear();
        (self.sets.grow, self.sets.was_late, self.sets.is_full, self.sets.trouble) = (false, false, false, None);
        let set = Arc::new(set);
        self.set = Arc::clone(&set);
        if set.members.len() >= self.shared.store.set_size() {
            self.sets.pause = GROW_PAUSE;
        }
        self.grow_later();
        self.shared.take_suspects();
        for segment in self.segments.values_mut() {
            let copied = contents.end(segment.name);
            segment.contiguous = vec![copied; set.members.len()];
            segment.flushed_by = segment.contiguous.clone();
            segment.flushed = copied;
        }
        for (number, _) in self.entering(|sealed| contents.lists(sealed)) {
            // The copied manifests hold these names already.
            let outcome = self.sealed(number);
            on_sealed(&self.cx, outcome);
        }
        self.send_rest(contents);
        if let Some(sector) = set.members.iter().map(|member| member.sector).max().filter(|it| *it > self.sector) {
            // The open segment may end in the middle of such a sector.
            self.sector = sector;
            self.rotate();
        }
        self.shared.set.send_replace(Arc::clone(&set));
        self.shared.pause_reads(false);
        self.stall.stalled = false;
        self.shared.set_health(Health::Serving);
        let view = RegisterView { volume: self.shared.id, generation, set: Some(set.id), deleted: false };
        // A node that misses this frees its old members at the next change.
        self.cx.best_effort(self.shared.store.registered(view));
    }

    /// Segments whose shards are written, and which the members must have in their manifests before they are sealed.
    fn entering(&self, is_meant: impl Fn(&SealedSegment) -> bool) -> Vec<(u64, SealedSegment)> {
        let segments = self.segments.iter().map(|(&number, segment)| (number, &segment.stage));
        let rows = self.row_segments.iter().map(|(&number, rows)| (number, &rows.stage));
        let entering = segments.chain(rows).filter_map(|(number, stage)| match stage {
            Stage::Manifest { written, .. } => Some((number, written.sealed)),
            _ => None,
        });
        entering.filter(|(_, sealed)| is_meant(sealed)).collect()
    }

    /// Sends the members what has come to the log since `contents` was collected.
    fn send_rest(&mut self, contents: &SetContents) {
        for (number, sealed) in self.entering(|sealed| !contents.lists(sealed)) {
            self.send_sealed(number, sealed);
        }
        let mut records = Vec::new();
        for segment in self.segments.values().filter(|segment| segment.needs_members()) {
            let end = contents.end(segment.name);
            let rest = segment.records.iter().filter(|record| record.offset >= end);
            records.extend(rest.map(|record| (segment.name, record.offset, record.bytes.clone())));
        }
        for (name, offset, bytes) in records {
            self.append_to_members(name, offset, &bytes, false);
        }
    }
}

/// Completes when the set that is planned without `avoided` uses the witness, and one without it has become possible. Nothing
/// else ends a slow copy, and a restarted daemon is back long before that.
async fn host_returns(shared: Arc<Shared>, avoided: Vec<DeviceId>, tried: Vec<DeviceId>) {
    let store = &shared.store;
    let is_good = |planned: &Vec<DeviceId>| !planned.iter().any(|device| store.is_avoided(*device));
    let current = store.plan_set(shared.id, &avoided).or_else(|_| store.plan_set(shared.id, &[]));
    let current = current.ok().filter(|planned| !store.witness_devices().is_empty() && !is_good(planned));
    let Some(current) = current else { return std::future::pending().await };
    loop {
        shared.env.sleep(GROW_MAX).await;
        let Some(planned) =
            store.plan_set(shared.id, &tried).ok().filter(|it| it.len() >= current.len() && is_good(it))
        else {
            continue;
        };
        if join_all(planned.iter().map(|device| store.responds(*device))).await.into_iter().all(|responds| responds) {
            return;
        }
    }
}

/// Makes the next set on devices that are not avoided, with all that its members must hold, flushed.
async fn next_set(
    shared: Arc<Shared>,
    avoided: Vec<DeviceId>,
    id: SetId,
    contents: Arc<SetContents>,
) -> Result<ServingSet, SetFailure> {
    let planned = shared.store.plan_set(shared.id, &avoided);
    let is_last_resort = planned.is_err() && !avoided.is_empty();
    let devices = match planned {
        // A tried device may have failed only once.
        Err(error) if is_last_resort => shared.store.plan_set(shared.id, &[]).map_err(|_| SetFailure::Plan(error))?,
        planned => planned.map_err(SetFailure::Plan)?,
    };
    let (shared, contents) = (&*shared, &*contents);
    let fill = devices.into_iter().map(|device| async move {
        fill_member(shared, device, id, contents).await.map_err(|error| match is_last_resort {
            true => SetFailure::Plan(error),
            false => SetFailure::Device(device, error),
        })
    });
    Ok(ServingSet { id, members: try_join_all(fill).await? })
}
