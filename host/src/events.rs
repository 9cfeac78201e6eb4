//! Records the events that follow from changes of the metadata.

use raft_meta::Consensus;
use std::sync::Arc;
use xsan_control::events::differences;
use xsan_env::Env;
#[doc(hidden)]
pub use {
    xsan_api::Event,
    xsan_cluster::events::{Events, News},
    xsan_control::events::Watch,
};

/// Follows the metadata until its replica ends.
pub async fn follow(env: Env, consensus: Arc<dyn Consensus>, events: Arc<Events>) {
    let mut applied = consensus.subscribe();
    let mut before = consensus.view();
    while applied.changed().await.is_ok() {
        let now = consensus.view();
        events.add(env.wall_millis(), differences(&before, &now));
        before = now;
    }
}
