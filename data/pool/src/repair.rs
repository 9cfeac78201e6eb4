//! Rewriting damaged blocks where they lie, behind the read that found them. Never fails a read.

use crate::read::{BLOCK, Reading};
use std::sync::Arc;
use xsan_env::Buf;

/// Rewrites the blocks of shard `index` from `offset` in which `wrong` (nothing: unreadable) is not `right`. Lengths are
/// multiples of 4096, `right` is aligned.
pub(crate) fn differences(reading: &Reading, index: usize, offset: u64, wrong: Option<&[u8]>, right: &Buf) {
    let is_wrong = |block: usize| match wrong {
        Some(wrong) => wrong.get(block * BLOCK..(block + 1) * BLOCK) != right.get(block * BLOCK..(block + 1) * BLOCK),
        None => true,
    };
    let blocks = right.len() / BLOCK;
    let mut block = 0;
    while block < blocks {
        let Some(first) = (block..blocks).find(|&block| is_wrong(block)) else { return };
        let end = (first..blocks).find(|&block| !is_wrong(block)).unwrap_or(blocks);
        let data = right.slice(first * BLOCK..end * BLOCK);
        rewrite(reading, index, offset + (first * BLOCK) as u64, data);
        block = end;
    }
}

/// Starts one repair, unless too many are running.
fn rewrite(reading: &Reading, index: usize, offset: u64, data: Buf) {
    let pool = &reading.pool;
    let blocks = (data.len() / BLOCK) as u64;
    pool.stats.damaged_blocks.add(blocks);
    let Some((holders, shard)) = reading.source(index) else { return pool.stats.repairs_failed.add(blocks) };
    let Ok(permit) = Arc::clone(&pool.repairs).try_acquire_owned() else {
        return pool.stats.repairs_failed.add(blocks);
    };
    let pool = Arc::clone(pool);
    let device = holders.first.device;
    let repair = holders.ask(move |link| link.node.repair_shard(link.device, shard, offset, data.clone()));
    reading.pool.env.spawn("repair", async move {
        match repair.await {
            Ok(()) => {
                pool.stats.repaired_blocks.add(blocks);
                tracing::warn!(%shard, %device, offset, blocks, "damaged blocks rewritten");
            }
            Err(error) => {
                pool.stats.repairs_failed.add(blocks);
                tracing::warn!(%shard, %device, offset, blocks, %error, "damaged blocks not rewritten");
            }
        }
        drop(permit);
    });
}
