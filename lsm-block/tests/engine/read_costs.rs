//! How many reads cleaning and takeovers need (docs/design/space.md#bounded-steps).

use crate::clean::{BLOCKS, reads, rig, write};
use crate::clock::in_jumping_time;
use crate::rig::Rig;
use lsm_block::index::{PageCache, Policy, SegmentKind};
use lsm_block::{AckPolicy, Tuning};
use std::sync::Arc;
use std::time::Duration;
use xsan_types::{BLOCK_BYTES, Scheme};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn four_copied_blocks_cost_at_most_one_read_with_an_index_of_ten_times_the_cache() {
    const LARGE: u64 = 16_384;
    const CACHE_BYTES: usize = 12 << 10;
    in_jumping_time(async |env| {
        let mut rig = Rig { cache: Arc::new(PageCache::new(CACHE_BYTES)), ..rig(&env) };
        // As in a large volume, the index has more leaves than a victim has blocks.
        let index = Policy { step_bytes: 512 << 10, page_bytes_max: 512, ..Policy::default() };
        let volume = rig.open_tuned(Tuning { index, ..Rig::tuning() }).await;
        volume.resize(LARGE * BLOCK_BYTES).await.expect("it grows");
        for at in 0..LARGE {
            write(&volume, at * 7919 % LARGE, 1).await.expect("a write");
        }
        volume.checkpoint().await.expect("a checkpoint");
        let pages = volume.index().segments().into_iter().filter(|one| one.kind == SegmentKind::Index);
        let unpadded = pages.map(|one| one.live).sum::<u64>() / BLOCK_BYTES * index.page_bytes_max as u64;
        assert!(unpadded >= 10 * CACHE_BYTES as u64);
        rig.store.set_space_limit((LARGE * BLOCK_BYTES * 5 / 4) as usize);
        let before = rig.store.reads();
        for _ in 0..LARGE / 2 {
            write(&volume, rig.dice.below(LARGE), 2).await.expect("a write");
        }
        // Those of merges, scans, footers and data all count.
        let (reads, counters) = (rig.store.reads() - before, volume.status().counters);
        let copied = counters.copied_blocks + counters.packed_blocks;
        println!("{reads} reads for {copied} blocks");
        assert!(copied > LARGE / 4 && reads <= copied / 4, "{counters:?}");
    });
}

#[test]
fn a_takeover_after_days_of_lone_writes_takes_at_most_64_rounds() {
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), true, AckPolicy::Replicated);
        let volume = rig.open_tuned(Tuning::default()).await;
        // The worst moment: one more write would seal the segment that causes the second checkpoint.
        for at in 0..2 * 256 * 16 - 1 {
            write(&volume, at % BLOCKS, 1).await.expect("a write");
            env.sleep(MINUTE / 2).await;
        }
        volume.abandon();
        let before = (rig.store.rounds(), rig.store.reads());
        let volume = rig.open_tuned(Tuning::default()).await;
        let (rounds, read) = (rig.store.rounds() - before.0, rig.store.reads() - before.1);
        println!("{rounds} rounds of calls of any kind, with {read} reads");
        assert!(rounds <= 64 && read > 200);
        reads(&rig, &volume, &[1; BLOCKS as usize]).await;
    });
}
