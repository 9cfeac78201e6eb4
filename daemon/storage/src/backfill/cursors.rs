//! How far each target has confirmed the shards of each drained device (docs/format/drains.md).
//!
//! A drained device may be removed before it frees anything, so its targets must have stored or read every copy during this move.
//! The cursors only keep them from reading those copies again after a restart.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::Notify;
use xsan_env::file::Directory;
use xsan_env::{Env, Mutex};
use xsan_types::{DeviceId, Epoch, PoolId, ShardId};

const FILE: &str = "drains.json";
const VERSION: u32 = 1;
/// The pause between two saves is this fraction of the daemon's uptime, so that one that restarts often also makes progress.
const PAUSE_DIVISOR: u32 = 16;
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The shards that one device copies to another under one map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Route {
    pub(super) pool: PoolId,
    pub(super) map_epoch: Epoch,
    pub(super) source: DeviceId,
    pub(super) target: DeviceId,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    cursors: Vec<(Route, ShardId)>,
}

/// The shards of a route start in the order of their names, and finish in any order.
#[derive(Default)]
pub(super) struct Window {
    /// Each with the shard that started before it.
    running: BTreeMap<ShardId, Option<ShardId>>,
    last: Option<ShardId>,
}

impl Window {
    pub(super) fn start(&mut self, shard: ShardId) {
        self.running.insert(shard, self.last.replace(shard));
    }

    /// Returns the shard up to which all have finished.
    pub(super) fn finish(&mut self, shard: ShardId) -> Option<ShardId> {
        self.running.remove(&shard);
        self.running.values().next().copied().unwrap_or(self.last)
    }
}

#[derive(Default)]
pub(super) struct Cursors {
    confirmed: Mutex<BTreeMap<Route, ShardId>>,
    changed: Notify,
}

impl Cursors {
    pub(super) fn covers(&self, route: Route, shard: ShardId) -> bool {
        self.confirmed.lock().get(&route).is_some_and(|cursor| shard <= *cursor)
    }

    pub(super) fn advance(&self, route: Route, shard: ShardId) {
        if !self.covers(route, shard) {
            self.confirmed.lock().insert(route, shard);
            self.changed.notify_one();
        }
    }

    pub(super) fn retain(&self, is_current: impl Fn(&Route) -> bool) {
        let mut confirmed = self.confirmed.lock();
        if !confirmed.keys().all(&is_current) {
            confirmed.retain(|route, _| is_current(route));
            self.changed.notify_one();
        }
    }

    /// A file that cannot be used is ignored.
    pub(super) async fn load(&self, directory: &dyn Directory) {
        let bytes = directory.read(FILE).await.ok().flatten().unwrap_or_default();
        if let Ok(Stored { version: VERSION, cursors }) = serde_json::from_slice(&bytes) {
            self.confirmed.lock().extend(cursors);
        }
    }

    pub(super) async fn save(&self, directory: &dyn Directory) -> std::io::Result<()> {
        let cursors = self.confirmed.lock().iter().map(|(route, shard)| (*route, *shard)).collect();
        directory.replace_atomic(FILE, serde_json::to_vec(&Stored { version: VERSION, cursors })?).await
    }

    /// Saves changes until it is dropped.
    pub(super) async fn keep_saving(&self, env: &Env, directory: &dyn Directory) {
        let started = env.now();
        loop {
            self.changed.notified().await;
            if let Err(error) = self.save(directory).await {
                tracing::debug!(%error, "cannot save the progress of drains");
            }
            env.sleep(PAUSE_MAX.min(env.now().since(started) / PAUSE_DIVISOR)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::numbered_shard;
    use xsan_env::file::MemoryDirectory;

    #[test]
    fn a_cursor_never_passes_a_shard_that_is_in_flight() {
        let (mut window, shards) = (Window::default(), [1, 2, 3, 4].map(|number| numbered_shard(number, 0)));
        shards.iter().for_each(|shard| window.start(*shard));
        let cursors = [1, 0, 3, 2].map(|at| window.finish(shards[at]));
        assert_eq!(cursors, [None, Some(shards[1]), Some(shards[1]), Some(shards[3])]);
    }

    #[tokio::test]
    async fn the_file_is_as_documented_and_any_other_is_ignored() {
        let golden = include_str!("../../../../docs/format/drains.md").lines().find(|line| line.starts_with('{'));
        let golden = golden.expect("the page has an example");
        let empty = r#"{"version":1,"cursors":[]}"#;
        let newer = golden.replace(r#""version":1"#, r#""version":2"#);
        for (stored, expected) in [(golden, golden), (&newer, empty), (&golden[..40], empty)] {
            let (directory, cursors) = (MemoryDirectory::default(), Cursors::default());
            directory.replace_atomic(FILE, stored.into()).await.expect("written");
            cursors.load(&directory).await;
            cursors.save(&directory).await.expect("saved");
            assert_eq!(directory.read(FILE).await.expect("read"), Some(expected.into()));
        }
    }
}
