//! The I/O of a cleaning pass (RFC 0013): finds the live blocks of the victims, and writes them to a new segment.

use crate::error::VolumeError;
use crate::index::{Change, Found, Index, IndexError};
use crate::segment::compressed::Saving;
use crate::store::{Holes, SegmentRead, StoreError, StoreResult, WantedBy};
use crate::volume::read::confirm;
use crate::volume::segments::compression::compress;
use crate::volume::segments::footers::{BlockRef, changes_of, describe_moved, encode_footer, read_footer};
use crate::volume::shared::Shared;
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_env::{Buf, yield_now};
use xsan_types::{BLOCK_BYTES, BlockRange, Crc32c, ErrorKind, SealedSegment, SegmentName};

const BLOCK: usize = BLOCK_BYTES as usize;
/// Live blocks that lie so near to each other are read at once, with the dead ones between them: another call costs more.
const GAP_BLOCKS: u32 = 4;
/// Live blocks of one read.
const READ_BLOCKS: usize = 256;
const READS_AT_ONCE: usize = 8;
/// Look-ups between two chances for other tasks.
const LOOKUPS_PER_TURN: usize = 256;

/// A segment that is cleaned.
pub struct Victim {
    sealed: SealedSegment,
    is_cold: bool,
    /// Of all its blocks, dead ones too.
    crcs: Vec<Crc32c>,
}

impl Victim {
    pub(super) fn bytes(&self) -> u64 {
        self.sealed.bytes
    }
}

/// What a look into victims found.
#[derive(Default)]
pub struct Survey {
    pub victims: BTreeMap<u64, Victim>,
    /// Live blocks, the oldest last.
    pub survivors: Vec<BlockRef>,
    /// Victims that cannot be read.
    pub unreadable: Vec<u64>,
    /// One of them because devices did not answer.
    pub met_unavailable: bool,
}

/// Looks what is alive in segments.
pub(super) async fn survey(shared: &Shared, numbers: Vec<u64>) -> Result<Survey, IndexError> {
    let mut survey = Survey::default();
    for number in numbers {
        // What is listed under this token is not deleted while it is held (R5).
        let _reading = shared.read_token();
        let Some(record) = shared.index.segment(number) else { continue };
        let footer = match read_footer(&shared.decompressor, &record.sealed, true).await {
            Ok((footer, _)) => footer,
            // It will be readable again.
            Err(VolumeError::Store(away @ StoreError::Bucket { .. })) => return Err(away.into()),
            Err(error) => {
                survey.met_unavailable |= error.kind() == ErrorKind::Unavailable;
                if record.is_cold {
                    shared.losses.lacks_footer(number);
                }
                survey.unreadable.push(number);
                continue;
            }
        };
        let blocks = changes_of(&footer).into_iter().filter_map(BlockRef::of);
        survey.survivors.extend(alive(&shared.index, blocks.collect()).await?);
        survey.victims.insert(number, Victim { sealed: record.sealed, is_cold: record.is_cold, crcs: footer.crcs });
    }
    survey.survivors.sort_unstable_by_key(|block| std::cmp::Reverse((block.version, block.lba)));
    Ok(survey)
}

/// Those blocks that the index finds where they are.
async fn alive(index: &Index, mut blocks: Vec<BlockRef>) -> Result<Vec<BlockRef>, IndexError> {
    // A block that was written twice lies there twice: only the newer one can be alive.
    blocks.sort_unstable_by_key(|block| (block.lba, std::cmp::Reverse(block.version)));
    blocks.dedup_by_key(|block| block.lba);
    let mut alive = Vec::with_capacity(blocks.len());
    let mut found = Vec::new();
    for (turn, run) in blocks.chunk_by(|a, b| a.lba.0 + 1 == b.lba.0).enumerate() {
        let range = BlockRange { start: run[0].lba, count: run.len() as u64 };
        if !index.try_lookup(range, &mut found) {
            index.lookup(range, &mut found).await?;
        }
        let is_there =
            |(block, found): &(&BlockRef, &Found)| matches!(found, Found::Data { place, .. } if *place == block.place);
        alive.extend(run.iter().zip(&found).filter(is_there).map(|(block, _)| *block));
        if turn % LOOKUPS_PER_TURN == LOOKUPS_PER_TURN - 1 {
            yield_now().await;
        }
    }
    Ok(alive)
}

