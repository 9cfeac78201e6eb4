//! What a process reports about the volumes that it serves.

use super::WaitCause;
use lsm_block::{Health, Volume as Engine, VolumeStatus};
use raft_meta::{MetaState, Volume};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_api::{EngineStatus, GuestLatency};
use xsan_types::{BLOCK_BYTES, PoolId, VolumeId};

/// Cleaning leaves garbage of this fraction of the needed data, in segments that are nearly full.
const GARBAGE_LEFT: u64 = 32;
/// Above this fraction of the stored data plus these bytes, a pass of the cleaner is certain to be worthwhile on a quiet volume.
const MUCH_GARBAGE_DIVISOR: u64 = 4;
const MUCH_GARBAGE_BYTES: u64 = 32 << 20;
/// The same under pressure, as a fraction of the needed data.
const PRESSURE_DIVISOR: u64 = 5;
const PRESSURE_BYTES: u64 = 1 << 20;
/// A recount may leave this fraction of the needed data uncounted.
const UNCOUNTED_DIVISOR: u64 = 256;

/// What a volume takes, in guests' bytes: without parity and copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Space {
    /// What guests have written and not discarded, at most.
    pub live_bytes: u64,
    /// What is stored of it, dead blocks and the index included.
    pub stored_bytes: u64,
    /// About how many segments hold `stored_bytes`.
    pub stored_segments: u64,
    /// Writes since the last checkpoint that `live_bytes` omits, because it is limited to the volume's size. They have replaced other
    /// blocks, but only a checkpoint finds out whether those are garbage, or belong to a snapshot, an origin or a bucket.
    pub unclassified_bytes: u64,
    /// By so much live data takes less of it, because it is compressed.
    pub saved_bytes: u64,
    /// Of what is stored, what only snapshots need.
    pub held_bytes: u64,
    /// Garbage that will not be reclaimed: snapshots retain it until all hosts support packs (docs/design/space.md#packs).
    pub pinned_garbage_bytes: u64,
    /// Live data that is stored with another volume: the volume is a clone.
    pub borrowed_bytes: u64,
    /// Bytes of segments in the pool's bucket, no part of what is stored.
    pub cold_bytes: u64,
    /// Live data in them.
    pub cold_live_bytes: u64,
    /// The pool of the newest cold segment, with its part of those two.
    pub newest_cold_pool: Option<(PoolId, u64, u64)>,
    /// Segments in pools that are not its own any more.
    pub elsewhere_segments: u64,
    /// Live data in them.
    pub elsewhere_bytes: u64,
    /// There is too little to reclaim to open the volume for it.
    pub is_settled: bool,
    /// Its data that is not encrypted; `None` if its owner does not encrypt new data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plain: Option<PlainData>,
    /// What it needs of its pool. A sum lacks it, and so does a finding that an older release has saved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account: Option<Account>,
}

/// The figures by which writes are admitted; see [`lsm_block::index::SpaceUse`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Account {
    /// An upper bound on the stored bytes that the volume and its snapshots need.
    pub needed_bytes: u64,
    /// By how much a recount may lower that.
    pub uncounted_bytes: u64,
    /// What the cleaner would gain in a full pool.
    pub reclaimable_bytes: u64,
    /// The cleaner's last attempt has failed, or has found nothing to do.
    pub is_stuck: bool,
}

/// How urgently a pool needs the space of garbage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shortage {
    /// Open volumes clean with priority.
    Pressure,
    /// A write waits.
    Waiting,
    /// It waits for full devices, and no garbage is being reclaimed.
    Stalled,
}

impl Account {
    /// Whether a recount or cleaning may gain enough to be worthwhile.
    pub fn has_work(&self, shortage: Shortage) -> bool {
        match shortage {
            Shortage::Pressure => {
                self.reclaimable_bytes.saturating_add(self.uncounted_bytes)
                    > self.needed_bytes / PRESSURE_DIVISOR + PRESSURE_BYTES
            }
            Shortage::Waiting | Shortage::Stalled => {
                self.reclaimable_bytes > 0 || self.uncounted_bytes > self.needed_bytes / UNCOUNTED_DIVISOR
            }
        }
    }
}

