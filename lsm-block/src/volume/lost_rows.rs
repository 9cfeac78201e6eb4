//! Rows that were not sealed when too many disks were lost (RFC 0032). Reading their blocks must fail.

use super::footers::{Moving, describe_moved, sealed_line};
use crate::index::{Change, Index};
use crate::store::{Check, SegmentRead, SegmentStore, StoreError, StoreResult, WantedBy};
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, SegmentName, ShardIndex};

/// A row segment, as far as it was written.
#[derive(Clone, Copy)]
pub(super) struct OpenRows {
    pub name: SegmentName,
    pub bytes: u64,
}

impl OpenRows {
    /// Blocks that follow each other; one at least.
    pub(super) fn read(self, store: &dyn SegmentStore, blocks: &[Moving]) -> StoreResult<Buf> {
        store.read(SegmentRead {
            segment: self.name,
            segment_bytes: self.bytes,
            offset: u64::from(blocks[0].place.position) * BLOCK_BYTES,
            length: blocks.len() as u32 * BLOCK_BYTES as u32,
            check: Check::Blocks(blocks.iter().map(|block| block.place.crc).collect()),
            wanted_by: WantedBy::Engine,
            may_be_cold: false,
        })
    }

    /// A block of rows that are lost, if its own shard is left.
    pub(super) async fn rescue(self, store: &dyn SegmentStore, block: Moving) -> Result<Option<Buf>, StoreError> {
        match self.read(store, &[block]).await {
            Err(StoreError::NotFound | StoreError::Corrupt { .. }) => Ok(None),
            read => read.map(Some),
        }
    }
}

/// Lists a segment that has these blocks and no shards: it is lost like any other. Answers the changes that move them there.
pub(super) fn list_as_lost(
    index: &Index,
    store: &dyn SegmentStore,
    name: SegmentName,
    blocks: &[Moving],
) -> Vec<Change> {
    tracing::error!(segment = %name, blocks = blocks.len(), "too few shards of an open segment remain: its data is lost");
    let (footer, changes) = describe_moved(name, blocks);
    let holes = (0..).take(store.positions(name.pg).len()).map(ShardIndex).collect();
    index.segment_sealed(sealed_line(&footer, &footer.encode()), holes);
    changes
}
