//! Frees shared chunks, and evacuates those that a few replicas keep from being freed (docs/design/writes.md#shared-device-writes).

use crate::counters::count;
use crate::device::{Device, Inner, Running};
use crate::format::{Extent, LogRecord, Piece, ReplicaId};
use crate::scheduler::SLICE_BYTES;
use crate::state::map_range;
use std::sync::{Arc, Weak};
use xsan_env::Buf;
use xsan_wire::node::{NodeError, Priority};

/// Evacuation begins so many chunks before the limit, so that appends need not stop sharing.
const CHUNKS_AHEAD: u64 = 4;

/// The state of the task that reclaims chunks.
#[derive(Default)]
pub(crate) struct Reclaim {
    /// For refused allocations, which have only the lock.
    device: Weak<Device>,
    is_running: bool,
    /// The device is being closed, so the task ends after its current step.
    pub(crate) is_stopped: bool,
    /// Free bytes that a refused allocation needs.
    wanted_bytes: u64,
    /// Ranges of a replica that are being written.
    writing: Vec<Extent>,
    /// Extents that were freed meanwhile, and overlap them.
    deferred: Vec<Extent>,
}

impl Reclaim {
    /// Keeps a freed extent back if it is being written. Returns whether it did.
    pub(crate) fn defers(&mut self, freed: Extent) -> bool {
        let overlaps =
            |range: &Extent| range.offset < freed.offset + freed.bytes && freed.offset < range.offset + range.bytes;
        let is_written = self.writing.iter().any(overlaps);
        self.deferred.extend(is_written.then_some(freed));
        is_written
    }
}

impl Inner {
    /// Bytes of chunks that count as free.
    pub(crate) fn reclaimable_bytes(&self) -> u64 {
        let stuck = self.state.chunks.0.values().filter(|chunk| chunk.is_stuck);
        self.sharing.held_bytes - stuck.map(|chunk| chunk.bytes()).sum::<u64>()
    }

    /// An allocation was refused because it needs so many free bytes. Evacuates chunks if that lets a retry succeed.
    pub(crate) fn reclaim_for(&mut self, bytes: u64) {
        if bytes <= self.space.free_bytes() + self.reclaimable_bytes()
            && let Some(device) = self.reclaim.device.upgrade()
        {
            self.reclaim.wanted_bytes = bytes.max(self.reclaim.wanted_bytes);
            device.reclaim_if_due(self);
        }
    }
}

enum Step {
    Free(Vec<u128>),
    Evacuate(u128),
    CloseOpenChunk,
}

fn next_step(inner: &Inner) -> Option<Step> {
    if inner.reclaim.is_stopped {
        return None;
    }
    let chunks = &inner.state.chunks.0;
    let closed = || chunks.iter().filter(|(_, chunk)| chunk.is_closed);
    let unused: Vec<u128> = closed().filter(|(_, chunk)| chunk.live_bytes() == 0).map(|(key, _)| *key).collect();
    if !unused.is_empty() {
        return Some(Step::Free(unused));
    }
    let is_over_limit =
        inner.sharing.held_bytes > inner.spare_bytes() / 3 * 2 || inner.space.free_bytes() < inner.reclaim.wanted_bytes;
    match closed().filter(|(_, chunk)| !chunk.is_stuck).min_by_key(|(_, chunk)| chunk.live_bytes()) {
        Some((key, chunk)) => {
            let is_worthwhile = chunk.live_bytes() <= chunk.bytes() / 2 && !inner.allows_chunks(CHUNKS_AHEAD);
            (is_over_limit || is_worthwhile).then_some(Step::Evacuate(*key))
        }
        None => (is_over_limit && chunks.values().any(|chunk| !chunk.is_closed)).then_some(Step::CloseOpenChunk),
    }
}

impl Device {
    /// Called once, when the device is open.
    pub(crate) fn start_reclaiming(self: &Arc<Self>) {
        let mut inner = self.lock();
        inner.reclaim.device = Arc::downgrade(self);
        self.reclaim_if_due(&mut inner);
    }

