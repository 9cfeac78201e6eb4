//! Changes the size of a volume at its owner.

use super::Serving;
use crate::export::export_key;
use crate::guard::Guard;
use crate::protocol::{ChangeSize, Guarded, GuardedReply, Reply, failure, moved};
use crate::routine::follow;
use crate::volumes::Attached;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedMutexGuard, oneshot};
use xsan_cluster::ClusterError;

/// A resize waits for the writes in flight.
const RESIZE_FOR: Duration = Duration::from_secs(30);

impl Serving {
    /// Changes the size of a volume.
    pub async fn resize(&self, name: &str, size: u64) -> Result<(), ClusterError> {
        let (volume, _) = follow(&self.member().env, || self.ownership.locate(name)).await?;
        self.change_size(name, ChangeSize { volume, size, only_grows: false }).await
    }

    /// Changes the size of a volume, if it still has this name.
    pub async fn change_size(&self, name: &str, request: ChangeSize) -> Result<(), ClusterError> {
        let guard = Guard::of(&self.member().view(), request.volume);
        let attempt = || async {
            let (volume, owner) = self.ownership.locate(name).await?;
            if volume != request.volume {
                return Err(ClusterError::NoVolume(name.to_owned()));
            }
            let Some(owner) = owner else {
                let attached = self.open_for_routine(volume).await?;
                let turn = Arc::clone(&attached.resizing).lock_owned().await;
                if !request.only_grows {
                    guard.check(&self.member().view())?;
                }
                return self.resize_attached(&attached, turn, request).await;
            };
            let call = async {
                match request.only_grows {
                    true => self.member().call(owner, &request, RESIZE_FOR).await,
                    false => self.ownership.call_guarded(owner, request, guard, RESIZE_FOR, || true).await,
                }
            };
            match self.ownership.unless_gone(volume, owner, call).await.flatten() {
                Some(Reply::Done) => Ok(()),
                Some(Reply::Failed { message, kind }) => Err(failure(message, kind.as_deref())),
                Some(Reply::InUse { .. } | Reply::Busy) => Err(moved()),
                None => Err(self.member().no_answer(owner)),
            }
        };
        follow(&self.member().env, attempt).await
    }

    pub(super) async fn change_size_here(&self, guarded: Guarded<ChangeSize>) -> GuardedReply {
        let request = guarded.request;
        let Some(attached) = self.ownership.open_for_peer(request.volume).await else {
            return GuardedReply::Executed(Reply::of(Err(moved())));
        };
        let turn = Arc::clone(&attached.resizing).lock_owned().await;
        // After all waiting: the engine orders the shrink before the writes of any later client.
        match self.ownership.check_guarded(request.volume, &guarded) {
            Ok(()) => GuardedReply::Executed(Reply::of(self.resize_attached(&attached, turn, request).await)),
            Err(refusal) => refusal,
        }
    }

    async fn resize_attached(
        &self,
        attached: &Attached,
        turn: OwnedMutexGuard<()>,
        request: ChangeSize,
    ) -> Result<(), ClusterError> {
        let (volume, size) = (&attached.volume, request.size);
        let resized = if request.only_grows { volume.grow(size) } else { volume.resize(size) };
        let (ownership, id, (sender, outcome)) = (Arc::clone(&self.ownership), attached.id, oneshot::channel());
        // The engine continues if the request is stopped, and the clients must still learn of the new size.
        drop(self.member().env.spawn("resize", async move {
            let resized = resized.await;
            drop(turn);
            if let (Ok(()), Some(sessions)) = (&resized, ownership.sessions()) {
                sessions.resized(&export_key(id));
            }
            drop(sender.send(resized));
        }));
        Ok(outcome.await.map_err(|_| ClusterError::Closing)??)
    }
}
