//! Calls to the node of one device, and notifications of all nodes. The node's call starts before the function returns, unless it is a listing.

use crate::pool::Pool;
use crate::view::{Link, View};
use futures::FutureExt;
use lsm_block::store::{HeldShard, StoreError, StoreResult};
use std::sync::Arc;
use xsan_types::{DeviceId, RegisterView, SegmentName, ShardId, VolumeId};
use xsan_wire::node::{NodeApi, NodeError, NodeResult, ShardInfo};

/// Shards asked for at once.
const LIST_MAX: u32 = 1024;

/// What a node's refusal means to a volume's owner. A member that is not where it was is as good as closed (P3).
pub(crate) fn member_error(device: DeviceId, error: &NodeError) -> StoreError {
    match error {
        NodeError::Closed | NodeError::NotLive { .. } | NodeError::NotFound => StoreError::Closed { device },
        NodeError::NoSpace => StoreError::NoSpace,
        NodeError::Invalid => StoreError::Internal,
        _ => StoreError::Unavailable { device },
    }
}

/// The same for a call whose `NotFound` is an answer, and no statement about a member.
pub(crate) fn answer_error(device: DeviceId, error: &NodeError) -> StoreError {
    if *error == NodeError::NotFound { StoreError::NotFound } else { member_error(device, error) }
}

/// Calls the node of `device`, and converts its answer.
pub(crate) fn call_with<T: Send + 'static, U: Send + 'static>(
    view: &View,
    device: DeviceId,
    start: impl FnOnce(&Arc<Link>) -> NodeResult<T>,
    convert: impl FnOnce(Result<T, NodeError>) -> Result<U, StoreError> + Send + 'static,
) -> StoreResult<U> {
    match view.link(device) {
        Some(link) => Box::pin(start(link).map(convert)),
        None => Box::pin(std::future::ready(Err(StoreError::Unavailable { device }))),
    }
}

/// The same for a call to a journal member.
pub(crate) fn call<T: Send + 'static>(
    view: &View,
    device: DeviceId,
    start: impl FnOnce(&Arc<Link>) -> NodeResult<T>,
) -> StoreResult<T> {
    call_with(view, device, start, move |answer| answer.map_err(|error| member_error(device, &error)))
}

impl Pool {
    /// Shards that a device holds of a volume, in order, the first behind `after`; empty at the end.
    pub fn list(&self, device: DeviceId, volume: VolumeId, after: Option<ShardId>) -> StoreResult<Vec<HeldShard>> {
        call(&self.view(), device, |link| {
            let link = Arc::clone(link);
            Box::pin(async move {
                let _permit = link.load.listings.acquire().await;
                let page = link.node.list_shards(device, volume, after, LIST_MAX).await?;
                let held = |ShardInfo { shard, bytes, open, .. }| HeldShard { shard, bytes, open };
                Ok(page.into_iter().map(held).collect())
            })
        })
    }

    /// Tells all nodes of a registered change so that they free what no longer counts; best effort.
    pub fn registered(self: &Arc<Self>, register: RegisterView) -> StoreResult<()> {
        if register.deleted {
            crate::bucket::forget(self, register.volume);
        }
        notify_all(self, "registered", |node| node.registered(register))
    }
}

/// Starts a call on every node and waits for those that are up, except the witness. What fails is only noted: none of these calls is owed (P2, P7).
fn notify_all(
    pool: &Arc<Pool>,
    what: &'static str,
    start: impl Fn(&Arc<dyn NodeApi>) -> NodeResult<()>,
) -> StoreResult<()> {
    let tell = |node: &Arc<dyn NodeApi>| unless_down(Arc::clone(pool), Arc::clone(node), start(node));
    let view = pool.view();
    let answers: Vec<_> = view.nodes.iter().filter(|node| !view.is_witness(node)).map(tell).collect();
    if let Some(answer) = view.nodes.iter().find(|node| view.is_witness(node)).map(tell) {
        drop(pool.env.spawn("notify the witness", async move { drop(answer.await) }));
    }
    Box::pin(async move {
        for answer in futures::future::join_all(answers).await {
            if let Err(error) = answer {
                tracing::debug!(what, %error, "cannot notify a node");
            }
        }
        Ok(())
    })
}

/// A node's answer, or `Unavailable` once the map has none of its devices up. One whose disk hangs takes calls, and answers none.
async fn unless_down(pool: Arc<Pool>, node: Arc<dyn NodeApi>, answer: NodeResult<()>) -> Result<(), NodeError> {
    pool.while_map(|view| view.is_up(&node), answer).await.unwrap_or(Err(NodeError::Unavailable))
}

pub(crate) fn delete(pool: &Arc<Pool>, segments: &[SegmentName]) -> StoreResult<()> {
    notify_all(pool, "delete", |node| node.delete_segments(segments.to_vec()))
}
