//! Bytes of the metadata copy: slot headers and frames. Specified in docs/format/metadata-copy.md.

use crate::format::{Extent, Unreadable, decode_block, encode_block, has_checksum};
use serde::{Deserialize, Serialize};
use xsan_types::bytes::{u32_at, u64_at};
use xsan_types::{DeviceId, crc32c};

/// Size of a slot header, and the unit to which frames are padded.
pub const BLOCK_BYTES: u64 = crate::format::BLOCK_BYTES as u64;
/// Where the two slots start.
pub const SLOT_OFFSETS: [u64; 2] = [128 << 10, 576 << 10];
/// Size of a slot, including its header.
pub const SLOT_BYTES: u64 = 448 << 10;
/// So many extents fit a header, wherever they lie.
pub const EXTENTS_MAX: usize = 192;

const HEADER_MAGIC: &[u8; 8] = b"XSANCOPY";
const FRAME_MAGIC: &[u8; 4] = b"XCPY";
const FRAME_HEADER_BYTES: usize = 48;

/// The version of the metadata that a frame leads to, most significant number first.
pub type Position = [u64; 3];

/// The first block of a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The device that it was written to.
    pub device: DeviceId,
    /// Drawn at random for each base. Bytes with another salt are left over from an earlier use of the space.
    pub salt: u64,
    /// Where the frames continue when the slot is full.
    pub extents: Vec<Extent>,
    /// The area has nothing of a release that stored secrets.
    #[serde(skip)]
    pub is_clean: bool,
}

impl Header {
    /// Encodes the block. The header has at most [`EXTENTS_MAX`] extents.
    pub fn encode(&self) -> Vec<u8> {
        encode_block(HEADER_MAGIC, self.is_clean.into(), self)
    }

    /// Decodes the block.
    ///
    /// # Errors
    /// [`Unreadable`].
    pub fn decode(block: &[u8]) -> Result<Self, Unreadable> {
        if !block.starts_with(HEADER_MAGIC) {
            return Err(Unreadable::Absent);
        }
        // First, so that damage to the version does not look like a newer format.
        has_checksum(block).ok_or(Unreadable::Damaged)?;
        let header = decode_block(block, HEADER_MAGIC)?;
        Ok(Self { is_clean: block.get(10).is_some_and(|flags| flags & 1 != 0), ..header })
    }
}

/// Size on disk of a frame with `payload` bytes.
pub fn frame_bytes(payload: usize) -> u64 {
    ((FRAME_HEADER_BYTES + payload) as u64).next_multiple_of(BLOCK_BYTES)
}

/// Encodes a frame, padded to whole blocks.
pub fn encode_frame(salt: u64, position: Position, payload: &[u8]) -> Vec<u8> {
    let mut frame = [&FRAME_MAGIC[..], &[0; 4]].concat();
    for number in [salt, payload.len() as u64].into_iter().chain(position) {
        frame.extend_from_slice(&number.to_le_bytes());
    }
    frame.extend_from_slice(payload);
    let crc = crc32c(&frame[8..]).0;
    frame[4..8].copy_from_slice(&crc.to_le_bytes());
    frame.resize(frame_bytes(payload.len()) as usize, 0);
    frame
}

/// The length of the payload that the frame at the start of `bytes` announces; `None` unless it has this salt.
pub(super) fn payload_bytes(bytes: &[u8], salt: u64) -> Option<u32> {
    (bytes.starts_with(FRAME_MAGIC) && u64_at(bytes, 8)? == salt).then(|| u64_at(bytes, 16)?.try_into().ok())?
}

/// Decodes the frame at the start of `bytes`; `None` unless it is complete and has this salt.
pub fn decode_frame(bytes: &[u8], salt: u64) -> Option<(Position, &[u8])> {
    let number = |at| u64_at(bytes, at);
    let end = (payload_bytes(bytes, salt)? as usize).checked_add(FRAME_HEADER_BYTES)?;
    if crc32c(bytes.get(8..end)?).0 != u32_at(bytes, 4)? {
        return None;
    }
    Some(([number(24)?, number(32)?, number(40)?], bytes.get(FRAME_HEADER_BYTES..end)?))
}
