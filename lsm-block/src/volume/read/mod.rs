//! The read path: looks blocks up in the index, takes them from open segments, readahead, the cache or the store, and then
//! confirms that the journal set is still this owner's (P8).

pub mod fragments;
pub mod readahead;
mod spans;
mod streams;
pub mod tags;

use crate::error::VolumeError;
use crate::index::{Found, Index, Place, SegmentLocation};
use crate::segment::tags::Protection;
use crate::store::{StoreError, StoreResult, WantedBy};
use crate::volume::segments::open::OpenSegment;
use crate::volume::segments::reader::{Blocks, SegmentReader};
use crate::volume::shared::{Piece, ServingSet, Shared, count};
use futures::future::{Either, join_all, select, try_join, try_join_all};
use spans::Span;
use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tags::{Fetched, TagPlan};
use xsan_env::Buf;
use xsan_env::workers::LARGE_REQUEST_BYTES;
use xsan_types::{BLOCK_BYTES, BlockRange, Crc32c, Lba, SealedSegment, SegmentName, Version};

/// Blocks of one store read at most.
const READ_BLOCKS_MAX: usize = 1024;
/// Longer reads pass the cache by: they are seldom repeated, and to copy them would slow them down.
const CACHED_BLOCKS_MAX: u64 = 16;
/// How long to wait for nodes to come back before a read is tried again, if no change is reported.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Starts the read of a run of stored blocks.
type ReadStored<'a> = &'a (dyn Fn(Stored) -> StoreResult<Buf> + Sync);

/// A run of blocks of a read, before the bytes are there.
pub(super) enum Run {
    Hole(u64),
    Memory(Buf),
    Stored(Stored),
}

/// Blocks that follow each other in a segment on devices, or in the bucket.
pub(super) struct Stored {
    pub location: SegmentLocation,
    pub blocks: Blocks,
    /// Set if they are read together with other runs.
    span: Option<Arc<Span>>,
}

impl Stored {
    /// One block of a listed segment.
    fn of(location: SegmentLocation, place: &Place) -> Self {
        let (position, crcs) = (place.position, vec![place.crc]);
        Self { location, blocks: Blocks { position, crcs, wanted_by: WantedBy::Guest, is_thorough: true }, span: None }
    }

    /// One block of an open row segment.
    fn of_rows(name: SegmentName, bytes: u64, place: &Place) -> Self {
        let stored = SealedSegment { name, bytes, footer_offset: bytes, footer_crc: Crc32c(0), holes: 0 };
        // It has no footer yet: its tags are in memory.
        let location = SegmentLocation { name, stored, is_cold: false, map: None, protection: Protection::Plain };
        let mut run = Self::of(location, place);
        run.blocks.is_thorough = false;
        run
    }

    fn positions(&self) -> Range<u32> {
        self.blocks.position..self.blocks.position + self.blocks.crcs.len() as u32
    }

    /// Begins to read them.
    pub(super) fn read(mut self, reader: &Arc<SegmentReader>) -> StoreResult<Buf> {
        match self.span.take() {
            Some(span) => span.read(reader, self),
            None => reader.read(self.location, self.blocks),
        }
    }
}

pub(super) async fn read(shared: Arc<Shared>, offset: u64, length: u64) -> Result<Vec<Piece>, VolumeError> {
    count(&shared.counters.reads, 1);
    count(&shared.counters.read_bytes, length);
    if length == 0 {
        return Ok(Vec::new());
    }
    let first = offset / BLOCK_BYTES;
    let range = BlockRange::between(first, (offset + length).div_ceil(BLOCK_BYTES));
    let _under_way = shared.readahead.begin();
    readahead::follow(&shared, range);
    let has_lease = shared.set.borrow().confirmed_within(shared.env.now(), shared.tuning.read_window);
    let read = match has_lease {
        true => read_range(&shared, range).await,
        false => Box::pin(read_and_renew(&shared, range)).await,
    };
    // Also after a failure: a newer owner may have freed the data, and the client must then go there.
    if !read.as_ref().is_err_and(waits) {
        confirm(&shared).await?;
    }
    let (_, pieces) = read?;
    Ok(trim(pieces, offset - first * BLOCK_BYTES, length))
}

/// Renews the lease while the blocks are read, so that the check afterwards needs no round trip.
async fn read_and_renew(shared: &Arc<Shared>, range: BlockRange) -> Result<(Vec<Found>, Vec<Piece>), VolumeError> {
    match select(pin!(read_range(shared, range)), pin!(confirm(shared))).await {
        Either::Left((read, renewal)) => renewal.await.and(read),
        Either::Right((_, read)) => read.await,
    }
}

