//! Calls a storage node in this process. Like a remote node, it can stop or time out.

use std::sync::{Arc, RwLock};
use std::time::Duration;
use tokio::sync::watch;
use xsan_env::{Buf, Env};
use xsan_types::{
    Appended, ClosedMember, DeviceId, FlushRequest, Generation, Incarnation, MemberRef, RegisterView, SealedSegment,
    SegmentName, SetId, ShardId, VolumeId,
};
use xsan_wire::config::Limits;
use xsan_wire::node::{
    AppendMode, CreateMember, CreatedMember, DeviceStatus, HoldShard, NodeApi, NodeError, NodeResult, Priority,
    PutShard, Room, ShardInfo,
};

/// The calls of a node while it runs, `Unavailable` while it does not. A call that is under way when the node stops ends with
/// `Unavailable` at once: nothing is known of its outcome, as with a host that loses power.
#[derive(Default)]
pub struct NodeHandle {
    node: RwLock<Option<Arc<dyn NodeApi>>>,
    /// Counts stops.
    stops: watch::Sender<u64>,
    /// The clock of deadlines; `None`: calls wait for as long as it takes.
    clock: Option<Env>,
}

impl NodeHandle {
    /// Calls to `node` have the deadlines of the wire: a request to a disk that hangs times out, as on another host.
    #[must_use]
    pub fn with_deadlines(env: &Env, node: Arc<dyn NodeApi>) -> Self {
        Self { node: RwLock::new(Some(node)), clock: Some(env.clone()), ..Self::default() }
    }

    /// Calls go to `node` from now on.
    pub fn start(&self, node: Arc<dyn NodeApi>) {
        *self.node.write().expect("node lock") = Some(node);
    }

    /// Calls fail from now on, also those under way.
    pub fn stop(&self) {
        *self.node.write().expect("node lock") = None;
        self.stops.send_modify(|stops| *stops += 1);
    }

    /// Whether a node is behind the handle.
    pub fn is_up(&self) -> bool {
        self.node.read().expect("node lock").is_some()
    }

    fn call<T: Send + 'static>(&self, call: impl FnOnce(&dyn NodeApi) -> NodeResult<T>) -> NodeResult<T> {
        self.call_within(Limits::default().guest_for, call)
    }

    fn call_in_bulk<T: Send + 'static>(&self, call: impl FnOnce(&dyn NodeApi) -> NodeResult<T>) -> NodeResult<T> {
        self.call_within(Limits::default().bulk_for, call)
    }

    fn call_within<T: Send + 'static>(
        &self,
        limit: Duration,
        call: impl FnOnce(&dyn NodeApi) -> NodeResult<T>,
    ) -> NodeResult<T> {
        let mut answer = match &*self.node.read().expect("node lock") {
            Some(node) => call(&**node),
            None => return Box::pin(async { Err(NodeError::Unavailable) }),
        };
        let stops = &self.stops;
        let before = *stops.borrow();
        let mut stopped = None;
        let (stops, mut clock) = (stops.subscribe(), self.clock.clone());
        Box::pin(std::future::poll_fn(move |context| {
            use std::task::Poll;
            if let Poll::Ready(answer) = answer.as_mut().poll(context) {
                return Poll::Ready(answer);
            }
            // Made only when the call is not answered at once.
            let stopped = stopped.get_or_insert_with(|| {
                let (mut stops, clock) = (stops.clone(), clock.take());
                Box::pin(async move {
                    let stopped = async move { drop(stops.wait_for(|&now| now != before).await) };
                    match clock {
                        Some(clock) => clock.timeout(limit, stopped).await.unwrap_or(()),
                        None => stopped.await,
                    }
                })
            });
            stopped.as_mut().poll(context).map(|()| Err(NodeError::Unavailable))
        }))
    }
}

impl NodeApi for NodeHandle {
    xsan_wire::forward_node_calls! {
        call_in_bulk: devices() -> Vec<DeviceStatus>;
        call: create_member(request: CreateMember) -> CreatedMember;
        call: append(member: MemberRef, segment: SegmentName, offset: u64, data: Buf, room: Room) -> u64;
        call: append_with(member: MemberRef, segment: SegmentName, offset: u64, data: Buf, mode: AppendMode) -> Appended;
        call: flush(request: FlushRequest) -> ();
        call: confirm(member: MemberRef) -> ();
        call: close(device: DeviceId, volume: VolumeId, generation: Generation) -> Vec<ClosedMember>;
        call: read_replica(device: DeviceId, volume: VolumeId, set: SetId, segment: SegmentName, offset: u64, length: u32) -> Buf;
        call: sealed(member: MemberRef, segment: SealedSegment) -> ();
        call: trim_manifest(member: MemberRef, border: u64, undecided: Vec<u64>) -> ();
        call_in_bulk: registered(view: RegisterView) -> ();
        call_in_bulk: put_shard(request: PutShard) -> ();
        call_in_bulk: put_shard_with(request: PutShard, priority: Priority) -> ();
        call_in_bulk: hold_shard(request: HoldShard) -> ();
        call: read_shard(device: DeviceId, shard: ShardId, offset: u64, length: u32) -> Buf;
        call_in_bulk: read_shard_in_bulk(device: DeviceId, shard: ShardId, offset: u64, length: u32) -> Buf;
        call_in_bulk: read_shard_with(device: DeviceId, shard: ShardId, offset: u64, length: u32, priority: Priority) -> Buf;
        call_in_bulk: repair_shard(device: DeviceId, shard: ShardId, offset: u64, data: Buf) -> ();
        call: shard_info(device: DeviceId, shard: ShardId) -> ShardInfo;
        call_in_bulk: verify_shard(device: DeviceId, shard: ShardId) -> ();
        call_in_bulk: delete_segments(segments: Vec<SegmentName>) -> ();
        call_in_bulk: list_shards(device: DeviceId, volume: VolumeId, after: Option<ShardId>, limit: u32) -> Vec<ShardInfo>;
        call: append_shard(device: DeviceId, incarnation: Incarnation, shard: ShardId, offset: u64, data: Vec<Buf>, room: Room) -> u64;
        call: append_shard_with(device: DeviceId, incarnation: Incarnation, shard: ShardId, offset: u64, data: Vec<Buf>, mode: AppendMode) -> Appended;
        call: finish_shard(device: DeviceId, incarnation: Incarnation, shard: ShardId, bytes: u64, hash: [u8; 32]) -> ();
    }
}
