//! Batches of background puts. Puts that write their log records and flush together cost a hard disk one seek to its log.

use std::time::Duration;
use tokio::sync::oneshot;
use xsan_env::{Env, Mutex};

/// A batch is complete with so many puts.
pub(crate) const PUTS_MAX: usize = 8;
/// No put waits longer for the others.
const WAIT_MAX: Duration = Duration::from_millis(250);

#[derive(Default)]
struct State {
    /// Puts that are still in the step.
    running: usize,
    /// Puts that have finished it. Dropping its sender releases one.
    waiting: Vec<oneshot::Sender<()>>,
}

/// A step of a put. Those that finish it wait for those that have begun it.
#[derive(Default)]
pub(crate) struct Step(Mutex<State>);

/// A put is in a step until this is dropped.
pub(crate) struct InStep<'a>(&'a Step);

impl Step {
    pub(crate) fn begin(&self) -> InStep<'_> {
        self.0.lock().running += 1;
        InStep(self)
    }
}

impl InStep<'_> {
    /// Ends the step, and waits until the batch is complete or no other put is in the step.
    pub(crate) async fn finish(self, env: &Env) {
        let (step, (sender, released)) = (self.0, oneshot::channel());
        step.0.lock().waiting.push(sender);
        drop(self);
        if env.timeout(WAIT_MAX, released).await.is_none() {
            step.0.lock().waiting.clear();
        }
    }
}

impl Drop for InStep<'_> {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.running -= 1;
        if state.running == 0 || state.waiting.len() >= PUTS_MAX {
            state.waiting.clear();
        }
    }
}
