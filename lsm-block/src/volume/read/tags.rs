//! Finds the tags of the blocks of a read, and decrypts the blocks (docs/design/security.md#encryption). Caches and readahead hold ciphertext.

use crate::encryption::Cipher;
use crate::error::VolumeError;
use crate::index::{Found, Index, Place, SegmentLocation};
use crate::segment::tags::BlockTag;
use crate::store::{StoreError, WantedBy};
use crate::volume::segments::open::OpenSegment;
use crate::volume::segments::reader::{Blocks, SegmentReader};
use crate::volume::shared::Piece;
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_types::{BLOCK_BYTES, Lba};

/// Consecutive blocks of a sealed segment.
struct Listed {
    /// The index of the first one in the read.
    at: usize,
    location: SegmentLocation,
    blocks: Blocks,
}

/// The tags of a read, of which those in footers are not fetched yet. It is empty if the volume is not encrypted.
#[derive(Default)]
pub(in crate::volume) struct TagPlan {
    tags: Vec<BlockTag>,
    listed: Vec<Listed>,
}

impl TagPlan {
    /// `None`: a segment is neither open nor listed.
    pub fn new(
        cipher: &Cipher,
        index: &Index,
        open: &BTreeMap<u64, OpenSegment>,
        found: &[Found],
        wanted_by: WantedBy,
    ) -> Option<Self> {
        if !cipher.is_enabled() {
            return Some(Self::default());
        }
        let mut plan = Self { tags: vec![BlockTag::default(); found.len()], listed: Vec::new() };
        for (at, found) in found.iter().enumerate() {
            let Found::Data { place, .. } = found else { continue };
            if let Some(segment) = open.get(&place.number) {
                plan.tags[at] = segment.tags().get(place.position);
            } else if let Some(last) = plan.listed.last_mut().filter(|last| last.is_followed_by(at, place)) {
                last.blocks.crcs.push(place.crc);
            } else {
                let blocks = Blocks { position: place.position, crcs: vec![place.crc], wanted_by, is_thorough: true };
                plan.listed.push(Listed { at, location: index.locate(place.number)?, blocks });
            }
        }
        Some(plan)
    }

    pub fn is_empty(&self) -> bool {
        self.tags.is_empty()
    }

    /// One tag per block of the read.
    pub async fn fetch(mut self, reader: &Arc<SegmentReader>) -> Result<Vec<BlockTag>, VolumeError> {
        let reads = self.listed.into_iter().map(|Listed { at, location, blocks }| {
            let read = reader.tags(location, blocks);
            async move { Ok::<_, StoreError>((at, read.await?)) }
        });
        for (at, tags) in try_join_all(reads).await? {
            self.tags[at..at + tags.len()].copy_from_slice(&tags);
        }
        Ok(self.tags)
    }
}

impl Listed {
    fn is_followed_by(&self, at: usize, place: &Place) -> bool {
        let count = self.blocks.crcs.len();
        (self.at + count, self.location.name.number, self.blocks.position + count as u32)
            == (at, place.number, place.position)
    }
}

/// The blocks of a read as they are stored. Each piece lies in one segment.
pub(in crate::volume) struct Fetched {
    pub pieces: Vec<Piece>,
    /// One per block, or none if the volume is not encrypted.
    pub tags: Vec<BlockTag>,
}

impl Fetched {
    /// `found` describes the blocks from `first` on.
    pub fn decrypt(
        self,
        cipher: &Cipher,
        index: &Index,
        first: Lba,
        found: &[Found],
    ) -> Result<Vec<Piece>, VolumeError> {
        let Self { mut pieces, tags } = self;
        if tags.is_empty() {
            return Ok(pieces);
        }
        let mut at = 0;
        for piece in &mut pieces {
            match (piece, found[at]) {
                (Piece::Hole(bytes), _) => at += (*bytes / BLOCK_BYTES) as usize,
                (Piece::Data(blocks), Found::Data { place, .. }) => {
                    let (lba, end) = (Lba(first.0 + at as u64), at + blocks.len() / BLOCK_BYTES as usize);
                    *blocks = cipher.decrypt(index.owner(place.number), lba, &tags[at..end], std::mem::take(blocks))?;
                    at = end;
                }
                (Piece::Data(_), Found::Hole | Found::Unfetched) => unreachable!("a hole has no data"),
            }
        }
        Ok(pieces)
    }
}
