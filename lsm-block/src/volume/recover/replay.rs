//! Replays the records of an open replica (P10, step 4). Each record comes from the first member that has it intact, and the log
//! ends where none has. The other members stand in for a member's bad sectors.

use crate::error::VolumeError;
use crate::segment::{RecordError, RecordHeader};
use crate::store::StoreError;
use crate::volume::VolumeConfig;
use std::collections::BTreeSet;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, ClosedMember, DeviceId, ErrorKind, OpenReplica, SegmentName, SetId, crc32c};

/// Bytes read ahead from a member.
const WINDOW_BYTES: u64 = 2 << 20;
/// Records begin at multiples of this.
const SECTOR_BYTES: u64 = 512;

/// A closed member's replica.
struct Source {
    device: DeviceId,
    set: SetId,
    /// Bytes that may hold records.
    length: u64,
    /// Bytes that surely hold records.
    complete: u64,
}

/// A verified record.
pub struct Replayed {
    pub header: RecordHeader,
    /// Its inline blocks; empty for rows.
    pub data: Buf,
}

/// What follows the last valid record of a replica.
pub struct Tail {
    /// Sources that have traces of a further record, or cannot be read there.
    pub damaged: Vec<DeviceId>,
    /// A later header proves that the log was flushed beyond its end.
    pub was_flushed: bool,
}

/// Walks the records of one segment.
pub struct Scan<'a> {
    config: &'a VolumeConfig,
    segment: SegmentName,
    sources: Vec<(Source, Window)>,
    offset: u64,
    /// The devices that have failed a read since the last record.
    unreadable: BTreeSet<DeviceId>,
}

/// What was last read of a source.
#[derive(Default)]
struct Window {
    start: u64,
    bytes: Buf,
    /// A read up to here has failed. Reading ahead would meet the same bad sector for every record.
    failed_until: u64,
}

impl<'a> Scan<'a> {
    pub fn new(config: &'a VolumeConfig, segment: SegmentName, members: &[(DeviceId, ClosedMember)]) -> Self {
        let source = |(device, member): &(DeviceId, ClosedMember)| {
            let &OpenReplica { length, complete, .. } = member.replicas.iter().find(|it| it.segment == segment)?;
            Some((Source { device: *device, set: member.set, length, complete }, Window::default()))
        };
        let sources = members.iter().filter_map(source).collect();
        Self { config, segment, sources, offset: 0, unreadable: BTreeSet::new() }
    }

    /// The next record; `None` at the end of the log.
    pub async fn next(&mut self) -> Result<Option<Replayed>, VolumeError> {
        let mut offline = None;
        let count = self.sources.len();
        for attempt in 0..2 * count {
            // Patching reads sector by sector, so it comes last.
            let (source, may_patch) = (attempt % count, attempt >= count);
            if may_patch && self.sources[source].1.failed_until <= self.offset {
                continue;
            }
            match self.record_from((source, may_patch)).await {
                Ok(Some(record)) => {
                    self.offset += record.header.record_bytes();
                    self.unreadable.clear();
                    return Ok(Some(record));
                }
                Ok(None) => {}
                Err(error) => offline = Some(error),
            }
        }
        // The log ends only where every source was asked: one that does not answer now may hold the next record.
        if let Some(error) = offline {
            return Err(error);
        }
        // Nor does it end before what the members know that they have written: that is damage.
        if self.known_length().is_some_and(|length| self.offset < length) {
            return Err(self.damaged());
        }
        Ok(None)
    }

    /// How many members have a replica.
    pub fn copies(&self) -> usize {
        self.sources.len()
    }

    /// The error for a log that is known to continue beyond the records that were read.
    pub fn damaged(&self) -> VolumeError {
        VolumeError::ReplicaDamaged { segment: self.segment, offset: self.offset }
    }

    /// The least length that a member knows. Nothing beyond it was acknowledged.
    pub fn known_length(&self) -> Option<u64> {
        self.sources.iter().map(|(source, _)| source.complete).filter(|complete| *complete > 0).min()
    }

    /// Whether only failed reads suggest the end that [`Scan::next`] has just found.
    pub fn ends_unreadable(&self) -> bool {
        self.known_length().is_none() && self.unreadable.len() == self.sources.len()
    }

    /// Examines the rest of every source, after [`Scan::next`] has found the end.
    pub async fn tail(&mut self) -> Result<Tail, VolumeError> {
        let mut tail = Tail { damaged: Vec::new(), was_flushed: false };
        for source in 0..self.sources.len() {
            let (length, mut is_damaged) = (self.sources[source].0.length, false);
            let mut offset = self.offset;
            while offset < length {
                let Some(first) = self.bytes(source, offset, SECTOR_BYTES).await? else {
                    // A bad sector further on may never have been written.
                    is_damaged |= offset == self.offset;
                    offset = (offset + 1).next_multiple_of(BLOCK_BYTES);
                    continue;
                };
                let header = match RecordHeader::peek_header_bytes(&first) {
                    Some(bytes) => self.bytes(source, offset, bytes as u64).await?.unwrap_or(first),
                    None => first,
                };
                is_damaged |= RecordHeader::is_remnant(&header, self.segment, offset);
                tail.was_flushed |= RecordHeader::parse(&header, self.segment, offset)
                    .is_ok_and(|header| u64::from(header.durability.flushed_bytes) > self.offset);
                offset += SECTOR_BYTES;
            }
            tail.damaged.extend(is_damaged.then_some(self.sources[source].0.device));
        }
        Ok(tail)
    }

