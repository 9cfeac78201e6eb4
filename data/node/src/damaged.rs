//! Shards in which others have met damage. They wait here for whoever repairs this node's shards.

use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;
use xsan_env::Mutex;
use xsan_types::{DeviceId, ShardId};
use xsan_wire::node::{NodeError, NodeResult};

/// More are not noted: the next scrub finds them.
const WAITING_MAX: usize = 256;

/// How damage has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Symptom {
    /// The shard has failed a check.
    WrongHash,
    /// A reader has rewritten some of its blocks. Others may be wrong, too.
    Rewritten,
}

#[derive(Default)]
pub(crate) struct Damaged {
    waiting: Mutex<BTreeMap<(DeviceId, ShardId), Symptom>>,
    noted: Notify,
}

impl Damaged {
    /// Passes the outcome of a check or a repair on, and notes the shard if that shows the symptom.
    pub(crate) fn watch(
        self: &Arc<Self>,
        shard: (DeviceId, ShardId),
        symptom: Symptom,
        call: NodeResult<()>,
    ) -> NodeResult<()> {
        let damaged = Arc::clone(self);
        Box::pin(async move {
            let outcome = call.await;
            let shows = match symptom {
                Symptom::WrongHash => outcome == Err(NodeError::Corrupt),
                Symptom::Rewritten => outcome.is_ok(),
            };
            let mut waiting = damaged.waiting.lock();
            if shows && waiting.len() < WAITING_MAX {
                waiting.insert(shard, symptom);
                damaged.noted.notify_one();
            }
            outcome
        })
    }

    pub(crate) async fn next(&self) -> ((DeviceId, ShardId), Symptom) {
        loop {
            if let Some(first) = self.waiting.lock().pop_first() {
                return first;
            }
            self.noted.notified().await;
        }
    }
}
