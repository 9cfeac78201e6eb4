//! Small appends of several volumes share one device write (docs/design/writes.md#shared-device-writes).

use crate::allocator::{Usage, sum};
use crate::batch::{Batch, CHUNK_BYTES_MAX};
use crate::counters::count;
use crate::device::{Device, Inner, Running};
use crate::format::{Extent, LogRecord, ReplicaId, Superblock};
use crate::state::{State, map_range};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;
use xsan_env::Buf;
use xsan_types::VolumeId;
use xsan_wire::node::{NodeError, NodeResult, reserve_bytes};

/// A longer append is worth a write of its own.
const APPEND_BYTES_MAX: u64 = 64 << 10;
const BATCH_APPENDS_MAX: usize = 128;
/// Bounds of all chunks of a device, and of their map.
const HELD_BYTES_MAX: u64 = 2 << 30;
const MAP_BYTES_MAX: u64 = 4 << 20;
/// With so many calls in progress, the queue also waits for a write that is not shared. Otherwise appends that arrive one by one
/// would never form a batch.
const BUSY_CALLS: u64 = 8;

/// An append that waits in the queue.
pub(crate) struct Append {
    pub(crate) replica: ReplicaId,
    pub(crate) offset: u64,
    pub(crate) data: Buf,
    /// It may overlap an earlier append, and is therefore never shared.
    pub(crate) is_repeat: bool,
}

/// Receives the write of an append, which may still be in progress.
type Reply = oneshot::Sender<NodeResult<()>>;

/// The chunk that batches are written to.
pub(crate) struct OpenChunk {
    key: u128,
    extents: Vec<Extent>,
    used: u32,
}

/// The queue of a device, and the limits of its chunks.
pub(crate) struct Sharing {
    /// Set with the first map, unless a benchmark has turned sharing off.
    pub(crate) is_allowed: bool,
    /// Bytes of the allocator that chunks have.
    pub(crate) held_bytes: u64,
    chunk_bytes: u64,
    map_bytes_max: u64,
    /// Bound: each belongs to a call, and connections and volumes bound those.
    queue: VecDeque<(Append, Reply)>,
    /// A task empties the queue.
    is_writing: bool,
    last_volume: Option<VolumeId>,
}

impl Sharing {
    pub(crate) fn new(superblock: &Superblock, state: &State) -> Self {
        // The map is part of every snapshot, so the size of the log limits it.
        let half = superblock.log_half_bytes;
        Self {
            is_allowed: false,
            held_bytes: state.chunks.0.values().map(|chunk| chunk.bytes()).sum(),
            chunk_bytes: (half / 2).min(CHUNK_BYTES_MAX),
            map_bytes_max: (half / 4).min(MAP_BYTES_MAX),
            queue: VecDeque::new(),
            is_writing: false,
            last_volume: None,
        }
    }

    /// Whether an append goes through the queue. Must be called for every append.
    pub(crate) fn accepts(&mut self, append: &Append, sector: u32) -> bool {
        let volume = append.replica.volume;
        let follows_other = self.last_volume.replace(volume).is_some_and(|last| last != volume);
        if append.is_repeat {
            // A batch that fails must be out of the map before its bytes are written elsewhere.
            return self.is_writing;
        }
        let bytes = append.data.len() as u64;
        let is_suitable = bytes <= APPEND_BYTES_MAX && (append.offset | bytes).is_multiple_of(sector.into());
        self.is_allowed && is_suitable && (self.is_writing || follows_other)
    }

    /// The oldest appends, as many as fit one batch. If there are none, the task must end.
    fn next_round(&mut self) -> Vec<(Append, Reply)> {
        let mut bytes = 0;
        let fitting = self.queue.iter().take(BATCH_APPENDS_MAX).take_while(|(append, _)| {
            let before = bytes;
            bytes += append.data.len() as u64;
            before < self.chunk_bytes / 4
        });
        let taken = fitting.count();
        self.is_writing = taken > 0;
        self.queue.drain(..taken).collect()
    }
}

impl Inner {
    /// The free space above the reserve, if there were no chunks.
    pub(crate) fn spare_bytes(&self) -> u64 {
        (self.space.free_bytes() + self.sharing.held_bytes).saturating_sub(reserve_bytes(self.space.capacity()))
    }

    /// Whether so many more chunks are within the limits.
    pub(crate) fn allows_chunks(&self, chunks: u64) -> bool {
        let Sharing { held_bytes, chunk_bytes, map_bytes_max, .. } = self.sharing;
        // A full chunk of 4 KiB appends needs less than 1/32 of its size in the map.
        held_bytes + chunks * chunk_bytes <= (self.spare_bytes() / 2).min(HELD_BYTES_MAX)
            && self.state.chunks.map_bytes() + chunks * chunk_bytes / 32 <= map_bytes_max
    }
}

impl Device {
    /// Queues an append that [`Sharing::accepts`]. It is written whether or not the result is polled.
    pub(crate) fn enqueue(self: &Arc<Self>, inner: &mut Inner, append: Append) -> NodeResult<()> {
        let (reply, write) = oneshot::channel();
        inner.sharing.queue.push_back((append, reply));
        if !std::mem::replace(&mut inner.sharing.is_writing, true) {
            let (device, running) = (Arc::clone(self), Running::new(self));
            drop(self.env.spawn("shared-writes", async move {
                let _running = running;
                while device.write_round().await {}
            }));
        }
        Box::pin(async move { write.await.map_err(|_| NodeError::Unavailable)?.await })
    }

