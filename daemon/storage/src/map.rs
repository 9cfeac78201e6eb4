//! The placement map as a storage node sees it.

use raft_meta::{Consensus, MetaState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Env;
use xsan_node::{Assignment, Node};
use xsan_types::{DeviceId, Epoch, PgId, PoolId, ShardId, ShardIndex};

/// The pause between attempts while the metadata has no quorum.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// The device a position belongs to; `None` for a hole, and for groups that the metadata does not know.
pub fn place(view: &MetaState, pg: PgId, index: ShardIndex) -> Option<DeviceId> {
    let group = view.pools.get(&pg.pool)?.places().group(pg)?;
    *group.get(usize::from(index.0))?
}

/// The metadata as a storage node needs it.
pub struct HostMap(pub Arc<MetaState>);

impl Assignment for HostMap {
    fn epoch(&self) -> Epoch {
        self.0.epoch
    }

    fn is_elsewhere(&self, device: DeviceId, shard: ShardId) -> bool {
        place(&self.0, shard.segment.pg, shard.index).is_some_and(|place| place != device)
    }

    fn is_given_up(&self, device: DeviceId) -> bool {
        self.0.is_given_up(device)
    }

    fn unthrottled_pools(&self) -> BTreeSet<PoolId> {
        self.0.pools.keys().copied().filter(|pool| self.0.prefers_redundancy(*pool)).collect()
    }
}

/// Waits until the metadata here holds every change made before this call. After a restart, the local replica may be older
/// than a map that this node has already acted on (docs/design/placement.md#moves, rule 3).
pub async fn wait_for_newest(env: &Env, meta: &dyn Consensus) {
    while meta.read_barrier().await.is_err() {
        env.sleep(RETRY_AFTER).await;
    }
}

pub(crate) fn set_map(node: &Node, view: Arc<MetaState>) {
    let places: Arc<dyn Assignment> = Arc::new(HostMap(view));
    node.set_map(&places);
}
