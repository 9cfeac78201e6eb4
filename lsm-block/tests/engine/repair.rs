//! The order in which missing positions are filled.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE, VOLUME};
use lsm_block::memory_store::MemoryConfig;
use lsm_block::store::SegmentStore;
use lsm_block::{AckPolicy, Tuning};
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, Scheme, SegmentName, ShardIndex};

#[test]
fn segments_that_one_more_loss_would_end_are_filled_before_all_others() {
    in_jumping_time(async |env| {
        let config = MemoryConfig { scheme: Scheme::rs(4, 2).unwrap(), devices: 10, ..MemoryConfig::default() };
        let rig = Rig::on(&env, config, AckPolicy::Replicated);
        let volume = rig.open_tuned(Tuning { segment_bytes: 256 << 10, ..Rig::tuning() }).await;
        for offset in (0..SIZE).step_by(BLOCK_BYTES as usize) {
            volume.write(offset, Buf::copied(&[1; BLOCK_BYTES as usize]), false).await.expect("a write");
        }
        volume.checkpoint().await.expect("a checkpoint");
        let segments = rig.store.segments(VOLUME).len();

        // All miss their first position. Some have another one on a device that is offline.
        let offline = rig.store.devices()[0];
        rig.store.stop(offline);
        rig.store.lose_position(ShardIndex(0));
        rig.until(&volume, |status| !status.unchecked && rig.store.repairs() > segments as u64 / 2).await;

        let has_redundancy = |name: &SegmentName| !rig.store.positions(name.pg)[1..].contains(&Some(offline));
        let mut order: Vec<bool> = rig.store.repaired().iter().map(has_redundancy).collect();
        assert!(order.len() > 10, "only {} were filled", order.len());
        order.dedup();
        assert_eq!(order, [false, true]);
    });
}