/// What an encrypted volume has left of its plain data (docs/design/security.md#conversion).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PlainData {
    /// Live data that its owner has yet to convert.
    pub live_bytes: u64,
    /// Live data that it reads from a parent.
    pub borrowed_bytes: u64,
    /// Some is kept for snapshots.
    pub is_in_snapshots: bool,
    /// Its owner has work left.
    pub is_converting: bool,
    /// Its owner does not have the key.
    pub lacks_key: bool,
}

impl PlainData {
    /// What an engine reports; `None` if it does not encrypt.
    pub fn of(engine: &Engine) -> Option<Self> {
        let status = engine.encryption();
        status.is_enabled.then_some(Self {
            live_bytes: status.plain_bytes,
            borrowed_bytes: status.borrowed_plain_bytes,
            is_in_snapshots: status.snapshot_plain_bytes > 0,
            is_converting: status.is_converting,
            lacks_key: status.lacks_key,
        })
    }

    /// Whether an owner can do nothing more about it: snapshots or a parent keep the rest.
    pub fn is_held(&self, view: &MetaState, volume: &Volume) -> bool {
        let is_pinned = self.is_in_snapshots && !volume.register().pins.is_empty();
        self.live_bytes == 0 && !self.is_converting && (is_pinned || view.plain_parent(volume.id).is_some())
    }
}

impl Space {
    /// Adds [`Space::unclassified_bytes`] and [`Space::plain`], which the engine's status does not include.
    #[must_use]
    pub fn with_unclassified(self, engine: &Engine, size: u64) -> Self {
        let counted = engine.index().live_blocks().saturating_mul(BLOCK_BYTES);
        Self { unclassified_bytes: counted.saturating_sub(size), plain: PlainData::of(engine), ..self }
    }

    /// About what [`Self::unclassified_bytes`] take after compression.
    pub fn unclassified_stored_bytes(&self) -> u64 {
        let saved = u128::from(self.unclassified_bytes) * u128::from(self.saved_bytes.min(self.live_bytes));
        self.unclassified_bytes - (saved / u128::from(self.live_bytes.max(1))) as u64
    }

    /// The bytes and live bytes in the bucket of one of the volume's pools. Never too few: data that is not known to be in
    /// another pool's bucket counts.
    pub fn cold_in(&self, pool: PoolId) -> (u64, u64) {
        match self.newest_cold_pool {
            Some((newest, bytes, live)) if newest == pool => (bytes, live),
            Some((_, bytes, live)) => {
                (self.cold_bytes.saturating_sub(bytes), self.cold_live_bytes.saturating_sub(live))
            }
            None => (self.cold_bytes, self.cold_live_bytes),
        }
    }

    /// Whether there is nothing to do about what the volume has elsewhere: its snapshots need it.
    /// Without snapshots the next checkpoint drops it.
    pub fn is_held_elsewhere(&self, volume: &Volume) -> bool {
        self.elsewhere_segments > 0 && self.elsewhere_bytes == 0 && !volume.register().pins.is_empty()
    }

    /// What is stored, known not to be live, and needed by no snapshot.
    pub fn garbage_bytes(&self) -> u64 {
        let stored = self.stored_bytes + self.saved_bytes + self.borrowed_bytes + self.cold_live_bytes;
        stored.saturating_sub(self.live_bytes).saturating_sub(self.unclassified_bytes).saturating_sub(self.held_bytes)
    }

    /// What of that cleaning gives back.
    pub fn cleanable_bytes(&self) -> u64 {
        if let Some(account) = self.account {
            return self.stored_bytes.saturating_sub(account.needed_bytes);
        }
        let garbage = self.garbage_bytes();
        let needed = self.stored_bytes.saturating_sub(garbage);
        garbage.saturating_sub(self.pinned_garbage_bytes.max(needed / GARBAGE_LEFT))
    }
}

