//! Which ranges of open replicas are in shared chunks instead of their own extents (docs/design/writes.md#shared-device-writes). Pure.

use crate::allocator::sum;
use crate::batch::CHUNK_BYTES_MAX;
use crate::format::{Extent, LogRecord, Piece, ReplicaId};
use crate::state::map_range;
use std::collections::BTreeMap;

/// Estimated bytes, in memory and in the log, of a piece and of a replica's entry in a chunk.
const PIECE_COST: u64 = 12;
const REPLICA_COST: u64 = 64;

/// Space that batches are written to.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chunk {
    pub(crate) extents: Vec<Extent>,
    /// It takes no more batches, and the log lists its pieces.
    pub(crate) is_closed: bool,
    /// An evacuation has failed. The chunk stays until its replicas are gone, or the device is opened again.
    pub(crate) is_stuck: bool,
    replicas: BTreeMap<ReplicaId, Vec<Piece>>,
    live_bytes: u64,
    map_bytes: u64,
}

impl Chunk {
    pub(crate) fn new(extents: Vec<Extent>) -> Self {
        Self { extents, ..Self::default() }
    }

    pub(crate) fn bytes(&self) -> u64 {
        sum(&self.extents)
    }

    /// Bytes that belong to open replicas.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    pub(crate) fn replicas(&self) -> Vec<(ReplicaId, Vec<Piece>)> {
        self.replicas.iter().map(|(replica, pieces)| (*replica, pieces.clone())).collect()
    }

    /// Adds a piece, unless it is empty or exceeds the chunk or the `reserved` bytes of its replica.
    pub(crate) fn add(&mut self, replica: ReplicaId, piece: Piece, reserved: u64) {
        let bytes = u64::from(piece.bytes);
        if bytes == 0 || piece.end() > reserved || u64::from(piece.position) + bytes > self.bytes().min(CHUNK_BYTES_MAX)
        {
            return;
        }
        let pieces = self.replicas.entry(replica).or_default();
        self.map_bytes += PIECE_COST + if pieces.is_empty() { REPLICA_COST } else { 0 };
        self.live_bytes += bytes;
        pieces.push(piece);
    }

    fn remove(&mut self, replica: &ReplicaId) {
        let Some(pieces) = self.replicas.remove(replica) else { return };
        self.map_bytes -= REPLICA_COST + PIECE_COST * pieces.len() as u64;
        self.live_bytes -= pieces.iter().map(|piece| u64::from(piece.bytes)).sum::<u64>();
    }
}

/// The chunks of a device, by their keys.
#[derive(Clone, Debug, Default)]
pub struct Chunks(pub(crate) BTreeMap<u128, Chunk>);

impl Chunks {
    /// Keys and extents of the chunks whose contents are known only from their headers.
    pub fn open(&self) -> Vec<(u128, Vec<Extent>)> {
        self.0.iter().filter(|(_, chunk)| !chunk.is_closed).map(|(key, chunk)| (*key, chunk.extents.clone())).collect()
    }

    /// Estimated size of the map.
    pub(crate) fn map_bytes(&self) -> u64 {
        self.0.values().map(|chunk| chunk.map_bytes).sum()
    }

    /// Closes a chunk and empties its map; the caller adds the pieces that the log lists.
    pub(crate) fn close(&mut self, key: u128) {
        if let Some(chunk) = self.0.get_mut(&key) {
            *chunk = Chunk { extents: std::mem::take(&mut chunk.extents), is_closed: true, ..Chunk::default() };
        }
    }

    pub(crate) fn remove_replica(&mut self, replica: &ReplicaId) {
        self.0.values_mut().for_each(|chunk| chunk.remove(replica));
    }

    pub(crate) fn snapshot(&self, records: &mut Vec<LogRecord>) {
        for (&key, chunk) in &self.0 {
            records.push(LogRecord::ChunkOpened { key, extents: chunk.extents.clone() });
            records.extend(chunk.is_closed.then(|| LogRecord::ChunkClosed { key, replicas: chunk.replicas() }));
        }
    }

    /// Device ranges of `offset..end` of a replica that has the extents `own`.
    pub(crate) fn locate(&self, replica: &ReplicaId, own: &[Extent], mut offset: u64, end: u64) -> Option<Vec<Extent>> {
        let mut shared = Vec::new();
        for chunk in self.0.values() {
            let pieces = chunk.replicas.get(replica).into_iter().flatten();
            let wanted = pieces.filter(|piece| piece.end() > offset && u64::from(piece.offset) < end);
            shared.extend(wanted.map(|piece| (piece, &chunk.extents)));
        }
        shared.sort_by_key(|(piece, _)| piece.offset);
        let mut ranges = Vec::new();
        for (piece, extents) in shared {
            let (from, to) = (offset.max(piece.offset.into()), end.min(piece.end()));
            if from < to {
                let position = u64::from(piece.position) + from - u64::from(piece.offset);
                ranges.extend(map_range(own, offset, from - offset)?);
                ranges.extend(map_range(extents, position, to - from)?);
                offset = to;
            }
        }
        ranges.extend(map_range(own, offset, end - offset)?);
        Some(ranges)
    }
}
