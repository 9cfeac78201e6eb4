//! The readers' view of segments that are not sealed yet.

use crate::index::Place;
use crate::segment::tags::{BlockTag, Tags};
use crate::segment::{BLOCK, Band};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use xsan_env::{Buf, Moment};
use xsan_types::SegmentName;

/// One record of an open segment in memory.
#[derive(Clone)]
pub struct RecordMemory {
    /// Offset in the segment.
    pub offset: u64,
    /// Dense ordinal of its first block.
    pub first_block: u32,
    /// The whole record, header first.
    pub bytes: Buf,
    pub header_bytes: u32,
}

/// Where readers find the blocks of a segment that is not sealed yet.
pub enum OpenSegment {
    /// In memory, by record.
    Journal { records: Vec<RecordMemory>, tags: Tags },
    /// On the devices, in rows (P9). Bands of small writes are `kept` in memory as well, in their order.
    /// It is `unreadable` from when its seal fails to read it back.
    Rows { name: SegmentName, segment_bytes: u64, kept: Vec<(Band, Buf)>, unreadable: Option<Moment>, tags: Tags },
}

impl OpenSegment {
    /// Those of all its blocks, in memory or not.
    pub fn tags(&self) -> &Tags {
        let (Self::Journal { tags, .. } | Self::Rows { tags, .. }) = self;
        tags
    }

    /// Bytes of it so far.
    fn bytes(&self) -> u64 {
        match self {
            Self::Journal { records, .. } => records.last().map_or(0, |last| last.offset + last.bytes.len() as u64),
            Self::Rows { segment_bytes, .. } => *segment_bytes,
        }
    }

    /// The memory of a block, if it is held there.
    pub fn block(&self, position: u32) -> Option<Buf> {
        let (bytes, start) = match self {
            Self::Journal { records, .. } => {
                let record =
                    &records[records.partition_point(|record| record.first_block <= position).checked_sub(1)?];
                (&record.bytes, record.header_bytes as usize + (position - record.first_block) as usize * BLOCK)
            }
            Self::Rows { kept, .. } => {
                let (band, bytes) = kept.get(kept.partition_point(|(band, _)| band.ends_before(position)))?;
                (bytes, band.ordinal(position)? as usize * BLOCK)
            }
        };
        (start + BLOCK <= bytes.len()).then(|| bytes.slice(start..start + BLOCK))
    }
}

/// All of a volume, by number.
#[derive(Default)]
pub struct OpenSegments {
    segments: Mutex<BTreeMap<u64, OpenSegment>>,
    /// How often the blocks of a segment got other positions when it was sealed.
    moves: AtomicU64,
}

impl OpenSegments {
    fn segments(&self) -> MutexGuard<'_, BTreeMap<u64, OpenSegment>> {
        self.segments.lock().expect("open segments lock")
    }

    pub fn insert(&self, number: u64, segment: OpenSegment) {
        self.segments().insert(number, segment);
    }

    pub fn push_record(&self, number: u64, record: RecordMemory, of_record: &Tags) {
        if let Some(OpenSegment::Journal { records, tags }) = self.segments().get_mut(&number) {
            tags.insert(record.first_block.., of_record);
            records.push(record);
        }
    }

    /// A row segment reaches to the end of this band now. `bytes`: its blocks, if they stay in memory.
    pub fn push_band(&self, number: u64, band: Band, bytes: Option<Buf>, of_band: &Tags) {
        if let Some(OpenSegment::Rows { segment_bytes, kept, tags, .. }) = self.segments().get_mut(&number) {
            tags.insert(band.positions(), of_band);
            *segment_bytes = band.segment_bytes();
            kept.extend(bytes.map(|bytes| (band, bytes)));
        }
    }

    /// Drops the kept bands that lie within the first `shard_blocks` of each shard. Returns the bytes of the others.
    pub fn release_bands(&self, number: u64, shard_blocks: u32) -> usize {
        let mut segments = self.segments();
        let Some(OpenSegment::Rows { kept, .. }) = segments.get_mut(&number) else { return 0 };
        kept.retain(|(band, _)| band.shard_blocks().end > shard_blocks);
        kept.iter().map(|(_, bytes)| bytes.len()).sum()
    }

    pub fn note_unreadable(&self, name: SegmentName, now: Moment) {
        if let Some(OpenSegment::Rows { unreadable, .. }) = self.segments().get_mut(&name.number) {
            unreadable.get_or_insert(now);
        }
    }

    /// Row segments that are unreadable, and since when. They count as missing every position.
    pub fn unreadable(&self) -> Vec<(SegmentName, Moment)> {
        let name = |segment: &OpenSegment| match segment {
            OpenSegment::Rows { name, unreadable: Some(since), .. } => Some((*name, *since)),
            _ => None,
        };
        self.segments().values().filter_map(name).collect()
    }

    pub fn remove(&self, number: u64) {
        self.segments().remove(&number);
    }

    /// The segment is sealed. `move_blocks` tells the index where its blocks stand now.
    pub fn replace(&self, number: u64, move_blocks: impl FnOnce()) {
        let mut segments = self.segments();
        move_blocks();
        self.moves.fetch_add(1, Ordering::Release);
        segments.remove(&number);
    }

    /// To be asked before places are looked up that [`OpenSegments::look`] is given.
    pub fn moves(&self) -> u64 {
        self.moves.load(Ordering::Acquire)
    }

    /// `None`: blocks have moved since `moves`, and places that were looked up before may be old.
    pub fn look<T>(&self, moves: u64, look: impl FnOnce(&BTreeMap<u64, OpenSegment>) -> T) -> Option<T> {
        let segments = self.segments();
        (self.moves() == moves).then(|| look(&segments))
    }

    /// The memory of a block and its tag, if it is held there.
    pub fn tagged_block(&self, place: &Place) -> Option<(Buf, BlockTag)> {
        let segments = self.segments();
        let segment = segments.get(&place.number)?;
        Some((segment.block(place.position)?, segment.tags().get(place.position)))
    }

    /// The tags of a frozen segment.
    pub fn tags(&self, number: u64) -> Tags {
        self.segments().get(&number).map(|segment| segment.tags().clone()).unwrap_or_default()
    }

    /// How many there are, and their bytes.
    pub fn size(&self) -> (usize, u64) {
        let segments = self.segments();
        (segments.len(), segments.values().map(OpenSegment::bytes).sum())
    }
}
