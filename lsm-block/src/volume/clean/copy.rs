//! The I/O of a cleaning pass (docs/design/space.md#cleaning): finds the live blocks of the victims, and writes them to a new segment.

use super::encrypt::Draft;
use super::pack::{self, Candidate, Member, SURVEYED_AT_ONCE};
use crate::error::VolumeError;
use crate::index::{Change, Forward, Found, Index, IndexError, Place, SegmentLocation};
use crate::segment::band::UNIT_BLOCKS;
use crate::segment::compressed::Saving;
use crate::segment::map::{BlockMap, MEMBER_POSITIONS_MAX};
use crate::segment::tags::{PAGE_TAGS, Protection, Tags};
use crate::segment::{BLOCK, Footer};
use crate::store::{CopyOf, Holes, Permit, StoreError, WantedBy, Work};
use crate::volume::read::confirm;
use crate::volume::segments::compression::compress;
use crate::volume::segments::footers::{BlockRef, describe_moved, encode_footer, newest_by_address};
use crate::volume::segments::reader::{Blocks, Contents, Description, SegmentReader};
use crate::volume::shared::Shared;
use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use xsan_env::{Buf, BufMut, yield_now};
use xsan_types::{BLOCK_BYTES, BlockRange, Crc32c, ErrorKind, SealedSegment, SegmentName, Version, crc32c};

/// Live blocks that lie so near to each other are read at once, with the dead ones between them: another call costs more.
const GAP_BLOCKS: u32 = 4;
/// The same in a plain segment, where the dead ones need not be verified.
const WIDE_GAP_BLOCKS: u32 = 32;
/// A read stays within an aligned span of this size, which fits the largest pooled buffer.
const SPAN_BLOCKS: u32 = 256;
/// Another read of a copy begins while fewer reads and blocks than these are in flight.
const READS_AT_ONCE: usize = 8;
const BLOCKS_AT_ONCE: usize = 4 * SPAN_BLOCKS as usize;
/// A copy is gathered in units of its stripe, which the seal need not copy again.
const PIECE_BLOCKS: usize = UNIT_BLOCKS as usize;
/// Look-ups between two chances for other tasks.
const LOOKUPS_PER_YIELD: usize = 256;
/// A segment is not packed for less than this fraction of its blocks.
const GAIN_DIVISOR: u64 = 64;

/// A logical segment that is cleaned.
pub struct Victim {
    /// If its live blocks are copied, the number by which it was chosen: its own, or its pack's.
    pub(super) emptied: Option<u64>,
    /// Where the volume's list has it.
    listed: SegmentLocation,
    /// Where it was found. The segments of other volumes may have moved.
    found: SegmentLocation,
    map: Option<BlockMap>,
    /// Of all stored blocks, dead ones too.
    crcs: Arc<[Crc32c]>,
    tags: Arc<Tags>,
    /// Verified blocks for the next copy, by their logical position.
    prefetched: Mutex<BTreeMap<u32, Buf>>,
}

impl Victim {
    pub(super) fn is_cold(&self) -> bool {
        self.found.is_cold
    }

    fn prefetched(&self) -> MutexGuard<'_, BTreeMap<u32, Buf>> {
        self.prefetched.lock().expect("prefetch lock")
    }

    pub(super) fn number(&self) -> u64 {
        self.listed.name.number
    }

    /// The segment that cleaning frees.
    pub(super) fn stored(&self) -> SealedSegment {
        self.listed.stored
    }

    pub(super) fn is_listed(&self, index: &Index) -> bool {
        index.locate(self.number()).is_some_and(|location| location.stored.name == self.listed.stored.name)
    }

    /// Whether so many blocks take noticeably less space in a pack than the stored segment does.
    pub(super) fn gains_with(&self, blocks: u64) -> bool {
        gains(self.stored().blocks(), self.stored().bytes, blocks, !self.tags.is_empty())
    }

    /// The position of one of its blocks in the stored segment.
    fn position(&self, place: Place) -> u32 {
        self.map
            .as_ref()
            .map_or(Some(place.position), |map| map.translate(place.position, 1))
            .expect("a surveyed block")
    }
}

