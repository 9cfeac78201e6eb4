//! Calls to the node of one device, and notifications of all nodes. The node's call starts before the function returns, unless it is a listing.

use crate::pool::Shared;
use crate::space::insist;
use crate::view::{Link, View};
use lsm_block::store::{HeldShard, StoreError, StoreResult};
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{
    Appended, ClosedMember, DeviceId, Generation, MemberRef, RegisterView, SegmentName, SetId, ShardId, VolumeId,
};
use xsan_wire::node::{AppendMode, NodeApi, NodeError, NodeResult};

/// Shards asked for at once.
const LIST_MAX: u32 = 1024;

/// What a node's refusal means to a volume's owner. A member that is not where it was is as good as closed (P3).
fn member_error(device: DeviceId, error: &NodeError) -> StoreError {
    match error {
        NodeError::Closed | NodeError::NotLive { .. } | NodeError::NotFound => StoreError::Closed { device },
        NodeError::NoSpace => StoreError::NoSpace,
        NodeError::Invalid => StoreError::Internal,
        _ => StoreError::Unavailable { device },
    }
}

/// A refusal that is an answer of its own kind, not a statement about a member.
fn read_error(device: DeviceId, segment: SegmentName, offset: u64, error: &NodeError) -> StoreError {
    match error {
        NodeError::NotFound => StoreError::NotFound,
        NodeError::Corrupt => StoreError::Corrupt { segment, offset },
        other => member_error(device, other),
    }
}

/// Calls the node of `device` and maps its refusals.
pub(crate) fn call<T: Send + 'static, U: Send + 'static>(
    view: &View,
    device: DeviceId,
    start: impl FnOnce(&Arc<Link>) -> NodeResult<T>,
    map: impl FnOnce(T) -> U + Send + 'static,
) -> StoreResult<U> {
    match view.link(device) {
        Some(link) => {
            let answer = start(link);
            Box::pin(async move { answer.await.map(map).map_err(|error| member_error(device, &error)) })
        }
        None => Box::pin(std::future::ready(Err(StoreError::Unavailable { device }))),
    }
}

pub(crate) fn append(
    shared: &Arc<Shared>,
    member: MemberRef,
    segment: SegmentName,
    offset: u64,
    data: Buf,
    flush: bool,
) -> StoreResult<Appended> {
    let bytes = data.len() as u64;
    let append = move |link: &Link, room| {
        link.node.append_with(member, segment, offset, data.clone(), AppendMode { room, flush })
    };
    call(&shared.view(), member.device, |link| insist(shared, link, bytes, append), std::convert::identity)
}

pub(crate) fn close(
    view: &View,
    device: DeviceId,
    volume: VolumeId,
    generation: Generation,
) -> StoreResult<Vec<ClosedMember>> {
    let Some(link) = view.link(device) else {
        // Any other unknown device may be newer than this map.
        let error =
            if view.map.lost.contains(&device) { StoreError::NotFound } else { StoreError::Unavailable { device } };
        return Box::pin(std::future::ready(Err(error)));
    };
    let answer = link.node.close(device, volume, generation);
    Box::pin(async move {
        answer.await.map_err(|error| match error {
            // The device itself is gone: lost (C3), not refused.
            NodeError::NotFound => StoreError::NotFound,
            error => member_error(device, &error),
        })
    })
}

pub(crate) fn read_replica(
    view: &View,
    device: DeviceId,
    (volume, set): (VolumeId, SetId),
    segment: SegmentName,
    offset: u64,
    length: u32,
) -> StoreResult<Buf> {
    let Some(link) = view.link(device) else {
        return Box::pin(std::future::ready(Err(StoreError::Unavailable { device })));
    };
    let answer = link.node.read_replica(device, volume, set, segment, offset, length);
    Box::pin(async move { answer.await.map_err(|error| read_error(device, segment, offset, &error)) })
}

pub(crate) fn list(
    view: &View,
    device: DeviceId,
    volume: VolumeId,
    after: Option<ShardId>,
) -> StoreResult<Vec<HeldShard>> {
    let list = |link: &Arc<Link>| -> NodeResult<_> {
        let link = Arc::clone(link);
        Box::pin(async move {
            let _permit = link.load.listings.acquire().await;
            link.node.list_shards(device, volume, after, LIST_MAX).await
        })
    };
    call(view, device, list, |page| {
        page.into_iter().map(|info| HeldShard { shard: info.shard, bytes: info.bytes, open: info.open }).collect()
    })
}

/// Starts a call on every node and waits for those that are up, except the witness. What fails is only noted: none of these calls is owed (P2, P7).
fn notify_all(
    shared: &Arc<Shared>,
    what: &'static str,
    start: impl Fn(&Arc<dyn NodeApi>) -> NodeResult<()>,
) -> StoreResult<()> {
    let tell = |node: &Arc<dyn NodeApi>| unless_down(Arc::clone(shared), Arc::clone(node), start(node));
    let view = shared.view();
    let answers: Vec<_> = view.nodes.iter().filter(|node| !view.is_witness(node)).map(tell).collect();
    if let Some(answer) = view.nodes.iter().find(|node| view.is_witness(node)).map(tell) {
        drop(shared.env.spawn("notify the witness", async move { drop(answer.await) }));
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
async fn unless_down(shared: Arc<Shared>, node: Arc<dyn NodeApi>, answer: NodeResult<()>) -> Result<(), NodeError> {
    shared.while_map(|view| view.is_up(&node), answer).await.unwrap_or(Err(NodeError::Unavailable))
}

pub(crate) fn delete(shared: &Arc<Shared>, segments: &[SegmentName]) -> StoreResult<()> {
    notify_all(shared, "delete", |node| node.delete_segments(segments.to_vec()))
}

pub(crate) fn registered(shared: &Arc<Shared>, register: RegisterView) -> StoreResult<()> {
    notify_all(shared, "registered", |node| node.registered(register))
}
