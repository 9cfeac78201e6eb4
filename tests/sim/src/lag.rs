//! The metadata as a storage node follows it: its replica hears of changes later than others do.

use crate::executor::Dice;
use raft_meta::{Command, Consensus, MetaError, MetaState, Outcome};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;

/// Longest time until a change is heard of, microseconds.
const LAG_MAX: u64 = 4_000_000;

/// The metadata, with news that come late.
pub(crate) struct Lagging {
    meta: Arc<dyn Consensus>,
    heard: watch::Receiver<u64>,
}

impl Lagging {
    /// For the process of `env`.
    pub(crate) fn new(env: &Env, meta: Arc<dyn Consensus>, mut dice: Dice) -> Self {
        let mut applied = meta.subscribe();
        let (tell, heard) = watch::channel(*applied.borrow_and_update());
        let world = env.clone();
        drop(env.spawn("lag", async move {
            while applied.changed().await.is_ok() {
                world.sleep(Duration::from_micros(dice.skewed(LAG_MAX))).await;
                tell.send_replace(*applied.borrow_and_update());
            }
        }));
        Self { meta, heard }
    }
}

impl Consensus for Lagging {
    fn propose(&self, command: Command) -> BoxFuture<'static, Result<Outcome, MetaError>> {
        self.meta.propose(command)
    }
    fn read_barrier(&self) -> BoxFuture<'static, Result<u64, MetaError>> {
        self.meta.read_barrier()
    }
    fn view(&self) -> Arc<MetaState> {
        self.meta.view()
    }
    fn subscribe(&self) -> watch::Receiver<u64> {
        self.heard.clone()
    }
}
