//! From a request's frame to the running call, and from its outcome to the answer.

use crate::codec::{Field, Reader};
use crate::compression::decompress;
use crate::frame::{Frame, Header, Kind, Output};
use crate::message::{NodeAnswer, NodeRequest, PendingAnswer};
use crate::node::NodeError;
use crate::payload::Payload;
use crate::service::{PeerInfo, ServiceError, ServiceId, Services, Status};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use xsan_env::BufPool;
use xsan_env::runtime::BoxFuture;

/// A call that runs.
pub(super) enum Running {
    Node(PendingAnswer),
    Service(BoxFuture<'static, Result<Vec<u8>, ServiceError>>),
}

/// What a call came to.
pub(super) enum Outcome {
    Node(Result<NodeAnswer, NodeError>),
    Service(Result<Vec<u8>, ServiceError>),
    /// Not begun at all.
    Refused(Status),
}

impl Future for Running {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Outcome> {
        match &mut *self {
            Self::Node(call) => call.poll(context).map(Outcome::Node),
            Self::Service(future) => future.as_mut().poll(context).map(Outcome::Service),
        }
    }
}

/// Begins what a request asks for. Also returns the bytes of the payload that it holds.
///
/// # Errors
/// [`Status`]: nothing was begun; the connection is fine.
pub(super) fn begin(
    services: &Services,
    peer: &PeerInfo,
    frame: Frame<'_>,
    pool: &BufPool,
) -> Result<(Running, u64), Status> {
    let Header { service, code: operation, deadline_ms, .. } = frame.header;
    if service == ServiceId::NODE.0 {
        let node = services.node.as_ref().ok_or(Status::NotOffered)?;
        let mut input = Reader::new(frame.meta);
        let malformed = |error| {
            tracing::warn!(node = %peer.node, operation, %error, "malformed request");
            Status::Malformed
        };
        let (operation, payload) = decompress(operation, &mut input, frame.payload, pool).map_err(malformed)?;
        let bytes = payload.bytes() as u64;
        let request = NodeRequest::get(operation, input, payload).map_err(malformed)?;
        return Ok((Running::Node(request.ok_or(Status::NotOffered)?.start(&**node, peer.class)), bytes));
    }
    let service = services.others.get(&service).ok_or(Status::NotOffered)?;
    if frame.payload.bytes() > 0 {
        return Err(Status::Malformed);
    }
    let deadline = Duration::from_millis(deadline_ms.into());
    Ok((Running::Service(service.request(peer, operation, frame.meta, deadline)), 0))
}

/// Hands on a one-way message. One to a service that is not here is lost, as any may be.
pub(super) fn message(services: &Services, peer: &PeerInfo, frame: &Frame<'_>) {
    match services.others.get(&frame.header.service) {
        Some(service) => service.message(peer, frame.header.code, frame.meta),
        None => tracing::debug!(node = %peer.node, service = frame.header.service, "message for an unknown service"),
    }
}

/// Queues the answer to request `id` of `service`.
pub(super) fn answer(output: &mut Output, service: u8, id: u64, outcome: Outcome) {
    let header = |status: Status| Header { service, code: status as u16, id, ..Header::of(Kind::Answer) };
    let pushed = match outcome {
        Outcome::Node(Ok(mut answer)) => {
            let payload = answer.take_payload();
            output.push(&header(Status::Done), payload, |out| answer.put(out))
        }
        Outcome::Node(Err(error)) => output.push(&header(Status::Failed), Payload::None, |out| error.put(out)),
        Outcome::Service(Ok(body)) => {
            output.push(&header(Status::Done), Payload::None, |out| out.extend_from_slice(&body))
        }
        Outcome::Service(Err(error)) => output.push(&header(error.into()), Payload::None, |_| {}),
        Outcome::Refused(status) => output.push(&header(status), Payload::None, |_| {}),
    };
    if !pushed {
        tracing::error!(service, "a response exceeds the maximum frame size");
        output.push(&header(Status::TooLarge), Payload::None, |_| {});
    }
}
