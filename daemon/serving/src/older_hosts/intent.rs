//! Keeps a step that is delayed in flight from affecting a client that has arrived meanwhile, without the admission counter.
//!
//! The sender declares its intent where the step will be applied, and then checks that the step is still wanted. A new client
//! revokes the intents of its volume, and a step is refused without its intent.

use raft_meta::format::AUTOMATION_SINCE;
use raft_meta::records::{Record, Table};
use raft_meta::{Consensus, MetaState, Transaction};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use xsan_cluster::{ClusterError, Member};
use xsan_types::VolumeId;

/// An intent that is this old has lost its sender. It would keep clients waiting while there is no quorum.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

/// The record of an [`Intent`] (docs/format/automation.md).
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RevokedBy {
    AnyClient,
    /// Readers follow a volume to its new owner.
    Writers,
}

impl Record for RevokedBy {
    const TABLE: Table = Table::Intents;
}

/// The intent to change a volume in the metadata. It is withdrawn when it is dropped.
pub struct Intent {
    member: Member,
    volume: VolumeId,
    name: String,
    revoked_by: RevokedBy,
}

impl Intent {
    /// Returns `None` if the feature version has no intents.
    pub(crate) async fn declare(
        member: &Member,
        volume: VolumeId,
        revoked_by: RevokedBy,
    ) -> Result<Option<Self>, ClusterError> {
        if member.view().version() < AUTOMATION_SINCE {
            return Ok(None);
        }
        let intent = Self { member: member.clone(), volume, name: format!("{:016x}", member.env.random()), revoked_by };
        let mut record = Transaction::default();
        record.put(&member.view(), Some(volume), &intent.name, &revoked_by);
        member.group.propose(record.into()).await?;
        Ok(Some(intent))
    }

    /// What must be in one batch with the step. It ends the intent, and fails if that was revoked.
    #[must_use]
    pub fn condition(intent: Option<&Self>) -> Transaction {
        let mut condition = Transaction::default();
        if let Some(intent) = intent {
            condition.consume(Some(intent.volume), &intent.name, &intent.revoked_by);
        }
        condition
    }

    /// The error of a step whose condition has failed.
    #[must_use]
    pub fn revoked() -> ClusterError {
        crate::guard::opened()
    }

    fn has_ended(&self) -> bool {
        matches!(self.member.view().record::<RevokedBy>(Some(self.volume), &self.name), Ok(None))
    }
}

impl Drop for Intent {
    fn drop(&mut self) {
        if !self.has_ended() {
            // If this fails, the owner or the next client removes the record.
            let withdrawal = self.member.group.propose(Self::condition(Some(self)).into());
            drop(self.member.env.spawn("withdraw intent", async move { drop(withdrawal.await) }));
        }
    }
}

/// The transaction that revokes the intents that concern a new client; `None` if there are none.
pub(super) fn revocation(view: &MetaState, volume: VolumeId, may_write: bool) -> Option<Transaction> {
    let mut revocation = Transaction::default();
    for (name, revoked_by) in view.records::<RevokedBy>(Some(volume)) {
        if may_write || revoked_by != Ok(RevokedBy::Writers) {
            revocation.delete::<RevokedBy>(view, Some(volume), name);
        }
    }
    (!revocation.is_empty()).then_some(revocation)
}

/// Revokes the present intents of a volume later, if they have not changed. Its owner calls this after every change.
pub(super) fn expire(member: &Member, view: &MetaState, volume: VolumeId) {
    let Some(present) = revocation(view, volume, true) else { return };
    let (env, group) = (member.env.clone(), member.group.clone());
    drop(member.env.spawn("expire intents", async move {
        env.sleep(ABANDONED_AFTER).await;
        if revocation(&group.view(), volume, true).as_ref() == Some(&present) {
            drop(group.propose(present.into()).await);
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_specified_bytes() {
        assert_eq!(
            postcard::to_vec(&(RevokedBy::TABLE, RevokedBy::AnyClient, RevokedBy::Writers)).expect("bytes"),
            [27, 0, 1]
        );
    }
}
