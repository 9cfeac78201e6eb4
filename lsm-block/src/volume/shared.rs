//! State that the owner task of a volume and its readers share. Every lock is held briefly, and never across an await.

use super::read::fragments::Fragments;
use super::read::readahead::Readahead;
use super::recover::Recovered;
use super::repair::RepairRate;
use super::repair::losses::Losses;
use super::request::{Done, Operation, Request};
use super::segments::memory::SegmentMemory;
use super::segments::open::OpenSegments;
use super::segments::reader::SegmentReader;
use super::{AckPolicy, Outcome, Tuning, VolumeConfig};
use crate::BlockCache;
use crate::encryption::{Cipher, EncryptionStatus};
use crate::error::VolumeError;
use crate::index::{Cold, Elsewhere, Index, IndexError, ScanTarget, SpaceUse};
use crate::segment::tags::tag_page_bytes;
use crate::store::{Registers, SegmentStore, StoreError};
use futures::task::AtomicWaker;
use std::collections::{BTreeSet, VecDeque};
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use xsan_env::{Buf, BufPool, Env, Moment};
use xsan_types::{
    BLOCK_BYTES, DeviceId, Epoch, Generation, JournalSet, MemberRef, PgId, SegmentName, SetId, SetMember, VolumeId,
};

/// Pause between two lines of the log that say the same.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Why writes wait that were not refused yet.
pub const FREEING_SPACE: &str = "its pool is full, and is being searched for garbage";
/// Why a volume with unreadable rows waits (docs/design/writes.md#limits).
pub const UNREADABLE_ROWS: &str = "its newest writes cannot be read back";
/// How long a write that found no space is reported as waiting. A guest that still needs it retries.
const SHORTAGE_REPORTED_FOR: Duration = Duration::from_secs(10);

/// Whether a volume serves, and if not why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// Requests are served.
    Serving,
    /// Requests wait, since the moment, for too few reachable devices.
    Waiting {
        /// Since when.
        since: Moment,
        /// For what, in words.
        reason: String,
    },
    /// A newer owner exists. Final.
    Fenced(Generation),
    /// Closed. Final.
    Closed,
}

/// What requests wait for. Several causes can hold at once, although [`Health`] describes only one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Waits {
    /// No device has space for a new journal member.
    pub lacks_journal_space: bool,
    /// Rows that are not sealed yet cannot be read back.
    pub has_unreadable_rows: bool,
    /// A read reaches too few shards.
    pub lacks_shards: bool,
}

impl Health {
    /// Whether it stays so for ever.
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Fenced(_) | Self::Closed)
    }
}

/// A piece of a read's answer.
#[derive(Clone, Debug)]
pub enum Piece {
    /// Bytes.
    Data(Buf),
    /// So many bytes of zeroes that are not stored.
    Hole(u64),
}

impl Piece {
    /// The bytes of consecutive pieces.
    pub fn join(pieces: impl IntoIterator<Item = Self>) -> Vec<u8> {
        let mut bytes = Vec::new();
        for piece in pieces {
            match piece {
                Self::Data(data) => bytes.extend_from_slice(&data),
                Self::Hole(length) => bytes.extend_from_slice(&vec![0; length as usize]),
            }
        }
        bytes
    }

    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Data(data) => data.len() as u64,
            Self::Hole(bytes) => *bytes,
        }
    }
}

/// A journal member of the serving set.
pub(super) struct Member {
    pub at: MemberRef,
    pub sector: u32,
    /// When the last confirmed message was *sent* (P8), in nanoseconds.
    pub confirmed: AtomicU64,
}

/// The serving journal set.
pub(super) struct ServingSet {
    pub id: SetId,
    pub members: Vec<Member>,
}

impl ServingSet {
    pub(super) fn registered(&self) -> JournalSet {
        JournalSet {
            id: self.id,
            members: self
                .members
                .iter()
                .map(|member| SetMember { device: member.at.device, incarnation: member.at.incarnation })
                .collect(),
        }
    }