    /// Starts to reclaim chunks if that is due. Called after every log frame, because one accompanies every allocation and release.
    pub(crate) fn reclaim_if_due(self: &Arc<Self>, inner: &mut Inner) {
        if inner.reclaim.is_running || next_step(inner).is_none() {
            return;
        }
        inner.reclaim.is_running = true;
        let (device, running) = (Arc::clone(self), Running::new(self));
        drop(self.env.spawn("reclaim-chunks", async move {
            let _running = running;
            // After an error the device takes no more writes, so the task is not needed again.
            while device.reclaim_step().await == Ok(true) {}
        }));
    }

    /// Returns whether there was anything to do.
    async fn reclaim_step(self: &Arc<Self>) -> Result<bool, NodeError> {
        self.check_writable()?;
        let step = {
            let mut inner = self.lock();
            let step = next_step(&inner);
            if step.is_none() {
                (inner.reclaim.is_running, inner.reclaim.wanted_bytes) = (false, 0);
            }
            step
        };
        match step {
            None => return Ok(false),
            Some(Step::Free(keys)) => self.free_chunks(keys).await?,
            Some(Step::CloseOpenChunk) => self.replace_chunk(&mut *self.open_chunk.lock().await, None).await?,
            Some(Step::Evacuate(key)) => match self.evacuate(key).await {
                Ok(()) => self.free_chunks(vec![key]).await?,
                Err(error) => {
                    self.check_writable()?;
                    tracing::warn!(device = %self.id, %error, "cannot evacuate a journal chunk; it stays until its segments are sealed");
                    self.lock().state.chunks.0.entry(key).and_modify(|chunk| chunk.is_stuck = true);
                }
            },
        }
        Ok(true)
    }

    async fn free_chunks(self: &Arc<Self>, keys: Vec<u128>) -> Result<(), NodeError> {
        let committed = self.commit(keys.iter().map(|&key| LogRecord::ChunkFreed { key }).collect()).await?;
        self.flush().await?;
        {
            let mut inner = self.lock();
            inner.sharing.held_bytes -= crate::allocator::sum(&committed.freed);
            inner.space.put_back(&committed.freed);
        }
        self.discard_soon();
        Ok(())
    }

    /// Copies the live pieces of a closed chunk to their replicas' own extents, and flushes them.
    async fn evacuate(self: &Arc<Self>, key: u128) -> Result<(), NodeError> {
        let chunk = self.lock().state.chunks.0.get(&key).map(|chunk| (chunk.extents.clone(), chunk.replicas()));
        let (extents, replicas) = chunk.ok_or(NodeError::NotFound)?;
        let all = || replicas.iter().flat_map(|(_, pieces)| pieces);
        let start = all().map(|piece| piece.position as usize).min().unwrap_or(0);
        let Some(end) = all().map(|piece| piece.position as usize + piece.bytes as usize).max() else { return Ok(()) };
        let ranges = map_range(&extents, start as u64, (end - start) as u64).ok_or(NodeError::Invalid)?;
        let image = self.read_in_slices(Priority::Writes.into(), &ranges).await?;
        let bytes_of = |piece: &Piece| {
            let from = piece.position as usize - start;
            image.slice(from..from + piece.bytes as usize)
        };
        let slice_of = |piece: &Piece| u64::from(piece.offset) / SLICE_BYTES;
        for (replica, pieces) in &replicas {
            for run in pieces.chunk_by(|a, b| a.end() == u64::from(b.offset) && slice_of(a) == slice_of(b)) {
                self.write_back(replica, run[0].offset.into(), run.iter().map(bytes_of).collect()).await?;
            }
        }
        self.flush().await
    }

    /// Writes to a replica's own extents, if it still exists.
    async fn write_back(self: &Arc<Self>, replica: &ReplicaId, offset: u64, data: Vec<Buf>) -> Result<(), NodeError> {
        self.check_writable()?;
        let bytes = data.iter().map(|piece| piece.len() as u64).sum();
        let ranges = {
            let mut inner = self.lock();
            let Some(ranges) = inner.state.own_ranges(replica, offset, bytes) else { return Ok(()) };
            inner.reclaim.writing.clone_from(&ranges);
            ranges
        };
        let written = self.write_in_slices(Priority::Writes.into(), &ranges, data).await;
        count(&self.counters.evacuated_bytes, bytes);
        let deferred = {
            let mut inner = self.lock();
            inner.reclaim.writing.clear();
            std::mem::take(&mut inner.reclaim.deferred)
        };
        self.give_back(&deferred);
        written
    }
}