impl std::iter::Sum for Space {
    fn sum<I: Iterator<Item = Self>>(spaces: I) -> Self {
        spaces.fold(Self { is_settled: true, ..Self::default() }, |sum, one| Self {
            live_bytes: sum.live_bytes + one.live_bytes,
            stored_bytes: sum.stored_bytes + one.stored_bytes,
            stored_segments: sum.stored_segments + one.stored_segments,
            unclassified_bytes: sum.unclassified_bytes + one.unclassified_bytes,
            saved_bytes: sum.saved_bytes + one.saved_bytes,
            held_bytes: sum.held_bytes + one.held_bytes,
            pinned_garbage_bytes: sum.pinned_garbage_bytes + one.pinned_garbage_bytes,
            borrowed_bytes: sum.borrowed_bytes + one.borrowed_bytes,
            cold_bytes: sum.cold_bytes + one.cold_bytes,
            cold_live_bytes: sum.cold_live_bytes + one.cold_live_bytes,
            newest_cold_pool: None,
            elsewhere_segments: sum.elsewhere_segments + one.elsewhere_segments,
            elsewhere_bytes: sum.elsewhere_bytes + one.elsewhere_bytes,
            is_settled: sum.is_settled && one.is_settled,
            account: None,
            plain: None,
        })
    }
}

/// A served volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeReport {
    /// `serving`, `waiting` or `closed`.
    pub state: String,
    /// Why it waits.
    pub reason: Option<String>,
    /// Bytes.
    pub size: u64,
    /// NBD clients.
    pub clients: usize,
    /// It is open only for a repair: no client has asked for it.
    #[serde(rename = "in_care")]
    pub is_idle_repair: bool,
    /// What it takes.
    pub space: Option<Space>,
    /// The engine.
    pub engine: EngineStatus,
    /// How long its guests waited.
    pub latency_us: GuestLatency,
    /// It has lately got less than its policy reserves.
    pub reservation_missed: bool,
    /// Its quota has rejected the last write of new data.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub exceeds_quota: bool,
    /// A write was refused lately because its pool is full.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_refused: bool,
    /// How far it is if it moves to another pool.
    pub home_move: Option<PoolMoveReport>,
    /// Why its requests wait or fail; see [`VolumeReport::waits_for`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub causes: Option<BTreeSet<WaitCause>>,
}

impl VolumeReport {
    /// Whether its requests wait or fail for this cause, among others.
    pub fn waits_for(&self, cause: WaitCause) -> bool {
        self.causes.as_ref().is_some_and(|causes| causes.contains(&cause))
    }

    /// Adds a cause, and makes it the reason that is shown.
    pub fn wait_for(&mut self, cause: WaitCause, reason: &str) {
        let causes = self.causes.get_or_insert_default();
        // A pool lacks space only once its garbage is gone, or the trash would be purged for garbage.
        causes.retain(|other| (cause, *other) != (WaitCause::Reclaiming, WaitCause::NoSpace));
        causes.insert(cause);
        self.reason = Some(reason.to_owned());
    }
}

/// What an engine says that its volume takes.
pub fn space(status: &VolumeStatus) -> Space {
    let &VolumeStatus { live_bytes, stored_bytes, held_bytes, borrowed_bytes, cold, elsewhere, .. } = status;
    // The live list also has cold segments, and those of a clone's parents.
    let listed_bytes = u128::from(stored_bytes) + u128::from(cold.bytes) + u128::from(borrowed_bytes);
    let space = Space {
        live_bytes,
        stored_bytes,
        stored_segments: (status.segments as u128 * u128::from(stored_bytes) / listed_bytes.max(1)) as u64,
        unclassified_bytes: 0,
        saved_bytes: status.saved_bytes,
        held_bytes,
        pinned_garbage_bytes: status.pinned_garbage_bytes,
        borrowed_bytes,
        cold_bytes: cold.bytes,
        cold_live_bytes: cold.live_bytes,
        newest_cold_pool: cold.newest_pool,
        elsewhere_segments: elsewhere.segments,
        elsewhere_bytes: elsewhere.live_bytes,
        is_settled: false,
        plain: None,
        account: Some(Account {
            needed_bytes: status.space.needed_bytes,
            uncounted_bytes: status.space.uncounted_bytes,
            reclaimable_bytes: status.space.reclaimable_bytes,
            is_stuck: status.is_stuck,
        }),
    };
    // The engine judges by the limits for a busy volume if it is closed right after writes.
    let has_much_garbage = space.garbage_bytes() > stored_bytes / MUCH_GARBAGE_DIVISOR + MUCH_GARBAGE_BYTES;
    Space { is_settled: status.is_settled && space.pinned_garbage_bytes == 0 && !has_much_garbage, ..space }
}