    pub(super) fn confirm(&self, member: usize, sent: Moment) {
        self.members[member].confirmed.fetch_max(sent.0, Ordering::Relaxed);
    }

    /// Whether every member confirmed within `window` before `now`.
    pub(super) fn confirmed_within(&self, now: Moment, window: Duration) -> bool {
        self.members.iter().all(|member| now.since(Moment(member.confirmed.load(Ordering::Relaxed))) <= window)
    }
}

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// What a volume did since it was opened.
        #[derive(Debug, Default)]
        pub(super) struct Counters { $(pub $name: AtomicU64,)* }

        /// What a volume did since it was opened.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct VolumeCounters { $($(#[$doc])* pub $name: u64,)* }

        impl Counters {
            pub(super) fn snapshot(&self) -> VolumeCounters {
                VolumeCounters { $($name: self.$name.load(Ordering::Relaxed),)* }
            }
        }
    };
}

counters! {
    /// Guest reads.
    reads,
    /// Guest bytes read.
    read_bytes,
    /// Pieces of them that were read ahead.
    ahead_reads,
    /// Blocks that were looked for in the block cache, and found.
    cache_hits,
    /// Those that were not found.
    cache_misses,
    /// Guest writes.
    writes,
    /// Guest bytes written.
    write_bytes,
    /// Guest flushes.
    flushes,
    /// Guest trims and zeroes.
    zeroes,
    /// Microseconds for which changes waited before they were sent to the journal, each counted by itself.
    queue_micros,
    /// The same from then until all members had them, and their rows were written.
    journal_micros,
    /// The same from then until they were on stable media, of those that asked for it.
    flush_micros,
    /// Microseconds for which writes were delayed, so that cleaning could keep up.
    paced_micros,
    /// Batches appended.
    batches,
    /// Journal bytes appended, headers included, per member.
    journal_bytes,
    /// Bytes written by rows (P9), before parity.
    row_bytes,
    /// Of them, those that were expected to be overwritten soon.
    hot_bytes,
    /// Blocks read for sub-block writes.
    merge_reads,
    /// Segments sealed.
    seals,
    /// Checkpoints registered.
    checkpoints,
    /// Journal set changes.
    set_changes,
    /// Segments freed.
    freed_segments,
    /// Blocks copied by the cleaner.
    copied_blocks,
    /// Blocks that the cleaner has written to packs.
    packed_blocks,
    /// Pinned segments that it has moved to packs.
    packed_segments,
    /// Slices of the index that scans have read.
    scanned_slices,
    /// Cleaning passes that have gained space, or have evened out devices.
    useful_passes,
    /// Blocks that were written again before their segment was sealed: they were never written to it.
    replaced_blocks,
    /// Segments that were compressed, when they were sealed or by the cleaner.
    compressed_segments,
}

