//! Other nodes compute missing shards for the owner of a volume (docs/design/placement.md#helpers). So a rebuild has the links and processors
//! of all nodes.

use crate::background;
use crate::holes;
use crate::pool::Pool;
use crate::put::wait_for_epoch;
use crate::slots::{Demand, Grant, Resource, Slot};
use crate::view::{Link, View};
use lsm_block::store::{Holes, StoreError};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_types::{Epoch, SegmentName, ShardIndex};

/// How long an order may wait at a helper. One that began later would be abandoned after its sources were read.
const BEGINS_WITHIN: Duration = Duration::from_secs(8);
/// How long a helper tries, that wait included.
const HELPS_FOR: Duration = Duration::from_secs(20);
/// How long an owner waits for it. By then the helper has given up, so the two do not both work.
const ANSWERS_WITHIN: Duration = Duration::from_secs(22);
/// Orders that a host has outstanding for one target disk. Some are being read while others are written.
const ORDERS_PER_TARGET: usize = 8;
/// Orders that a host has outstanding at a node, per disk of that node.
const ORDERS_PER_DISK: usize = 3;
/// Orders share a connection's requests with the reads and writes that execute other orders, and must leave most to those.
const ORDERS_PER_NODE_MAX: usize = 128;

/// What an owner asks of a helper.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// A sealed segment.
    pub segment: SegmentName,
    /// Its length.
    pub segment_bytes: u64,
    /// All positions that it misses.
    pub missing: Vec<ShardIndex>,
    /// The owner's map. Under another one the order is void.
    pub epoch: Epoch,
}

/// Another node, as one that takes orders.
pub trait Helper: Send + Sync + 'static {
    /// Has it run [`crate::Pool::help`]. `None`: it has not done that, or nothing is known after `patience`.
    fn repair(&self, order: Order, patience: Duration) -> BoxFuture<'static, Option<Holes>>;
}

/// See `SegmentStore::repair_holes`. That a segment is lost is found in this process, and never taken from a helper.
pub(crate) async fn repair(
    pool: Arc<Pool>,
    segment: SegmentName,
    bytes: u64,
    holes: Holes,
) -> Result<Holes, StoreError> {
    let mut changes = pool.changes();
    let repair_here = || holes::repair(Arc::clone(&pool), segment, bytes, holes.clone(), None);
    if pool.view().links().iter().all(|link| link.helper.is_none()) {
        return repair_here().await;
    }
    loop {
        let fill = async {
            let view = pool.view();
            // The slots are held while the owner does the work instead, or a helper that refuses at once would attract all orders.
            let (_slots, helper) = choose(&pool, &view, segment, &holes).await.unzip();
            let order = Order { segment, segment_bytes: bytes, missing: holes.0.clone(), epoch: view.map.epoch };
            match send(helper.flatten(), order).await {
                Some(left) => Ok(left),
                None => repair_here().await,
            }
        };
        tokio::select! {
            biased;
            Ok(()) = changes.changed() => {}
            filled = fill => return filled,
        }
        // Many segments are under way. They make room for those that a new loss has made urgent.
        if holes::survives(&pool, segment.pg, &holes.0) > 0 {
            return Ok(holes);
        }
    }
}

/// Has a helper fill holes, and answers those that are left. `None`: it has filled none, and the owner is to try.
async fn send(helper: Option<Arc<dyn Helper>>, order: Order) -> Option<Holes> {
    let holes = order.missing.clone();
    let answer = helper?.repair(order, ANSWERS_WITHIN);
    let Holes(missing) = answer.await?;
    let left: Vec<ShardIndex> = holes.iter().copied().filter(|hole| missing.contains(hole)).collect();
    (left.len() < holes.len()).then_some(Holes(left))
}

/// Waits until the targets and some node can take another order. Returns their slots, and the node unless it is this one.
/// `None`: there is no target, or no such node.
async fn choose(
    pool: &Pool,
    view: &View,
    segment: SegmentName,
    holes: &Holes,
) -> Option<(Grant, Option<Arc<dyn Helper>>)> {
    let mut targets: Vec<_> = holes.0.iter().filter_map(|hole| view.up_position(segment.pg, hole.0.into())).collect();
    targets.retain(|link| !pool.full.devices.lock().contains(&link.device));
    let sources = background::sources(pool, view, segment.pg, |index| holes.0.contains(&ShardIndex(index as u8)));
    // The targets of a lost disk may all be on one node. If that computed, its link would carry k times what was lost.
    let can_compute = |link: &&Arc<Link>| link.helper.is_some() || link.is_local;
    let mut nodes: Vec<&Arc<Link>> = sources.iter().map(|(_, link)| *link).filter(can_compute).collect();
    if nodes.is_empty() {
        nodes.extend(targets.iter().copied().filter(can_compute));
    }
    if targets.is_empty() || nodes.is_empty() {
        return None;
    }
    // Segments rotate among nodes that are equally busy.
    let first = (segment.number % nodes.len() as u64) as usize;
    nodes.rotate_left(first);
    let target = |link: &&Arc<Link>| Slot { resource: Resource::Disk(link.device), limit: ORDERS_PER_TARGET, cost: 1 };
    let demand = Demand {
        required: targets.iter().map(target).collect(),
        candidates: nodes.iter().map(|link| node_slot(view, link)).collect(),
        count: 1,
        ..Demand::default()
    };
    let rank = background::rank(pool.env.now(), sources.len().saturating_sub(pool.scheme().k()));
    let grant = pool.config.loads.orders.acquire(rank, demand).await;
    let helper = grant.chosen.first().and_then(|&at| nodes[at].helper.clone());
    Some((grant, helper))
}

/// A slot for an order at the node of a device.
fn node_slot(view: &View, of: &Link) -> Slot {
    let disks = || view.links().iter().filter(|link| Arc::ptr_eq(&link.node, &of.node));
    let resource = Resource::Node(disks().next().map_or(of.device, |link| link.device));
    Slot { resource, limit: (disks().count() * ORDERS_PER_DISK).min(ORDERS_PER_NODE_MAX), cost: 1 }
}

/// See [`crate::Pool::help`].
pub(crate) async fn help(pool: Arc<Pool>, order: Order) -> Option<Holes> {
    let Order { segment, segment_bytes, missing, epoch } = order;
    let fill = async {
        wait_for_epoch(&pool, epoch).await;
        let fill = holes::repair(Arc::clone(&pool), segment, segment_bytes, Holes(missing), Some(BEGINS_WITHIN));
        under_map(&pool, epoch, fill).await
    };
    pool.env.timeout(HELPS_FOR, fill).await??.ok()
}

/// What `work` answers, if the map is that of `epoch` from its beginning to its end. It is given up with the map.
async fn under_map<T>(pool: &Pool, epoch: Epoch, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        () = pool.until_map(|view| view.map.epoch != epoch) => None,
        done = work => (pool.view().map.epoch == epoch).then_some(done),
    }
}
