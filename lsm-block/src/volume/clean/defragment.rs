//! Rewrites [fragmented regions](crate::volume::read::fragments) in the order of their addresses. The result is a copy like any
//! other (P7); only the choice of its blocks differs. Their old places become garbage, unless snapshots need them
//! (docs/design/space.md#defragmentation).

use super::copy::{self, Copy};
use super::copying::blocks_of_copy;
use super::encrypt::Draft;
use super::purpose::Purpose;
use super::{Cleaner, Handles};
use crate::error::VolumeError;
use crate::index::{Found, Sharing};
use crate::store::WantedBy;
use crate::volume::read::fragments::{REGION_BLOCKS, is_fragmented};
use crate::volume::read::tags::{Fetched, TagPlan};
use crate::volume::read::{Stored, confirm, fetch, plan};
use crate::volume::segments::footers::BlockRef;
use crate::volume::shared::{Piece, Shared};
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_types::{BLOCK_BYTES, BlockRange, Lba, SegmentName};

/// The regions of one copy. Small segments take a part of one.
pub(super) fn regions_of_copy(segment_bytes: u64) -> usize {
    (blocks_of_copy(segment_bytes) / REGION_BLOCKS as usize).max(1)
}

/// After a rewrite that has copied nothing, the next one waits for so many times [`Tuning::clean_after`](crate::Tuning).
const POSTPONED_FACTOR: u32 = 10;

impl Cleaner {
    /// Whether regions wait for a rewrite. Thorough cleaning would copy their blocks in vain. Rewrites take space until their sources
    /// are cleaned, so there are none under pressure.
    pub(super) fn has_rewrites(&self, shared: &Shared) -> bool {
        shared.fragments.are_due() && shared.env.now() >= self.rewrites_at && !self.is_under_pressure()
    }

    /// Guests may scan shared data all day, and each attempt can cost a checkpoint.
    pub(super) fn postpone_rewrites(&mut self, shared: &Shared) {
        self.rewrites_at = shared.env.now().after(shared.tuning.clean_after * POSTPONED_FACTOR);
        shared.fragments.forget_due();
    }

    /// Regions can be sparse, so a pass takes more of them until it has copied its bytes, or a copy finds nothing to rewrite.
    pub(super) fn continue_rewrite(&mut self, shared: &Shared) {
        if matches!(self.purpose, Purpose::Rewrite { bytes_max } if self.copied_bytes < bytes_max)
            && self.regions.is_empty()
        {
            self.regions = shared.fragments.take(regions_of_copy(shared.untagged_segment_bytes()));
            self.regions.reverse();
        }
    }

    /// The regions that a pass without victims rewrites, the first one last.
    pub(super) fn plan_rewrite(&mut self, volume: &mut Handles, bytes_max: u64) -> Vec<u64> {
        let shared = &volume.cx.shared;
        if shared.env.now() < self.rewrites_at {
            shared.fragments.forget_due();
        }
        if !self.has_rewrites(shared) || !self.may_copy(shared) {
            return Vec::new();
        }
        let has_newer_blocks = volume.checkpoints.bytes_since(volume.written_bytes) > 0;
        self.awaits_checkpoint = has_newer_blocks && !self.awaits_checkpoint;
        if self.awaits_checkpoint {
            // Only blocks below the border are copied. The checkpoint wakes the cleaner.
            volume.checkpoints.schedule_reclaim(volume.cx);
            return Vec::new();
        }
        let mut regions = shared.fragments.take((bytes_max / (REGION_BLOCKS * BLOCK_BYTES)) as usize);
        regions.reverse();
        regions
    }
}

/// Writes the regions that are still fragmented into segment `name`. `None`: none is.
pub(super) async fn rewrite(
    shared: &Arc<Shared>,
    regions: Vec<u64>,
    name: SegmentName,
) -> Result<Option<Copy>, VolumeError> {
    // An owner that has a successor would write in vain.
    confirm(shared).await?;
    let (mut draft, may_duplicate) = (Draft::default(), may_duplicate(shared).await);
    let capacity = blocks_of_copy(shared.untagged_segment_bytes());
    for region in regions.into_iter().rev() {
        // What the index refers to is not deleted while the token is held (R5).
        let _reading = shared.read_token();
        let mut movable = movable_blocks(shared, region, may_duplicate).await?;
        movable.truncate(capacity - draft.blocks.len());
        let found: Vec<Found> =
            movable.iter().map(|block| Found::Data { place: block.place, version: block.version }).collect();
        let runs = plan(&shared.index, &BTreeMap::new(), &found);
        let runs = runs.filter(|runs| is_fragmented(movable.len() as u64, runs));
        let tags = TagPlan::new(&shared.cipher, &shared.index, &BTreeMap::new(), &found, WantedBy::Background);
        let Some((runs, tags)) = runs.zip(tags) else { continue };
        let read = |mut run: Stored| {
            run.blocks.wanted_by = WantedBy::Background;
            run.read(&shared.reader)
        };
        // A copy: the pieces would hold the larger buffers that they were read with.
        let (mut bytes, mut at) = (shared.buffers.get(movable.len() * BLOCK_BYTES as usize), 0);
        let Fetched { pieces, tags } = fetch(runs, &read, tags, &shared.reader).await?;
        (draft.blocks.len() as u32..).zip(tags).for_each(|(position, tag)| draft.tags.set(position, tag));
        for piece in pieces {
            let Piece::Data(data) = piece else { unreachable!("holes are not copied") };
            bytes[at..at + data.len()].copy_from_slice(&data);
            at += data.len();
        }
        draft.body.push(bytes.freeze());
        draft.is_compressed |= movable.iter().any(|block| {
            shared.index.locate(block.place.number).is_some_and(|location| location.stored.is_compressed())
        });
        draft.blocks.extend(movable);
    }
    if draft.blocks.is_empty() {
        return Ok(None);
    }
    copy::seal_moved(shared, name, draft).await.map(Some)
}

/// Whether blocks that snapshots need may be rewritten, and thus stored twice.
async fn may_duplicate(shared: &Shared) -> bool {
    let index = &shared.index;
    let live_bytes = index.live_blocks().saturating_mul(BLOCK_BYTES).saturating_sub(index.saved_bytes());
    let is_within_limit = index.newest_pin() > 0 && index.held_bytes() < live_bytes;
    match shared.settings.has_ample_space.get() {
        Some(has_ample_space) if is_within_limit => has_ample_space().await,
        _ => false,
    }
}

/// The blocks of a region that lie in the volume's own segments on devices, below the border of the registered checkpoint.
async fn movable_blocks(shared: &Shared, region: u64, may_duplicate: bool) -> Result<Vec<BlockRef>, VolumeError> {
    let border = shared.index.checkpoint().map_or(0, |checkpoint| checkpoint.border);
    let (start, mut found) = (region * REGION_BLOCKS, Vec::new());
    shared.index.lookup(BlockRange::between(start, start + REGION_BLOCKS), &mut found).await?;
    let is_movable = |number| {
        let sharing = shared.index.sharing(number);
        (sharing == Sharing::Nobody || sharing == Sharing::Snapshots && may_duplicate)
            && number < border
            && shared.index.locate(number).is_some_and(|location| !location.is_cold)
    };
    let block = |(lba, found): (u64, Found)| match found {
        Found::Data { place, version } if is_movable(place.number) => Some(BlockRef { lba: Lba(lba), version, place }),
        _ => None,
    };
    Ok((start..).zip(found).filter_map(block).collect())
}