/// A volume's state for people.
#[derive(Clone, Debug)]
pub struct VolumeStatus {
    /// The volume.
    pub id: VolumeId,
    /// Whether it serves.
    pub health: Health,
    /// Its ownership.
    pub generation: Generation,
    /// Bytes.
    pub size: u64,
    /// Bytes of live data, at most: see [`Index::live_blocks`].
    pub live_bytes: u64,
    /// Bytes of its segments, before redundancy.
    pub stored_bytes: u64,
    /// By so much live data takes less of them, because it is compressed. About: blocks of a segment count alike.
    pub saved_bytes: u64,
    /// Of them what only snapshots need.
    pub held_bytes: u64,
    /// Garbage that cleaning cannot reclaim, because snapshots need its segments and these cannot be packed.
    pub pinned_garbage_bytes: u64,
    /// What it needs of its pool.
    pub space: SpaceUse,
    /// The cleaner's last attempt has failed, or has found no victim that fits and gains.
    pub is_stuck: bool,
    /// Writes wait for free space, or have just been refused.
    pub lacks_space: bool,
    /// What else requests wait for.
    pub waits: Waits,
    /// The space figures are counted, and the cleaner has nothing to do unless guests write. A volume that was opened to be
    /// cleaned stays open until then.
    pub is_settled: bool,
    /// Writes were delayed in the last seconds, so that cleaning could keep up (docs/design/space.md#pressure).
    pub is_paced: bool,
    /// What the pool's bucket has of it, and devices have not: no part of the two before.
    pub cold: Cold,
    /// What is left while segments go to the bucket, or come back from there; 0: none do.
    pub cooling_bytes: u64,
    /// Live data that lies in segments of other volumes.
    pub borrowed_bytes: u64,
    /// Nothing of other volumes is listed, nor read any more.
    pub is_flat: bool,
    /// What of it is not in its target pool.
    pub elsewhere: Elsewhere,
    /// Why that is not moved at the moment.
    pub fetch_waits: Option<&'static str>,
    /// Devices of the journal set.
    pub members: Vec<MemberRef>,
    /// Members a set has when all is well.
    pub members_wanted: usize,
    /// Segments in the live list.
    pub segments: usize,
    /// Of them sealed with missing positions.
    pub segments_with_holes: usize,
    /// Of them those that cannot be read any more: too little is left, whoever comes back.
    pub segments_lost: usize,
    /// Bytes of segments a second whose missing positions are filled; 0: not known.
    pub repair_rate: u64,
    /// The volume was opened, or nodes have changed, and what they hold has not been compared with what they should hold since: positions
    /// may be missing that are not counted.
    pub unchecked: bool,
    /// Version of the newest map under which every position of every listed segment was looked for; those that were not found
    /// are counted.
    pub checked_epoch: Epoch,
    /// Segments open or being sealed.
    pub open_segments: usize,
    /// Memory of the index delta.
    pub delta_bytes: usize,
    /// What it did.
    pub counters: VolumeCounters,
}

/// The last time that a write found no space.
#[derive(Clone, Copy)]
pub(super) struct SpaceShortage {
    pub at: Moment,
    pub is_refused: bool,
}

/// Reads that wait for nodes to return.
#[derive(Default)]
struct WaitingReads {
    count: usize,
    /// Those of them that lack shards.
    lacking_shards: usize,
    since: Moment,
    reason: String,
}

/// Requests on their way to the owner task.
#[derive(Default)]
struct Queue {
    requests: VecDeque<Request>,
    /// Nobody takes them any more.
    closed: bool,
}

/// What the user of a volume has asked for.
#[derive(Default)]
pub(super) struct Settings {
    /// See [`super::Volume::set_compression`].
    pub compresses: AtomicBool,
    /// See [`super::Volume::always_separate_lifetimes`].
    pub always_separates_lifetimes: AtomicBool,
    /// See [`super::Volume::reclaim`].
    pub is_recount_requested: AtomicBool,
    /// See [`super::Volume::keep_warm`].
    pub keeps_warm: AtomicBool,
    /// See [`super::Volume::report_activity`].
    pub activity: OnceLock<Arc<AtomicBool>>,
    /// See [`super::Volume::ask_for_space_with`].
    pub has_ample_space: OnceLock<super::SpaceQuery>,
    pub source: OnceLock<super::SourceReader>,
}

/// What the background jobs publish.
#[derive(Default)]
pub(super) struct Jobs {
    /// The bucket must be listed again, because a deletion has failed.
    pub has_cold_garbage: AtomicBool,
    /// See [`VolumeStatus::is_settled`].
    is_settled: AtomicBool,
    /// Whether the pool was under pressure, or close to it, when the cleaner last asked.
    pub is_nearly_full: AtomicBool,
    /// See [`VolumeStatus::is_paced`].
    pub is_paced: AtomicBool,
    /// See [`VolumeStatus::is_stuck`].
    pub is_stuck: AtomicBool,
    /// The [doubtful bytes](Index::doubtful_bytes) in which a sample has found no further garbage.
    pub sampled_bytes: AtomicU64,
    /// The live lists of pins are being read.
    pub is_counting_pins: AtomicBool,
    /// Held by the scan of [`super::Volume::count_live`].
    pub counting_live: tokio::sync::Mutex<()>,
    /// See [`VolumeStatus::cooling_bytes`].
    pub tiering_bytes: AtomicU64,
    /// See [`VolumeStatus::repair_rate`].
    pub repair_rate: Mutex<RepairRate>,
    /// Why nothing is copied though something is to be.
    pub fetch_waits: Mutex<Option<&'static str>>,
    /// See [`super::Volume::settled`].
    pub settled: watch::Sender<Option<u64>>,
    /// The map under which devices were asked last what they hold, and those that did not say all.
    pub asked: Mutex<(Epoch, BTreeSet<DeviceId>)>,
}

