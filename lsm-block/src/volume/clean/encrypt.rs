//! Encrypts the blocks of a copy that are plain, or under the key of another volume (docs/design/security.md#conversion).
//! All others are copied as they are.

use crate::error::VolumeError;
use crate::segment::BLOCK;
use crate::segment::tags::Tags;
use crate::store::StoreError;
use crate::volume::segments::footers::BlockRef;
use crate::volume::shared::Shared;
use xsan_env::{Buf, yield_now};
use xsan_types::{BLOCK_BYTES, crc32c};

/// Blocks between two chances for other tasks.
const BLOCKS_PER_YIELD: u32 = 64;

/// The blocks of a copy before it is sealed.
#[derive(Default)]
pub(super) struct Draft {
    /// At their old places.
    pub blocks: Vec<BlockRef>,
    pub tags: Tags,
    /// The blocks, in pieces of any number.
    pub body: Vec<Buf>,
    /// One of its sources is.
    pub is_compressed: bool,
    /// See [`crate::store::CopyOf::sources`].
    pub sources: Vec<xsan_types::SegmentName>,
}

/// The cleaner skips a damaged segment, reports that, and continues with the others.
fn as_damage(shared: &Shared, block: &BlockRef, error: VolumeError) -> VolumeError {
    let (VolumeError::Unauthentic { .. }, Some(location)) = (&error, shared.index.locate(block.place.number)) else {
        return error;
    };
    tracing::error!(segment = %location.stored.name, %error, "a segment cannot be encrypted with the volume's key");
    StoreError::Corrupt { segment: location.stored.name, offset: u64::from(block.place.position) * BLOCK_BYTES }.into()
}

impl Draft {
    /// Afterwards all blocks are under the volume's own key, if it has one. Their versions stay, and their checksums change.
    pub(super) async fn encrypt(&mut self, shared: &Shared) -> Result<(), VolumeError> {
        let (cipher, index) = (&shared.cipher, &shared.index);
        let is_done = |tags: &Tags, at: u32, block: &BlockRef| {
            !tags.get(at).is_plain() && index.owner(block.place.number) == shared.id
        };
        if !cipher.is_enabled() || (0..).zip(&self.blocks).all(|(at, block)| is_done(&self.tags, at, block)) {
            return Ok(());
        }
        let compresses = self.is_compressed || shared.compresses();
        let split = |piece: Buf| (0..piece.len()).step_by(BLOCK).map(move |from| piece.slice(from..from + BLOCK));
        self.body = std::mem::take(&mut self.body).into_iter().flat_map(split).collect();
        for ((at, block), bytes) in (0..).zip(&mut self.blocks).zip(&mut self.body) {
            if is_done(&self.tags, at, block) {
                continue;
            }
            let mut encryptor = cipher.encryptor(1).ok_or(VolumeError::MissingKey { volume: shared.id })?;
            let owner = index.owner(block.place.number);
            let plain = cipher.decrypt(owner, block.lba, &[self.tags.get(at)], std::mem::take(bytes));
            let plain = plain.map_err(|error| as_damage(shared, block, error))?;
            let mut stored = shared.buffers.get(BLOCK);
            stored.copy_from_slice(&plain);
            self.tags.set(at, encryptor.encrypt(block.lba, &mut stored, compresses));
            block.place.crc = crc32c(&stored);
            *bytes = stored.freeze();
            if at % BLOCKS_PER_YIELD == BLOCKS_PER_YIELD - 1 {
                yield_now().await;
            }
        }
        Ok(())
    }
}
