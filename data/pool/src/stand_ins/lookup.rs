//! Finding stand-ins. Nothing durable says where they are, so all online devices are asked, and only after the positions have failed.

use super::unless_offline;
use crate::pool::Pool;
use crate::view::Link;
use futures::future::join_all;
use lsm_block::store::StoreError;
use lsm_block::store::stand_ins::{StandIn, id_of, original};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use xsan_types::{DeviceId, ErrorKind, PgId, PoolId, SegmentName, ShardId, ShardIndex};
use xsan_wire::node::NodeError;

/// How long a device may take to list them.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Attempts after the first. Each uses other holders, in case one is damaged or has just freed its stand-in.
const ROUNDS: usize = 3;

/// Devices that are read instead of their positions, each with the id under which it has the shard.
pub(crate) type Substitutes = Vec<(usize, Arc<Link>, ShardId)>;

/// What devices said.
pub(super) struct Found {
    pub(super) stand_ins: BTreeSet<StandIn>,
    /// Shards that only a device outside their position has. A scan finds them again after they have moved and were freed.
    strays: BTreeSet<StandIn>,
    /// A device that did not answer, or is offline and expected back.
    silent: Option<DeviceId>,
}

pub(super) async fn find(pool: &Pool, segment: SegmentName) -> Found {
    let (view, width) = (pool.view(), pool.scheme().width());
    // The segment's own shards sort just before its stand-ins.
    let first = SegmentName { pg: PgId { pool: PoolId(0), index: 0 }, ..segment };
    let after = Some(ShardId { segment: first, index: ShardIndex(0) });
    let lists = view.links().iter().filter(|link| link.up).map(|link| async move {
        let list = link.node.list_shards(link.device, segment.volume, after, 2 * width as u32);
        let answer = pool.env.timeout(ANSWER_WITHIN, unless_offline(pool, link.device, list)).await;
        (link.device, answer.unwrap_or(Err(NodeError::Unavailable)))
    });
    let offline = view
        .links()
        .iter()
        .find(|link| !link.up && (!link.leaving || link.is_witness() || view.is_holder(link.device)));
    let mut found =
        Found { stand_ins: BTreeSet::new(), strays: BTreeSet::new(), silent: offline.map(|link| link.device) };
    let mut placed = BTreeSet::new();
    for (device, answer) in join_all(lists).await {
        if matches!(answer, Err(NodeError::Unavailable)) {
            found.silent = Some(device);
        }
        for info in answer.into_iter().flatten() {
            let shard = original(info.shard.segment).unwrap_or(info.shard);
            let (position, one) = (usize::from(shard.index.0), StandIn { index: shard.index, device });
            if shard.segment != segment || position >= width {
                continue;
            }
            let mut holders =
                view.position(segment.pg, position).into_iter().chain(view.former_holders(segment.pg, position));
            if shard != info.shard {
                found.stand_ins.insert(one);
                placed.insert(shard.index);
            } else if holders.any(|holder| holder.device == device) {
                placed.insert(shard.index);
            } else if !info.open {
                found.strays.insert(one);
            }
        }
    }
    found.strays.retain(|stray| !placed.contains(&stray.index));
    found
}

/// One holder for each position that has any.
fn choose(stand_ins: &BTreeSet<StandIn>, round: usize) -> Vec<StandIn> {
    let all: Vec<StandIn> = stand_ins.iter().copied().collect();
    all.chunk_by(|a, b| a.index == b.index).map(|holders| holders[round % holders.len()]).collect()
}

/// An operation on a segment that has failed with the shards at their positions.
pub(crate) struct Failed {
    pub(crate) segment: SegmentName,
    pub(crate) error: StoreError,
    /// Whether to repeat it even if no stand-in is found: one may have been freed since, because its position was filled.
    pub(crate) may_be_outdated: bool,
    /// Whether it is a sealed segment, so that a device which cannot be asked may hold the answer.
    pub(crate) may_have_stand_ins: bool,
}

/// Repeats the operation with stand-ins.
pub(crate) async fn retry<T, F: Future<Output = Result<T, StoreError>>>(
    pool: &Pool,
    failed: Failed,
    attempt: impl Fn(Substitutes) -> F,
) -> Result<T, StoreError> {
    let Failed { segment, mut error, may_be_outdated, may_have_stand_ins } = failed;
    if error == StoreError::Internal {
        return Err(error);
    }
    let (mut tried, mut silent) = ((!may_be_outdated).then(Vec::new), None);
    for round in 0..ROUNDS {
        let found = find(pool, segment).await;
        let chosen = choose(&(&found.stand_ins | &found.strays), round);
        silent = found.silent;
        if tried.as_ref() == Some(&chosen) {
            break;
        }
        let view = pool.view();
        let substitute = |one @ &StandIn { index, device }: &StandIn| {
            let id = if found.strays.contains(one) { ShardId { segment, index } } else { id_of(segment, index) };
            Some((usize::from(index.0), Arc::clone(view.link(device)?), id))
        };
        match attempt(chosen.iter().filter_map(substitute).collect()).await {
            Ok(done) => return Ok(done),
            Err(_) if chosen.is_empty() => break,
            // A holder that does not answer is a reason to wait. Nothing else makes the first error worse.
            Err(again) if again.kind() == ErrorKind::Unavailable && error.kind() != ErrorKind::Unavailable => {
                error = again;
            }
            Err(_) => {}
        }
        tried = Some(chosen);
    }
    match silent {
        Some(device) if may_have_stand_ins && error.kind() != ErrorKind::Unavailable => {
            Err(StoreError::Unavailable { device })
        }
        _ => Err(error),
    }
}
