//! Removes what a discarded history has written from a disk that is not open (docs/design/history.md#recovery).

use crate::error::NodeOpenError;
use crate::format::{LogRecord, SHARD_HEADER_BYTES};
use crate::log::{Log, Replay, read_superblock};
use crate::rebuild::headers;
use crate::state::State;
use crate::{Node, OpenProgress};
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_env::{BufPool, Disk, Env};
use xsan_types::{DeviceId, Generation, ShardId, VolumeId};

impl Node {
    /// Erases the shards and journal members of these volumes, from these generations on. Freeing them is not enough, because a scan
    /// would find their headers again. It can be repeated. The caller must discard the shard index.
    ///
    /// # Errors
    /// The disk is no device, or cannot be read or written.
    pub async fn erase_generations(
        env: &Env,
        disk: &Arc<dyn Disk>,
        device: DeviceId,
        first: &BTreeMap<VolumeId, Generation>,
    ) -> Result<(), NodeOpenError> {
        let is_erased = |volume, generation| first.get(&volume).is_some_and(|first| generation >= *first);
        let is_foreign = |shard: &ShardId| is_erased(shard.segment.volume, shard.segment.generation);
        let (buffers, io) = (BufPool::new(0, 4 << 20), |source| NodeOpenError::Io { device, source });
        let newest =
            read_superblock(disk, &buffers).await.map_err(io)?.map_err(|_| NodeOpenError::SuperblockDamaged)?;
        let Replay { mut log, mut records, .. } = Log::open(Arc::clone(disk), buffers.clone(), newest).await?;
        for (shard, entry) in headers(env, disk, &buffers, &newest.block, &OpenProgress::default()).await.map_err(io)? {
            if let Some(header) = entry.extents.first().filter(|_| is_foreign(&shard)) {
                disk.write(header.offset, buffers.copy_of(&[0; SHARD_HEADER_BYTES])).await.map_err(io)?;
            }
        }
        records.retain(|record| {
            !matches!(record, LogRecord::ShardPut { shard, .. } | LogRecord::OpenShardGrew { shard, .. } if is_foreign(shard))
        });
        let mut state = State::default();
        records.iter().for_each(|record| drop(state.apply(record)));
        let members = state.members.into_keys().filter(|(volume, set)| is_erased(*volume, set.generation));
        records.extend(members.map(|(volume, set)| LogRecord::MemberFreed { volume, set }));
        log.flip(&records, &[], newest.block.sector).await.map_err(io)
    }
}
