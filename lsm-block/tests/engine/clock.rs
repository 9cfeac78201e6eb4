//! A world whose time jumps to the next timer whenever nothing can run: a minute's wait costs nothing.

use std::any::Any;
use std::sync::Arc;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Moment, Runtime, TaskHandle};
use xsan_types::Random;

struct Jumping {
    began: Instant,
    dice: Mutex<Random>,
}

/// Runs a test in such a world.
pub fn in_jumping_time(test: impl AsyncFnOnce(Env)) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
    runtime.block_on(async {
        test(Env::new(Arc::new(Jumping { began: Instant::now(), dice: Mutex::new(Random::new(1)) }))).await;
    });
}

impl Runtime for Jumping {
    fn now(&self) -> Moment {
        // An hour old: nothing has happened at moment 0.
        Moment(3_600_000_000_000).after(self.began.elapsed())
    }

    fn wall_millis(&self) -> u64 {
        self.now().0 / 1_000_000
    }

    fn random(&self) -> u64 {
        self.dice.lock().expect("dice lock").word()
    }

    fn boot_id(&self) -> u128 {
        1
    }

    fn spawn(&self, _name: &'static str, task: BoxFuture<'static, ()>) -> TaskHandle {
        let join = tokio::spawn(task);
        let abort = join.abort_handle();
        TaskHandle { abort: Box::new(move || abort.abort()), ended: Box::pin(async move { drop(join.await) }) }
    }

    fn sleep_until(&self, at: Moment) -> BoxFuture<'static, ()> {
        // The timer's steps are milliseconds: never early.
        Box::pin(tokio::time::sleep(at.since(self.now()) + Duration::from_millis(1)))
    }

    fn blocking(
        &self,
        work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>,
    ) -> BoxFuture<'static, Box<dyn Any + Send>> {
        Box::pin(async move { work() })
    }
}