/// What other tasks leave for the owner task.
#[derive(Default)]
struct Inbox {
    queue: Mutex<Queue>,
    /// Set by a reader that found a member silent or closed; the owner task checks it.
    suspects: Mutex<Vec<MemberRef>>,
    /// The cleaner may have new work since the owner task last checked.
    wakes_cleaner: AtomicBool,
    waker: AtomicWaker,
}

pub(super) struct Shared {
    pub id: VolumeId,
    pub env: Env,
    pub buffers: BufPool,
    pub store: Arc<dyn SegmentStore>,
    pub registers: Arc<dyn Registers>,
    pub index: Arc<Index>,
    pub blocks: Arc<BlockCache>,
    pub memory: Arc<SegmentMemory>,
    /// Whether writes are acknowledged only when they are on stable media.
    pub persists: AtomicBool,
    pub cipher: Cipher,
    /// The volume is encrypted, and a checkpoint has counted all the plain data that guests wrote before.
    pub is_plain_listed: AtomicBool,
    pub reader: Arc<SegmentReader>,
    /// See [`crate::Volume::limit_unsealed`].
    pub unsealed_bytes_max: AtomicU64,
    pub tuning: Tuning,
    pub settings: Settings,
    pub jobs: Jobs,
    pub generation: Generation,
    pub counters: Counters,
    pub health: watch::Sender<Health>,
    /// Replaced as a whole at a set change; readers wait on it for a new set.
    pub set: watch::Sender<Arc<ServingSet>>,
    pub open: OpenSegments,
    pub readahead: Readahead,
    pub fragments: Fragments,
    /// Held by running reads; a name is deleted only when every read that may know it has dropped its token (R5).
    read_token: Mutex<Arc<()>>,
    size: AtomicU64,
    /// The number of the next segment.
    next_number: AtomicU64,
    inbox: Inbox,
    /// No read may be confirmed: the register may know another set than the one that serves.
    reads_paused: AtomicBool,
    waiting_reads: Mutex<WaitingReads>,
    /// Writes wait for a journal set, and no device has space for one.
    lacks_journal_space: AtomicBool,
    /// When it was last said that a seal waits, in nanoseconds; 0: never.
    reported: AtomicU64,
    /// `None`: there has been space since.
    shortage: Mutex<Option<SpaceShortage>>,
    /// See [`VolumeStatus::unchecked`].
    pub unchecked: AtomicBool,
    /// See [`VolumeStatus::is_flat`].
    pub is_flat: watch::Sender<bool>,
    /// See [`VolumeStatus::checked_epoch`].
    pub checked_epoch: AtomicU64,
    pub losses: Losses,
}

