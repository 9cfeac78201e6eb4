//! What a write adds to the needed data (docs/design/space.md#admission).

use super::Volume;
use super::segments::reader::Blocks;
use crate::error::VolumeError;
use crate::segment::BLOCK;
use crate::segment::compressed::stored_bytes;
use crate::store::WantedBy;
use xsan_env::yield_now;
use xsan_types::{BLOCK_BYTES, BlockRange};

/// Compressed sizes are compared in these units, so that a few bytes do not decide.
const UNIT_BYTES: usize = 128;
/// Blocks that are compressed between two chances for other tasks.
const BLOCKS_PER_YIELD: u64 = 64;

impl Volume {
    /// The bytes that a write within the volume would add to its needed data. Unless it `compares_sizes`, which compresses the data,
    /// a block counts like the one that it replaces.
    ///
    /// # Errors
    /// The index or the table of a segment cannot be read.
    pub async fn growth(&self, offset: u64, data: &[u8], compares_sizes: bool) -> Result<u64, VolumeError> {
        let (shared, first) = (&self.shared, offset / BLOCK_BYTES);
        let range = BlockRange::between(first, offset.saturating_add(data.len() as u64).div_ceil(BLOCK_BYTES));
        // Encryption follows compression, and adds less than a unit.
        let compresses = shared.compresses();
        let _reading = shared.read_token();
        let (mut added, mut freed) = (0, 0);
        for (block, place) in (first..).zip(shared.index.replaced(range).await?) {
            let Some(place) = place else {
                added += BLOCK;
                continue;
            };
            let location = compares_sizes.then(|| shared.index.locate(place.number)).flatten();
            let Some(location) = location.filter(|location| location.stored.is_compressed()) else { continue };
            let blocks = Blocks {
                position: place.position,
                crcs: vec![place.crc],
                wanted_by: WantedBy::Guest,
                is_thorough: false,
            };
            let old = shared.reader.compressed_bytes(location, blocks).await?;
            let [from, to] =
                [block, block + 1].map(|at| ((at * BLOCK_BYTES).saturating_sub(offset) as usize).min(data.len()));
            let new = match (compresses, to - from) {
                (false, _) => BLOCK,
                (true, BLOCK) => stored_bytes(&data[from..to]),
                // The rest of the block is not read, so this is a lower bound.
                (true, _) => stored_bytes(&data[from..to]).max(old),
            };
            added += new.next_multiple_of(UNIT_BYTES);
            freed += old.next_multiple_of(UNIT_BYTES);
            if block.is_multiple_of(BLOCKS_PER_YIELD) {
                yield_now().await;
            }
        }
        Ok(added.saturating_sub(freed) as u64)
    }
}
