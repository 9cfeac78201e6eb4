//! Packing (docs/design/space.md#packs): finds the blocks of pinned segments that are still needed, and writes them to a pack.

use super::copy::{Copy, Survey, Victim, draft, seal};
use super::limits::segment_bytes_min;
use crate::error::VolumeError;
use crate::index::{Forward, IndexError, MapRef};
use crate::segment::footer::footer_bytes;
use crate::segment::map::{BlockMap, encode_maps, map_bytes};
use crate::volume::read::confirm;
use crate::volume::segments::footers::{BlockRef, describe_pack};
use crate::volume::shared::Shared;
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_types::{BLOCK_BYTES, ErrorKind, SegmentName, crc32c};

/// Blocks that are looked up together, so that each pinned root is read once for all of them.
pub(super) const SURVEYED_AT_ONCE: usize = 1 << 16;

/// A logical segment that goes into a pack.
pub struct Member {
    pub number: u64,
    /// In the order of their positions.
    pub(super) blocks: Vec<BlockRef>,
}

/// A stored segment whose blocks are known, but not yet which of them are needed.
pub(super) struct Candidate {
    pub number: u64,
    pub members: Vec<(Victim, Vec<BlockRef>)>,
}

impl Candidate {
    pub(super) fn block_count(&self) -> usize {
        self.members.iter().map(|(_, blocks)| blocks.len()).sum()
    }
}

/// Adds the needed blocks of `candidates` to the survey.
/// With `needs_garbage`, candidates that turn out to have no garbage are left out, unless they are small or cold.
pub(super) async fn survey(
    shared: &Shared,
    candidates: Vec<Candidate>,
    needs_garbage: bool,
    survey: &mut Survey,
) -> Result<(), IndexError> {
    let all = candidates.iter().flat_map(|candidate| &candidate.members).flat_map(|(_, blocks)| blocks);
    let places: Vec<_> = all.map(|block| (block.lba, block.place)).collect();
    let mut needed = match shared.index.needed(&places, || shared.read_token()).await {
        Ok(Some(needed)) => needed.into_iter(),
        // A later pass chooses them again.
        Ok(None) => return Ok(()),
        Err(error) if error.kind() == ErrorKind::Corrupt => {
            survey.unreadable.extend(candidates.iter().map(|candidate| candidate.number));
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    let mut counts = Vec::new();
    for mut candidate in candidates {
        for (victim, blocks) in &mut candidate.members {
            blocks.retain(|_| needed.next().expect("an answer for each block"));
            counts.push((victim.number(), blocks.len() as u32));
        }
        let kept = candidate.block_count() as u64;
        let is_small = |victim: &Victim| victim.stored().footer_offset < segment_bytes_min(shared);
        let is_worthwhile = |victim: &Victim| is_small(victim) || victim.is_cold() || victim.gains_with(kept);
        if !needs_garbage || candidate.members.iter().any(|(victim, _)| is_worthwhile(victim)) {
            for (victim, blocks) in candidate.members {
                survey.members.push(Member { number: victim.number(), blocks });
                survey.victims.insert(victim.number(), victim);
            }
        }
    }
    shared.index.note_surveyed(&counts);
    Ok(())
}

/// The blocks of the members of the next pack.
pub(super) fn next_blocks(members: &[Member], segment_bytes: u64) -> Vec<BlockRef> {
    members[..next_count(members, segment_bytes)].iter().flat_map(|member| &member.blocks).copied().collect()
}

/// How many of the first members fit into one pack; at least one.
pub(super) fn next_count(members: &[Member], segment_bytes: u64) -> usize {
    let (mut blocks, mut maps) = (0, 0);
    let fits = |member: &&Member| {
        blocks += member.blocks.len();
        maps += map_bytes(member.blocks.last().map_or(0, |last| u64::from(last.place.position) + 1));
        // A page of maps is at least half full.
        let positions = blocks + (2 * maps).div_ceil(BLOCK_BYTES) as usize;
        positions as u64 * BLOCK_BYTES + footer_bytes(positions, positions) as u64 <= segment_bytes
    };
    members.iter().take_while(fits).count().max(1)
}

/// Writes the pack `name`. `None`: all of its members were dropped meanwhile.
pub(super) async fn pack(
    shared: &Arc<Shared>,
    victims: &BTreeMap<u64, Victim>,
    mut members: Vec<Member>,
    name: SegmentName,
) -> Result<Option<Copy>, VolumeError> {
    // An owner that has a successor would write in vain.
    confirm(shared).await?;
    // What is listed from here on is not deleted while the token is held (R5).
    let reading = shared.read_token();
    members.retain(|member| victims[&member.number].is_listed(&shared.index));
    if members.is_empty() {
        return Ok(None);
    }
    let (mut blocks, mut maps) = (Vec::new(), Vec::new());
    for member in &members {
        let positions = member.blocks.iter().map(|block| block.place.position);
        maps.push(BlockMap::new(member.number, blocks.len() as u32, positions));
        blocks.extend(&member.blocks);
    }
    // Index entries keep the checksums of these blocks, so plain ones stay plain.
    let mut draft = draft(shared, victims, blocks).await?;
    drop(reading);
    let (mut forwards, mut page_crcs, mut rest) = (Vec::new(), Vec::new(), members.iter());
    for (page, count) in encode_maps(&maps) {
        let map = MapRef { position: (draft.blocks.len() + page_crcs.len()) as u32, crc: crc32c(&page) };
        let forward = |member: &Member| Forward {
            number: member.number,
            pack: name.number,
            map,
            blocks: member.blocks.len() as u32,
        };
        forwards.extend(rest.by_ref().take(count).map(forward));
        page_crcs.push(map.crc);
        draft.body.push(shared.buffers.copy_of(&page));
    }
    let footer = describe_pack(name, &draft.blocks, std::mem::take(&mut draft.tags), &page_crcs);
    Ok(Some(Copy { forwards, ..seal(shared, &footer, draft).await? }))
}