/// Whether packing `kept` blocks of a segment with so many positions and bytes is worthwhile.
fn gains(positions: u64, bytes: u64, kept: u64, has_tags: bool) -> bool {
    // Tags move with their blocks, so they are not garbage. Members share the pages that hold them.
    let with_tags = |blocks: u64| if has_tags { blocks + blocks / u64::from(PAGE_TAGS) } else { blocks };
    // The footer takes at least a block, which small members share.
    let stored = (with_tags(positions) + 1).max(bytes / BLOCK_BYTES);
    stored.saturating_sub(with_tags(kept)) * GAIN_DIVISOR > stored
}

/// What a look into victims found.
#[derive(Default)]
pub struct Survey {
    /// By logical number.
    pub victims: BTreeMap<u64, Victim>,
    /// Live blocks to copy, in the reverse order of their copies.
    pub survivors: Vec<BlockRef>,
    /// Pinned segments to pack.
    pub members: Vec<Member>,
    /// Stored segments that cannot be read.
    pub unreadable: Vec<u64>,
    /// One of them because devices did not answer.
    pub met_unavailable: bool,
}

/// Finds what is needed of stored segments. With `needs_garbage`, none is packed that turns out to have none.
pub(super) async fn survey(shared: &Shared, numbers: Vec<u64>, needs_garbage: bool) -> Result<Survey, IndexError> {
    let (mut survey, mut pinned, mut known) = (Survey::default(), Vec::new(), None);
    let mut survivors = Vec::new();
    for number in numbers {
        // What is listed under this token is not deleted while it is held (R5).
        let reading = shared.read_token();
        let Some(mut members) = shared.index.members(number) else { continue };
        members.segments.retain(|(_, live)| members.are_packed || *live > 0);
        let read =
            match read_members(shared, (!members.are_packed).then_some(number), &members.segments, &mut known).await {
                Ok(read) => read,
                // It will be readable again.
                Err(VolumeError::Store(offline @ (StoreError::Bucket { .. } | StoreError::Unlocated))) => {
                    return Err(offline.into());
                }
                Err(error) => {
                    survey.met_unavailable |= error.kind() == ErrorKind::Unavailable;
                    let is_cold = members.segments.iter().any(|(location, _)| location.is_cold);
                    if is_cold && shared.losses.is_confirmed(number).await {
                        shared.losses.lacks_footer(number);
                    }
                    survey.unreadable.push(number);
                    continue;
                }
            };
        drop(reading);
        if !members.are_packed {
            for (victim, blocks) in read {
                survivors.push(alive(&shared.index, blocks).await?);
                survey.victims.insert(victim.number(), victim);
            }
        } else if read
            .iter()
            .any(|(victim, _)| victim.map.is_none() && victim.crcs.len() > MEMBER_POSITIONS_MAX as usize)
        {
            survey.unreadable.push(number);
        } else {
            pinned.push(Candidate { number, members: read });
        }
        if pinned.iter().map(Candidate::block_count).sum::<usize>() >= SURVEYED_AT_ONCE {
            pack::survey(shared, std::mem::take(&mut pinned), needs_garbage, &mut survey).await?;
        }
    }
    if !pinned.is_empty() {
        pack::survey(shared, pinned, needs_garbage, &mut survey).await?;
    }
    survey.survivors = in_copy_order(survivors);
    survey.members.sort_by_cached_key(|member| median_version(&member.blocks));
    Ok(survey)
}

/// The age by which survivors are grouped, because blocks of similar age mostly die together.
fn median_version(blocks: &[BlockRef]) -> Option<Version> {
    let mut versions: Vec<_> = blocks.iter().map(|block| block.version).collect();
    (!blocks.is_empty()).then(|| *versions.select_nth_unstable(blocks.len() / 2).1)
}

/// Joins the survivors of each victim, the oldest victim and its first position last.
/// A victim's blocks stay together, so that it is read once and in order.
fn in_copy_order(mut victims: Vec<Vec<BlockRef>>) -> Vec<BlockRef> {
    victims.retain(|blocks| !blocks.is_empty());
    victims.sort_by_cached_key(|blocks| Reverse(median_version(blocks)));
    for blocks in &mut victims {
        blocks.sort_unstable_by_key(|block| Reverse(block.place.position));
    }
    victims.concat()
}