impl Shared {
    pub(super) fn new(config: VolumeConfig, recovered: &Recovered) -> Arc<Self> {
        let is_empty = recovered.index.segment_count() == 0;
        let losses = Losses::for_owner(&config, recovered.register.generation);
        let cipher = config.cipher(recovered.index.is_encrypted());
        if cipher.is_enabled() {
            recovered.index.set_encrypted();
        }
        Arc::new(Self {
            is_plain_listed: AtomicBool::new(cipher.is_enabled()),
            cipher,
            reader: SegmentReader::for_owner(&config, losses.clone()),
            id: config.id,
            env: config.env,
            buffers: config.buffers,
            registers: config.registers,
            index: Arc::clone(&recovered.index),
            blocks: config.blocks,
            memory: config.memory,
            persists: AtomicBool::new(config.ack == AckPolicy::Persisted),
            tuning: config.tuning,
            generation: recovered.register.generation,
            counters: Counters::default(),
            health: watch::Sender::new(Health::Serving),
            set: watch::Sender::new(Arc::clone(&recovered.set)),
            open: OpenSegments::default(),
            readahead: Readahead::default(),
            fragments: Fragments::default(),
            read_token: Mutex::new(Arc::new(())),
            size: AtomicU64::new(recovered.register.size),
            next_number: AtomicU64::new(recovered.next_number),
            inbox: Inbox::default(),
            settings: Settings::default(),
            jobs: Jobs::default(),
            reads_paused: AtomicBool::new(false),
            waiting_reads: Mutex::default(),
            lacks_journal_space: AtomicBool::default(),
            reported: AtomicU64::new(0),
            shortage: Mutex::default(),
            unsealed_bytes_max: AtomicU64::new(u64::MAX),
            // The owner before may have known of missing positions without recording them.
            unchecked: AtomicBool::new(!is_empty),
            is_flat: watch::Sender::new(!recovered.index.has_origins()),
            // Of nothing nothing is missing.
            checked_epoch: AtomicU64::new(if is_empty { config.store.map_epoch().0 } else { 0 }),
            losses,
            store: config.store,
        })
    }

    pub(super) fn size(&self) -> u64 {
        self.size.load(Ordering::Acquire)
    }

    pub(super) fn compresses(&self) -> bool {
        self.settings.compresses.load(Ordering::Relaxed)
    }

    /// What the tags of so many blocks add to a new segment.
    pub(super) fn tag_bytes(&self, blocks: usize) -> usize {
        if self.cipher.is_enabled() { tag_page_bytes(blocks) } else { 0 }
    }

    /// The size of a new segment without its tags.
    pub(super) fn untagged_segment_bytes(&self) -> u64 {
        let bytes = self.tuning.segment_bytes;
        bytes.saturating_sub(self.tag_bytes((bytes / BLOCK_BYTES) as usize) as u64)
    }

    pub(super) fn encryption(&self) -> EncryptionStatus {
        // Before the figures: it is set after the checkpoint that brings them.
        let is_listed = self.is_plain_listed.load(Ordering::SeqCst);
        let (is_enabled, plain) = (self.cipher.is_enabled(), self.index.plain());
        let has_plain = plain.live_bytes > 0 || plain.dead_segments > 0 || plain.page_bytes > 0;
        EncryptionStatus {
            is_enabled,
            lacks_key: self.cipher.check_key().is_err(),
            needs_own_key: plain.needs_own_key,
            is_converting: is_enabled && (!is_listed || has_plain),
            plain_bytes: plain.live_bytes,
            snapshot_plain_bytes: plain.held_bytes,
            borrowed_plain_bytes: plain.borrowed_bytes,
        }
    }

    pub(super) fn set_size(&self, size: u64) {
        self.size.store(size, Ordering::Release);
    }

    /// No segment has this number or a higher one yet.
    pub(super) fn next_number(&self) -> u64 {
        self.next_number.load(Ordering::SeqCst)
    }

    /// Allocates the name of a new segment.
    pub(super) fn new_name(&self) -> SegmentName {
        self.name_in(SegmentStore::choose_pg)
    }

    /// The same for a segment of the index.
    pub(super) fn new_index_name(&self) -> SegmentName {
        self.name_in(SegmentStore::choose_index_pg)
    }

    fn name_in(&self, choose: fn(&dyn SegmentStore, VolumeId, u64) -> PgId) -> SegmentName {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        SegmentName { volume: self.id, generation: self.generation, number, pg: choose(&*self.store, self.id, number) }
    }

    /// Whether the volume is closed or fenced.
    pub(super) fn is_stopped(&self) -> bool {
        self.health.borrow().is_final()
    }

    /// Queues a request for the owner task.
    pub(super) fn submit(self: &Arc<Self>, operation: Operation) -> Outcome<()> {
        self.submit_if(operation, None)
    }

