//! Compares a volume with a backup.

use crate::{Error, Store, maps};
use xsan_api::VolumeInfo;
use xsan_backup::{Backup, Reader};
use xsan_gateway::gate::READ_ONLY_SUFFIX;
use xsan_types::{BLOCK_BYTES, BlockRange, Lba};
use xsan_virt::image::{self, Disk};

/// The most ranges of a backup that are listed at once.
const RANGES: usize = 4096;

/// Whether a volume has exactly the content of a backup. It reads the data of both, and disturbs no client.
pub async fn has_content(volume: &VolumeInfo, store: &Store, backup: &Backup) -> Result<bool, Error> {
    if volume.size != backup.bytes {
        return Ok(false);
    }
    let reader = store.repository.reader(backup.id).await.map_err(|cause| store.error(&cause))?;
    let mut disk = image::open(volume, &format!("{}{READ_ONLY_SUFFIX}", volume.name)).await?;
    let (mut at, blocks) = (0, backup.bytes / BLOCK_BYTES);
    let (mut stored, mut stored_until, mut own, mut own_until) = (Vec::new(), 0, Vec::new(), 0);
    while at < blocks {
        if at >= stored_until {
            (stored, Lba(stored_until)) = reader.data(Lba(at), RANGES).await.map_err(|cause| store.error(&cause))?;
        }
        if at >= own_until {
            let found = maps::allocated(&mut disk, at * BLOCK_BYTES..backup.bytes).await;
            let found = found.map_err(|cause| image::of_volume(&volume.name, &cause.into()))?;
            own = found.into_iter().map(|change| change.range).collect();
            own_until = own.last().map_or(blocks, |last| last.end().0);
        }
        // Only what is a hole in both is skipped.
        let next = |ranges: &[BlockRange], until| {
            ranges.get(ranges.partition_point(|it| it.end().0 <= at)).map_or(until, |it| it.start.0.max(at))
        };
        let first = next(&stored, stored_until).min(next(&own, own_until));
        let range = BlockRange { start: Lba(first), count: (blocks - first).min(Reader::BLOCKS_MAX) };
        if first == at && !is_same((&mut disk, &volume.name), (&reader, store), range).await? {
            return Ok(false);
        }
        at = if first == at { range.end().0 } else { first };
    }
    Ok(true)
}

async fn is_same(
    (disk, name): (&mut Disk, &str),
    (reader, store): (&Reader, &Store),
    range: BlockRange,
) -> Result<bool, Error> {
    let (own, stored) =
        tokio::join!(disk.read(range.start.0 * BLOCK_BYTES, range.count * BLOCK_BYTES), reader.read(range));
    Ok(own.map_err(|cause| image::of_volume(name, &cause))? == stored.map_err(|cause| store.error(&cause))?)
}
