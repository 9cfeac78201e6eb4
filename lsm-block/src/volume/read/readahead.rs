//! Readahead: fetches the blocks that the [streams](super::streams) of guests will read next.
//!
//! Prefetched data is identified by its place in a segment and by its checksums. A place never holds other data, so nothing needs to be
//! invalidated: a read looks its blocks up as usual, and then finds them here or asks the devices.

use super::streams::Streams;
use super::{Run, Stored, plan};
use crate::volume::segments::memory::MemoryCharge;
use crate::volume::segments::reader::SegmentReader;
use crate::volume::shared::Shared;
use futures::FutureExt;
use futures::future::{Shared as SharedFuture, join_all};
use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, Mutex};
use xsan_types::{BLOCK_BYTES, BlockRange, Crc32c, SegmentName};

/// Guests that ask for more at a time need nobody to read ahead for them: so many reads, or one of so many blocks.
const UNDER_WAY_MAX: usize = 4;
const READ_BLOCKS_MAX: u64 = 512;
/// What nobody has read after so long is forgotten.
const KEPT_FOR: Duration = Duration::from_secs(2);

/// The bytes when they are there; `None`: they could not be read.
type Coming = SharedFuture<BoxFuture<'static, Option<Buf>>>;

/// Blocks that were read ahead, or are on their way.
struct Chunk {
    crcs: Vec<Crc32c>,
    /// Blocks that no guest has asked for yet.
    left: usize,
    bytes: Coming,
    _held: MemoryCharge,
}

#[derive(Default)]
struct State {
    streams: Streams,
    /// By their segment and their first position in it.
    chunks: BTreeMap<(SegmentName, u32), Chunk>,
}

/// What is read ahead of the guests of a volume.
#[derive(Default)]
pub struct Readahead {
    state: Mutex<State>,
    /// Reads of guests.
    under_way: AtomicUsize,
}

/// A read that was found here.
pub struct Found {
    bytes: Coming,
    from: usize,
    length: usize,
}

impl Found {
    /// Its bytes, or those that the store has.
    pub(super) async fn read(self, reader: Arc<SegmentReader>, run: Stored) -> Result<Buf, crate::StoreError> {
        match self.bytes.await {
            Some(bytes) => Ok(bytes.slice(self.from..self.from + self.length)),
            None => run.read(&reader).await,
        }
    }
}

impl Readahead {
    /// Counts a guest's read until the result is dropped.
    pub fn begin(&self) -> impl Sized {
        self.under_way.fetch_add(1, Ordering::Relaxed);
        DropGuard::new(&self.under_way, |reads| _ = reads.fetch_sub(1, Ordering::Relaxed))
    }

    /// Blocks of a segment, if they were read ahead. A chunk goes when all of it was asked for.
    pub(super) fn find(&self, segment: SegmentName, position: u32, crcs: &[Crc32c]) -> Option<Found> {
        let mut state = self.state.lock();
        let (&(_, first), chunk) = state.chunks.range_mut((segment, 0)..=(segment, position)).next_back()?;
        let from = (position - first) as usize;
        let bytes = (chunk.crcs.get(from..from + crcs.len())? == crcs).then(|| chunk.bytes.clone())?;
        chunk.left = chunk.left.saturating_sub(crcs.len());
        if chunk.left == 0 {
            state.chunks.remove(&(segment, first));
        }
        let block = BLOCK_BYTES as usize;
        Some(Found { bytes, from: from * block, length: crcs.len() * block })
    }

    fn forget(&self, chunks: &[(SegmentName, u32)]) {
        let mut state = self.state.lock();
        chunks.iter().for_each(|chunk| drop(state.chunks.remove(chunk)));
    }
}

/// A guest reads these blocks: what it will want next is read as well, if that can be told.
pub fn follow(shared: &Arc<Shared>, range: BlockRange) {
    let is_enough = shared.readahead.under_way.load(Ordering::Relaxed) > UNDER_WAY_MAX || range.count > READ_BLOCKS_MAX;
    let wanted = {
        let streams = &mut shared.readahead.state.lock().streams;
        streams.follow(range);
        if is_enough || !shared.memory.is_plenty() {
            return;
        }
        streams.read_ahead(shared.size() / BLOCK_BYTES)
    };
    if wanted.is_empty() {
        return;
    }
    // Begun here: the guest's next reads may run before a new task, and would fetch the same blocks.
    let mut fetching = fetch_and_keep(Arc::clone(shared), wanted).boxed();
    if (&mut fetching).now_or_never().is_none() {
        drop(shared.env.spawn("read-ahead", fetching));
    }
}

async fn fetch_and_keep(shared: Arc<Shared>, wanted: Vec<BlockRange>) {
    let chunks = join_all(wanted.into_iter().map(|range| fetch(&shared, range))).await.concat();
    shared.env.sleep(KEPT_FOR).await;
    shared.readahead.forget(&chunks);
}

/// Reads what of a range is stored on devices. Answers its chunks.
async fn fetch(shared: &Arc<Shared>, range: BlockRange) -> Vec<(SegmentName, u32)> {
    // As for a guest: names found under it are not deleted meanwhile (R5).
    let _token = shared.read_token();
    let (moves, mut found) = (shared.open.moves(), Vec::with_capacity(range.count as usize));
    if shared.index.lookup(range, &mut found).await.is_err() {
        return Vec::new();
    }
    let runs = shared.open.look(moves, |open| plan(&shared.index, open, &found)).flatten().unwrap_or_default();
    let (mut chunks, mut coming) = (Vec::new(), Vec::new());
    for run in runs {
        let Run::Stored(mut run) = run else { continue };
        if run.location.is_cold {
            continue;
        }
        let (segment, position, crcs) = (run.location.name, run.blocks.position, run.blocks.crcs.clone());
        run.blocks.is_thorough = false;
        let read = run.read(&shared.reader);
        let bytes: Coming = async move { read.await.ok() }.boxed().shared();
        let mut held = MemoryCharge::new(&shared.memory);
        held.add(crcs.len() * BLOCK_BYTES as usize);
        chunks.push((segment, position));
        coming.push(bytes.clone());
        shared
            .readahead
            .state
            .lock()
            .chunks
            .insert((segment, position), Chunk { left: crcs.len(), crcs, bytes, _held: held });
    }
    join_all(coming).await;
    chunks
}
