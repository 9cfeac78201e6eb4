//! Take-over and recovery (P10). Runs at every open: there is no other way to become the owner.

use super::compression::Decompressor;
use super::footers::{self, changes_of, sealed_line};
use super::shared::{Member, ServingSet};
use super::{VolumeConfig, replay};
use crate::error::VolumeError;
use crate::index::{Index, LBA_MAX, Upkeep};
use crate::segment::footer::footer_bytes;
use crate::segment::{Band, Footer, FooterEntry, RecordHeader, RowsRef};
use crate::store::{Check, Holes, SegmentRead, StoreError, StoreResult, WantedBy};
use futures::future::{FutureExt, join_all, try_join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use replay::{Replayed, Source};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use xsan_env::{Buf, Moment};
use xsan_types::{
    BLOCK_BYTES, BlockRange, ChangeToken, CheckpointRef, ClosedMember, DeviceId, ErrorKind, Generation, JournalSet,
    MemberRef, MemberState, Register, RegisterChange, RegisterError, RegisterView, SealedSegment, SegmentName, SetId,
    Version, crc32c,
};

/// How long to wait for nodes to come back before the next try, if no change is reported.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// How long other members are waited for when a live one has answered.
const OTHERS_WITHIN: Duration = Duration::from_millis(100);
/// Pause before a register write without an answer is repeated.
const REPEAT_AFTER: Duration = Duration::from_millis(100);

/// Where a take-over says what it has last waited for. It is dropped when the take-over ends.
pub type WaitReason = tokio::sync::watch::Sender<Option<String>>;

/// What a new owner starts with.
pub(super) struct Recovered {
    pub register: Register,
    pub index: Arc<Index>,
    pub set: Arc<ServingSet>,
    pub next_number: u64,
    /// Names the committed checkpoint decides and does not list.
    pub dead: Vec<SegmentName>,
}

/// A record whose band lies on devices that do not answer.
struct Unreached {
    record: Replayed,
    why: VolumeError,
}

/// What the closed members of the registered set say.
#[derive(Default)]
struct Journal {
    members: Vec<(DeviceId, ClosedMember)>,
    /// Members that did not answer and were not needed.
    silent: usize,
    first_close: Moment,
}

struct Recovery<'a> {
    config: &'a VolumeConfig,
    register: Register,
    index: Arc<Index>,
    largest_number: u64,
    deadline: Moment,
    /// The last reason for waiting: told once, not at every look.
    told: WaitReason,
}

fn empty_index(config: &VolumeConfig) -> Arc<Index> {
    let index = Index::new(config.id, Arc::clone(&config.store), Arc::clone(&config.cache));
    Arc::new(index.with_policy(config.tuning.index))
}

pub(super) async fn take_over(config: &VolumeConfig, told: WaitReason) -> Result<Recovered, VolumeError> {
    let mut recovery = Recovery::begin(config, told).await?;
    let (journal, found) = recovery.collect().await?;
    let checkpoint = match found {
        true => Some(recovery.checkpoint(None).await?),
        false => recovery.register.checkpoint,
    };
    let set = recovery.create_set().await?;
    recovery.commit(&set, checkpoint).await?;
    recovery.outlast_reads(&journal).await;
    let dead = if found { recovery.index.take_dead() } else { Vec::new() };
    Ok(Recovered {
        next_number: recovery.largest_number + 1,
        register: recovery.register,
        index: recovery.index,
        set: Arc::new(set),
        dead,
    })
}

/// Takes the volume, gives it the content of a pinned checkpoint, and lets it go.
pub(super) async fn roll_back(
    config: &VolumeConfig,
    to: CheckpointRef,
    size: u64,
    kept: CheckpointRef,
) -> Result<(), VolumeError> {
    let mut recovery = Recovery::begin(config, WaitReason::default()).await?;
    if ![to, kept].iter().all(|pin| recovery.register.pins.contains(pin)) {
        return Err(VolumeError::Invalid);
    }
    let (journal, found) = recovery.collect().await?;
    // Guests may have come until now. What the last owner left in its journal is in no checkpoint.
    if found || !recovery.is_kept_by(kept).await? {
        return Err(VolumeError::Written);
    }
    let checkpoint = recovery.checkpoint(Some(to)).await?;
    // The next owner finds no members to close, and waits for nobody.
    recovery.outlast_reads(&journal).await;
    let Register { generation, version, .. } = recovery.register;
    let register = change(config, generation, version, RegisterChange::RollBack { checkpoint, size }).await?;
    let view = RegisterView { volume: config.id, generation: register.generation, set: None, deleted: false };
    // Best effort, as at a commit.
    let _ = config.store.registered(view).await;
    Ok(())
}