    /// Returns whether there was anything to write.
    async fn write_round(self: &Arc<Self>) -> bool {
        // Tasks that are ready may have appends too.
        xsan_env::yield_now().await;
        let round = self.lock().sharing.next_round();
        let Some(volume) = round.first().map(|(append, _)| append.replica.volume) else { return false };
        let new: Vec<&Append> = round.iter().map(|(append, _)| append).filter(|append| !append.is_repeat).collect();
        let has_several = new.len() > 1 && new.iter().any(|append| append.replica.volume != volume);
        let shared = if has_several { self.write_batch(&new).await } else { Ok(false) };
        let waits = round.len() == 1 && self.running.load(Ordering::Relaxed) >= BUSY_CALLS;
        for (append, reply) in round {
            let write = match shared.clone() {
                Ok(true) if !append.is_repeat => done(Ok(())),
                Ok(_) => self.write_unshared(append).unwrap_or_else(|error| done(Err(error))),
                Err(error) => done(Err(error)),
            };
            drop(reply.send(if waits { done(write.await) } else { write }));
        }
        true
    }

    /// Starts a write to the replica's own extents, unless it was sealed while the append waited.
    fn write_unshared(self: &Arc<Self>, append: Append) -> Result<NodeResult<()>, NodeError> {
        self.check_writable()?;
        let Append { replica, offset, data, .. } = append;
        let ranges = self.lock().state.own_ranges(&replica, offset, data.len() as u64).ok_or(NodeError::NotFound)?;
        Ok(Box::pin(self.start_write(&ranges, vec![data])))
    }

    /// Writes appends as one batch. `false`: there is no space for it.
    async fn write_batch(self: &Arc<Self>, appends: &[&Append]) -> Result<bool, NodeError> {
        let mut open = self.open_chunk.lock().await;
        if self.lacks_room.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let listed = appends.iter().map(|append| (append.replica, append.offset as u32, append.data.len() as u32));
        let mut batch = Batch { key: 0, position: 0, sector: self.sector() as u16, appends: listed.collect() };
        // A batch is smaller than a new chunk, so this ends.
        let (header, layout, ranges) = loop {
            if let Some(chunk) = &mut *open {
                (batch.key, batch.position) = (chunk.key, chunk.used);
                let header = batch.encode();
                let layout = batch.layout(header.len()).ok_or(NodeError::Invalid)?;
                if let Some(ranges) = map_range(&chunk.extents, layout.place.offset, layout.place.bytes) {
                    chunk.used += layout.place.bytes as u32;
                    break (self.buffers.copy_of(&header), layout, ranges);
                }
            }
            let next = self.allocate_chunk();
            self.replace_chunk(&mut open, next).await?;
            if open.is_none() {
                return Ok(false);
            }
        };
        self.check_writable()?;
        let data = appends.iter().map(|append| append.data.clone());
        match self.start_write(&ranges, [header.clone()].into_iter().chain(data).chain([header]).collect()).await {
            Ok(()) => {}
            // A header may be on the disk without its data. It must never be read.
            Err(NodeError::NoSpace) => return self.replace_chunk(&mut open, None).await.map(|()| false),
            Err(error) => return Err(error),
        }
        count(&self.counters.shared_writes, 1);
        count(&self.counters.shared_appends, appends.len() as u64);
        let mut inner = self.lock();
        for (replica, piece) in layout.pieces {
            inner.state.add_piece(batch.key, replica, piece);
        }
        Ok(true)
    }

    fn allocate_chunk(&self) -> Option<OpenChunk> {
        let mut inner = self.lock();
        let bytes = inner.allows_chunks(1).then_some(inner.sharing.chunk_bytes)?;
        let extents = inner.space.take(bytes, Usage::Replica)?;
        inner.sharing.held_bytes += sum(&extents);
        Some(OpenChunk { key: self.env.random_u128(), extents, used: 0 })
    }

    /// Closes the open chunk and opens `next`, in one log frame.
    pub(crate) async fn replace_chunk(
        self: &Arc<Self>,
        open: &mut Option<OpenChunk>,
        next: Option<OpenChunk>,
    ) -> Result<(), NodeError> {
        let mut records = Vec::new();
        if let Some(OpenChunk { key, .. }) = open.take() {
            let replicas = self.lock().state.chunks.0.get(&key).map(|chunk| chunk.replicas()).unwrap_or_default();
            records.push(LogRecord::ChunkClosed { key, replicas });
        }
        if let Some(OpenChunk { key, extents, .. }) = &next {
            records.push(LogRecord::ChunkOpened { key: *key, extents: extents.clone() });
        }
        if !records.is_empty() {
            drop(self.commit(records).await?);
        }
        *open = next;
        Ok(())
    }
}

fn done(outcome: Result<(), NodeError>) -> NodeResult<()> {
    Box::pin(std::future::ready(outcome))
}
