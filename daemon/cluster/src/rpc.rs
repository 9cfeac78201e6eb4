//! Typed requests and messages between hosts, over [`ServiceId::MEMBERSHIP`] (docs/design/hosts.md).
//!
//! A request is a type that implements [`Request`]. The sender passes it to [`call`], and the receiver registers a function for
//! it in [`Handlers`]. Bodies are JSON: fields are added, never changed. An older release refuses an operation that it does not know.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_types::NodeId;
use xsan_wire::{Class, Peer, PeerInfo, Service, ServiceError, ServiceId};

/// The operation numbers on the wire. A number is never reused.
#[allow(missing_docs, reason = "each is documented at the type of its body")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Heartbeat = 1,
    Report = 2,
    Release = 3,
    Resize = 4,
    Serve = 5,
    Read = 6,
    Prepare = 7,
    NewAddress = 8,
    News = 9,
    Reconnect = 10,
    Scrub = 11,
    Lost = 12,
    Pin = 13,
    SnapshotSpace = 14,
    HoldVolume = 15,
    Pressure = 16,
    FindUnreadable = 17,
    Rebuild = 18,
    CheckBackup = 19,
    CheckTier = 110,
    ReadCold = 111,
    CopyBarrier = 24,
    Rejoin = 25,
    PartialReport = 26,
    CheckKeys = 27,
    PowerCut = 28,
    Clients = 30,
    Allocation = 31,
    DevicesChanged = 40,
    FindGuest = 44,
    SnapshotGuest = 45,
    RecordedTime = 46,
    Contacts = 47,
    ListGuests = 48,
    ScanGuests = 49,
    RenewLease = 50,
    AskStanding = 51,
    ActOnGuest = 52,
    CheckNeeds = 53,
    IoHistory = 60,
    Audit = 59,
    ObjectHistory = 61,
    ScanDisks = 62,
    AddDisk = 63,
    SpaceBudget = 64,
    Reclaim = 65,
    History = 67,
    Vouch = 68,
    Problems = 69,
    Notified = 70,
    Deliver = 71,
    Ceiling = 72,
    IsUnchanged = 73,
    Continuity = 79,
    Departure = 80,
    Shutdown = 81,
    CopySource = 90,
    ReadSource = 91,
}

/// The body of a request to another host.
pub trait Request: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Identifies the request on the wire.
    const OPERATION: Operation;
    /// The connection that carries it.
    const CLASS: Class = Class::Control;
    /// The body of the response.
    type Response: Serialize + DeserializeOwned;

    /// Encodes a response; as JSON by default.
    fn encode(response: Self::Response) -> Option<Vec<u8>> {
        serde_json::to_vec(&response).ok()
    }

    /// The inverse of [`Request::encode`].
    fn decode(bytes: Vec<u8>) -> Option<Self::Response> {
        serde_json::from_slice(&bytes).ok()
    }
}

/// `request!(Type -> Response)` implements [`Request`] for a type that has the name of its [`Operation`]. With `raw CLASS`, the
/// response is bytes that are sent as they are, on the connection of that class.
#[macro_export]
macro_rules! request {
    ($name:ident -> raw $class:expr) => {
        impl $crate::rpc::Request for $name {
            const OPERATION: $crate::rpc::Operation = $crate::rpc::Operation::$name;
            const CLASS: xsan_wire::Class = $class;
            type Response = Vec<u8>;

            fn encode(bytes: Vec<u8>) -> Option<Vec<u8>> {
                Some(bytes)
            }

            fn decode(bytes: Vec<u8>) -> Option<Vec<u8>> {
                Some(bytes)
            }
        }
    };
    ($name:ident -> $response:ty) => {
        impl $crate::rpc::Request for $name {
            const OPERATION: $crate::rpc::Operation = $crate::rpc::Operation::$name;
            type Response = $response;
        }
    };
}

/// Sends a request. Returns `None` if the peer does not respond in time, cannot serve the request, or does not know it.
pub async fn call<R: Request>(peer: &Peer, request: &R, timeout: Duration) -> Option<R::Response> {
    let body = serde_json::to_vec(request).ok()?;
    R::decode(peer.request(R::CLASS, ServiceId::MEMBERSHIP, R::OPERATION as u16, &body, timeout).await.ok()?)
}

/// Sends a message that has no response and may be lost.
pub fn send(peer: &Peer, operation: Operation, message: &impl Serialize) {
    if let Ok(body) = serde_json::to_vec(message) {
        let _ = peer.send(Class::Control, ServiceId::MEMBERSHIP, operation as u16, &body);
    }
}

type Response = BoxFuture<'static, Result<Vec<u8>, ServiceError>>;
type Table<T> = BTreeMap<u16, Box<dyn Fn(&PeerInfo, &[u8]) -> T + Send + Sync>>;

/// The service that dispatches requests and messages to the functions registered for them.
#[derive(Default)]
pub struct Handlers {
    requests: Table<Response>,
    messages: Table<()>,
}

impl Handlers {
    /// Serves requests of type `R`. The handler receives `state` and the sender, and returns `None` if it cannot serve the request now.
    pub fn on<S, R, F>(&mut self, state: &Arc<S>, handler: fn(Arc<S>, NodeId, R) -> F)
    where
        S: Send + Sync + 'static,
        R: Request,
        F: Future<Output = Option<R::Response>> + Send + 'static,
    {
        let state = Arc::clone(state);
        let dispatch = move |from: &PeerInfo, body: &[u8]| -> Response {
            let response = serde_json::from_slice(body).map(|request| handler(Arc::clone(&state), from.node, request));
            Box::pin(async move {
                let response = response.map_err(|_| ServiceError::Malformed)?.await;
                response.and_then(R::encode).ok_or(ServiceError::Unavailable)
            })
        };
        self.requests.insert(R::OPERATION as u16, Box::new(dispatch));
    }

    /// Receives the messages of an operation. The handler must not block. Malformed messages are dropped.
    pub fn on_message<M: DeserializeOwned>(
        &mut self,
        operation: Operation,
        handler: impl Fn(&PeerInfo, M) + Send + Sync + 'static,
    ) {
        let dispatch = move |from: &PeerInfo, body: &[u8]| {
            if let Ok(message) = serde_json::from_slice(body) {
                handler(from, message);
            }
        };
        self.messages.insert(operation as u16, Box::new(dispatch));
    }
}

impl Service for Handlers {
    fn request(&self, from: &PeerInfo, operation: u16, body: &[u8], _deadline: Duration) -> Response {
        match self.requests.get(&operation) {
            Some(dispatch) => dispatch(from, body),
            None => Box::pin(std::future::ready(Err(ServiceError::NotOffered))),
        }
    }

    fn message(&self, from: &PeerInfo, operation: u16, body: &[u8]) {
        // An unknown operation comes from a newer release.
        if let Some(dispatch) = self.messages.get(&operation) {
            dispatch(from, body);
        }
    }
}
