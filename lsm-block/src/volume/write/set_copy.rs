//! Copies the manifest and the unsealed bytes to a member of the next journal set (P5).

use crate::store::StoreError;
use crate::volume::segments::open::RecordMemory;
use crate::volume::shared::{Member, Shared};
use futures::stream::{FuturesUnordered, StreamExt};
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use xsan_env::Buf;
use xsan_types::{DeviceId, FlushRequest, MemberRef, SealedSegment, SegmentName, SetId};

/// A member that has a part of the copy is given up after so many further attempts in a row that add nothing.
const FRUITLESS_MAX: u32 = 3;
/// Exceeds the first backoff of a broken connection.
const RESUME_AFTER: Duration = Duration::from_millis(100);

/// Bytes of a segment by offset.
pub(super) type Pieces = Vec<(u64, Buf)>;

/// What the members of the next set must hold.
#[derive(Default)]
pub(super) struct SetContents {
    pub manifest: Vec<SealedSegment>,
    /// Unsealed segments, how long they are, and their records, in order.
    pub replicas: Vec<(SegmentName, u64, Pieces)>,
    /// The largest sector size, up to a block, to which all of these records are aligned.
    pub alignment: u32,
}

impl SetContents {
    pub(super) fn lists(&self, sealed: &SealedSegment) -> bool {
        self.manifest.iter().any(|listed| listed.name == sealed.name)
    }

    /// How much of an unsealed segment it holds.
    pub(super) fn end(&self, segment: SegmentName) -> u64 {
        self.replicas.iter().find(|(name, ..)| *name == segment).map_or(0, |(_, end, _)| *end)
    }
}

/// Records of small writes by the thousand, in as few pieces as their memory allows: guests wait for each call that it takes.
pub(super) fn pieces(records: &[RecordMemory]) -> Pieces {
    let mut pieces: Pieces = Vec::new();
    for record in records {
        let rest = match pieces.last_mut() {
            Some((_, piece)) => piece.extend(record.bytes.clone()),
            None => Err(record.bytes.clone()),
        };
        if let Err(bytes) = rest {
            pieces.push((record.offset, bytes));
        }
    }
    pieces
}

/// Creates a member with `contents`, flushed. A congested link breaks connections, so an interrupted copy is resumed.
pub(super) async fn fill_member(
    shared: &Shared,
    device: DeviceId,
    id: SetId,
    contents: &SetContents,
) -> Result<Member, StoreError> {
    let made = shared.store.create_member(device, shared.id, id, contents.manifest.clone()).await?;
    let at = MemberRef { device, volume: shared.id, set: id, incarnation: made.incarnation };
    let sent = shared.env.now();
    let (mut stored, mut attempts_left) = (vec![0; contents.replicas.len()], 0);
    loop {
        let before = stored.clone();
        let result = copy_rest(shared, at, made.sector, contents, &mut stored).await;
        if stored != before {
            attempts_left = FRUITLESS_MAX;
        }
        match result {
            Ok(()) => return Ok(Member { at, sector: made.sector, confirmed: AtomicU64::new(sent.0) }),
            Err(StoreError::Unavailable { .. }) if attempts_left > 0 && shared.store.devices().contains(&device) => {
                attempts_left -= 1;
            }
            Err(error) => return Err(error),
        }
        shared.env.sleep(RESUME_AFTER).await;
    }
}

/// Sends what lies beyond the contiguous lengths `stored`, which it updates, and flushes everything.
async fn copy_rest(
    shared: &Shared,
    at: MemberRef,
    sector: u32,
    contents: &SetContents,
    stored: &mut [u64],
) -> Result<(), StoreError> {
    for ((name, end, pieces), stored) in contents.replicas.iter().zip(stored) {
        let missing = pieces.iter().filter(|(offset, bytes)| offset + bytes.len() as u64 > *stored);
        let mut appends: FuturesUnordered<_> =
            missing.map(|(offset, bytes)| shared.store.append(at, *name, *offset, bytes.clone(), false)).collect();
        while let Some(appended) = appends.next().await {
            *stored = appended?.length.max(*stored);
        }
        if stored != end {
            return Err(StoreError::Internal);
        }
    }
    if let Some((name, ..)) = contents.replicas.first().filter(|_| sector > contents.alignment) {
        // Recovery reads at record boundaries. A 512e disk can do that. A 4Kn disk cannot, even if it accepted the merged pieces.
        shared.store.read_replica(at.device, at.volume, at.set, *name, 0, contents.alignment).await?;
    }
    let flush = FlushRequest {
        device: at.device,
        incarnation: at.incarnation,
        member: Some(at),
        replicas: contents.replicas.iter().map(|(name, end, _)| (*name, *end)).collect(),
        shards: Vec::new(),
    };
    shared.store.flush(flush).await
}