/// Logical segments, each with all blocks that it has. `known` keeps the footer that was read last.
async fn read_members(
    shared: &Shared,
    emptied: Option<u64>,
    members: &[(SegmentLocation, u64)],
    known: &mut Option<Arc<Description>>,
) -> Result<Vec<(Victim, Vec<BlockRef>)>, VolumeError> {
    let mut read = Vec::new();
    for &(listed, _) in members {
        let contents = shared.reader.contents(listed, known.take()).await?;
        let blocks = contents.blocks();
        let Contents { location: found, stored, map } = contents;
        let (crcs, tags) = (Arc::clone(&stored.crcs), Arc::clone(&stored.tags));
        read.push((Victim { emptied, listed, found, map, crcs, tags, prefetched: Mutex::default() }, blocks));
        *known = Some(stored);
        yield_now().await;
    }
    Ok(read)
}

/// Those blocks that the index finds where they are, in the order of their addresses.
async fn alive(index: &Index, blocks: Vec<BlockRef>) -> Result<Vec<BlockRef>, IndexError> {
    // A block that was written twice lies there twice, and only one can be alive.
    let blocks = newest_by_address(blocks);
    let mut alive = Vec::with_capacity(blocks.len());
    let mut found = Vec::new();
    for (done, run) in blocks.chunk_by(|a, b| a.lba.0 + 1 == b.lba.0).enumerate() {
        let range = BlockRange { start: run[0].lba, count: run.len() as u64 };
        index.lookup(range, &mut found).await?;
        let is_there =
            |(block, found): &(&BlockRef, &Found)| matches!(found, Found::Data { place, .. } if *place == block.place);
        alive.extend(run.iter().zip(&found).filter(is_there).map(|(block, _)| *block));
        if done % LOOKUPS_PER_YIELD == LOOKUPS_PER_YIELD - 1 {
            yield_now().await;
        }
    }
    Ok(alive)
}

/// A copy that stands in segments of its own now.
pub struct Copy {
    pub sealed: SealedSegment,
    pub holes: Holes,
    pub protection: Protection,
    /// The new places of copied blocks.
    pub changes: Vec<Change>,
    /// If it is a pack, its members.
    pub forwards: Vec<Forward>,
}

/// Writes the survivors that are still alive into segment `name`, in the order of their addresses.
/// `None`: all of them were changed meanwhile.
pub(super) async fn copy(
    shared: &Arc<Shared>,
    victims: &BTreeMap<u64, Victim>,
    survivors: Vec<BlockRef>,
    name: SegmentName,
) -> Result<Option<Copy>, VolumeError> {
    // An owner that has a successor would write in vain.
    confirm(shared).await?;
    // What the index refers to from here on is not deleted while the token is held (R5).
    let reading = shared.read_token();
    let blocks = alive(&shared.index, survivors).await?;
    if blocks.is_empty() {
        return Ok(None);
    }
    let draft = draft(shared, victims, blocks).await?;
    drop(reading);
    seal_moved(shared, name, draft).await.map(Some)
}

/// Reads blocks of the victims, with their tags. The caller holds a read token.
pub(super) async fn draft(
    shared: &Shared,
    victims: &BTreeMap<u64, Victim>,
    blocks: Vec<BlockRef>,
) -> Result<Draft, VolumeError> {
    let body = read_blocks(shared, victims, &blocks).await?;
    let (mut tags, mut is_compressed) = (Tags::default(), false);
    for (at, block) in (0..).zip(&blocks) {
        let victim = &victims[&block.place.number];
        is_compressed |= victim.found.stored.is_compressed();
        if !victim.tags.is_empty() {
            tags.set(at, victim.tags.get(victim.position(block.place)));
        }
    }
    let numbers: BTreeSet<u64> = blocks.iter().map(|block| block.place.number).collect();
    let sources = numbers.iter().map(|number| victims[number].stored().name).collect();
    Ok(Draft { blocks, tags, body, is_compressed, sources })
}

/// Seals blocks whose index entries move to segment `name`.
pub(super) async fn seal_moved(shared: &Shared, name: SegmentName, mut draft: Draft) -> Result<Copy, VolumeError> {
    draft.encrypt(shared).await?;
    let (footer, changes) = describe_moved(name, &draft.blocks, std::mem::take(&mut draft.tags));
    Ok(Copy { changes, ..seal(shared, &footer, draft).await? })
}

