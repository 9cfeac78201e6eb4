//! A quiet volume stores little more than the distinct blocks that it and its pins need (docs/design/space.md#packs).
//! They are counted here from the indexes, without the engine's own figures.

use super::Broken;
use crate::world::World;
use lsm_block::VolumeConfig;
use lsm_block::index::{Found, Index, IndexError, SegmentKind};
use lsm_block::segment::tags::Protection;
use raft_meta::{Consensus, Volume};
use std::collections::BTreeSet;
use std::sync::Arc;
use xsan_types::{BLOCK_BYTES, BlockRange, SegmentName};

/// The data segments of each volume take at most 1.3 times the needed blocks, plus what is not worth a pass of the cleaner.
/// Overwritten blocks that the unmerged runs of a large index hide count as needed, because the cleaner does not know of them.
///
/// # Errors
/// Which volume takes more.
pub async fn holds(world: &World) -> Result<(), Broken> {
    let view = world.meta.link().view();
    for volume in &world.volumes {
        let (Some(gateway), Some(engine), Some(record)) =
            (world.newest_gateway(), world.engine(volume), view.volume(volume.id))
        else {
            return Err(format!("{} is not served", volume.name));
        };
        let config = gateway.manager.config_of(record).map_err(|error| error.to_string())?;
        // A volume is never larger than it was at first.
        let (needed, has_runs) = needed_bytes(&config, record, volume.shape.bytes)
            .await
            .map_err(|error| format!("{}: {error}", volume.name))?;
        let in_use = segments_in_use(engine.index(), volume.shape.bytes)
            .await
            .map_err(|error| format!("{}: {error}", volume.name))?;
        let segments = engine.index().segments();
        let data = segments.iter().filter(|segment| segment.kind == SegmentKind::Data && !segment.is_cold);
        // A segment that the cleaner has emptied stays listed until the runs that hide its entries are merged.
        let (emptied, data): (Vec<_>, Vec<_>) =
            data.partition(|one| has_runs && one.live > 0 && !in_use.contains(&one.sealed.name.number));
        let emptied: u64 = emptied.iter().map(|one| one.sealed.bytes).sum();
        // What pins keep in a former pool is not packed, and neither is the plain data of an encrypted volume.
        let is_plain = |number| engine.index().locate(number).is_some_and(|it| it.protection != Protection::Encrypted);
        let is_packed =
            |name: SegmentName| name.pg.pool == record.pool && !(world.keys.is_some() && is_plain(name.number));
        let (own, former): (Vec<_>, Vec<_>) = data.iter().map(|one| one.sealed).partition(|one| is_packed(one.name));
        let [stored, former] = [own, former].map(|segments| segments.iter().map(|one| one.bytes).sum::<u64>());
        let pins = record.register().pins.len();
        let seen = format!(
            "{} stores {stored} bytes ({former} more in former pools, {emptied} emptied), and needs {needed} with {pins} pins",
            volume.name
        );
        world.executor.note(|| seen.clone());
        if stored > needed / 10 * 13 + 2 * world.shape.tuning.clean_gain_bytes {
            return Err(seen);
        }
    }
    Ok(())
}

/// The numbers of the stored segments, including packs, from which the volume reads at least one block.
async fn segments_in_use(index: &Index, size: u64) -> Result<BTreeSet<u64>, IndexError> {
    let mut found = Vec::new();
    index.lookup(BlockRange::between(0, size / BLOCK_BYTES), &mut found).await?;
    let stored = found.into_iter().filter_map(|found| match found {
        Found::Data { place, .. } => Some(index.locate(place.number)?.stored.name.number),
        Found::Hole | Found::Unfetched => None,
    });
    Ok(stored.collect())
}

/// Also returns whether runs hide entries in the current checkpoint.
async fn needed_bytes(config: &VolumeConfig, volume: &Volume, size: u64) -> Result<(u64, bool), IndexError> {
    let (register, mut places, mut hidden) = (volume.register(), BTreeSet::new(), 0);
    let mut has_runs = false;
    for &checkpoint in register.pins.iter().chain(&register.checkpoint) {
        let index = Index::open(volume.id, Arc::clone(&config.store), Arc::clone(&config.cache), checkpoint).await?;
        let mut found = Vec::new();
        index.lookup(BlockRange::between(0, size / BLOCK_BYTES), &mut found).await?;
        let data = found.iter().filter(|found| matches!(found, Found::Data { .. })).count() as u64;
        has_runs = index.live_blocks() > data;
        hidden += index.live_blocks().saturating_sub(data) * BLOCK_BYTES;
        places.extend(found.into_iter().filter_map(|found| match found {
            Found::Data { place, .. } => Some(place),
            Found::Hole | Found::Unfetched => None,
        }));
    }
    Ok((places.len() as u64 * BLOCK_BYTES + hidden, has_runs))
}
