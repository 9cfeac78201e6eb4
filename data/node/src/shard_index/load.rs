//! What a device reads from its shard index: when it is opened, or afterwards if it has a stored free map
//! (docs/design/disks.md#opening-large-disks).

use super::cache::{LocationMemory, Locations};
use super::count::ShardCount;
use super::free_map::FreeMap;
use super::progress::{OpenProgress, Progress};
use super::{IndexResult, LogPosition, ShardIndex};
use crate::allocator::Allocator;
use crate::device::{Device, Inner, Running};
use crate::error::NodeOpenError;
use crate::format::{Extent, ShardEntry, Superblock, UNIT};
use crate::state::IndexChange;
use std::sync::Arc;
use xsan_env::Env;
use xsan_types::ShardId;

/// Entries that are read at a time.
const PAGE: usize = 1024;
/// While the device serves, guests wait for its lock during a page. The smallest index with a map is read in so many.
const BACKGROUND_PAGES: u64 = 64;

/// What follows from the index and the log.
pub(crate) struct Loaded {
    pub(crate) space: Allocator,
    pub(crate) locations: Locations,
    pub(crate) shards: ShardCount,
    /// The largest allocation number.
    pub(crate) allocation: u64,
}

/// Applies the log's `changes` to the index, and finds free space: from the stored map if possible, and otherwise from all
/// entries, whose locations are cached as far as they fit. `used`: the extents of journals and open shards. It blocks.
pub(crate) fn load(
    env: &Env,
    index: &dyn ShardIndex,
    changes: Vec<IndexChange>,
    used: Vec<Extent>,
    superblock: &Superblock,
    memory: &Arc<LocationMemory>,
    shown: &OpenProgress,
) -> Result<Loaded, NodeOpenError> {
    let (device, offset) = (superblock.device, superblock.area_offset());
    let area = Extent { offset, bytes: (superblock.bytes - offset) / UNIT * UNIT };
    let puts =
        || changes.iter().filter_map(|change| if let IndexChange::Put(_, entry) = change { Some(entry) } else { None });
    let stored = index.free_map()?.filter(|_| !index.is_new()).and_then(|bytes| FreeMap::decode(&bytes));
    let stored = stored.and_then(|map| {
        let allocated = crate::rebuild::places_of(&changes).into_iter().chain(used.iter().copied());
        map.still_free(superblock.log_epoch, area, allocated).map(|free| (map, free))
    });
    let allocation = puts().map(|entry| entry.allocation).max().unwrap_or(0);
    let mut progress = Progress::new(env, device, "updating the shard index", changes.len() as u64, shown);
    for (done, change) in (1..).zip(changes) {
        apply(index, change)?;
        progress.report(done);
    }
    let (mut space, mut locations) = (Allocator::unloaded(area), Locations::new(memory));
    if let Some(extent) = used.into_iter().find(|extent| !space.load_used(*extent)) {
        return Err(NodeOpenError::LogDamaged { device, offset: extent.offset });
    }
    if let Some((map, free)) = stored {
        space.load_free(&free, map.unlisted_bytes);
        let (shards, allocation) = (ShardCount::estimated(map.shards), allocation.max(map.allocation));
        return Ok(Loaded { space, locations, shards, allocation });
    }
    let mut progress = Progress::new(env, device, "loading the shard index", index.approximate_len(), shown);
    let (mut after, mut shards, mut allocation) = (None, 0, 0);
    loop {
        let page = index.page(after, PAGE)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        for (shard, entry) in &page {
            shards += 1;
            allocation = entry.allocation.max(allocation);
            locations.preload(*shard, entry);
            if let Some(extent) = entry.extents.iter().find(|extent| !space.load_used(**extent)) {
                return Err(NodeOpenError::Overlap { device, offset: extent.offset });
            }
        }
        progress.report(shards);
    }
    space.load_rest(usize::MAX);
    Ok(Loaded { space, locations, shards: ShardCount::exact(shards), allocation })
}

/// Stores the free map of the epoch that has begun at `stable`. It blocks. Losing the map only makes the next start slower.
pub(crate) fn store(index: &dyn ShardIndex, map: &FreeMap, stable: LogPosition) -> IndexResult<()> {
    // An older copy of the disk could reach the same epoch with other contents. With this position it is refused.
    index.set_log_position(stable)?;
    index.set_free_map(&map.encode())
}

impl Device {
    /// Reads the index in the background, if the device was opened from a stored map. Called once, before the device serves.
    pub(crate) fn start_loading(self: &Arc<Self>) {
        if !self.backlog.is_loading() {
            return;
        }
        let (device, opened_at) = (Arc::downgrade(self), self.lock().allocation);
        drop(self.env.spawn("load-index", async move {
            while let Some(device) = device.upgrade() {
                if !device.load_some(opened_at).await {
                    return device.end_loading();
                }
                drop(device);
                xsan_env::yield_now().await;
            }
        }));
    }

    /// Returns whether there is more to do.
    async fn load_some(self: &Arc<Self>, opened_at: u64) -> bool {
        let _running = Running::new(self);
        // No shard is between its removal from the index and the release of its space while this is held.
        let _shard_lock = self.shard_lock.lock().await;
        let entries = (self.index.free_map_threshold() / BACKGROUND_PAGES).clamp(1, PAGE as u64) as usize;
        let after = {
            let mut inner = self.lock();
            if self.check_writable().is_err() || inner.reclaim.is_stopped {
                return false;
            }
            if inner.shards.is_exact() {
                return inner.space.load_rest(entries);
            }
            inner.shards.counted_until()
        };
        let page = self.index_call(move |index| index.page(after, entries)).await;
        if page.is_ok_and(|page| load_page(&mut self.lock(), &page, opened_at)) {
            return true;
        }
        let advice =
            "it is unreadable, or two allocations overlap; it is checked and rebuilt when the device is reopened";
        self.fail_as(&self.faults.index, "loading the shard index", &std::io::Error::other(advice));
        // The log keeps a new epoch from storing another map. Without one, the next start reads the index first.
        let _log = self.log.lock().await;
        let _ = self.index_call(|index| index.set_free_map(&[]).and_then(|()| index.persist())).await;
        false
    }
}

/// Returns `false` if an entry claims space that is free or belongs to another.
fn load_page(inner: &mut Inner, page: &[(ShardId, ShardEntry)], opened_at: u64) -> bool {
    // Later shards lie in space that the allocator has given out.
    for (shard, entry) in page.iter().filter(|(_, entry)| entry.allocation <= opened_at) {
        if !entry.extents.iter().all(|extent| inner.space.load_used(*extent)) {
            return false;
        }
        if inner.locations.get(*shard, |_, _| ()).is_none() {
            inner.locations.preload(*shard, entry);
        }
    }
    inner.shards.count_page(page.last().map(|(last, _)| *last), page.len() as u64);
    true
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