/// Seals a copy or a pack with its footer.
pub(super) async fn seal(shared: &Shared, footer: &Footer, draft: Draft) -> Result<Copy, VolumeError> {
    let Draft { blocks, mut body, is_compressed, sources, .. } = draft;
    let (tail, sealed) = encode_footer(&shared.buffers, footer);
    body.push(tail);
    let (sealed, body) = match is_compressed {
        // What is compressed stays so: else a copy could take more space than its sources free.
        true => compress(shared, Saving::Any, sealed, body).await,
        false if shared.compresses() => compress(shared, Saving::Eighth, sealed, body).await,
        false => (sealed, body),
    };
    // A pack that has only maps must not count as plain data.
    let has_only_maps = blocks.is_empty() && shared.cipher.is_enabled();
    let protection = if has_only_maps { Protection::Encrypted } else { Protection::of(footer) };
    // Each seal frees its journal for the next one.
    let unsealed_bytes = shared.open.size().1.min(shared.tuning.segment_bytes);
    let holes = shared.store.seal_copy(sealed.name, body, CopyOf { sources, unsealed_bytes }).await?;
    Ok(Copy { sealed, holes, protection, changes: Vec::new(), forwards: Vec::new() })
}

/// Reads cold blocks into their victims, where [`read_blocks`] finds them. Returns the permit under which they were read.
pub(super) async fn prefetch(
    shared: &Arc<Shared>,
    victims: &BTreeMap<u64, Victim>,
    mut blocks: Vec<BlockRef>,
) -> Result<Permit, VolumeError> {
    // These were overwritten before the last copy.
    victims.values().for_each(|victim| victim.prefetched().clear());
    let permit = shared.store.admit(Work::Cooling).await;
    confirm(shared).await?;
    // What is listed from here on is not deleted while the token is held (R5).
    let _reading = shared.read_token();
    let listed: Vec<u64> =
        victims.values().filter(|victim| victim.is_listed(&shared.index)).map(Victim::number).collect();
    blocks.retain(|block| listed.binary_search(&block.place.number).is_ok());
    let pieces = read_blocks(shared, victims, &blocks).await?;
    for (at, block) in blocks.iter().enumerate() {
        let bytes = pieces[at / PIECE_BLOCKS].slice(within_piece(at));
        victims[&block.place.number].prefetched().insert(block.place.position, bytes);
    }
    Ok(permit)
}

/// Where the block with this index is in its piece.
fn within_piece(at: usize) -> Range<usize> {
    let from = at % PIECE_BLOCKS * BLOCK;
    from..from + BLOCK
}

/// A block to read: its stored segment, its position there, and its index in the copy.
type Wanted = (SegmentName, u32, usize);

/// The stored positions from the first to the last of these blocks.
fn positions(blocks: &[Wanted]) -> Range<u32> {
    blocks[0].1..blocks[blocks.len() - 1].1 + 1
}

/// The verified bytes of blocks of the victims, in pieces of [`PIECE_BLOCKS`]. The caller holds a read token.
async fn read_blocks(
    shared: &Shared,
    victims: &BTreeMap<u64, Victim>,
    blocks: &[BlockRef],
) -> Result<Vec<Buf>, VolumeError> {
    // Members of one pack are read together.
    let victim = |at: usize| &victims[&blocks[at].place.number];
    let locate = |at: usize| (victim(at).found.stored.name, victim(at).position(blocks[at].place), at);
    let mut body: Vec<BufMut> =
        blocks.chunks(PIECE_BLOCKS).map(|piece| shared.buffers.get(piece.len() * BLOCK)).collect();
    let mut put = |at: usize, bytes: &[u8]| body[at / PIECE_BLOCKS][within_piece(at)].copy_from_slice(bytes);
    let mut order = Vec::new();
    for (at, block) in blocks.iter().enumerate() {
        match victim(at).prefetched().remove(&block.place.position) {
            Some(bytes) => put(at, &bytes),
            None => order.push(locate(at)),
        }
    }
    order.sort_unstable();
    let gap = |at| if SegmentReader::is_plain(&victim(at).found) { WIDE_GAP_BLOCKS } else { GAP_BLOCKS };
    let is_near =
        |a: &Wanted, b: &Wanted| a.0 == b.0 && a.1 / SPAN_BLOCKS == b.1 / SPAN_BLOCKS && b.1 - a.1 <= gap(a.2);
    let spans: Vec<&[Wanted]> = order.chunk_by(is_near).collect();
    let start = |number: usize| {
        let bytes = read_span(shared, victim(spans[number][0].2), spans[number]);
        async move { (number, bytes.await) }
    };
    let (mut reads, mut next, mut blocks_in_flight) = (FuturesUnordered::new(), 0, 0);
    loop {
        while next < spans.len() && reads.len() < READS_AT_ONCE && blocks_in_flight < BLOCKS_AT_ONCE {
            reads.push(start(next));
            blocks_in_flight += positions(spans[next]).len();
            next += 1;
        }
        let Some((number, bytes)) = reads.next().await else { break };
        blocks_in_flight -= positions(spans[number]).len();
        for (&(_, _, at), bytes) in spans[number].iter().zip(bytes?) {
            put(at, &bytes);
        }
        // Guests' requests wait for this thread.
        yield_now().await;
    }
    Ok(body.into_iter().map(BufMut::freeze).collect())
}

