//! Writes that wait for free space until the shard index has been read (docs/design/disks.md#opening-large-disks).

use crate::allocator::Usage;
use crate::device::Device;
use crate::format::Extent;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::oneshot;
use xsan_wire::node::{NodeError, NodeResult, SpaceClass};

type Call = Box<dyn FnOnce(&Arc<Device>) + Send>;

/// The ordered calls that wait, oldest first.
pub(crate) struct Backlog {
    /// Cleared under the lock of `calls`, when all have been started.
    is_loading: AtomicBool,
    /// Bound: connections and volumes bound the calls.
    calls: Mutex<Vec<Call>>,
}

impl Backlog {
    pub(crate) fn new(is_loading: bool) -> Self {
        Self { is_loading: AtomicBool::new(is_loading), calls: Mutex::default() }
    }

    pub(crate) fn is_loading(&self) -> bool {
        self.is_loading.load(Ordering::Acquire)
    }

    fn calls(&self) -> MutexGuard<'_, Vec<Call>> {
        self.calls.lock().expect("backlog lock")
    }
}

impl Device {
    /// Starts an append, or a call that must not pass one. If it finds no space while the index is being read, it waits, and so do
    /// all that follow: a flush that passed a waiting append would report it as durable.
    pub(crate) fn start_in_order<A: Clone + Send + 'static, T: Send + 'static>(
        self: &Arc<Self>,
        arguments: A,
        start: impl Fn(&Arc<Self>, A) -> Result<NodeResult<T>, NodeError> + Send + 'static,
    ) -> NodeResult<T> {
        if !self.backlog.is_loading() {
            return flatten(start(self, arguments));
        }
        let mut calls = self.backlog.calls();
        if calls.is_empty() {
            match start(self, arguments.clone()) {
                Err(NodeError::NoSpace) if self.backlog.is_loading() => {}
                started => return flatten(started),
            }
        }
        let (reply, started) = oneshot::channel();
        calls.push(Box::new(move |device| drop(reply.send(flatten(start(device, arguments))))));
        Box::pin(async move { started.await.map_err(|_| NodeError::Unavailable)?.await })
    }

    /// Space for something that is written in one piece. It is refused only when all free space is known.
    pub(crate) async fn allocate(&self, bytes: u64, space: SpaceClass) -> Result<Vec<Extent>, NodeError> {
        let was_loading = self.backlog.is_loading();
        let take = || Self::take_space(&mut self.lock(), Usage::Shard, bytes, space);
        match take() {
            Err(NodeError::NoSpace) if was_loading => {
                self.wait_until(|| !self.backlog.is_loading()).await;
                self.check_writable()?;
                take()
            }
            taken => taken,
        }
    }

    /// Starts what has waited. Called once, when the index has been read or never will be.
    pub(crate) fn end_loading(self: &Arc<Self>) {
        let mut calls = self.backlog.calls();
        calls.drain(..).for_each(|call| call(self));
        self.backlog.is_loading.store(false, Ordering::Release);
        self.progress.notify_waiters();
    }
}

fn flatten<T: Send + 'static>(started: Result<NodeResult<T>, NodeError>) -> NodeResult<T> {
    started.unwrap_or_else(|error| Box::pin(std::future::ready(Err(error))))
}
