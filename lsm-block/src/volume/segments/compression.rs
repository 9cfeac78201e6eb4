//! Compresses segments before they are sealed, and decompresses the blocks that are read from them (docs/design/index.md#compression).

use crate::index::{Loan, POSITIONS_MAX, Packed, PageCache, PageKey};
use crate::segment::compressed::{self, CompressedError, Saving, TABLE_BLOCKS, Table, page_crc};
use crate::store::{Check, SegmentRead, SegmentStore, StoreError, StoreResult};
use crate::volume::VolumeConfig;
use crate::volume::shared::{Shared, count};
use std::ops::Range;
use std::sync::Arc;
use xsan_env::{Buf, BufPool};
use xsan_types::{BLOCK_BYTES, SealedSegment};

/// Columns of a cached table: where each block starts, with one more row for the end of the last; and the blocks of the segment.
const START: usize = 0;
const BLOCKS: usize = 1;

/// A segment as it is stored: compressed if that brings the saving.
pub async fn compress(
    shared: &Shared,
    saving: Saving,
    sealed: SealedSegment,
    body: Vec<Buf>,
) -> (SealedSegment, Vec<Buf>) {
    let (plain, buffers) = (body.clone(), shared.buffers.clone());
    // It takes many milliseconds: not on the thread that answers guests.
    let pages = shared
        .env
        .compute(move || compressed::compress(sealed.name, &plain, sealed.blocks() as usize, saving, &buffers));
    let Some(pages) = pages.await else { return (sealed, body) };
    count(&shared.counters.compressed_segments, 1);
    (SealedSegment { bytes: pages.len() as u64, ..sealed }, vec![pages])
}

/// Reads data segments as if none were compressed.
pub struct Decompressor {
    store: Arc<dyn SegmentStore>,
    cache: Arc<PageCache>,
    /// What it and its owner have cached of segments.
    pub(crate) loan: Arc<Loan>,
    buffers: BufPool,
}

impl Decompressor {
    pub fn new(config: &VolumeConfig) -> Arc<Self> {
        let (store, cache) = (Arc::clone(&config.store), Arc::clone(&config.cache));
        Arc::new(Self { store, loan: Loan::for_segments(&cache), cache, buffers: config.buffers.clone() })
    }

    /// As [`SegmentStore::read`], of whole blocks. Offset, length and check are those of the plain segment.
    pub fn read(self: &Arc<Self>, read: SegmentRead, is_compressed: bool) -> StoreResult<Buf> {
        if !is_compressed {
            return self.store.read(read);
        }
        let this = Arc::clone(self);
        let end = position(read.offset + u64::from(read.length));
        Box::pin(async move { this.read_until(&read, end).await })
    }

    /// The same of a compressed segment, to its end: only its tables know where that is. The length is not read.
    pub async fn read_rest(&self, read: &SegmentRead) -> Result<Buf, StoreError> {
        let table = self.table(read, position(read.offset) / TABLE_BLOCKS).await?;
        self.read_until(read, table.value(BLOCKS, 0) as u32).await
    }

    /// Where the blocks from the offset of `read` to position `end` are in the pages of a compressed segment.
    pub async fn places(&self, read: &SegmentRead, end: u32) -> Result<Vec<Range<usize>>, StoreError> {
        let mut at = position(read.offset);
        let mut places = Vec::new();
        while at < end {
            let number = at / TABLE_BLOCKS;
            let table = self.table(read, number).await?;
            let until = end.min((number + 1) * TABLE_BLOCKS);
            for position in std::mem::replace(&mut at, until)..until {
                let row = (position % TABLE_BLOCKS) as usize;
                if row + 1 >= table.rows() {
                    return Err(refusal(read, CompressedError::Damaged));
                }
                places.push(table.value(START, row) as usize..table.value(START, row + 1) as usize);
            }
        }
        Ok(places)
    }

    async fn read_until(&self, read: &SegmentRead, end: u32) -> Result<Buf, StoreError> {
        let refuse = |error| refusal(read, error);
        let places = self.places(read, end).await?;
        let pages = self.pages(read, compressed::pages_of(&places)).await?;
        let mut blocks = self.buffers.get(places.len() * BLOCK_BYTES as usize);
        compressed::decompress(&pages, &places, &mut blocks).map_err(refuse)?;
        // The store has verified the pages. This verifies what was made of them (R6).
        if read.check.holds(&blocks) { Ok(blocks.freeze()) } else { Err(refuse(CompressedError::Damaged)) }
    }

    async fn table(&self, read: &SegmentRead, number: u32) -> Result<Arc<Packed>, StoreError> {
        let key = PageKey::of_block(read.segment, number, page_crc(read.segment, number));
        if let Some(table) = self.cache.table(&key) {
            return Ok(table);
        }
        let page = self.pages(read, number..number + 1).await?;
        let table = pack_table(&page, number).map_err(|error| refusal(read, error))?;
        self.loan.add(key);
        Ok(self.cache.insert_table(key, table))
    }

    async fn pages(&self, read: &SegmentRead, pages: Range<u32>) -> Result<Buf, StoreError> {
        let (offset, end) = (u64::from(pages.start) * BLOCK_BYTES, u64::from(pages.end) * BLOCK_BYTES);
        let length = end.checked_sub(offset).and_then(|length| u32::try_from(length).ok());
        let length = length.filter(|length| *length > 0 && end <= read.segment_bytes);
        let length = length.ok_or_else(|| refusal(read, CompressedError::Damaged))?;
        let check = Check::Blocks(pages.map(|number| page_crc(read.segment, number)).collect());
        self.store.read(SegmentRead { offset, length, check, ..*read }).await
    }
}

/// The cached form of table `number`, which takes less than half of its page.
fn pack_table(page: &[u8], number: u32) -> Result<Packed, CompressedError> {
    let (table, first) = (Table::decode(page)?, number * TABLE_BLOCKS);
    let mut values = vec![table.place(first)?.start as u64];
    for position in first..table.blocks.min(first + TABLE_BLOCKS) {
        values.push(table.place(position)?.end as u64);
    }
    let rows = values.len();
    values.resize(2 * rows, table.blocks.into());
    Ok(Packed::new(rows, &values))
}

/// What lies beyond every segment is found in no table.
fn position(offset: u64) -> u32 {
    (offset / BLOCK_BYTES).min(u64::from(POSITIONS_MAX)) as u32
}

fn refusal(read: &SegmentRead, error: CompressedError) -> StoreError {
    tracing::error!(segment = %read.segment, offset = read.offset, %error, "blocks cannot be read");
    match error {
        CompressedError::Damaged => StoreError::Corrupt { segment: read.segment, offset: read.offset },
        CompressedError::Newer => StoreError::Internal,
    }
}
