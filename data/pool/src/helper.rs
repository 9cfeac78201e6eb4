//! Missing positions are computed by the node that is to hold them (RFC 0033). So a rebuild has the links and processors
//! of all nodes, and not only those of the volume's owner.

use crate::background::{self, Kind};
use crate::holes;
use crate::pool::Shared;
use crate::put::wait_for_epoch;
use crate::view::View;
use lsm_block::store::{Holes, StoreError};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_types::{Epoch, SegmentName, ShardIndex};

/// How long a helper tries, its wait for a turn included.
const HELPS_FOR: Duration = Duration::from_secs(20);
/// How long an owner waits for it. By then the helper has given up, so the two do not both work.
const ANSWERS_WITHIN: Duration = Duration::from_secs(22);
/// Segments at a time of a volume, for each node that may help. One is read while the other is written.
const ORDERS_PER_NODE: usize = 2;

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
    /// The owner rests between its turns, for its guests. They share the devices that the helper reads.
    pub gives_way: bool,
}

/// What a helper answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filled {
    /// Positions that are still missing. The others are on their devices, flushed.
    pub missing: Vec<ShardIndex>,
    /// The helper rests between its turns, for its own guests.
    pub gives_way: bool,
}

/// Another node, as one that takes orders.
pub trait Helper: Send + Sync + 'static {
    /// Has it run [`crate::Pool::help`]. `None`: it has not done that, or nothing is known after `patience`.
    fn fill(&self, order: Order, patience: Duration) -> BoxFuture<'static, Option<Filled>>;
}

/// See `SegmentStore::fills_at_once`.
pub(crate) fn fills_at_once(shared: &Shared) -> usize {
    let view = shared.view();
    // While work rests, more would only wait for a turn.
    let nodes = if view.has_helpers() && !shared.background.gives_way() { view.nodes.len() } else { 0 };
    (nodes * ORDERS_PER_NODE).clamp(background::REPAIRS as usize, background::ORDERS as usize)
}

/// See `SegmentStore::fill_holes`. That a segment is lost is found in this process, and never taken from a helper.
pub(crate) async fn fill(
    shared: Arc<Shared>,
    segment: SegmentName,
    bytes: u64,
    holes: Holes,
) -> Result<Holes, StoreError> {
    let mut changes = shared.changes();
    let fill_here = || holes::fill(Arc::clone(&shared), segment, bytes, holes.clone(), false);
    if !shared.view().has_helpers() {
        return fill_here().await;
    }
    loop {
        let fill = async {
            match order(&shared, segment, bytes, &holes).await {
                Some(left) => Ok(left),
                None => fill_here().await,
            }
        };
        tokio::select! {
            biased;
            Ok(()) = changes.changed() => {}
            filled = fill => return filled,
        }
        // Many segments are under way. They make room for those that a new loss has made urgent.
        if !is_urgent(&shared, segment, &holes) {
            return Ok(holes);
        }
    }
}

fn is_urgent(shared: &Shared, segment: SegmentName, holes: &Holes) -> bool {
    holes::survives(shared, segment.pg, &holes.0) == 0
}

/// Has a helper fill holes, and answers those that are left. `None`: it has filled none, and the owner is to try.
async fn order(shared: &Arc<Shared>, segment: SegmentName, bytes: u64, holes: &Holes) -> Option<Holes> {
    let view = shared.view();
    let helper = choose(shared, &view, segment, holes)?;
    let kind = if is_urgent(shared, segment, holes) { Kind::UrgentOrder } else { Kind::Order };
    let _turn = background::turn(Arc::clone(shared), kind).await;
    let gives_way = shared.background.gives_way();
    let order = Order { segment, segment_bytes: bytes, missing: holes.0.clone(), epoch: view.epoch, gives_way };
    let filled = helper.fill(order, ANSWERS_WITHIN).await?;
    if filled.gives_way {
        shared.background.helper_gives_way(shared.env.now());
    }
    let left: Vec<ShardIndex> = holes.0.iter().copied().filter(|hole| filled.missing.contains(hole)).collect();
    (left.len() < holes.0.len()).then_some(Holes(left))
}

/// The node of a missing position that may take its shard. Segments take turns, so that the nodes of all positions work.
fn choose(shared: &Shared, view: &View, segment: SegmentName, holes: &Holes) -> Option<Arc<dyn Helper>> {
    let mut places: Vec<_> = holes.0.iter().filter_map(|hole| view.up_position(segment.pg, hole.0.into())).collect();
    places.retain(|link| !shared.full.devices().contains(&link.device));
    let at = segment.number.checked_rem(places.len() as u64)?;
    places[at as usize].helper.clone()
}

/// See [`crate::Pool::help`].
pub(crate) async fn help(shared: Arc<Shared>, order: Order) -> Option<Filled> {
    let Order { segment, segment_bytes, missing, epoch, gives_way } = order;
    let fill = async {
        wait_for_epoch(&shared, epoch).await;
        let fill = holes::fill(Arc::clone(&shared), segment, segment_bytes, Holes(missing), gives_way);
        under_map(&shared, epoch, fill).await
    };
    let left = shared.env.timeout(HELPS_FOR, fill).await??.ok()?;
    Some(Filled { missing: left.0, gives_way: shared.background.repair_gives_way(shared.env.now()) })
}

/// What `work` answers, if the map is that of `epoch` from its beginning to its end. It is given up with the map.
async fn under_map<T>(shared: &Shared, epoch: Epoch, work: impl Future<Output = T>) -> Option<T> {
    let mut changes = shared.changes();
    let is_current = || shared.view().epoch == epoch;
    tokio::select! {
        biased;
        () = async { while is_current() && changes.changed().await.is_ok() {} } => None,
        done = work => is_current().then_some(done),
    }
}