/// The verified bytes of each block of a span.
async fn read_span(shared: &Shared, victim: &Victim, span: &[Wanted]) -> Result<Vec<Buf>, StoreError> {
    let runs: Vec<&[Wanted]> = span.chunk_by(|a, b| b.1 - a.1 <= GAP_BLOCKS).collect();
    if runs.len() > 1
        && let Some(bytes) = shared.reader.read_unverified(victim.found, positions(span), WantedBy::Background).await
    {
        let blocks = pick(span, &bytes);
        if span.iter().zip(&blocks).all(|(wanted, block)| crc32c(block) == victim.crcs[wanted.1 as usize]) {
            return Ok(blocks);
        }
    }
    // These reads repair what is damaged, and follow a segment that has moved.
    let mut blocks = Vec::with_capacity(span.len());
    for runs in runs.chunks(READS_AT_ONCE) {
        let reads: Vec<_> = runs.iter().map(|run| read(shared, victim, positions(run))).collect();
        for (run, bytes) in runs.iter().zip(try_join_all(reads).await?) {
            blocks.extend(pick(run, &bytes));
        }
    }
    Ok(blocks)
}

/// The wanted blocks among the bytes of their [`positions`].
fn pick(blocks: &[Wanted], bytes: &Buf) -> Vec<Buf> {
    let offsets = blocks.iter().map(|wanted| (wanted.1 - blocks[0].1) as usize * BLOCK);
    offsets.map(|from| bytes.slice(from..from + BLOCK)).collect()
}

/// Reads by stored positions. Damage is reported under the name that the volume lists.
async fn read(shared: &Shared, victim: &Victim, Range { start: from, end: to }: Range<u32>) -> Result<Buf, StoreError> {
    let crcs = victim.crcs[from as usize..to as usize].to_vec();
    let blocks = Blocks { position: from, crcs, wanted_by: WantedBy::Background, is_thorough: true };
    let error = match shared.reader.read_stored(&victim.listed, &victim.found, blocks).await {
        Ok(bytes) => return Ok(bytes),
        Err(error) => error,
    };
    Err(match shared.reader.relocate(&victim.found, error).await {
        // Its owner has packed it since the survey. The next pass finds it.
        Ok(_) => StoreError::NotFound,
        Err(StoreError::Corrupt { offset, .. }) => StoreError::Corrupt { segment: victim.stored().name, offset },
        Err(error) => error,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::footer::footer_bytes;
    use crate::segment::tags::tag_page_bytes;

    #[test]
    fn tags_are_not_a_reason_to_pack_a_segment() {
        // A full segment of 4 KiB writes has the largest footer.
        let blocks = 4027;
        for has_tags in [false, true] {
            let tags = if has_tags { tag_page_bytes(blocks) } else { 0 };
            let bytes = (blocks * BLOCK + footer_bytes(blocks, blocks) + tags) as u64;
            let gains_with = |kept: usize| gains(blocks as u64, bytes, kept as u64, has_tags);
            assert!(!gains_with(blocks), "it has no garbage");
            assert!(gains_with(blocks * 99 / 100), "a full pool needs even this garbage");
        }
    }
}
