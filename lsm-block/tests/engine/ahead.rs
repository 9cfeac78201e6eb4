//! What is read ahead of a stream is what it would have read.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE};
use lsm_block::{AckPolicy, Piece, Volume};
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, Scheme};

const READ_BYTES: u64 = 16 * BLOCK_BYTES;

async fn read(volume: &Arc<Volume>, offset: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    for piece in volume.read(offset, READ_BYTES).await.expect("a read") {
        match piece {
            Piece::Data(data) => bytes.extend_from_slice(&data),
            Piece::Hole(length) => bytes.resize(bytes.len() + length as usize, 0),
        }
    }
    bytes
}

#[test]
fn streams_in_any_direction_find_the_newest_bytes_though_they_were_read_ahead() {
    in_jumping_time(async |env| {
        for seed in 0..crate::rig::seeds(4) {
            let mut rig = Rig::new(&env, seed, Scheme::rs(4, 2).unwrap(), true, AckPolicy::Replicated);
            let volume = rig.open().await;
            let mut image = vec![0; SIZE as usize];
            let mut write = async |offset: u64, bytes: u64, value: u8| {
                volume.write(offset, Buf::copied(&vec![value; bytes as usize]), false).await.expect("a write");
                image[offset as usize..(offset + bytes) as usize].fill(value);
                image.clone()
            };
            for offset in (0..SIZE).step_by(1 << 20) {
                write(offset, 1 << 20, (offset >> 20) as u8 + 1).await;
            }
            volume.checkpoint().await.expect("a checkpoint");
            let mut now = write(0, BLOCK_BYTES, 99).await;
            for round in 0..4 {
                let step = READ_BYTES as usize * if round < 2 { 1 } else { 2 };
                let mut offsets: Vec<u64> = (0..SIZE).step_by(step).collect();
                if round % 2 == 1 {
                    offsets.reverse();
                }
                let (before, reads) = (volume.status().counters.ahead_reads, offsets.len() as u64);
                for offset in offsets {
                    let expected = &now[offset as usize..(offset + READ_BYTES) as usize];
                    assert!(read(&volume, offset).await == expected, "seed {seed}, round {round}, at {offset}");
                    // Often where it was read ahead already.
                    if rig.dice.below(3) == 0 {
                        let blocks = 1 + rig.dice.below(20);
                        let near = (offset / BLOCK_BYTES + rig.dice.below(200)).saturating_sub(100);
                        let at = near.min(SIZE / BLOCK_BYTES - blocks);
                        now = write(at * BLOCK_BYTES, blocks * BLOCK_BYTES, rig.dice.below(250) as u8).await;
                    }
                }
                let found = volume.status().counters.ahead_reads - before;
                assert!(found > reads / 4, "seed {seed}, round {round}: {found} of {reads}");
            }
            volume.close().await.expect("a clean hand-over");
        }
    });
}

#[test]
fn reads_that_come_together_find_what_the_first_ones_began_to_read_ahead() {
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        let volume = rig.open().await;
        volume.write(0, Buf::copied(&vec![1; 1 << 20]), false).await.expect("a write");
        volume.checkpoint().await.expect("a checkpoint");
        // Its index is in memory then.
        read(&volume, 0).await;
        futures::future::join_all((1..7).map(|number| read(&volume, number * READ_BYTES))).await;
        let found = volume.status().counters.ahead_reads;
        assert!(found >= 4, "{found}: the third read makes a stream");
    });
}