/// A register change, repeated until it is answered (C18, H4).
async fn change(
    config: &VolumeConfig,
    generation: Generation,
    version: u64,
    change: RegisterChange,
) -> Result<Register, VolumeError> {
    let token = ChangeToken(config.env.random_u128());
    loop {
        match config.registers.change(config.id, generation, version, token, change.clone()).await {
            Ok(register) => return Ok(register),
            Err(RegisterError::NoAnswer) => config.env.sleep(REPEAT_AFTER).await,
            Err(RegisterError::NewerOwner { current, .. }) => return Err(VolumeError::Fenced(current)),
            Err(error) => return Err(error.into()),
        }
    }
}

impl<'a> Recovery<'a> {
    /// Takes the volume.
    async fn begin(config: &'a VolumeConfig, told: WaitReason) -> Result<Self, VolumeError> {
        let register = change(config, Generation(0), 0, RegisterChange::Take).await?;
        let deadline = config.env.now().after(config.tuning.io_timeout);
        let index = empty_index(config);
        Ok(Self { config, largest_number: 0, index, register, deadline, told })
    }

    /// Whether a pinned checkpoint holds the same as the registered one.
    async fn is_kept_by(&self, kept: CheckpointRef) -> Result<bool, VolumeError> {
        if self.register.checkpoint == Some(kept) {
            return Ok(true);
        }
        let (store, cache) = (Arc::clone(&self.config.store), Arc::clone(&self.config.cache));
        let kept = Index::open(self.config.id, store, cache, kept).await?;
        let runs = self.index.changes(&kept, BlockRange::between(0, LBA_MAX), 2).await?;
        Ok(runs.iter().all(|run| !run.is_changed))
    }

    /// Another process may still answer reads from what these members confirmed (P8), whatever became of them since.
    async fn outlast_reads(&self, journal: &Journal) {
        if !journal.members.is_empty() {
            let window = self.config.tuning.read_window.mul_f64(1.02);
            let passed = self.config.env.now().since(journal.first_close);
            self.config.env.sleep(window.saturating_sub(passed)).await;
        }
    }

    /// Waits for nodes, until the deadline, or until somebody else has taken the volume: what nodes say then is for that one.
    async fn wait(&self, reason: String) -> Result<(), VolumeError> {
        if self.config.env.now() >= self.deadline {
            tracing::warn!(volume = %self.config.id, %reason, "take-over gives up");
            return Err(VolumeError::TimedOut);
        }
        if self.told.send_replace(Some(reason.clone())).as_ref() != Some(&reason) {
            tracing::info!(volume = %self.config.id, %reason, "take-over waits");
        }
        let mut changes = self.config.store.changes();
        self.config.env.timeout(RETRY_AFTER, changes.changed()).await;
        self.still_owner().await
    }

    /// A newer owner may be what is waited for: its members refuse everything from here. Whoever wants the volume at this
    /// node would wait for this take-over as well.
    async fn still_owner(&self) -> Result<(), VolumeError> {
        let read = self.config.registers.read(self.config.id);
        match self.config.env.timeout(RETRY_AFTER, read).await {
            Some(Ok(register)) if register.generation > self.register.generation => {
                Err(VolumeError::Fenced(register.generation))
            }
            // No answer, no news.
            _ => Ok(()),
        }
    }

