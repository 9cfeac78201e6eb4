//! The requests of one disk on its own threads: for kernels and containers that forbid io_uring. About 6 us of CPU per 4 KiB
//! request and one thread switch each way; the meaning is that of the ring.
#![allow(unsafe_code)]

use crate::exit_monitor::as_disk_thread;
use crate::os_disk::Request;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

/// Threads per disk, and so its queue depth. They are not shared, because a stalled disk blocks all of them.
const THREADS: usize = 8;

/// A running pool; cheap to clone. The threads end after the last handle is gone and the queue is empty.
#[derive(Clone)]
pub(crate) struct Threads(Arc<Owner>);

/// Held by handles only, so that its drop means nobody will add to the queue.
struct Owner(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    added: Condvar,
}

#[derive(Default)]
struct Queue {
    requests: VecDeque<Arc<Request>>,
    closed: bool,
}

impl Threads {
    pub(crate) fn start() -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let owner = Self(Arc::new(Owner(Arc::clone(&shared))));
        for _ in 0..THREADS {
            let shared = Arc::clone(&shared);
            std::thread::Builder::new().spawn(move || as_disk_thread(|| serve(&shared)))?;
        }
        Ok(owner)
    }

    pub(crate) fn submit(&self, request: Arc<Request>) {
        let shared = &self.0.0;
        shared.queue.lock().requests.push_back(request);
        shared.added.notify_one();
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.queue.lock().closed = true;
        self.0.added.notify_all();
    }
}

fn serve(shared: &Shared) {
    loop {
        let mut queue = shared.queue.lock();
        shared.added.wait_while(&mut queue, |queue| queue.requests.is_empty() && !queue.closed);
        let Some(request) = queue.requests.pop_front() else { return };
        drop(queue);
        // SAFETY: the queue handed the request to this thread alone.
        unsafe { request.run_blocking() };
    }
}
