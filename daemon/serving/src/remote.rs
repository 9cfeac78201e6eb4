//! Reads of a volume that another node serves, for standby sessions and read-only clients: the requests and their handlers.

use crate::export::{VolumeExport, error_of};
use crate::ownership::Ownership;
use crate::protocol::{Allocation, Read};
use crate::volumes::VolumeManager;
use lsm_block::Piece;
use std::time::Duration;
use xsan_env::Buf;
use xsan_gateway::{Export, ExportError, ReadPiece, StatusExtent, Transport};
use xsan_types::{ErrorKind, VolumeId};

/// The largest read that is forwarded in one request.
const READ_BYTES_MAX: u32 = 1 << 20;
/// The most extents in one response.
const EXTENTS_MAX: usize = 1024;
/// How long the owner may take for an allocation map.
const ALLOCATION_WITHIN: Duration = Duration::from_secs(10);

/// Reads at the owner, which has `timeout` for each part. Returns `None` if it does not serve the volume, or does not respond.
pub(crate) async fn read_at_owner(
    ownership: &Ownership,
    volume: VolumeId,
    offset: u64,
    length: u32,
    timeout: Duration,
) -> Option<Result<Vec<ReadPiece>, ExportError>> {
    let mut pieces = Vec::new();
    for done in (0..length).step_by(READ_BYTES_MAX as usize) {
        let owner = ownership.other_owner(&ownership.member.view(), volume)?;
        let read = Read { volume, offset: offset + u64::from(done), length: (length - done).min(READ_BYTES_MAX) };
        let bytes = ownership.call_owner(volume, owner, &read, timeout).await?;
        if bytes.len() != read.length as usize {
            return Some(Err(ExportError::Io));
        }
        pieces.push(ReadPiece::Data(Buf::copied(&bytes)));
    }
    Some(Ok(pieces))
}

/// Handles [`Read`]. Returns `None` if the volume is not served here, or the read may succeed later.
pub async fn read(volumes: &VolumeManager, read: Read) -> Option<Vec<u8>> {
    let attached = volumes.serving(read.volume).filter(|_| read.length <= READ_BYTES_MAX)?;
    if let Some(admitted) = attached.admit(read.length.into()) {
        admitted.await;
    }
    let in_flight = attached.qos.begin(read.length.into());
    let pieces = attached.volume.read(read.offset, u64::from(read.length));
    let pieces = match crate::export::cold::read(&attached, pieces, in_flight).await {
        Ok(pieces) => pieces,
        Err(error) if error_of(&error) == ExportError::Moved || error.kind() == ErrorKind::Unavailable => return None,
        Err(_) => return Some(Vec::new()),
    };
    let mut bytes = Vec::with_capacity(read.length as usize);
    for piece in pieces {
        match piece {
            Piece::Data(data) => bytes.extend_from_slice(&data),
            Piece::Hole(length) => bytes.resize(bytes.len() + usize::try_from(length).ok()?, 0),
        }
    }
    Some(bytes)
}

/// The allocation map according to the owner. Without its response, the range counts as data, which is always correct.
pub(crate) async fn allocation_at_owner(ownership: &Ownership, request: Allocation) -> Vec<StatusExtent> {
    let extents = match ownership.other_owner(&ownership.member.view(), request.volume) {
        Some(owner) => ownership.call_owner(request.volume, owner, &request, ALLOCATION_WITHIN).await,
        None => None,
    };
    let extents = extents.unwrap_or_else(|| vec![(request.length, false)]);
    extents.into_iter().map(|(length, hole)| StatusExtent { length, hole, zero: hole }).collect()
}

/// Handles [`Allocation`].
pub(crate) async fn allocation(volumes: &VolumeManager, request: Allocation) -> Option<Vec<(u64, bool)>> {
    let export = VolumeExport::for_reader(volumes.serving(request.volume)?, Transport::Unix);
    let extents =
        export.status(request.offset, request.length, request.extents_max.clamp(1, EXTENTS_MAX)).await.ok()?;
    Some(extents.into_iter().map(|extent| (extent.length, extent.hole)).collect())
}