    /// Steps 2 to 5: what the members have, in the index, and whether there was anything.
    async fn collect(&mut self) -> Result<(Journal, bool), VolumeError> {
        let mut is_retry = false;
        loop {
            self.open_index().await?;
            let journal = match self.register.set.clone() {
                Some(set) => self.close_members(&set, is_retry).await?,
                None => Journal::default(),
            };
            is_retry = true;
            match self.apply(&journal).await {
                Ok(found) if self.still_say(&journal).await => return Ok((journal, found)),
                Ok(_) => self.wait("a journal member changed while it was read".to_owned()).await?,
                // Somebody who has not been asked may have what cannot be read.
                Err(error @ VolumeError::ReplicaDamaged { .. }) if journal.silent > 0 => {
                    self.wait(error.to_string()).await?;
                }
                // What the members say now counts: without that one, if another is whole.
                Err(error @ VolumeError::ReplicaGone { .. }) => self.wait(error.to_string()).await?,
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether the members that were read say now what they said at the close. One that lost power in between has lost what was
    /// not flushed, and another one may have to be waited for.
    async fn still_say(&self, journal: &Journal) -> bool {
        let again = join_all(journal.members.iter().map(|(device, _)| self.close(*device))).await;
        journal.members.iter().zip(again).all(|((_, before), now)| now.is_ok_and(|now| now.contains(before)))
    }

    fn close(&self, device: DeviceId) -> StoreResult<Vec<ClosedMember>> {
        self.config.store.close(device, self.config.id, self.register.generation)
    }

    /// What each member answers to its close. The host that served the volume has a member, and may be dead. A live member knows how
    /// far it has written, so what it cannot give is missed. After its answer the others are not waited for long, unless `wants_all`.
    async fn close_each(&self, set: &JournalSet, wants_all: bool) -> Vec<Result<Vec<ClosedMember>, StoreError>> {
        let devices = || set.members.iter().map(|member| member.device);
        let mut answers: Vec<_> = devices().map(|device| Err(StoreError::Unavailable { device })).collect();
        let close = |(at, device)| self.close(device).map(move |answer| (at, answer));
        let mut closes: FuturesUnordered<_> = devices().enumerate().map(close).collect();
        let is_live = |closed: &ClosedMember| closed.set == set.id && closed.state == MemberState::Live;
        while let Some((at, answer)) = closes.next().await {
            answers[at] = answer;
            if !wants_all && answers[at].iter().flatten().any(is_live) {
                break;
            }
        }
        let others = async {
            while let Some((at, answer)) = closes.next().await {
                answers[at] = answer;
            }
        };
        self.config.env.timeout(OTHERS_WITHIN, others).await;
        answers
    }

    async fn open_index(&mut self) -> Result<(), VolumeError> {
        let Some(reference) = self.register.checkpoint else {
            self.index = empty_index(self.config);
            return Ok(());
        };
        self.largest_number = self.largest_number.max(reference.border.max(reference.segment.number));
        loop {
            let (store, cache) = (Arc::clone(&self.config.store), Arc::clone(&self.config.cache));
            match Index::open(self.config.id, store, cache, reference).await {
                Ok(index) => {
                    // Copies that a cleaner made are named nowhere else.
                    self.largest_number = self.largest_number.max(index.largest_number());
                    index.set_pins(&self.register.pins);
                    self.index = Arc::new(index.with_policy(self.config.tuning.index));
                    return Ok(());
                }
                Err(error) if error.kind() == ErrorKind::Unavailable => self.wait(error.to_string()).await?,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Steps 2 and 3: closes the members of the registered set until one whole member, or all that are not lost, have
    /// answered.
    async fn close_members(&self, set: &JournalSet, wants_all: bool) -> Result<Journal, VolumeError> {
        loop {
            let answers = self.close_each(set, wants_all).await;
            let mut journal = Journal { first_close: self.config.env.now(), ..Journal::default() };
            let (mut lost, mut silent) = (0, 0);
            for (member, answer) in set.members.iter().zip(answers) {
                match answer {
                    Ok(closed) => match closed.into_iter().find(|closed| closed.set == set.id) {
                        Some(closed) => {
                            journal.members.push((member.device, closed));
                        }
                        // The device does not know the set: lost (C3), not an empty log.
                        None => lost += 1,
                    },
                    Err(error) if error.kind() == ErrorKind::Fenced => {
                        return Err(VolumeError::Fenced(self.register.generation.next()));
                    }
                    Err(error) if error.kind() == ErrorKind::NotFound => lost += 1,
                    Err(_) => silent += 1,
                }
            }
            // The best word first: readers of records ask in this order.
            journal.silent = silent;
            journal.members.sort_by_key(|(_, closed)| std::cmp::Reverse(closed.state));
            let whole = journal.members.first().is_some_and(|(_, closed)| closed.state >= MemberState::Whole);
            if whole {
                return Ok(journal);
            }
            if silent == 0 {
                if journal.members.is_empty() {
                    return Err(VolumeError::JournalLost { lost, members: set.members.len() });
                }
                tracing::warn!(
                    volume = %self.config.id, set = %set.id, lost,
                    "no journal member is whole after power loss: writes that were not flushed may be gone"
                );
                return Ok(journal);
            }
            self.wait(format!("{silent} of {} journal members do not answer", set.members.len())).await?;
        }
    }

    /// Steps 4 and 5: every manifest name, then the open replicas, re-sealed. Answers whether anything was found.
    async fn apply(&mut self, journal: &Journal) -> Result<bool, VolumeError> {
        let mut listed: BTreeMap<u64, SealedSegment> = BTreeMap::new();
        for sealed in journal.members.iter().flat_map(|(_, closed)| &closed.manifest) {
            listed.insert(sealed.name.number, *sealed);
        }
        let border = self.register.checkpoint.map_or(0, |checkpoint| checkpoint.border);
        listed.retain(|&number, _| number >= border);
        for sealed in listed.values() {
            self.largest_number = self.largest_number.max(sealed.name.number);
            let footer = self.read_footer(sealed).await?;
            self.index.apply(&changes_of(&footer));
            // What was missing at its seal may have been filled since; filling a position that is there changes nothing.
            self.index.segment_sealed(*sealed, sealed.missing());
        }
        let open: BTreeSet<SegmentName> = journal
            .members
            .iter()
            .flat_map(|(_, closed)| &closed.replicas)
            .map(|replica| replica.segment)
            .filter(|name| !listed.contains_key(&name.number))
            .collect();
        let (mut resealed, mut unreached) = (Resealer::default(), Vec::new());
        let mut by_number: Vec<SegmentName> = open.into_iter().collect();
        by_number.sort_by_key(|name| name.number);
        for name in by_number {
            self.largest_number = self.largest_number.max(name.number);
            let sources: Vec<Source> = journal
                .members
                .iter()
                .filter_map(|(device, closed)| {
                    let replica = closed.replicas.iter().find(|replica| replica.segment == name)?;
                    let (length, complete) = (replica.length, replica.complete);
                    Some(Source { device: *device, set: closed.set, length, complete })
                })
                .collect();
            let mut scan = replay::Scan::new(self.config, name, sources);
            while let Some(record) = scan.next().await? {
                // The footer of a sealed row segment has told it already.
                if record.header.rows.is_none_or(|rows| !listed.contains_key(&rows.number)) {
                    unreached.extend(self.replay(record, &mut resealed).await?);
                }
            }
        }
        self.reseal(resealed).await?;
        self.await_bands(unreached).await?;
        Ok(!listed.is_empty() || self.index.delta_bytes() > 0)
    }

    /// Waits for bands that hold something which was found nowhere else (P9). The owner has written the blocks of a band that failed
    /// again, and too few of its devices may be left to say so.
    async fn await_bands(&mut self, mut unreached: Vec<Unreached>) -> Result<(), VolumeError> {
        loop {
            unreached.retain(|band| !self.is_superseded(&band.record.header));
            let Some(newest) = unreached.last() else { return Ok(()) };
            self.wait(newest.why.to_string()).await?;
            let mut resealed = Resealer::default();
            // The newest first: it may supersede older ones. Each that is still away costs a timeout, so one ends the try.
            while let Some(band) = unreached.pop() {
                if let Some(band) = self.replay(band.record, &mut resealed).await? {
                    unreached.push(band);
                    break;
                }
            }
            self.reseal(resealed).await?;
        }
    }

    fn is_superseded(&self, header: &RecordHeader) -> bool {
        header.entries.iter().all(|entry| {
            let version = Version { generation: header.segment.generation, sequence: entry.sequence };
            self.index.supersedes(BlockRange { start: entry.lba, count: u64::from(entry.count) }, version)
        })
    }

    async fn read_footer(&self, sealed: &SealedSegment) -> Result<Footer, VolumeError> {
        let decompressor = Decompressor::new(self.config);
        loop {
            match footers::read_footer(&decompressor, sealed, false).await {
                // Fewer than k shards: wait, never skip (C11).
                Err(error) if error.kind() == ErrorKind::Unavailable => self.wait(error.to_string()).await?,
                result => return result.map(|(footer, _)| footer),
            }
        }
    }

    /// Hands the blocks of a record to `resealed`. Gives the record back if they are out of reach.
    async fn replay(&mut self, record: Replayed, resealed: &mut Resealer) -> Result<Option<Unreached>, VolumeError> {
        let data = match record.header.rows {
            None => vec![record.data],
            Some(rows) => {
                self.largest_number = self.largest_number.max(rows.number);
                match self.read_band(&record.header, rows).await {
                    Ok(Some(data)) => data,
                    Ok(None) => return Ok(None),
                    Err(why) if why.kind() == ErrorKind::Unavailable => return Ok(Some(Unreached { record, why })),
                    Err(error) => return Err(error),
                }
            }
        };
        if resealed.would_overflow(&record.header, self.config.tuning.segment_bytes) {
            self.reseal(std::mem::take(resealed)).await?;
        }
        resealed.push(&record.header, data);
        Ok(None)
    }

    /// The blocks of a record that lie in a band. `None`: not all of them can be decoded, and the record counts as absent (P9).
    async fn read_band(&self, header: &RecordHeader, rows: RowsRef) -> Result<Option<Vec<Buf>>, VolumeError> {
        let store = &self.config.store;
        let band = Band::at(store.data_shards(rows.pg), rows.first_block, header.crcs.len() as u32)
            .ok_or(VolumeError::ReplicaDamaged { segment: header.segment, offset: header.offset })?;
        let segment = SegmentName { number: rows.number, pg: rows.pg, ..header.segment };
        let mut crcs = header.crcs.iter().copied();
        let read = |run: std::ops::Range<u32>| {
            store.read(SegmentRead {
                segment,
                segment_bytes: band.segment_bytes(),
                offset: u64::from(run.start) * BLOCK_BYTES,
                length: run.len() as u32 * BLOCK_BYTES as u32,
                check: Check::Blocks(crcs.by_ref().take(run.len()).collect()),
                wanted_by: WantedBy::Engine,
                may_be_cold: false,
            })
        };
        let reads: Vec<_> = band.runs().into_iter().map(read).collect();
        match try_join_all(reads).await {
            Ok(pieces) => Ok(Some(pieces)),
            // The writes that a dead host was in the middle of are not waited for until it returns.
            Err(error) if error.kind() == ErrorKind::Unavailable && store.lacks_band(segment, band).await => {
                tracing::info!(%segment, ?band, %error, "writes that were not acknowledged are left out");
                Ok(None)
            }
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Seals recovered blocks under this generation, versions kept.
    async fn reseal(&mut self, content: Resealer) -> Result<(), VolumeError> {
        if content.footer.is_empty() {
            return Ok(());
        }
        let name = self.new_name();
        let footer = Footer { segment: name, entries: content.footer, crcs: content.crcs };
        let bytes = footer.encode();
        let sealed = sealed_line(&footer, &bytes);
        let mut body = content.body;
        body.push(self.config.buffers.copy_of(&bytes));
        let Holes(holes) = loop {
            match self.config.store.seal(name, body.clone()).await {
                Ok(holes) => break holes,
                Err(error) => self.wait_to_seal(error.into()).await?,
            }
        };
        self.index.apply(&changes_of(&footer));
        self.index.segment_sealed(sealed, holes);
        Ok(())
    }

    /// Nodes are away, or nowhere is room at this moment, not even of the reserve: other volumes that are taken over give theirs back.
    async fn wait_to_seal(&self, error: VolumeError) -> Result<(), VolumeError> {
        match error.kind() {
            ErrorKind::Unavailable => self.wait(error.to_string()).await,
            ErrorKind::NoSpace => {
                self.free_leftovers().await;
                let waited = self.wait(error.to_string()).await;
                waited.map_err(|late| if matches!(late, VolumeError::TimedOut) { VolumeError::NoSpace } else { late })
            }
            _ => Err(error),
        }
    }

    /// Frees what earlier takers made and never registered. Since this one has the volume they never will, so nothing can make it valid
    /// any more (P7, P10). What the last owner left is kept: nobody knows yet what of it counts.
    async fn free_leftovers(&self) {
        let Register { generation, set, checkpoint, .. } = &self.register;
        let (id, store) = (self.config.id, &self.config.store);
        let view =
            RegisterView { volume: id, generation: *generation, set: set.as_ref().map(|set| set.id), deleted: false };
        let _ = store.registered(view).await;
        let owned = set.as_ref().map(|set| set.id.generation);
        let last = owned.or(checkpoint.map(|checkpoint| checkpoint.segment.generation)).unwrap_or_default();
        for device in store.devices() {
            let mut after = None;
            while let Ok(page) = store.list(device, id, after).await {
                let Some(end) = page.last() else { break };
                after = Some(end.shard);
                let mut names: Vec<SegmentName> = page.into_iter().map(|held| held.shard.segment).collect();
                names.dedup();
                names.retain(|name| name.generation > last && name.generation < *generation);
                if !names.is_empty() {
                    tracing::info!(volume = %id, names = names.len(), "segments of take-overs that came to nothing are deleted");
                    let _ = store.delete(names).await;
                }
            }
        }
    }

    fn new_name(&mut self) -> SegmentName {
        self.largest_number += 1;
        self.name(self.largest_number)
    }

    fn name(&self, number: u64) -> SegmentName {
        SegmentName {
            volume: self.config.id,
            generation: self.register.generation,
            number,
            pg: self.config.store.choose_pg(self.config.id, number),
        }
    }

    /// Builds a checkpoint of what was found, or one that goes back to a pinned one.
    async fn checkpoint(&mut self, back_to: Option<CheckpointRef>) -> Result<CheckpointRef, VolumeError> {
        let border = self.largest_number + 1;
        self.largest_number = border;
        self.index.freeze();
        loop {
            let mut number = self.largest_number;
            let index = Arc::clone(&self.index);
            let built = {
                let mut names = || {
                    number += 1;
                    self.name(number)
                };
                match back_to {
                    None => index.build_checkpoint(border, Upkeep::Later, &mut names).await,
                    Some(to) => index.build_rollback(border, to, &mut names).await,
                }
            };
            self.largest_number = number;
            match built {
                Ok(reference) => return Ok(reference),
                Err(error) => self.wait_to_seal(error.into()).await?,
            }
        }
    }

    /// A new empty set under this generation (step 5).
    async fn create_set(&mut self) -> Result<ServingSet, VolumeError> {
        let mut number = 0;
        let mut avoid = Vec::new();
        loop {
            number += 1;
            let id = SetId { generation: self.register.generation, number };
            let planned = match self.config.store.plan_set(self.config.id, &avoid) {
                Ok(devices) => devices,
                Err(error) => {
                    avoid.clear();
                    self.wait(error.to_string()).await?;
                    continue;
                }
            };
            let config = self.config;
            let sent = config.env.now();
            let make = planned.iter().map(|&device| async move {
                let made = config.store.create_member(device, config.id, id, Vec::new()).await;
                let made = made.map_err(|error| (device, error))?;
                let at = MemberRef { device, volume: config.id, set: id, incarnation: made.incarnation };
                Ok::<_, (DeviceId, StoreError)>(Member { at, sector: made.sector, confirmed: AtomicU64::new(sent.0) })
            });
            match try_join_all(make).await {
                Ok(members) => return Ok(ServingSet { id, members }),
                Err((device, error)) => {
                    tracing::warn!(%device, %error, "a journal member could not be made");
                    avoid.push(device);
                }
            }
        }
    }

    /// Step 6: the only commit point. A crash before it changes nothing.
    async fn commit(&mut self, set: &ServingSet, checkpoint: Option<CheckpointRef>) -> Result<(), VolumeError> {
        let replaced = checkpoint != self.register.checkpoint;
        let (generation, version) = (self.register.generation, self.register.version);
        let commit = RegisterChange::Commit { set: set.registered(), checkpoint };
        self.register = change(self.config, generation, version, commit).await?;
        if replaced {
            self.index.install();
        }
        let view = RegisterView { volume: self.config.id, generation, set: Some(set.id), deleted: false };
        // Best effort: a node that misses it frees its old members at the next one.
        let _ = self.config.store.registered(view).await;
        Ok(())
    }
}

/// Recovered blocks on their way into a new sealed segment.
#[derive(Default)]
struct Resealer {
    body: Vec<Buf>,
    footer: Vec<FooterEntry>,
    crcs: Vec<xsan_types::Crc32c>,
}

impl Resealer {
    fn would_overflow(&self, header: &RecordHeader, segment_bytes: u64) -> bool {
        let blocks = self.crcs.len() + header.crcs.len();
        let footer = footer_bytes(self.footer.len() + header.entries.len(), blocks) as u64;
        !self.footer.is_empty() && blocks as u64 * BLOCK_BYTES + footer > segment_bytes
    }

    fn push(&mut self, header: &RecordHeader, data: Vec<Buf>) {
        let generation = header.segment.generation;
        let blocks = data.iter().flat_map(|piece| piece.chunks(BLOCK_BYTES as usize));
        debug_assert!(blocks.map(crc32c).eq(header.crcs.iter().copied()));
        self.body.extend(data.into_iter().filter(|piece| !piece.is_empty()));
        self.crcs.extend_from_slice(&header.crcs);
        self.footer.extend(header.entries.iter().map(|entry| FooterEntry {
            kind: entry.kind,
            lba: entry.lba,
            count: u64::from(entry.count),
            version: Version { generation, sequence: entry.sequence },
        }));
    }
}
