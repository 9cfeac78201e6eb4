//! Rebuilds the missing shards of a segment for the owner of a volume on another host (docs/design/placement.md#helpers).

use crate::volumes::VolumeManager;
use lsm_block::store::Holes;
use xsan_pool::Order;

pub(crate) use xsan_cluster::rebuild::{Rebuild, Rebuilt};

/// Executes an order in this process. Returns `None` if it was not executed.
pub async fn execute(volumes: &VolumeManager, order: Order) -> Option<Holes> {
    let pool = volumes.pools().get(order.segment.pg.pool)?;
    tokio::select! {
        biased;
        // A shutdown waits for all requests of other nodes.
        () = volumes.closing() => None,
        filled = pool.help(order) => filled,
    }
}
