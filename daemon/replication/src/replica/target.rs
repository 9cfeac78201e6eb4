//! A volume that receives data: which blocks it asks for, and how it writes them.

use crate::chunks::{Chunk, Run};
use crate::digests::{self, Digest, UNITS, WINDOW_BLOCKS_MAX, unless_lost};
use crate::protocol::{Digests, FRAME_WITHIN, Link, OfferedVolume, Read, Request};
use crate::{Result, refused, status};
use futures::future::{join, try_join_all};
use lsm_block::Piece;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_env::BufMut;
use xsan_gateway::{Export, ExportError};
use xsan_serving::export::VolumeExport;
use xsan_serving::volumes::Attached;
use xsan_types::{BLOCK_BYTES, ErrorKind};

/// The most ranges in one read. A slow link needs several reads for them, and each repeats those that are left.
const RANGES_MAX: usize = 512;

pub(super) struct Target<'a> {
    pub offered: &'a OfferedVolume,
    pub attached: Arc<Attached>,
    pub export: VolumeExport,
    /// The blocks for which it has no base, in order.
    pub baseless: Vec<Range<u64>>,
    /// Caches may have blocks that its disks have lost.
    pub is_damaged: bool,
    /// The primary cannot compare, so it sends everything, and the volume may have most of it.
    pub gets_all: bool,
}

/// The end of the window that was compared last, and the blocks in it that differ.
pub(super) type Compared = (u64, Vec<Range<u64>>);

pub(super) fn no_space() -> ClusterError {
    refused(ErrorKind::NoSpace, "the pool of the replica is too full", status::make_space())
}

impl Target<'_> {
    pub fn failed(&self, error: ExportError) -> ClusterError {
        let kind = match error {
            ExportError::NoSpace => return no_space(),
            ExportError::Moved | ExportError::Unavailable => ErrorKind::Unavailable,
            _ => ErrorKind::Corrupt,
        };
        refused(kind, format!("cannot write to replica {}: {error}", self.offered.name), "see `xsan health`")
    }

    /// Ends a read where the need for a base changes. Without one, it asks only for the blocks that differ.
    pub async fn narrow(&self, link: &mut Link, read: Read, compared: &mut Compared) -> Result<Read> {
        let (at, blocks) = (read.offset / BLOCK_BYTES, self.offered.size / BLOCK_BYTES);
        let Range { start, end } = self.baseless.iter().find(|it| it.end > at).cloned().unwrap_or(blocks..blocks);
        if at < start {
            return Ok(Read { end: Some(start.min(blocks)), ..read });
        }
        let (end, read) = (end.min(blocks), Read { base: None, ..read });
        if compared.0 <= at {
            let window = at..end.min(at + WINDOW_BLOCKS_MAX);
            // Mapping the rest of the volume is cheap only where it begins with a hole.
            if self.hole_end(window.clone()).await? == window.end {
                return Ok(Read { end: Some(self.hole_end(at..end).await?.max(window.end)), ..read });
            }
            *compared = (window.end, self.compare(link, &read, window).await?);
        }
        let mut differing = compared.1.iter().filter(|it| it.end > at).map(|it| it.start.max(at)..it.end);
        let only = Some(differing.by_ref().take(RANGES_MAX).collect());
        Ok(Read { end: Some(differing.next().map_or(compared.0, |next| next.start)), only, ..read })
    }

    /// The end of the hole with which these blocks begin.
    async fn hole_end(&self, Range { start, end }: Range<u64>) -> Result<u64> {
        let runs = self.attached.volume.allocation(start * BLOCK_BYTES, (end - start) * BLOCK_BYTES, 1).await;
        let first = unless_lost(runs)?.and_then(|runs| runs.into_iter().next());
        Ok(start + first.filter(|run| run.hole).map_or(0, |run| run.blocks))
    }

    /// The blocks of `window` that differ from the point.
    async fn compare(&self, link: &mut Link, read: &Read, window: Range<u64>) -> Result<Vec<Range<u64>>> {
        let (&Read { group, point, volume, limit, .. }, mut ranges) = (read, vec![window]);
        for unit in UNITS {
            let request = Request::Digests(Digests { group, point, volume, blocks: ranges.clone(), unit });
            let (ours, theirs) = join(
                digests::of(&|blocks| self.read(blocks), &ranges, unit),
                link.call::<Vec<Digest>>(&request, FRAME_WITHIN),
            )
            .await;
            let (ours, theirs) = (ours?, theirs?);
            ranges = digests::differing(&ranges, unit, &ours, &theirs).ok_or_else(|| link.malformed("reply"))?;
            if let Some(limit) = limit {
                let bytes: usize = ours.iter().flatten().map(String::len).sum();
                link.env.sleep(Duration::from_secs_f64(bytes as f64 / limit.max(1) as f64)).await;
            }
            if ranges.is_empty() {
                break;
            }
        }
        Ok(ranges)
    }

    /// `None`: a block is lost.
    async fn read(&self, blocks: Range<u64>) -> Result<Option<Vec<Piece>>> {
        let (offset, length) = (blocks.start * BLOCK_BYTES, (blocks.end - blocks.start) * BLOCK_BYTES);
        if self.is_damaged && !self.attached.volume.unreadable(offset, length).await?.is_empty() {
            return Ok(None);
        }
        unless_lost(self.attached.volume.read(offset, length).await)
    }

    /// Writes a chunk, and returns the bytes of data that it has stored.
    pub async fn apply(&self, mut offset: u64, chunk: &Chunk) -> Result<u64> {
        if let Some(turn) = self.export.throttle(chunk.data.len() as u64) {
            turn.await;
        }
        let mut data = BufMut::heap(chunk.data.len());
        data.copy_from_slice(&chunk.data);
        let (data, mut at, mut stored, mut changes) = (data.freeze(), 0, 0, Vec::new());
        for run in &chunk.runs {
            let length = run.blocks() * BLOCK_BYTES;
            match run {
                Run::Same(_) | Run::Lost(_) => {}
                Run::Zeroes(_) => changes.push(self.export.zero(offset, length, false)),
                Run::Data(_) => {
                    let new = data.slice(at..at + length as usize);
                    at += new.len();
                    for range in self.differences(offset, &new).await? {
                        stored += range.len() as u64;
                        changes.push(self.export.write(offset + range.start as u64, new.slice(range), false));
                    }
                }
            }
            offset += length;
        }
        try_join_all(changes).await.map(|_| stored).map_err(|error| self.failed(error))
    }

    /// The ranges of `new` that must be written. The others stay shared with the history.
    async fn differences(&self, offset: u64, new: &[u8]) -> Result<Vec<Range<usize>>> {
        let blocks = offset / BLOCK_BYTES..(offset + new.len() as u64) / BLOCK_BYTES;
        let old =
            if self.gets_all { self.read(blocks).await?.map_or_default(lsm_block::Piece::join) } else { Vec::new() };
        let blocks = (0..new.len()).step_by(BLOCK_BYTES as usize).map(|start| start..start + BLOCK_BYTES as usize);
        let mut ranges = Vec::<Range<usize>>::new();
        for block in blocks.filter(|block| old.get(block.clone()) != new.get(block.clone())) {
            match ranges.last_mut().filter(|last| last.end == block.start) {
                Some(last) => last.end = block.end,
                None => ranges.push(block),
            }
        }
        Ok(ranges)
    }
}
