//! Rows that were not sealed when too many disks were lost (docs/design/writes.md#lost-rows). Reading their blocks must fail.

use crate::index::{Change, Index};
use crate::segment::tags::{Protection, Tags};
use crate::store::{SegmentRead, SegmentStore, StoreError, StoreResult, WantedBy};
use crate::volume::segments::footers::{BlockRef, describe_moved, sealed_line};
use xsan_env::Buf;
use xsan_types::{SegmentName, ShardIndex};

/// A row segment, as far as it was written.
#[derive(Clone, Copy)]
pub struct OpenRows {
    pub name: SegmentName,
    pub bytes: u64,
}

impl OpenRows {
    /// Blocks that follow each other; one at least.
    pub fn read(self, store: &dyn SegmentStore, blocks: &[BlockRef]) -> StoreResult<Buf> {
        let crcs = blocks.iter().map(|block| block.place.crc).collect();
        store.read(SegmentRead::blocks(self.name, self.bytes, blocks[0].place.position, crcs, WantedBy::Engine))
    }

    /// A block of rows that are lost, if its own shard is left.
    pub async fn rescue(self, store: &dyn SegmentStore, block: BlockRef) -> Result<Option<Buf>, StoreError> {
        match self.read(store, &[block]).await {
            Err(StoreError::NotFound | StoreError::Corrupt { .. }) => Ok(None),
            read => read.map(Some),
        }
    }
}

/// Lists a segment that has these blocks and no shards: it is lost like any other. Answers the changes that move them there.
pub fn list_as_lost(
    index: &Index,
    store: &dyn SegmentStore,
    name: SegmentName,
    blocks: &[BlockRef],
    protection: Protection,
) -> Vec<Change> {
    tracing::error!(segment = %name, blocks = blocks.len(), "too few shards of an open segment remain: its data is lost");
    let (footer, changes) = describe_moved(name, blocks, Tags::default());
    let holes: Vec<_> = (0..).take(store.positions(name.pg).len()).map(ShardIndex).collect();
    index.list_segment(sealed_line(&footer, &footer.encode()), &holes, protection);
    changes
}