/// The report of a volume, as far as its engine knows it.
pub fn volume_report(status: &VolumeStatus, clients: usize) -> VolumeReport {
    let (state, reason) = match &status.health {
        Health::Serving => ("serving", None),
        Health::Waiting { reason, .. } => ("waiting", Some(reason.clone())),
        Health::Fenced(_) | Health::Closed => ("closed", None),
    };
    let causes = [
        (WaitCause::NoSpace, status.waits.lacks_journal_space),
        (WaitCause::UnreadableRows, status.waits.has_unreadable_rows),
        (WaitCause::TooFewShards, status.waits.lacks_shards),
    ];
    let causes = causes.into_iter().filter_map(|(cause, holds)| holds.then_some(cause));
    VolumeReport {
        state: state.into(),
        // A report without a reason needs no causes, which keeps it small.
        causes: reason.is_some().then(|| causes.collect()),
        reason,
        size: status.size,
        clients,
        space: Some(space(status)),
        engine: engine_status(status),
        ..VolumeReport::default()
    }
}

fn engine_status(status: &VolumeStatus) -> EngineStatus {
    let counters = status.counters;
    EngineStatus {
        members: status.members.len(),
        members_wanted: status.members_wanted,
        segments: status.segments,
        segments_with_holes: status.segments_with_holes,
        segments_lost: status.segments_lost,
        repair_rate: status.repair_rate,
        repair_gives_way: false,
        unchecked: status.unchecked,
        checked_epoch: status.checked_epoch.0,
        copy_waits_for: status.fetch_waits.map(str::to_owned),
        open_segments: status.open_segments,
        delta_bytes: status.delta_bytes,
        reads: counters.reads,
        read_bytes: counters.read_bytes,
        cache_hits: counters.cache_hits,
        cache_misses: counters.cache_misses,
        writes: counters.writes,
        write_bytes: counters.write_bytes,
        flushes: counters.flushes,
        batches: counters.batches,
        journal_bytes: counters.journal_bytes,
        row_bytes: counters.row_bytes,
        hot_bytes: counters.hot_bytes,
        merge_reads: counters.merge_reads,
        seals: counters.seals,
        checkpoints: counters.checkpoints,
        set_changes: counters.set_changes,
        freed_segments: counters.freed_segments,
        copied_bytes: (counters.copied_blocks + counters.packed_blocks) * BLOCK_BYTES,
        is_paced: status.is_paced,
        paced_micros: counters.paced_micros,
        queue_micros: counters.queue_micros,
        journal_micros: counters.journal_micros,
        flush_micros: counters.flush_micros,
    }
}

/// What a node tells of an address. Travels as JSON: fields are added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressReport {
    /// The interface that has it; `None`: this host does not have it.
    pub interface: Option<String>,
    /// The port clients are listened for.
    pub port: u16,
    /// Why it does not have it, or what does not work.
    pub fault: Option<String>,
}

/// A client that wants to change a volume and may not, because another one does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptOut {
    /// Which volume.
    pub volume: VolumeId,
    /// Where the client comes from.
    pub client: String,
    /// And the other one.
    pub writer: String,
}

/// How far the move of a volume is. Travels between nodes as JSON: fields are added, never changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolMoveReport {
    /// Live data that was elsewhere when this host began.
    pub total_bytes: u64,
    /// Of it what is left.
    pub left_bytes: u64,
    /// Bytes a second, lately.
    pub rate: u64,
    /// All that is left there is needed by snapshots or clones alone.
    pub is_held: bool,
    /// Why it stands still.
    pub waits_for: Option<String>,
}
