//! Finds the packs of a volume whose live list is lost, so that its snapshots stay readable (docs/design/space.md#packs).

use super::FOOTERS_AT_ONCE;
use super::segments::{Kind, Reader, Stored};
use super::survey::list_shards;
use crate::error::VolumeError;
use crate::index::MapRef;
use crate::segment::map::decode_maps;
use crate::segment::tags::Protection;
use crate::segment::{EntryKind, Footer};
use crate::store::StoreError;
use crate::volume::VolumeConfig;
use futures::future::try_join_all;
use std::collections::BTreeMap;
use xsan_types::{SealedSegment, SegmentName};

/// The pack of each member, by the member's number.
pub type FoundPacks = BTreeMap<u64, (SealedSegment, Protection, MapRef)>;

/// Any pack that has a member has all of its needed blocks. The newest one is taken, because older ones may be partly deleted.
pub async fn find_packs(config: &VolumeConfig) -> Result<FoundPacks, VolumeError> {
    let reader = Reader::new(config);
    let (inventory, _, silent) = list_shards(config).await;
    if silent > 0 {
        return Err(StoreError::Unlocated.into());
    }
    let segments: Vec<(SegmentName, u64)> = inventory.iter().map(|(name, known)| (*name, known.shard_bytes)).collect();
    let mut found = FoundPacks::new();
    for some in segments.chunks(FOOTERS_AT_ONCE) {
        let reads: Vec<_> = some.iter().map(|&(name, shard_bytes)| reader.identify(name, shard_bytes)).collect();
        for kind in try_join_all(reads).await? {
            if let Kind::Data(sealed, footer) = kind {
                add_members(&reader, sealed, &footer, &mut found).await?;
            }
        }
    }
    Ok(found)
}

async fn add_members(
    reader: &Reader<'_>,
    sealed: SealedSegment,
    footer: &Footer,
    found: &mut FoundPacks,
) -> Result<(), VolumeError> {
    let protection = Protection::of(footer);
    // No guest data lies at unused positions. Those at the end of a row segment hold zeroes.
    let pages = footer.entries.last().filter(|entry| entry.kind == EntryKind::Unused).map_or(0, |entry| entry.count);
    for (position, &crc) in footer.crcs.iter().enumerate().skip(footer.crcs.len() - pages as usize) {
        let map = MapRef { position: position as u32, crc };
        let Some(page) = reader.blocks(Stored::sealed(&sealed), map.position, vec![map.crc]).await? else { continue };
        let Ok(maps) = decode_maps(&page, |_| true) else { break };
        found.extend(maps.iter().map(|member| (member.number, (sealed, protection, map))));
    }
    Ok(())
}
