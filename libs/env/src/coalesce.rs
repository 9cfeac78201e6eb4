//! Lets a connection send the output of many tasks in one system call, without a timer.

use futures::task::AtomicWaker;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Output of this size is not held back: a system call costs little compared with copying it.
const BYTES_MAX: usize = 128 << 10;

/// Holds output back until the worker has run its other ready tasks and has polled its sockets once.
///
/// Unlike with [`crate::yield_now`], the connection's task keeps working meanwhile, and other wake-ups do not end the wait.
#[derive(Default)]
pub struct Coalescer {
    signal: Arc<Signal>,
    state: State,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Idle,
    Waiting,
    Sending,
}

#[derive(Default)]
struct Signal {
    has_fired: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.has_fired.store(true, Ordering::Release);
        self.task.wake();
    }
}

impl Coalescer {
    /// Ready when `bytes` of output should be sent; that is at once unless the caller `expects_more`. It stays ready until
    /// [`Coalescer::reset`].
    pub fn poll_ready(&mut self, context: &mut Context<'_>, bytes: usize, expects_more: bool) -> Poll<()> {
        if self.state != State::Sending && expects_more && bytes < BYTES_MAX {
            self.signal.task.register(context.waker());
            if self.state == State::Idle {
                self.state = State::Waiting;
                self.signal.has_fired.store(false, Ordering::Release);
                // The first poll passes the waker to the runtime, which calls it after the other tasks.
                let waker = Waker::from(Arc::clone(&self.signal));
                let _ = pin!(crate::yield_now()).poll(&mut Context::from_waker(&waker));
            }
            if !self.signal.has_fired.load(Ordering::Acquire) {
                return Poll::Pending;
            }
        }
        self.state = State::Sending;
        Poll::Ready(())
    }

    /// Whether output is held back. The task is then woken without any other event.
    pub fn is_waiting(&self) -> bool {
        self.state == State::Waiting
    }

    /// All output has been sent.
    pub fn reset(&mut self) {
        self.state = State::Idle;
    }
}