/// A copy that stands in segments of its own now.
pub struct Copy {
    pub sealed: SealedSegment,
    pub holes: Holes,
    pub changes: Vec<Change>,
}

/// Writes the survivors that are alive still into segment `name`, the oldest first. What has lived equally long will mostly
/// die together.
/// `None`: all of them were changed meanwhile.
pub(super) async fn copy(
    shared: &Arc<Shared>,
    victims: &BTreeMap<u64, Victim>,
    survivors: Vec<BlockRef>,
    name: SegmentName,
) -> Result<Option<Copy>, VolumeError> {
    // An owner that has a successor would write in vain.
    confirm(shared).await?;
    let (blocks, mut body) = gather(shared, victims, survivors).await?;
    if blocks.is_empty() {
        return Ok(None);
    }
    let (footer, changes) = describe_moved(name, &blocks);
    let (tail, sealed) = encode_footer(shared, &footer);
    body.push(tail);
    let (sealed, body) = match blocks.iter().any(|block| victims[&block.place.number].sealed.is_compressed()) {
        // What is compressed stays so: else a copy could take more space than its sources free.
        true => compress(shared, Saving::Any, sealed, body).await,
        false if shared.compresses() => compress(shared, Saving::Eighth, sealed, body).await,
        false => (sealed, body),
    };
    let holes = shared.store.seal_if_room(name, body).await?;
    Ok(Some(Copy { sealed, holes, changes }))
}

/// Live blocks and their bytes, verified, one piece a block.
async fn gather(
    shared: &Shared,
    victims: &BTreeMap<u64, Victim>,
    survivors: Vec<BlockRef>,
) -> Result<(Vec<BlockRef>, Vec<Buf>), VolumeError> {
    // What the index refers to from here on is not deleted while the token is held (R5).
    let _reading = shared.read_token();
    let mut blocks = alive(&shared.index, survivors).await?;
    blocks.sort_unstable_by_key(|block| (block.version, block.lba));
    let mut order: Vec<usize> = (0..blocks.len()).collect();
    order.sort_unstable_by_key(|&at| (blocks[at].place.number, blocks[at].place.position));
    let is_near = |a: &usize, b: &usize| {
        let (a, b) = (blocks[*a].place, blocks[*b].place);
        a.number == b.number && b.position - a.position <= GAP_BLOCKS
    };
    let runs: Vec<&[usize]> = order.chunk_by(is_near).flat_map(|run| run.chunks(READ_BLOCKS)).collect();
    let mut body = vec![Buf::new(); blocks.len()];
    for runs in runs.chunks(READS_AT_ONCE) {
        let reads: Vec<StoreResult<Buf>> = runs
            .iter()
            .map(|run| {
                let (first, last) = (blocks[run[0]].place, blocks[run[run.len() - 1]].place);
                read(shared, &victims[&first.number], first.position, last.position + 1)
            })
            .collect();
        for (run, bytes) in runs.iter().zip(try_join_all(reads).await?) {
            for &at in *run {
                let from = (blocks[at].place.position - blocks[run[0]].place.position) as usize * BLOCK;
                // A copy: a piece of what was read would hold all of it.
                body[at] = shared.buffers.copy_of(&bytes[from..from + BLOCK]);
            }
            // Guests' requests wait for this thread.
            yield_now().await;
        }
    }
    Ok((blocks, body))
}

fn read(shared: &Shared, victim: &Victim, from: u32, to: u32) -> StoreResult<Buf> {
    let crcs = victim.crcs[from as usize..to as usize].to_vec();
    let read = SegmentRead::blocks(victim.sealed.name, victim.sealed.bytes, from, crcs, WantedBy::Background);
    let read = shared.decompressor.read(SegmentRead { may_be_cold: true, ..read }, victim.sealed.is_compressed());
    if victim.is_cold { shared.losses.watch(victim.sealed.name.number, from..to, read) } else { read }
}
