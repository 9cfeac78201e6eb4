//! Calls a storage node in this process. Like a remote node, it can stop or time out.

use std::sync::{Arc, RwLock};
use tokio::sync::watch;
use xsan_env::Env;
use xsan_types::DeviceId;
use xsan_wire::message::{Answer, NodeProxy, NodeRequest};
use xsan_wire::node::{NodeApi, NodeError, NodeResult};
use xsan_wire::{Class, Limits};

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
}

impl NodeProxy for NodeHandle {
    fn send<T: Answer>(&self, class: Class, _: Option<DeviceId>, request: NodeRequest) -> NodeResult<T> {
        let mut answer = match &*self.node.read().expect("node lock") {
            Some(node) => T::pick_pending(request.start(&**node, class)),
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
                        Some(clock) => clock.timeout(Limits::default().call_for(class), stopped).await.unwrap_or(()),
                        None => stopped.await,
                    }
                })
            });
            stopped.as_mut().poll(context).map(|()| Err(NodeError::Unavailable))
        }))
    }
}
