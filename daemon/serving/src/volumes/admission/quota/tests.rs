#![allow(clippy::disallowed_methods, reason = "`tokio::test` builds a runtime")]

use super::*;
use lsm_block::index::PageCache;
use lsm_block::memory_store::{MemoryConfig, MemoryRegisters, MemoryStore};
use lsm_block::{AckPolicy, Tuning, VolumeConfig};
use std::sync::Arc;
use xsan_env::{Buf, BufPool, OsRuntime};
use xsan_types::VolumeId;

#[tokio::test]
async fn a_write_whose_client_has_left_does_not_wait_for_a_recount() {
    let (env, id, registers) = (OsRuntime::current(), VolumeId(1), Arc::new(MemoryRegisters::default()));
    registers.create(id, 1 << 20);
    let config = VolumeConfig {
        id,
        env: env.clone(),
        buffers: BufPool::new(0, 1 << 20),
        store: Arc::new(MemoryStore::new(MemoryConfig::default())),
        registers,
        cache: Arc::new(PageCache::new(1 << 20)),
        blocks: Arc::default(),
        memory: Arc::default(),
        keys: None,
        ack: AckPolicy::Replicated,
        tuning: Tuning::default(),
    };
    let (volume, quota) = (Volume::open(config).await.expect("opened"), Quota::default());
    volume.write(0, Buf::copied(&[1; BLOCK_BYTES as usize]), false).await.expect("written");
    let admit =
        |offset, has_left| quota.admit_exactly(&env, &volume, BLOCK_BYTES, offset, BLOCK_BYTES, move || has_left);

    let running_recount = quota.counted_at.lock().await;
    assert!(admit(0, true).await.is_ok(), "an overwrite needs no recount");
    assert!(matches!(admit(BLOCK_BYTES, true).await, Err(VolumeError::Closed)));
    drop(running_recount);
    assert!(matches!(admit(BLOCK_BYTES, false).await, Err(VolumeError::QuotaReached)));
}
