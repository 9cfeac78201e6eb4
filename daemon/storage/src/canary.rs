//! Rules of the protocol, broken on purpose, so that the tests prove that they would notice. Only in builds with the feature
//! `canary`, which nobody is given; the rule is named by `XSAN_CANARY`.

use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{DeviceId, FlushRequest, MemberRef, SegmentName};
use xsan_wire::Class;
use xsan_wire::message::{Answer, NodeProxy, NodeRequest, PendingAnswer};
use xsan_wire::node::{NodeApi, NodeError, NodeResult, SpaceClass, unflushed};

/// Which rule is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// P4: a member answers some appends that it has not got.
    Append,
    /// P3: a member that is closed goes on to answer appends.
    Closed,
    /// P4: a member answers a flush that it has not done.
    Flush,
    /// P3: a member that was restarted answers as if it were the one that was created.
    Incarnation,
    /// P8: reads are answered without being confirmed. Its process does not cut off clients of an owner that it knows to be replaced
    /// either: that is quicker than any client most of the time, and no rule of the protocol.
    Confirm,
}

impl Rule {
    fn named() -> Option<Self> {
        match std::env::var("XSAN_CANARY").ok()?.as_str() {
            "append" => Some(Self::Append),
            "closed" => Some(Self::Closed),
            "flush" => Some(Self::Flush),
            "incarnation" => Some(Self::Incarnation),
            "confirm" => Some(Self::Confirm),
            // Another fault is wanted, no broken rule: see `xsan_env::faults`.
            "none" => None,
            other => panic!("XSAN_CANARY={other} is no rule"),
        }
    }
}

/// Whether clients stay with an owner that was replaced.
pub fn keeps_replaced_owners() -> bool {
    Rule::named() == Some(Rule::Confirm)
}

/// A storage node that breaks a rule.
struct Broken {
    node: Arc<dyn NodeApi>,
    rule: Rule,
}

/// Breaks the rule that the environment names.
///
/// # Panics
/// It names none that there is.
pub fn wrap(node: Arc<dyn NodeApi>) -> Arc<dyn NodeApi> {
    let Some(rule) = Rule::named() else { return node };
    tracing::warn!(?rule, "this process breaks a rule of the protocol");
    Arc::new(Broken { node, rule })
}

/// A quarter of the records of a device, always the same ones.
fn is_dropped(device: DeviceId, segment: SegmentName, offset: u64) -> bool {
    let mixed = (device.0 as u64)
        ^ segment.number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
        ^ offset.wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (mixed ^ (mixed >> 29)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 62 == 0
}

/// What a restarted process refuses counts as done.
fn unless_restarted(answer: NodeResult<()>) -> NodeResult<()> {
    Box::pin(async move {
        match answer.await {
            Err(NodeError::NotLive { .. }) => Ok(()),
            answer => answer,
        }
    })
}

impl Broken {
    fn broken_append(
        &self,
        member: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        space: SpaceClass,
    ) -> NodeResult<u64> {
        let (rule, end) = (self.rule, offset + data.len() as u64);
        if rule == Rule::Append && offset > 0 && is_dropped(member.device, segment, offset) {
            return Box::pin(async move { Ok(end) });
        }
        let answer = self.node.append(member, segment, offset, data, space);
        Box::pin(async move {
            match (rule, answer.await) {
                // Behind a gap of its own making.
                (Rule::Append, Ok(length)) => Ok(length.max(end)),
                (Rule::Closed, Err(NodeError::Closed | NodeError::NotFound))
                | (Rule::Incarnation, Err(NodeError::NotLive { .. })) => Ok(end),
                (_, answer) => answer,
            }
        })
    }

    fn broken_confirm(&self, member: MemberRef) -> NodeResult<()> {
        match self.rule {
            Rule::Confirm => Box::pin(async { Ok(()) }),
            Rule::Incarnation => unless_restarted(self.node.confirm(member)),
            _ => self.node.confirm(member),
        }
    }

    fn broken_flush(&self, request: FlushRequest) -> NodeResult<()> {
        match self.rule {
            // What was dropped cannot be flushed, and must not be missed.
            Rule::Append | Rule::Flush => Box::pin(async { Ok(()) }),
            Rule::Incarnation => unless_restarted(self.node.flush(request)),
            Rule::Closed | Rule::Confirm => self.node.flush(request),
        }
    }
}

impl NodeProxy for Broken {
    fn send<T: Answer>(&self, class: Class, _: Option<DeviceId>, request: NodeRequest) -> NodeResult<T> {
        // No append includes a flush, so that the rule applies to all flushes.
        T::pick_pending(match request {
            NodeRequest::Append { member, segment, offset, data, space } => {
                PendingAnswer::Length(self.broken_append(member, segment, offset, data, space))
            }
            NodeRequest::AppendWith { member, segment, offset, data, mode } => {
                PendingAnswer::Appended(unflushed(self.broken_append(member, segment, offset, data, mode.space)))
            }
            NodeRequest::AppendShardWith { device, incarnation, shard, offset, data, mode } => PendingAnswer::Appended(
                unflushed(self.node.append_shard(device, incarnation, shard, offset, data, mode.space)),
            ),
            NodeRequest::Confirm { member } => PendingAnswer::Done(self.broken_confirm(member)),
            NodeRequest::Flush { request } => PendingAnswer::Done(self.broken_flush(request)),
            request => request.start(&*self.node, class),
        })
    }
}
