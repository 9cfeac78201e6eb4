//! Reads segments of which only the name and the length of the shards are known.

use crate::error::VolumeError;
use crate::index::begins_index_segment;
use crate::segment::Footer;
use crate::segment::compressed::{Table, page_crc};
use crate::store::{Check, SegmentRead, WantedBy};
use crate::volume::VolumeConfig;
use crate::volume::segments::compression::Decompressor;
use crate::volume::segments::footers;
use crate::volume::snapshot;
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, Crc32c, SealedSegment, SegmentName, crc32c};

/// A segment, as far as a read needs to know it.
#[derive(Clone, Copy)]
pub(super) struct Stored {
    name: SegmentName,
    bytes: u64,
    is_compressed: bool,
    may_be_cold: bool,
}

impl Stored {
    /// Its bytes as the devices hold them.
    pub fn raw(name: SegmentName, bytes: u64) -> Self {
        Self { name, bytes, is_compressed: false, may_be_cold: false }
    }

    pub fn sealed(sealed: &SealedSegment) -> Self {
        Self { name: sealed.name, bytes: sealed.bytes, is_compressed: sealed.is_compressed(), may_be_cold: true }
    }
}

/// What a segment turns out to be.
pub(super) enum Kind {
    Data(SealedSegment, Footer),
    Index,
    Unreadable,
}

/// Its methods wait for offline hosts, and return `None` for what cannot be read whichever host returns.
pub(super) struct Reader<'a> {
    pub config: &'a VolumeConfig,
    decompressor: Arc<Decompressor>,
}

impl<'a> Reader<'a> {
    pub fn new(config: &'a VolumeConfig) -> Self {
        Self { config, decompressor: Decompressor::new(config) }
    }

    pub async fn unless_lost<T, E: Into<VolumeError>, F: Future<Output = Result<T, E>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<Option<T>, VolumeError> {
        match snapshot::with_retries(self.config, attempt).await {
            Err(VolumeError::TimedOut) => Err(VolumeError::TimedOut),
            result => Ok(result.ok()),
        }
    }

    /// Verified blocks from a position on.
    pub async fn blocks(&self, stored: Stored, position: u32, crcs: Vec<Crc32c>) -> Result<Option<Buf>, VolumeError> {
        self.read(stored, position.into(), crcs.len(), Check::Blocks(crcs)).await
    }

    async fn peek(&self, stored: Stored, position: u64) -> Result<Option<Buf>, VolumeError> {
        self.read(stored, position, 1, Check::Unverified).await
    }

    async fn read(
        &self,
        stored: Stored,
        position: u64,
        blocks: usize,
        check: Check,
    ) -> Result<Option<Buf>, VolumeError> {
        let read = SegmentRead::new(stored.name, stored.bytes, position, blocks, check);
        let read = SegmentRead { may_be_cold: stored.may_be_cold, ..read };
        self.unless_lost(|| self.decompressor.read(read.clone(), stored.is_compressed)).await
    }

    pub async fn footer(&self, sealed: &SealedSegment) -> Result<Option<Footer>, VolumeError> {
        let read = || footers::read_footer(&self.decompressor, sealed, footers::Tier::Either, WantedBy::Engine);
        Ok(self.unless_lost(read).await?.map(|(footer, _)| footer))
    }

    /// A segment that a checkpoint or a manifest describes.
    pub async fn described(&self, sealed: SealedSegment) -> Result<Kind, VolumeError> {
        Ok(self.footer(&sealed).await?.map_or(Kind::Unreadable, |footer| Kind::Data(sealed, footer)))
    }

    /// A segment that nothing describes.
    pub async fn identify(&self, name: SegmentName, shard_bytes: u64) -> Result<Kind, VolumeError> {
        let k = self.config.store.data_shards(name.pg) as u64;
        // Shards are padded to whole blocks, which leaves the layout as it is: fewer than k blocks of zeroes follow the segment.
        let padded = Stored::raw(name, shard_bytes.saturating_mul(k));
        let blocks = padded.bytes / BLOCK_BYTES;
        for position in (blocks.saturating_sub(k)..blocks).rev() {
            let last = self.peek(padded, position).await?.filter(|block| block.iter().any(|byte| *byte != 0));
            if let Some(last) = last
                && let Some(sealed) = self.ending_with(name, position, &last).await?
                && let data @ Kind::Data(..) = self.described(sealed).await?
            {
                return Ok(data);
            }
        }
        let first = if blocks > 0 { self.peek(padded, 0).await? } else { None };
        Ok(if first.is_some_and(|block| begins_index_segment(&block)) { Kind::Index } else { Kind::Unreadable })
    }

    /// The description of a data segment whose last stored block is `last`, at `position`.
    async fn ending_with(
        &self,
        name: SegmentName,
        position: u64,
        last: &[u8],
    ) -> Result<Option<SealedSegment>, VolumeError> {
        let raw = Stored::raw(name, (position + 1) * BLOCK_BYTES);
        if crc32c(last) != page_crc(name, position as u32) {
            return Ok(describe(raw, raw.bytes, last));
        }
        let table = self.blocks(raw, 0, vec![page_crc(name, 0)]).await?;
        let Some(blocks @ 1..) = table.and_then(|page| Some(u64::from(Table::decode(&page).ok()?.blocks))) else {
            return Ok(None);
        };
        let last = self.peek(Stored { is_compressed: true, ..raw }, blocks - 1).await?;
        Ok(last.and_then(|last| describe(raw, blocks * BLOCK_BYTES, &last)))
    }
}

/// `last` is the last block of the plain segment. Its trailer gives the length of the footer (docs/format/segment.md).
fn describe(raw: Stored, plain_bytes: u64, last: &[u8]) -> Option<SealedSegment> {
    let length = Some(Footer::length_at_end(last)? as u64).filter(|it| *it > 0 && it.is_multiple_of(BLOCK_BYTES))?;
    // A footer ends with its own CRC, and all such bytes have the same CRC. So the store can verify it.
    let footer_crc = crc32c(&crc32c(&[]).0.to_le_bytes());
    let footer_offset = plain_bytes.checked_sub(length)?;
    Some(SealedSegment { name: raw.name, bytes: raw.bytes, footer_offset, footer_crc, holes: 0 })
}