    /// The same for a request that may be a [fill](Done::fills_under).
    pub(super) fn submit_if(
        self: &Arc<Self>,
        operation: Operation,
        fills_under: Option<xsan_types::Version>,
    ) -> Outcome<()> {
        let (mut done, outcome) = Done::new(self.env.now());
        done.fills_under = fills_under;
        let mut queue = self.inbox.queue.lock().expect("queue lock");
        // Otherwise `done` is dropped, which gives the final error.
        if !queue.closed {
            queue.requests.push_back(Request { operation, done });
            drop(queue);
            self.inbox.waker.wake();
        }
        let shared = Arc::clone(self);
        Box::pin(async move { outcome.await.unwrap_or_else(|_| Err(shared.final_error())) })
    }

    /// The owner task has ended: later requests are refused. Answers those that still wait.
    pub(super) fn close_queue(&self) -> VecDeque<Request> {
        let mut queue = self.inbox.queue.lock().expect("queue lock");
        queue.closed = true;
        std::mem::take(&mut queue.requests)
    }

    pub(super) fn pause_reads(&self, paused: bool) {
        self.reads_paused.store(paused, Ordering::SeqCst);
    }

    pub(super) fn reads_are_paused(&self) -> bool {
        self.reads_paused.load(Ordering::SeqCst)
    }

    /// Removes all waiting requests. The queue keeps its capacity.
    #[expect(clippy::drain_collect, reason = "taking the queue would take its capacity")]
    pub(super) fn take_requests(&self) -> VecDeque<Request> {
        self.inbox.queue.lock().expect("queue lock").requests.drain(..).collect()
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.inbox.queue.lock().expect("queue lock").requests.is_empty()
    }

    pub(super) fn register_waker(&self, waker: &std::task::Waker) {
        self.inbox.waker.register(waker);
    }

    pub(super) fn suspect(&self, member: MemberRef) {
        self.inbox.suspects.lock().expect("suspects lock").push(member);
        self.inbox.waker.wake();
    }

    pub(super) fn take_suspects(&self) -> Vec<MemberRef> {
        std::mem::take(&mut self.inbox.suspects.lock().expect("suspects lock"))
    }

    pub(super) fn has_suspects(&self) -> bool {
        !self.inbox.suspects.lock().expect("suspects lock").is_empty()
    }

    pub(super) fn is_settled(&self) -> bool {
        self.jobs.is_settled.load(Ordering::Relaxed)
    }

    pub(super) fn set_settled(&self, is_settled: bool) {
        self.jobs.is_settled.store(is_settled, Ordering::Relaxed);
    }

    /// For tasks other than the owner's.
    pub(super) fn wake_cleaner(&self) {
        if !self.inbox.wakes_cleaner.swap(true, Ordering::Relaxed) {
            self.inbox.waker.wake();
        }
    }

    pub(super) fn take_cleaner_wakeup(&self) -> bool {
        self.inbox.wakes_cleaner.swap(false, Ordering::Relaxed)
    }

    pub(super) fn read_token(&self) -> Arc<()> {
        Arc::clone(&self.read_token.lock().expect("token lock"))
    }

    /// Later reads hold another token; the old one tells, by its count, when the earlier reads are gone.
    pub(super) fn renew_read_token(&self) -> Arc<()> {
        std::mem::replace(&mut self.read_token.lock().expect("token lock"), Arc::new(()))
    }