    /// The record at the current offset, if this source has it whole. See [`Scan::patched`].
    async fn record_from(&mut self, source: (usize, bool)) -> Result<Option<Replayed>, VolumeError> {
        let Some(first) = self.patched(source, self.offset, SECTOR_BYTES).await? else { return Ok(None) };
        let Some(header_bytes) = RecordHeader::peek_header_bytes(&first) else { return Ok(None) };
        let Some(header) = self.patched(source, self.offset, header_bytes as u64).await? else { return Ok(None) };
        let header = match RecordHeader::parse(&header, self.segment, self.offset) {
            Ok(parsed) => parsed,
            Err(RecordError::Absent) => return Ok(None),
            Err(error @ RecordError::Version(_)) => {
                tracing::error!(segment = %self.segment, %error, "refusing to recover over a newer format");
                return Err(VolumeError::Store(StoreError::Internal));
            }
        };
        let start = self.offset + u64::from(header.header_bytes);
        let length = u64::from(header.inline_blocks()) * BLOCK_BYTES;
        if length == 0 {
            return Ok(Some(Replayed { header, data: Buf::new() }));
        }
        let Some(data) = self.patched(source, start, length).await? else { return Ok(None) };
        let whole = data.chunks(BLOCK_BYTES as usize).zip(&header.crcs).all(|(block, &crc)| crc32c(block) == crc);
        Ok(whole.then_some(Replayed { header, data }))
    }

    /// Bytes of a source. With `may_patch`, the sectors that it cannot read come from the next source that can. The caller verifies them.
    async fn patched(
        &mut self,
        (source, may_patch): (usize, bool),
        offset: u64,
        length: u64,
    ) -> Result<Option<Buf>, VolumeError> {
        let own = self.bytes(source, offset, length).await?;
        if own.is_some() || !may_patch || offset + length > self.sources[source].0.length {
            return Ok(own);
        }
        let mut joined = Vec::new();
        'sectors: for at in (offset..offset + length).step_by(SECTOR_BYTES as usize) {
            let mut offline = None;
            for other in (source..self.sources.len()).chain(0..source) {
                match self.bytes(other, at, SECTOR_BYTES.min(offset + length - at)).await {
                    Ok(Some(sector)) => {
                        joined.extend_from_slice(&sector);
                        continue 'sectors;
                    }
                    Ok(None) => {}
                    Err(error) => offline = Some(error),
                }
            }
            return offline.map_or(Ok(None), Err);
        }
        Ok(Some(Buf::copied(&joined)))
    }

    /// Bytes of a source; `None` if it does not have them.
    async fn bytes(&mut self, source: usize, offset: u64, length: u64) -> Result<Option<Buf>, VolumeError> {
        let (at, window) = &mut self.sources[source];
        let inside = offset >= window.start && offset + length <= window.start + window.bytes.len() as u64;
        if !inside {
            if offset + length > at.length {
                return Ok(None);
            }
            let (end, segment) = (offset + length, self.segment);
            let ahead = (offset >= window.failed_until).then(|| offset..end.max(offset + WINDOW_BYTES).min(at.length));
            // A bad sector nearby must not hide what is wanted. Nodes read whole sectors, of either size.
            let sectors =
                [BLOCK_BYTES, SECTOR_BYTES].map(|size| offset / size * size..end.next_multiple_of(size).min(at.length));
            let mut answer = Err(StoreError::Internal);
            for range in ahead.into_iter().chain(sectors) {
                let bytes = (range.end - range.start) as u32;
                let store = &self.config.store;
                let read = || store.read_replica(at.device, segment.volume, at.set, segment, range.start, bytes);
                let read = match read().await {
                    // A congested link breaks connections, and the takeover would read everything again.
                    Err(StoreError::Unavailable { .. }) if !window.bytes.is_empty() => read().await,
                    read => read,
                };
                answer = read.map(|bytes| (range.start, bytes));
                if !answer.as_ref().is_err_and(|error| error.kind() != ErrorKind::Unavailable) {
                    break;
                }
                window.failed_until = range.end.max(window.failed_until);
            }
            match answer {
                Ok(found) => (window.start, window.bytes) = found,
                Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::NotFound) => {
                    return Err(VolumeError::ReplicaGone { device: at.device, segment: self.segment });
                }
                Err(error) => {
                    // Damaged there: another member may have it.
                    tracing::warn!(segment = %self.segment, device = %at.device, offset, %error, "a replica cannot be read");
                    self.unreadable.insert(at.device);
                    return Ok(None);
                }
            }
        }
        let (_, window) = &self.sources[source];
        let from = (offset - window.start) as usize;
        Ok((from + length as usize <= window.bytes.len()).then(|| window.bytes.slice(from..from + length as usize)))
    }
}
