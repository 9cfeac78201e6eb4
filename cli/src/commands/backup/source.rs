//! A snapshot that is backed up, read over several connections.

use crate::commands::Failure;
use crate::commands::image::{Disk, connect};
use std::io;
use std::sync::{Mutex, PoisonError};
use tokio::sync::{Semaphore, SemaphorePermit};
use xsan_api::VolumeInfo;
use xsan_backup::{Change, Source};
use xsan_env::runtime::BoxFuture;
use xsan_gateway::client::{ClientError, Connect, Reply};
use xsan_types::{BLOCK_BYTES, BlockRange, Lba};

/// Reads at a time.
const CONNECTIONS: usize = 8;
/// Asked for at once, of a map.
const MAP_BYTES: u64 = 256 << 20;
/// In the state of an extent of the allocation map: it reads as zeroes.
const ZERO: u64 = 2;
/// In that of the map of changes.
const CHANGED: u64 = 1;

pub(super) struct Snapshot {
    volume: VolumeInfo,
    how: Connect,
    bytes: u64,
    /// Connections that nobody uses.
    idle: Mutex<Vec<Disk>>,
    permits: Semaphore,
}

impl Snapshot {
    /// Opens a snapshot. `since`: another one of the volume, if only what differs from that is to be read.
    pub async fn open(volume: &VolumeInfo, name: &str, since: Option<String>) -> Result<Self, Failure> {
        let how = Connect { since, ..Connect::to(&format!("{}@{name}", volume.name)) };
        let disk = connect(volume, &how).await?;
        let (bytes, idle) = (disk.size(), Mutex::new(vec![disk]));
        Ok(Self { volume: volume.clone(), how, bytes, idle, permits: Semaphore::new(CONNECTIONS) })
    }

    /// A connection, and the right to use one. One that fails is not given back, and another one opened in its place.
    async fn take(&self) -> io::Result<(Disk, SemaphorePermit<'_>)> {
        let permit = self.permits.acquire().await.map_err(io::Error::other)?;
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let disk = match idle {
            Some(disk) => disk,
            None => connect(&self.volume, &self.how).await.map_err(|error| io::Error::other(error.to_string()))?,
        };
        Ok((disk, permit))
    }

    fn give_back(&self, disk: Disk) {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(disk);
    }
}

impl Source for Snapshot {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn changes(&self, from: Lba) -> BoxFuture<'_, io::Result<Vec<Change>>> {
        Box::pin(async move {
            let (mut disk, _permit) = self.take().await?;
            let (mut at, mut changes) = (from.0 * BLOCK_BYTES, Vec::new());
            while changes.is_empty() && at < self.bytes {
                // Always the same pieces, wherever it begins: packs of an interrupted backup are known by their ranges.
                let end = self.bytes.min((at / MAP_BYTES + 1) * MAP_BYTES);
                let maps = disk.maps(at, end - at).await.map_err(failed)?;
                let covered = changes_in(&maps, at..end, self.how.since.is_some());
                if covered.1 == at {
                    return Err(io::Error::other("the NBD server does not report allocated ranges"));
                }
                (changes, at) = covered;
            }
            self.give_back(disk);
            Ok(changes)
        })
    }

    fn read(&self, range: BlockRange) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(async move {
            let (mut disk, _permit) = self.take().await?;
            let read = disk.read(range.start.0 * BLOCK_BYTES, range.count * BLOCK_BYTES).await;
            let bytes = read.map_err(failed)?;
            self.give_back(disk);
            Ok(bytes)
        })
    }
}

/// The changes in a range according to the two maps, and the end of the part that both maps cover.
fn changes_in(maps: &Reply, bytes: std::ops::Range<u64>, has_base: bool) -> (Vec<Change>, u64) {
    let all = [(u64::MAX, CHANGED)];
    let mut allocation = maps.extents.iter().copied();
    let mut changed = if has_base { &maps.changes[..] } else { &all }.iter().copied();
    let (mut one, mut other) = (allocation.next(), changed.next());
    let (mut changes, mut at) = (Vec::new(), bytes.start);
    while let (Some((stored, state)), Some((same, change))) = (one, other)
        && at < bytes.end
    {
        let length = stored.min(same).min(bytes.end - at);
        let has_data = state & ZERO == 0;
        if change & CHANGED != 0 && (has_data || has_base) {
            add(&mut changes, BlockRange::between(at / BLOCK_BYTES, (at + length) / BLOCK_BYTES), has_data);
        }
        at += length;
        one = if stored > length { Some((stored - length, state)) } else { allocation.next() };
        other = if same > length { Some((same - length, change)) } else { changed.next() };
    }
    (changes, at)
}

/// Joined with the one before if it can be: how the server cuts its maps is not always the same.
fn add(changes: &mut Vec<Change>, range: BlockRange, has_data: bool) {
    match changes.last_mut() {
        Some(last) if last.range.end() == range.start && last.has_data == has_data => last.range.count += range.count,
        _ => changes.push(Change { range, has_data }),
    }
}

fn failed(error: ClientError) -> io::Error {
    match (error.errno().and_then(|errno| i32::try_from(errno).ok()), error) {
        (Some(errno), _) => io::Error::from_raw_os_error(errno),
        (None, ClientError::Io(error)) => error,
        (None, error) => io::Error::other(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: u64 = BLOCK_BYTES;

    fn shapes(maps: &Reply, end: u64, has_base: bool) -> (Vec<(u64, u64, bool)>, u64) {
        let (changes, at) = changes_in(maps, 0..end * BLOCK, has_base);
        let shape = |change: &Change| (change.range.start.0, change.range.count, change.has_data);
        (changes.iter().map(shape).collect(), at / BLOCK)
    }

    #[test]
    fn what_both_maps_cover_is_used() {
        let extents = vec![(2 * BLOCK, 0), (BLOCK, 0), (5 * BLOCK, 3), (9 * BLOCK, 0)];
        let changes = vec![(BLOCK, 0), (6 * BLOCK, 1), (3 * BLOCK, 0)];
        let maps = Reply { extents, changes, ..Reply::default() };
        assert_eq!(shapes(&maps, 100, true), (vec![(1, 2, true), (3, 4, false)], 10));
        assert_eq!(shapes(&maps, 12, false), (vec![(0, 3, true), (8, 4, true)], 12), "a whole backup has only data");
    }
}