    /// A read cannot be answered for now: the status says so until the result is dropped.
    pub(super) fn read_waits(&self, why: &dyn std::fmt::Display, lacks_shards: bool) -> impl Sized + use<'_> {
        let mut waiting = self.waiting_reads.lock().expect("waiting reads lock");
        if waiting.count == 0 {
            (waiting.since, waiting.reason) = (self.env.now(), why.to_string());
        }
        waiting.count += 1;
        waiting.lacking_shards += usize::from(lacks_shards);
        DropGuard::new(&self.waiting_reads, move |reads| {
            let mut waiting = reads.lock().expect("waiting reads lock");
            waiting.count -= 1;
            waiting.lacking_shards -= usize::from(lacks_shards);
        })
    }

    /// Whether it is time to log that seals wait: the first time, then once a minute.
    pub(super) fn should_log_stalled_seal(&self) -> bool {
        let now = self.env.now();
        let is_due = |reported| reported == 0 || now.since(Moment(reported)) >= LOG_INTERVAL;
        self.reported
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |reported| is_due(reported).then_some(now.0))
            .is_ok()
    }

    /// A write has found no space, or there is space again.
    pub(super) fn note_shortage(&self, found: Option<SpaceShortage>) {
        *self.shortage.lock().expect("shortage lock") = found;
    }

    fn shortage(&self) -> Option<SpaceShortage> {
        let shortage = *self.shortage.lock().expect("shortage lock");
        shortage.filter(|shortage| {
            *self.health.borrow() == Health::Serving
                && self.env.now().since(shortage.at) < SHORTAGE_REPORTED_FOR
                && self.store.is_full()
        })
    }

    /// Writes wait, because no journal set can be planned.
    pub(super) fn wait_for_set(&self, since: Moment, error: &StoreError) {
        self.lacks_journal_space.store(*error == StoreError::NoSpace, Ordering::Relaxed);
        self.set_health(Health::Waiting { since, reason: error.to_string() });
    }

    fn waits(&self) -> Waits {
        Waits {
            lacks_journal_space: self.lacks_journal_space.load(Ordering::Relaxed),
            has_unreadable_rows: !self.open.unreadable().is_empty(),
            lacks_shards: self.waiting_reads.lock().expect("waiting reads lock").lacking_shards > 0,
        }
    }

    fn health_now(&self) -> Health {
        let health = self.health.borrow().clone();
        if let Some(SpaceShortage { at, is_refused }) = self.shortage() {
            let reason = if is_refused { StoreError::NoSpace.to_string() } else { FREEING_SPACE.to_owned() };
            return Health::Waiting { since: at, reason };
        }
        if let (Health::Serving, Some(&(_, since))) = (&health, self.open.unreadable().first()) {
            return Health::Waiting { since, reason: UNREADABLE_ROWS.to_owned() };
        }
        let waiting = self.waiting_reads.lock().expect("waiting reads lock");
        if health != Health::Serving || waiting.count == 0 {
            return health;
        }
        let reads = if waiting.count == 1 { "read waits" } else { "reads wait" };
        Health::Waiting { since: waiting.since, reason: format!("{} {reads}: {}", waiting.count, waiting.reason) }
    }

    /// Enters a final state, or a state that may pass.
    pub(super) fn set_health(&self, health: Health) {
        if !matches!(health, Health::Waiting { .. }) {
            self.lacks_journal_space.store(false, Ordering::Relaxed);
        }
        self.health.send_if_modified(|now| {
            let changed = !now.is_final() && *now != health;
            if changed {
                *now = health;
            }
            changed
        });
    }

    pub(super) fn stop(&self, health: Health) {
        self.set_health(health);
        self.inbox.waker.wake();
    }

    pub(super) fn final_error(&self) -> VolumeError {
        match &*self.health.borrow() {
            Health::Fenced(generation) => VolumeError::Fenced(*generation),
            _ => VolumeError::Closed,
        }
    }

    /// The status may have changed. Volumes on all cores share the flag, so it is written only if it is clear.
    pub(super) fn note_activity(&self) {
        if let Some(flag) = self.settings.activity.get().filter(|flag| !flag.load(Ordering::Relaxed)) {
            flag.store(true, Ordering::Release);
        }
    }

    /// The garbage that a sample of compressed segments may reveal, if that is worth a sample.
    pub(super) fn unsampled_bytes(&self) -> u64 {
        const DIVISOR: u64 = 16;
        let doubtful = self.index.doubtful_bytes();
        let unsampled = doubtful.saturating_sub(self.jobs.sampled_bytes.fetch_min(doubtful, Ordering::Relaxed));
        if unsampled > self.index.stored_bytes() / DIVISOR { unsampled } else { 0 }
    }

    pub(super) fn space_use(&self) -> SpaceUse {
        let space = self.index.space_use(self.open.size().1);
        let more = if self.jobs.is_counting_pins.load(Ordering::Relaxed) { u64::MAX } else { self.unsampled_bytes() };
        SpaceUse { uncounted_bytes: space.uncounted_bytes.saturating_add(more).min(space.needed_bytes), ..space }
    }

    /// Scans a checkpoint, until the volume stops.
    pub(super) async fn scan(&self, target: ScanTarget) -> Result<(), IndexError> {
        let protect = || {
            count(&self.counters.scanned_slices, 1);
            (!self.is_stopped()).then(|| self.read_token())
        };
        self.index.scan(target, protect).await
    }

    /// See [`VolumeStatus::live_bytes`].
    pub(super) fn live_bytes(&self) -> u64 {
        self.index.live_blocks().saturating_mul(BLOCK_BYTES).min(self.size())
    }

    /// See [`VolumeStatus::saved_bytes`]. Where the index counts more than the volume can hold, it counts too much of this as well.
    fn saved_bytes(&self) -> u64 {
        let counted = self.index.live_blocks().saturating_mul(BLOCK_BYTES).max(1);
        (u128::from(self.index.saved_bytes()) * u128::from(self.live_bytes()) / u128::from(counted)) as u64
    }

    /// One that was freed since is no loss.
    pub(super) fn segments_lost(&self) -> usize {
        self.losses.numbers().into_iter().filter(|one| self.index.segment(*one).is_some()).count()
    }

    pub(super) fn status(&self) -> VolumeStatus {
        let set = Arc::clone(&self.set.borrow());
        let (open_segments, open_bytes) = self.open.size();
        // Before the holes: what a look found is noted before it is noted that it looked.
        let checked_epoch = Epoch(self.checked_epoch.load(Ordering::Acquire));
        let unchecked = self.unchecked.load(Ordering::Acquire);
        VolumeStatus {
            id: self.id,
            health: self.health_now(),
            generation: self.generation,
            size: self.size(),
            live_bytes: self.live_bytes(),
            stored_bytes: self.index.stored_bytes() + open_bytes,
            saved_bytes: self.saved_bytes(),
            held_bytes: self.index.held_bytes(),
            pinned_garbage_bytes: self.index.pinned_garbage_bytes(),
            is_settled: self.is_settled(),
            space: self.space_use(),
            lacks_space: self.shortage().is_some(),
            waits: self.waits(),
            is_stuck: self.jobs.is_stuck.load(Ordering::Relaxed),
            is_paced: self.jobs.is_paced.load(Ordering::Relaxed),
            cold: self.index.cold(),
            cooling_bytes: self.jobs.tiering_bytes.load(Ordering::Relaxed),
            borrowed_bytes: self.index.borrowed_bytes().0,
            is_flat: *self.is_flat.borrow(),
            elsewhere: self.index.elsewhere(),
            fetch_waits: *self.jobs.fetch_waits.lock().expect("fetch lock"),
            members: set.members.iter().map(|member| member.at).collect(),
            members_wanted: self.store.set_size(),
            segments: self.index.segment_count(),
            segments_with_holes: self.open.unreadable().len() + self.index.hole_count(),
            segments_lost: self.segments_lost(),
            repair_rate: self.jobs.repair_rate.lock().expect("rate lock").at(self.env.now()),
            unchecked,
            checked_epoch,
            open_segments,
            delta_bytes: self.index.delta_bytes(),
            counters: self.counters.snapshot(),
        }
    }
}

/// Adds the time between two moments.
pub(super) fn count_time(counter: &AtomicU64, from: Moment, to: Moment) {
    count(counter, u64::try_from(to.since(from).as_micros()).unwrap_or(u64::MAX));
}

pub(super) fn count(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Ordering::Relaxed);
}
