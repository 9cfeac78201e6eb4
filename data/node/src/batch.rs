//! The header of a batch: appends of several replicas that were written together into a chunk (docs/design/writes.md#shared-device-writes).
//! Bytes: docs/format/device.md.

use crate::format::{Extent, LogRecord, Piece, ReplicaId};
use std::collections::BTreeMap;
use xsan_types::bytes::{u16_at, u32_at};
use xsan_types::crc32c;

/// The largest chunk.
pub const CHUNK_BYTES_MAX: u64 = 4 << 20;
/// Bytes of a header before its payload.
pub const FIXED_BYTES: usize = 40;

const MAGIC: [u8; 4] = *b"XBAT";
const VERSION: u16 = 1;
/// Headers begin at multiples of this.
const ALIGNMENT: usize = 512;

/// A batch, as its header describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The key of its chunk.
    pub key: u128,
    /// Where it begins in the chunk.
    pub position: u32,
    /// Each copy of the header is padded to this.
    pub sector: u16,
    /// Replica, offset and length of each append, in the order of their bytes.
    pub appends: Vec<(ReplicaId, u32, u32)>,
}

/// Where a batch and its appends are in their chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The batch, with both copies of its header.
    pub place: Extent,
    /// The appends.
    pub pieces: Vec<(ReplicaId, Piece)>,
}

impl Batch {
    /// One copy of the header, in whole sectors.
    pub fn encode(&self) -> Vec<u8> {
        let payload = postcard::to_vec(&self.appends).unwrap_or_default();
        let mut out = vec![0; FIXED_BYTES];
        out[..4].copy_from_slice(&MAGIC);
        out[4..6].copy_from_slice(&VERSION.to_le_bytes());
        out[6..8].copy_from_slice(&self.sector.to_le_bytes());
        out[8..12].copy_from_slice(&(payload.len() as u32).to_le_bytes());
        out[16..32].copy_from_slice(&self.key.to_le_bytes());
        out[32..36].copy_from_slice(&self.position.to_le_bytes());
        out.extend(payload);
        let crc = crc32c(&out);
        out[12..16].copy_from_slice(&crc.0.to_le_bytes());
        out.resize(out.len().next_multiple_of(self.sector.into()), 0);
        out
    }

    /// Reads the header at the start of `bytes`, and returns its padded length too. `None`: no intact header of this chunk.
    pub fn decode(bytes: &[u8], key: u128) -> Option<(Self, usize)> {
        if !bytes.starts_with(&MAGIC) || u16_at(bytes, 4)? != VERSION || *bytes.get(16..32)? != key.to_le_bytes() {
            return None;
        }
        let sector = u16_at(bytes, 6).filter(|sector| matches!(sector, 512 | 4096))?;
        let mut header = bytes.get(..FIXED_BYTES.checked_add(u32_at(bytes, 8)? as usize)?)?.to_vec();
        header[12..16].fill(0);
        if crc32c(&header).0 != u32_at(bytes, 12)? {
            return None;
        }
        let appends = postcard::from_bytes(&header[FIXED_BYTES..]).ok()?;
        let batch = Self { key, position: u32_at(bytes, 32)?, sector, appends };
        Some((batch, header.len().next_multiple_of(sector.into())))
    }

    /// The layout for a header of `header_bytes`. `None`: the batch would end beyond 4 GiB.
    pub fn layout(&self, header_bytes: usize) -> Option<Layout> {
        let header_bytes = u32::try_from(header_bytes).ok()?;
        let mut position = self.position.checked_add(header_bytes)?;
        let mut pieces = Vec::with_capacity(self.appends.len());
        for &(replica, offset, bytes) in &self.appends {
            pieces.push((replica, Piece { offset, position, bytes }));
            position = position.checked_add(bytes)?;
        }
        let bytes = position.checked_add(header_bytes)? - self.position;
        Some(Layout { place: Extent { offset: self.position.into(), bytes: bytes.into() }, pieces })
    }
}

/// The batches of which a chunk has at least one intact header, by their position.
pub fn find(chunk: &[u8], key: u128) -> BTreeMap<u64, Layout> {
    let headers = (0..chunk.len()).step_by(ALIGNMENT).filter_map(|at| Batch::decode(&chunk[at..], key));
    headers.filter_map(|(batch, bytes)| batch.layout(bytes)).map(|layout| (layout.place.offset, layout)).collect()
}

/// The record that closes a chunk with these batches.
pub fn closing_record(key: u128, batches: BTreeMap<u64, Layout>) -> LogRecord {
    let pieces = batches.into_values().flat_map(|layout| layout.pieces);
    LogRecord::ChunkClosed { key, replicas: pieces.map(|(replica, piece)| (replica, vec![piece])).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{Frame, UNIT};
    use xsan_types::{DeviceId, Generation, PgId, SegmentName, SetId, VolumeId};

    const KEY: u128 = 0x0f0e_0d0c_0b0a_0908_0706_0504_0302_0100;

    fn replica() -> ReplicaId {
        let (volume, generation) = (VolumeId(1), Generation(2));
        let segment = SegmentName { volume, generation, number: 4, pg: PgId::default() };
        ReplicaId { volume, set: SetId { generation, number: 3 }, segment }
    }

    #[test]
    fn the_bytes_of_a_header_are_pinned_and_any_damage_is_detected() {
        let batch = Batch { key: KEY, position: 8192, sector: 512, appends: vec![(replica(), 512, 4608)] };
        let (header, golden) = (batch.encode(), include_bytes!("golden/batch-1"));
        assert_eq!(header, golden);
        assert_eq!(Batch::decode(golden, KEY), Some((batch, 512)));
        assert_eq!(Batch::decode(golden, KEY + 1), None);
        for at in 0..FIXED_BYTES + usize::from(golden[8]) {
            let mut damaged = header.clone();
            damaged[at] ^= 0x10;
            assert_eq!(Batch::decode(&damaged, KEY), None, "byte {at}");
            assert_eq!(Batch::decode(&header[..at], KEY), None, "{at} bytes");
        }
    }

    #[test]
    fn frames_with_chunk_records_have_a_version_that_older_programs_refuse() {
        let pieces = vec![Piece { offset: 512, position: 8704, bytes: 4608 }];
        let records = vec![
            LogRecord::ChunkOpened { key: KEY, extents: vec![Extent { offset: 1 << 24, bytes: UNIT }] },
            LogRecord::ChunkClosed { key: KEY, replicas: vec![(replica(), pieces)] },
            LogRecord::ChunkFreed { key: KEY },
        ];
        let encode = |records| Frame { sequence: 1, flushed: 1, records }.encode(DeviceId(3), 7, 512);
        let golden = include_bytes!("golden/frame-2");
        assert_eq!(encode(records.clone()), golden);
        assert_eq!(Frame::decode(golden, DeviceId(3), 7, 512).map(|(frame, _)| frame.records), Ok(records.clone()));
        assert!(records.into_iter().all(|record| u16_at(&encode(vec![record]), 4) == Some(2)));
    }
}
