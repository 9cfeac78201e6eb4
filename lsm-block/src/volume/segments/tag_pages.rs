//! Reads the tags of encrypted blocks from the pages of a footer (docs/design/security.md#encryption).

use crate::index::{Loan, POSITIONS_MAX, PageCache, PageKey};
use crate::segment::compressed::page_crc;
use crate::segment::tags::{BlockTag, PAGE_TAGS, tags_on_page};
use crate::store::{StoreError, StoreResult};
use futures::FutureExt;
use futures::future::{Shared, WeakShared};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, Crc32c, SealedSegment, SegmentName};

/// A read of pages: their positions, whether it uses the cache, and whether it is thorough. Only equal reads share a result: one
/// that does not ask the bucket fails where a thorough one succeeds.
type Wanted = (SegmentName, Range<u32>, bool, bool);

fn key(segment: SegmentName, position: u32) -> PageKey {
    PageKey::of_block(segment, position, page_crc(segment, position))
}

/// The pages that one reader has cached, or is reading.
pub struct TagPages {
    cache: Arc<PageCache>,
    loan: Arc<Loan>,
    /// Concurrent reads and the runs of a fragmented one mostly miss the same pages.
    reading: Mutex<Vec<(Wanted, WeakShared<StoreResult<Buf>>)>>,
}

impl TagPages {
    pub(crate) fn new(cache: &Arc<PageCache>, loan: &Arc<Loan>) -> Self {
        Self { cache: Arc::clone(cache), loan: Arc::clone(loan), reading: Mutex::default() }
    }

    /// The tags of positions of a segment that has some. `read` begins to read blocks by their first position and checksums.
    pub async fn tags(
        &self,
        stored: SealedSegment,
        positions: Range<u32>,
        uses_cache: bool,
        is_thorough: bool,
        read: impl FnOnce(u32, Vec<Crc32c>) -> StoreResult<Buf>,
    ) -> Result<Vec<BlockTag>, StoreError> {
        let (segment, footer) = (stored.name, stored.blocks().min(POSITIONS_MAX.into()) as u32);
        let wanted = footer + positions.start / PAGE_TAGS..footer + positions.end.div_ceil(PAGE_TAGS);
        let damaged = StoreError::Corrupt { segment, offset: u64::from(wanted.start) * BLOCK_BYTES };
        if !stored.is_compressed() && u64::from(wanted.end) * BLOCK_BYTES > stored.bytes {
            return Err(damaged);
        }
        let cached = |position| uses_cache.then(|| self.cache.tags(&key(segment, position)))?;
        let mut pages: Vec<_> = wanted.clone().map_while(cached).collect();
        let missing = wanted.start + pages.len() as u32..wanted.end;
        if !missing.is_empty() {
            let bytes = self.join_read((segment, missing.clone(), uses_cache, is_thorough), read).await?;
            for (position, page) in missing.zip(bytes.chunks(BLOCK_BYTES as usize)) {
                pages.push(match uses_cache {
                    true => cached(position).unwrap_or_else(|| {
                        self.loan.add(key(segment, position));
                        self.cache.insert_tags(key(segment, position), page)
                    }),
                    false => Arc::new(page.to_vec()),
                });
            }
        }
        let tag = |index: usize| {
            let (page, slot) = (index / PAGE_TAGS as usize, index % PAGE_TAGS as usize);
            Some(BlockTag(tags_on_page(pages.get(page)?)?[slot]))
        };
        let indexes = ((positions.start % PAGE_TAGS) as usize..).take(positions.len());
        indexes.map(tag).collect::<Option<_>>().ok_or(damaged)
    }

    fn join_read(
        &self,
        wanted: Wanted,
        read: impl FnOnce(u32, Vec<Crc32c>) -> StoreResult<Buf>,
    ) -> Shared<StoreResult<Buf>> {
        let mut reading = self.reading.lock().expect("reading lock");
        reading.retain(|(_, read)| read.upgrade().is_some_and(|read| read.peek().is_none()));
        if let Some(running) = reading.iter().find(|(other, _)| *other == wanted).and_then(|(_, read)| read.upgrade()) {
            return running;
        }
        let (segment, positions, ..) = &wanted;
        let read = read(positions.start, positions.clone().map(|it| page_crc(*segment, it)).collect()).shared();
        reading.extend(read.downgrade().map(|weak| (wanted, weak)));
        read
    }
}
