//! The index alone, on a store in memory.

mod bytes;
mod cost;
mod large;
mod model;
mod snapshots;

use super::*;
use crate::memory_store::{MemoryConfig, MemoryStore};
use futures::FutureExt;
use xsan_types::{Crc32c, Generation, Lba, PgId, PoolId, Sequence, Version};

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

/// Pseudo-random numbers from a seed (splitmix64).
struct Dice(u64);

impl Dice {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let value = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ (value >> 31)
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit
    }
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