/// The content of one block and its version (`None`: a hole, returned as zeroes, or an unfetched block).
pub(super) async fn read_block(shared: &Arc<Shared>, lba: Lba) -> Result<(Option<Version>, Buf), VolumeError> {
    let (found, pieces) = read_range(shared, BlockRange { start: lba, count: 1 }).await?;
    match (found.first(), pieces.into_iter().next()) {
        (Some(Found::Data { version, .. }), Some(Piece::Data(data))) => Ok((Some(*version), data)),
        (Some(Found::Unfetched), Some(Piece::Data(data))) => Ok((None, data)),
        _ => Ok((None, shared.buffers.get_zeroed(BLOCK_BYTES as usize).freeze())),
    }
}

/// Looks blocks up and fetches them; waits for nodes to return, up to `io_timeout`.
async fn read_range(shared: &Arc<Shared>, range: BlockRange) -> Result<(Vec<Found>, Vec<Piece>), VolumeError> {
    let deadline = shared.env.now().after(shared.tuning.io_timeout);
    let mut found = Vec::with_capacity(range.count as usize);
    let mut waiting = None;
    loop {
        let mut changes = shared.store.changes();
        let read = |run| read_stored(shared, run, range.count <= CACHED_BLOCKS_MAX);
        let planned = |runs: &[Run]| {
            let is_own = |run: &Run| matches!(run, Run::Stored(run) if run.location.name.volume == shared.id);
            if fragments::is_fragmented(range.count, runs) && runs.iter().any(is_own) && shared.fragments.note(range) {
                shared.wake_cleaner();
            }
        };
        // A flattened clone needs its parent's key until this is released.
        let token = shared.read_token();
        let tried = try_range(shared, range, &mut found, &read, WantedBy::Guest, planned).await;
        let token = matches!(tried, Ok(Some(_))).then_some(token);
        match tried {
            Ok(Some(fetched)) => {
                let (looked_up, pieces) = decrypt(shared, range.start, found, fetched).await?;
                if !looked_up.contains(&Found::Unfetched) {
                    return Ok((looked_up, pieces));
                }
                drop(token);
                match Box::pin(super::source::complete(shared, range, &looked_up, pieces)).await? {
                    Some(pieces) => return Ok((looked_up, pieces)),
                    None => found = looked_up,
                }
            }
            Ok(None) => xsan_env::yield_now().await,
            Err(error) if waits(&error) => {
                if shared.env.now() >= deadline && !waits_for_long(&error) {
                    return Err(VolumeError::TimedOut);
                }
                if shared.is_stopped() {
                    return Err(shared.final_error());
                }
                // The cause can change while it waits.
                drop(waiting.replace(shared.read_waits(&error, lacks_shards(&error))));
                shared.env.timeout(RETRY_AFTER, changes.changed()).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Decrypts the blocks of a read, on another worker if they are many.
async fn decrypt(
    shared: &Arc<Shared>,
    first: Lba,
    found: Vec<Found>,
    fetched: Fetched,
) -> Result<(Vec<Found>, Vec<Piece>), VolumeError> {
    let is_large = fetched.tags.len() * BLOCK_BYTES as usize >= LARGE_REQUEST_BYTES;
    let other = is_large.then(|| shared.env.on_neighbor(xsan_types::random::mix(first.0))).flatten();
    let work = move |shared: &Shared| {
        let pieces = fetched.decrypt(&shared.cipher, &shared.index, first, &found)?;
        Ok((found, pieces))
    };
    let Some(other) = other else { return work(shared) };
    let shared = Arc::clone(shared);
    other.run("decrypt", async move { work(&shared) }).await
}

/// One try, which needs no key. `None`: a segment was sealed or packed between two look-ups.
/// `planned` sees the runs before they are read. The caller holds a read token, so that the names are not deleted (R5).
pub(super) async fn try_range(
    shared: &Arc<Shared>,
    range: BlockRange,
    found: &mut Vec<Found>,
    read: ReadStored<'_>,
    tags_wanted_by: WantedBy,
    planned: impl FnOnce(&[Run]),
) -> Result<Option<Fetched>, VolumeError> {
    let checkpoints = || shared.counters.checkpoints.load(Ordering::Relaxed);
    let (moves, checkpoints_before) = (shared.open.moves(), checkpoints());
    if !shared.index.try_lookup(range, found) {
        shared.index.lookup(range, found).await?;
    }
    let plans = shared.open.look(moves, |open| {
        plan(&shared.index, open, found).zip(TagPlan::new(&shared.cipher, &shared.index, open, found, tags_wanted_by))
    });
    match plans.flatten().inspect(|(runs, _)| planned(runs)) {
        Some((runs, tags)) => match fetch(runs, read, tags, &shared.reader).await {
            // A block was overwritten after its look-up, and the pack of its segment does not have it.
            Err(VolumeError::Store(StoreError::NotFound)) if checkpoints() != checkpoints_before => Ok(None),
            result => result.map(Some),
        },
        None => Ok(None),
    }
}

/// Whether an error may pass when nodes return.
pub(super) fn waits(error: &VolumeError) -> bool {
    error.kind() == xsan_types::ErrorKind::Unavailable
}

fn lacks_shards(error: &VolumeError) -> bool {
    use crate::index::IndexError;
    use crate::store::StoreError::TooFew;
    matches!(error, VolumeError::Store(TooFew { .. }) | VolumeError::Index(IndexError::Store(TooFew { .. })))
}

/// Whether a read waits without a timeout: a bucket may be offline for hours, and no error would help a guest.
pub(super) fn waits_for_long(error: &VolumeError) -> bool {
    matches!(error, VolumeError::Store(StoreError::Bucket { .. }))
}

/// Groups blocks into runs, with unfetched ones as holes; `None` if a segment is neither open nor listed (it moved: look again).
pub(super) fn plan(index: &Index, open: &BTreeMap<u64, OpenSegment>, found: &[Found]) -> Option<Vec<Run>> {
    let mut runs: Vec<Run> = Vec::new();
    for block in found {
        let place = match block {
            Found::Hole | Found::Unfetched => {
                match runs.last_mut() {
                    Some(Run::Hole(blocks)) => *blocks += 1,
                    _ => runs.push(Run::Hole(1)),
                }
                continue;
            }
            Found::Data { place, .. } => place,
        };
        if extend(&mut runs, place) {
            continue;
        }
        let run = match open.get(&place.number) {
            Some(segment @ OpenSegment::Journal { .. }) => Run::Memory(segment.block(place.position)?),
            Some(segment @ OpenSegment::Rows { name, segment_bytes, .. }) => match segment.block(place.position) {
                Some(bytes) => Run::Memory(bytes),
                None => Run::Stored(Stored::of_rows(*name, *segment_bytes, place)),
            },
            None => Run::Stored(Stored::of(index.locate_to_read(place.number)?, place)),
        };
        runs.push(run);
    }
    spans::join(&mut runs);
    Some(runs)
}

/// Adds a block to the last run if it continues it.
fn extend(runs: &mut [Run], place: &Place) -> bool {
    match runs.last_mut() {
        Some(Run::Stored(Stored { location, blocks: Blocks { position, crcs, .. }, .. }))
            if location.name.number == place.number
                && position.checked_add(crcs.len() as u32) == Some(place.position)
                && crcs.len() < READ_BLOCKS_MAX =>
        {
            crcs.push(place.crc);
            true
        }
        _ => false,
    }
}

/// Blocks of a guest's read: those that were read ahead, those of the cache if it `is_small`, else those of the store.
fn read_stored(shared: &Shared, mut run: Stored, is_small: bool) -> StoreResult<Buf> {
    let (segment, position, blocks) = (run.location.name, run.blocks.position, run.blocks.crcs.len() as u64);
    if run.location.is_cold {
        return read_cold(shared, run);
    }
    if let Some(found) = shared.readahead.find(segment, position, &run.blocks.crcs) {
        count(&shared.counters.ahead_reads, 1);
        run.span.take().inspect(|span| span.cancel());
        return Box::pin(found.read(Arc::clone(&shared.reader), run));
    }
    if !is_small {
        return run.read(&shared.reader);
    }
    if let Some(bytes) = shared.blocks.get(segment, position, &run.blocks.crcs, &shared.buffers) {
        count(&shared.counters.cache_hits, blocks);
        run.span.inspect(|span| span.cancel());
        return Box::pin(std::future::ready(Ok(bytes)));
    }
    count(&shared.counters.cache_misses, blocks);
    let (cache, read) = (Arc::clone(&shared.blocks), run.read(&shared.reader));
    Box::pin(async move { read.await.inspect(|bytes| cache.insert(segment, position, bytes)) })
}

/// Blocks of a cold segment, which the cleaner then recalls. No cache is asked, so that a loss in the bucket is noticed.
pub(super) fn read_cold(shared: &Shared, run: Stored) -> StoreResult<Buf> {
    shared.wake_cleaner();
    run.read(&shared.reader)
}

/// The bytes of runs, and their tags. `read` begins to get those that are stored.
pub(super) async fn fetch(
    runs: Vec<Run>,
    read: ReadStored<'_>,
    tags: TagPlan,
    reader: &Arc<SegmentReader>,
) -> Result<Fetched, VolumeError> {
    if tags.is_empty() {
        return Ok(Fetched { pieces: fetch_blocks(runs, read).await?, tags: Vec::new() });
    }
    // Tags that are not cached are read at the same time as their blocks.
    let (pieces, tags) = Box::pin(try_join(fetch_blocks(runs, read), tags.fetch(reader))).await?;
    Ok(Fetched { pieces, tags })
}

async fn fetch_blocks(runs: Vec<Run>, read: ReadStored<'_>) -> Result<Vec<Piece>, VolumeError> {
    let start = |run: Run| match run {
        Run::Hole(blocks) => Ok(Piece::Hole(blocks * BLOCK_BYTES)),
        Run::Memory(bytes) => Ok(Piece::Data(bytes)),
        Run::Stored(stored) => Err(read(stored)),
    };
    let mut started: Vec<Result<Piece, StoreResult<Buf>>> = runs.into_iter().map(start).collect();
    if let [Err(_)] = started.as_slice() {
        // One block from one device: the common case, without the machinery of a join.
        let Some(Err(read)) = started.pop() else { unreachable!("just matched") };
        return Ok(vec![Piece::Data(read.await?)]);
    }
    try_join_all(started.into_iter().map(|piece| async move {
        match piece {
            Ok(piece) => Ok(piece),
            Err(read) => Ok::<_, VolumeError>(Piece::Data(read.await?)),
        }
    }))
    .await
}

/// Cuts whole blocks down to the bytes asked for.
pub(super) fn trim(pieces: Vec<Piece>, mut skip: u64, mut length: u64) -> Vec<Piece> {
    let mut out = Vec::with_capacity(pieces.len());
    for piece in pieces {
        let bytes = piece.bytes();
        let start = skip.min(bytes);
        skip -= start;
        let take = (bytes - start).min(length);
        length -= take;
        if take > 0 {
            out.push(match piece {
                Piece::Data(data) => Piece::Data(data.slice(start as usize..(start + take) as usize)),
                Piece::Hole(_) => Piece::Hole(take),
            });
        }
    }
    out
}

/// Waits until every member of the serving set has confirmed within the window (P8). A member that refuses or is silent
/// starts a set change; the read goes on under the next set.
pub(super) async fn confirm(shared: &Arc<Shared>) -> Result<(), VolumeError> {
    let deadline = shared.env.now().after(shared.tuning.io_timeout);
    let mut sets = shared.set.subscribe();
    let mut waiting = None;
    loop {
        if shared.is_stopped() {
            return Err(shared.final_error());
        }
        let set = Arc::clone(&sets.borrow_and_update());
        let now = shared.env.now();
        let paused = shared.reads_are_paused();
        if !paused && set.confirmed_within(now, shared.tuning.read_window) {
            return Ok(());
        }
        if now >= deadline {
            return Err(VolumeError::TimedOut);
        }
        let needs_set = paused || !ask_members(shared, &set, now).await;
        // These answers follow the look-up, so they count for this read even if the round trip is longer than the window.
        if !needs_set && !shared.is_stopped() && !shared.reads_are_paused() && Arc::ptr_eq(&set, &sets.borrow()) {
            return Ok(());
        }
        if needs_set && shared.env.timeout(RETRY_AFTER, sets.changed()).await.is_none() {
            waiting.get_or_insert_with(|| shared.read_waits(&"a host of its journal does not answer", false));
        }
    }
}

async fn ask_members(shared: &Arc<Shared>, set: &ServingSet, sent: xsan_env::Moment) -> bool {
    let asked = set.members.iter().map(|member| shared.store.confirm(member.at));
    let answers = join_all(asked).await;
    let mut all = true;
    for (i, answer) in answers.into_iter().enumerate() {
        match answer {
            Ok(()) => set.confirm(i, sent),
            Err(_) => {
                all = false;
                shared.suspect(set.members[i].at);
            }
        }
    }
    all
}
