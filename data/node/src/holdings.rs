//! Which volumes a device holds anything of.

use crate::node::Node;
use std::collections::BTreeSet;
use xsan_types::{DeviceId, Generation, PgId, PoolId, SegmentName, ShardId, ShardIndex, VolumeId};
use xsan_wire::node::NodeError;

impl Node {
    /// The volumes with a journal member or a shard on a device. It reads one index entry per volume.
    ///
    /// # Errors
    /// The device is not open, or its index cannot be read.
    pub async fn volumes_on(&self, device: DeviceId) -> Result<BTreeSet<VolumeId>, NodeError> {
        let device = self.device(device)?;
        let mut volumes: BTreeSet<VolumeId> = {
            let inner = device.lock();
            let open = inner.state.open_shards.keys().map(|shard| shard.segment.volume);
            inner.state.members.keys().map(|(volume, _)| *volume).chain(open).collect()
        };
        let mut after = None;
        while let Some((shard, _)) = device.index_call(move |index| index.page(after, 1)).await?.pop() {
            volumes.insert(shard.segment.volume);
            after = Some(last_shard(shard.segment.volume));
        }
        Ok(volumes)
    }
}

/// No shard of `volume` sorts after this one.
fn last_shard(volume: VolumeId) -> ShardId {
    let pg = PgId { pool: PoolId(u32::MAX), index: u32::MAX };
    let segment = SegmentName { volume, generation: Generation(u64::MAX), number: u64::MAX, pg };
    ShardId { segment, index: ShardIndex(u8::MAX) }
}
