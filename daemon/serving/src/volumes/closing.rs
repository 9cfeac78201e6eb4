//! Hands volumes over for as long as that makes progress. Acknowledged writes are in the journal either way.

use super::{Attached, VolumeManager};
use futures::StreamExt;
use std::time::Duration;
use xsan_cluster::ClusterError;

/// A handover is given up after this long without a write, a seal or a checkpoint.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// At shutdown it is also given up after this long without a quorum. An election takes less.
const NO_QUORUM_FOR: Duration = Duration::from_secs(3);
/// Handovers at a time. Many more would share the links so thinly that each seemed stalled.
const HANDOVERS_MAX: usize = 16;
const LOOK_EVERY: Duration = Duration::from_millis(250);

impl VolumeManager {
    /// Closes a volume, cleanly if that is possible: offline nodes or a lost quorum must not block the caller.
    pub(super) async fn hand_over(&self, attached: &Attached) -> Result<(), ClusterError> {
        let mut abandons = self.0.abandons.subscribe();
        let closed = tokio::select! {
            biased;
            closed = attached.volume.close() => Some(closed),
            () = self.stalled(attached) => None,
            _ = abandons.wait_for(|&abandons| abandons) => None,
        };
        let Some(closed) = closed else {
            attached.volume.abandon();
            return Err(ClusterError::HandOver(attached.name()));
        };
        closed?;
        self.0.findings.note(self.0.findings.of(attached, true));
        Ok(())
    }

    async fn stalled(&self, attached: &Attached) {
        let steps = || {
            let counters = attached.volume.status().counters;
            counters.batches + counters.seals + counters.checkpoints
        };
        let (mut seen, mut since) = (steps(), self.env().now());
        while self.env().now().since(since) < STALLED_AFTER {
            self.0.env.sleep(LOOK_EVERY).await;
            if std::mem::replace(&mut seen, steps()) != seen {
                since = self.env().now();
            }
        }
    }

    /// Ends all handovers, including later ones, because the process must stop.
    pub fn abandon_handovers(&self) {
        self.0.abandons.send_replace(true);
    }

    /// Closes all volumes and refuses new clients.
    pub async fn close(&self) {
        self.0.closing.send_replace(true);
        let watch_quorum = async {
            self.quorum_lost().await;
            self.abandon_handovers();
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = self.hand_over_all() => {}
            () = watch_quorum => {}
        }
    }

    async fn quorum_lost(&self) {
        let env = &self.0.env;
        let answered = || async {
            env.sleep(LOOK_EVERY).await;
            while self.0.meta.read_barrier().await.is_err() {
                env.sleep(LOOK_EVERY).await;
            }
        };
        while env.timeout(NO_QUORUM_FOR, answered()).await.is_some() {}
    }

    async fn hand_over_all(&self) {
        let _all = self.0.busy.write().await;
        let attached = std::mem::take(&mut *self.0.attached.lock());
        let closes = attached.into_values().map(|attached| async move {
            let name = attached.name();
            match self.hand_over(&attached).await {
                Ok(()) => tracing::info!(volume = name, "closed the volume cleanly"),
                Err(error) => {
                    tracing::warn!(volume = name, %error, "cannot close the volume cleanly; it will be recovered when it is next opened")
                }
            }
        });
        futures::stream::iter(Vec::from_iter(closes)).buffer_unordered(HANDOVERS_MAX).count().await;
    }
}
