//! Reads what a device holds without opening it: nothing is written, and nothing is freed (docs/design/metadata.md#recovering-a-lost-quorum).

use crate::bad_sectors::read_around;
use crate::error::NodeOpenError;
use crate::format::{LogRecord, SHARD_HEADER_BYTES, ShardEntry};
use crate::log::{Log, read_superblock};
use crate::rebuild::{places_of, scan};
use crate::shard_index::{IndexResult, ShardIndex, is_outdated};
use crate::state::{IndexChange, State};
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_env::{BufPool, Disk, Env};
use xsan_types::{DeviceId, ShardId, VolumeId};

/// Entries that are read from the shard index at a time.
const PAGE: usize = 1024;

/// What a device holds.
pub struct Contents {
    /// Journal members and open shards.
    pub state: State,
    /// For each volume, the greatest border to which the active log has trimmed a manifest.
    pub trimmed: BTreeMap<VolumeId, u64>,
    /// Sealed shards. After a scan, deleted ones may be among them.
    pub shards: BTreeMap<ShardId, ShardEntry>,
}

/// Reads a device's log, and its sealed shards from `index`. Without a usable index the whole device is scanned.
///
/// # Errors
/// The disk is no device, cannot be read, has a damaged log, or is older than its index.
pub async fn read(
    env: &Env,
    disk: &Arc<dyn Disk>,
    index: Option<Box<dyn ShardIndex>>,
) -> Result<Contents, NodeOpenError> {
    let buffers = BufPool::new(0, 4 << 20);
    let newest =
        read_superblock(disk, &buffers).await.map_err(|source| NodeOpenError::Io { device: DeviceId(0), source })?;
    let newest = newest.map_err(|_| NodeOpenError::SuperblockDamaged)?;
    let device = newest.block.device;
    let replay = Log::open(Arc::clone(disk), buffers.clone(), newest).await?;
    let mut state = State::default();
    let changes: Vec<IndexChange> = replay.records.iter().filter_map(|record| state.apply(record).1).collect();
    let is_usable = move |index: &dyn ShardIndex| {
        !index.is_new() && matches!(is_outdated(index, newest.block.log_epoch), Ok(false))
    };
    let indexed = env.blocking(move || {
        index
            .filter(|index| is_usable(&**index))
            .and_then(|index| Some((index.log_position().ok()?, list(&*index).ok()?)))
    });
    let mut shards = match indexed.await {
        Some((position, _)) if replay.log.position() < position => return Err(NodeOpenError::Outdated(device)),
        Some((_, shards)) => shards,
        None => {
            let used: Vec<_> = state.extents().chain(places_of(&changes)).collect();
            let found = scan(env, disk, &buffers, &newest.block, &used, &crate::OpenProgress::default()).await;
            found.map_err(|source| NodeOpenError::Io { device, source })?.into_iter().collect()
        }
    };
    // Shards that the log has freed stay: a survey looks for what was ever written.
    for change in changes {
        if let IndexChange::Put(shard, entry) = change {
            shards.insert(shard, entry);
        }
    }
    let mut trimmed = BTreeMap::new();
    for record in replay.records {
        if let LogRecord::ManifestTrimmed { volume, border, .. } = record {
            trimmed.entry(volume).and_modify(|known| *known = border.max(*known)).or_insert(border);
        }
    }
    Ok(Contents { state, trimmed, shards })
}

fn list(index: &dyn ShardIndex) -> IndexResult<BTreeMap<ShardId, ShardEntry>> {
    let mut shards = BTreeMap::new();
    loop {
        let page = index.page(shards.keys().next_back().copied(), PAGE)?;
        if page.is_empty() {
            return Ok(shards);
        }
        shards.extend(page);
    }
}

/// The first four bytes of a sealed shard; `None` if they cannot be read, or its place has been reused.
pub async fn first_bytes(
    disk: &Arc<dyn Disk>,
    device: DeviceId,
    shard: ShardId,
    entry: &ShardEntry,
) -> Option<[u8; 4]> {
    let offset = entry.extents.first()?.offset;
    let bytes = SHARD_HEADER_BYTES as u64 + u64::from(disk.geometry().sector);
    let image = read_around(disk, &BufPool::new(0, 0), (offset, bytes), usize::MAX).await.ok()?;
    if image.unreadable.iter().any(|bad| bad.contains(&SHARD_HEADER_BYTES)) {
        return None;
    }
    let (header, data) = image.bytes.split_at_checked(SHARD_HEADER_BYTES)?;
    let (found, _) = ShardEntry::parse_header(header, device, offset).ok()?;
    data.first_chunk().copied().filter(|_| found == shard)
}
