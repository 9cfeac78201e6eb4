//! Shards that were found damaged when somebody else asked for their check. They wait here for whoever mends this node's shards.

use tokio::sync::{Mutex, mpsc};
use xsan_types::{DeviceId, ShardId};
use xsan_wire::node::{NodeError, NodeResult};

/// More are not noted: the next scrub finds them.
const WAITING_MAX: usize = 256;

pub(crate) struct Damaged {
    noted: mpsc::Sender<(DeviceId, ShardId)>,
    waiting: Mutex<mpsc::Receiver<(DeviceId, ShardId)>>,
}

impl Default for Damaged {
    fn default() -> Self {
        let (noted, waiting) = mpsc::channel(WAITING_MAX);
        Self { noted, waiting: Mutex::new(waiting) }
    }
}

impl Damaged {
    /// Passes the outcome of a shard's check on, and notes the shard if it is damaged.
    pub(crate) fn watch(&self, device: DeviceId, shard: ShardId, check: NodeResult<()>) -> NodeResult<()> {
        let noted = self.noted.clone();
        Box::pin(async move {
            let outcome = check.await;
            if outcome == Err(NodeError::Corrupt) {
                let _ = noted.try_send((device, shard));
            }
            outcome
        })
    }

    pub(crate) async fn next(&self) -> (DeviceId, ShardId) {
        self.waiting.lock().await.recv().await.expect("it holds a sender itself")
    }
}
