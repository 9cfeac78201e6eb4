//! What a device reads from its shard index when it is opened.

use super::cache::{LocationMemory, Locations};
use super::progress::Progress;
use super::{IndexResult, ShardIndex};
use crate::allocator::Allocator;
use crate::error::NodeOpenError;
use crate::format::{Extent, Superblock, UNIT};
use crate::state::IndexChange;
use std::sync::Arc;
use xsan_env::Env;
use xsan_types::ShardId;

/// Entries that are read at a time.
const PAGE: usize = 1024;

/// What follows from the index and the log.
pub(crate) struct Loaded {
    pub(crate) space: Allocator,
    pub(crate) locations: Locations,
    pub(crate) shards: u64,
    /// The largest allocation number.
    pub(crate) allocation: u64,
}

/// Applies the log's `changes` to the index, finds the free space, and caches as many locations as fit. `used`: the extents of
/// journals and open shards. It blocks.
pub(crate) fn load(
    env: &Env,
    index: &dyn ShardIndex,
    changes: Vec<IndexChange>,
    used: Vec<Extent>,
    superblock: &Superblock,
    memory: &Arc<LocationMemory>,
) -> Result<Loaded, NodeOpenError> {
    let device = superblock.device;
    let mut progress = Progress::new(env, device, "updating the shard index", changes.len() as u64);
    for (done, change) in (1..).zip(changes) {
        apply(index, change)?;
        progress.report(done);
    }
    let area = superblock.area_offset();
    let space = Allocator::new(Extent { offset: area, bytes: (superblock.bytes - area) / UNIT * UNIT });
    let mut loaded = Loaded { space, locations: Locations::new(memory), shards: 0, allocation: 0 };
    for extent in used {
        if !loaded.space.claim(extent) {
            return Err(NodeOpenError::LogDamaged { device, offset: extent.offset });
        }
    }
    let mut progress = Progress::new(env, device, "loading the shard index", index.approximate_len());
    let mut after = None;
    loop {
        let page = index.page(after, PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(loaded) };
        after = Some(*last);
        for (shard, entry) in &page {
            loaded.shards += 1;
            loaded.allocation = loaded.allocation.max(entry.allocation);
            loaded.locations.preload(*shard, entry);
            for extent in &entry.extents {
                if !loaded.space.claim(*extent) {
                    return Err(NodeOpenError::Overlap { device, offset: extent.offset });
                }
            }
        }
        progress.report(loaded.shards);
    }
}

fn apply(index: &dyn ShardIndex, change: IndexChange) -> IndexResult<()> {
    match change {
        IndexChange::Put(shard, entry) => index.put(shard, &entry),
        IndexChange::Segments(segments) => segments.into_iter().try_for_each(|segment| {
            let shards: Vec<ShardId> = index.of_segment(segment)?.into_iter().map(|(shard, _)| shard).collect();
            index.remove(&shards)
        }),
        IndexChange::Shards(shards) => index.remove(&shards),
        IndexChange::Volume(volume) => loop {
            let page = index.volume_page(volume, None, PAGE)?;
            if page.is_empty() {
                return Ok(());
            }
            index.remove(&page.into_iter().map(|(shard, _)| shard).collect::<Vec<_>>())?;
        },
    }
}
