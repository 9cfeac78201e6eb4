//! What the block cache answers is what the devices would.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE};
use lsm_block::{AckPolicy, BlockCache, Piece, Volume, VolumeConfig};
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, Scheme};

const BLOCKS: u64 = 200;

async fn open(rig: &Rig, blocks: &Arc<BlockCache>) -> Arc<Volume> {
    Volume::open(VolumeConfig { blocks: Arc::clone(blocks), ..rig.config(Rig::tuning()) }).await.expect("it opens")
}

async fn read(volume: &Volume, offset: u64, length: u64) -> Vec<u8> {
    let bytes = |piece| match piece {
        Piece::Data(data) => data.to_vec(),
        Piece::Hole(length) => vec![0; length as usize],
    };
    volume.read(offset, length).await.expect("a read").into_iter().map(bytes).collect::<Vec<_>>().concat()
}

#[test]
fn cached_blocks_never_hide_what_was_written_since_here_or_at_another_gateway() {
    in_jumping_time(async |env| {
        let mut rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), true, AckPolicy::Replicated);
        let gateways = [(); 2].map(|()| Arc::new(BlockCache::new(1 << 20)));
        let mut image = vec![0; SIZE as usize];
        for round in 0..8 {
            let volume = open(&rig, &gateways[round % 2]).await;
            for _ in 0..1000 {
                let (offset, length) = (rig.dice.below(BLOCKS * BLOCK_BYTES), 1 + rig.dice.below(5 * BLOCK_BYTES));
                let bytes = &mut image[offset as usize..][..length as usize];
                match rig.dice.below(40) {
                    0 => volume.checkpoint().await.expect("a checkpoint"),
                    1 => {
                        bytes.fill(0);
                        volume.zero(offset, length, false).await.expect("zeroes");
                    }
                    2..8 => {
                        bytes.fill_with(|| rig.dice.word() as u8);
                        volume.write(offset, Buf::copied(bytes), false).await.expect("a write");
                    }
                    _ => assert!(read(&volume, offset, length).await == bytes, "round {round}, at {offset}"),
                }
            }
            assert!(volume.status().counters.cache_hits > 100, "{:?}", volume.status().counters);
            volume.close().await.expect("a clean hand-over");
        }
    });
}

#[test]
fn an_owner_that_was_replaced_answers_nothing_from_its_cache() {
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        let old = open(&rig, &Arc::new(BlockCache::new(1 << 20))).await;
        old.write(0, Buf::copied(&[1; 4096]), false).await.expect("a write");
        old.checkpoint().await.expect("a checkpoint");
        assert_eq!(read(&old, 0, 4096).await, read(&old, 0, 4096).await);
        assert_eq!(old.status().counters.cache_hits, 1);
        let new = rig.open().await;
        new.write(0, Buf::copied(&[2; 4096]), false).await.expect("a write");
        assert!(old.read(0, 4096).await.is_err(), "a stale read (P8)");
    });
}
