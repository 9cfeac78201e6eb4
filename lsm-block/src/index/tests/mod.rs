//! The index alone, on a store in memory.

mod bytes;
mod cost;
mod large;
mod live_list;
mod model;
mod snapshots;

use super::*;
use crate::memory_store::{MemoryConfig, MemoryStore};
use futures::FutureExt;
use xsan_types::{Crc32c, Generation, Lba, PgId, PoolId, Random, Sequence, Version};

const VOLUME: VolumeId = VolumeId(7);

/// Without a world the store answers at once: nothing here ever waits.
fn now<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    loop {
        if let Some(done) = future.as_mut().now_or_never() {
            return done;
        }
    }
}

fn name(number: u64) -> SegmentName {
    let pg = PgId { pool: PoolId(1), index: (number % 6) as u32 };
    SegmentName { volume: VOLUME, generation: Generation(1), number, pg }
}

/// The line of a data segment as its seal would tell it; nobody reads the segment here.
fn sealed(number: u64) -> SealedSegment {
    SealedSegment { name: name(number), bytes: 8192, footer_offset: 4096, footer_crc: Crc32c(9), holes: 0 }
}

fn data(lba: u64, sequence: u64, number: u64, position: u32) -> Change {
    let version = Version { generation: Generation(1), sequence: Sequence(sequence) };
    let crc = Crc32c((lba * 31 + sequence) as u32);
    Change::Data { lba: Lba(lba), version, place: Place { number, position, crc } }
}
