//! A storage node at the other end of a connection, called like one in this process.

use crate::codec::Field;
use crate::compression::Envelope;
use crate::error::CallError;
use crate::handshake::Class;
use crate::link::{Call, SMALL_BYTES_MAX, Waiting};
use crate::message::{Answer, NodeAnswer, NodeProxy, NodeRequest, operation};
use crate::node::{NodeError, NodeResult};
use crate::peer::Peer;
use crate::service::ServiceId;
use std::future::ready;
use std::sync::Arc;
use tokio::sync::oneshot;
use xsan_types::DeviceId;

/// A [`NodeApi`](crate::NodeApi) over the wire. A call is sent when it is made, not when its future is polled. A thread's calls of one class
/// and device begin at the node in the order in which they were made, except that a small shard read may overtake earlier calls.
/// No answer (connection lost, deadline passed, node offline) is [`NodeError::Unavailable`]: it may have been done or not, and is safe to repeat.
#[derive(Clone, Debug)]
pub struct RemoteNode {
    peer: Arc<Peer>,
}

impl RemoteNode {
    /// Calls that guests wait for go over the guest connection, the others over the bulk connection.
    pub fn new(peer: Arc<Peer>) -> Self {
        Self { peer }
    }

    /// The peer behind it.
    pub fn peer(&self) -> &Arc<Peer> {
        &self.peer
    }
}

impl NodeProxy for RemoteNode {
    fn send<T: Answer>(&self, class: Class, device: Option<DeviceId>, mut request: NodeRequest) -> NodeResult<T> {
        if self.peer.is_isolated() {
            return Box::pin(ready(Err(NodeError::Unavailable)));
        }
        let link = match request {
            NodeRequest::ReadShard { length: ..=SMALL_BYTES_MAX, .. } if class == Class::Guest => {
                self.peer.link_for_small_read()
            }
            _ => self.peer.link(class),
        };
        let (sender, receiver) = oneshot::channel();
        let (operation, wanted) = (request.operation(), request.answer_bytes());
        let mut payload = request.take_payload();
        let envelope = self.peer.compresses_appends().then(|| Envelope::compress(operation, &mut payload)).flatten();
        let call = Call {
            service: ServiceId::NODE,
            operation: envelope.map_or(operation, |_| operation::COMPRESSED),
            payload,
            // The window limits the server's memory, so it includes the decompressed payload.
            answer_bytes: envelope.map_or(wanted, |envelope| envelope.plain_bytes),
            device,
            patience: self.peer.endpoint.limits.call_for(class),
            waiting: Some(Waiting::Node { operation, sender }),
        };
        let put = |out: &mut Vec<u8>| {
            envelope.inspect(|envelope| envelope.put(out));
            request.put(out);
        };
        match link.call(call, put) {
            Ok(()) => Box::pin(async move {
                match receiver.await.unwrap_or(Err(NodeError::Unavailable))? {
                    // A read of another length is no answer.
                    NodeAnswer::Bytes(bytes) if bytes.len() != wanted as usize => Err(NodeError::Unavailable),
                    answer => T::pick(answer).ok_or(NodeError::Unavailable),
                }
            }),
            Err(CallError::TooLarge) => Box::pin(ready(Err(NodeError::Invalid))),
            Err(_) => Box::pin(ready(Err(NodeError::Unavailable))),
        }
    }
}
