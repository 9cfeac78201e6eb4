//! Keeps one task running for each duty that the metadata gives this process.

use std::collections::BTreeMap;
use tokio::sync::watch;
use xsan_env::Env;
use xsan_env::runtime::{AbortOnDrop, BoxFuture};

/// Calls `duties` after each change. Starts the future of each new key, and aborts the task of each key that is gone. The futures
/// of known keys are dropped unpolled. Runs until it is aborted, which aborts all tasks, or until the changes end.
pub async fn follow<K: Ord>(
    env: &Env,
    mut changes: watch::Receiver<u64>,
    mut duties: impl FnMut() -> Vec<(K, BoxFuture<'static, ()>)>,
) {
    let mut tasks = BTreeMap::new();
    loop {
        changes.borrow_and_update();
        let mut before = std::mem::take(&mut tasks);
        for (key, duty) in duties() {
            let task = before.remove(&key).unwrap_or_else(|| AbortOnDrop(env.spawn("job", duty)));
            tasks.insert(key, task);
        }
        drop(before);
        if changes.changed().await.is_err() {
            return;
        }
    }
}
