//! Fences the processes that have lost a volume, before a connection writes to it (docs/design/ownership.md#fencing).

use super::table::Key;
use super::{Attachments, RECORD_FOR, RETRY_AFTER};
use crate::{lock, older_hosts};
use raft_meta::format::AUTOMATION_SINCE;
use raft_meta::ownership::Fenced;
use raft_meta::{Batch, Consensus, MetaError, Transaction};
use xsan_gateway::ExportError;

impl Attachments {
    /// Takes one step, and returns whether the client may write now.
    pub(super) async fn prepare_write(&self, (volume, writer): &Key, is_migrating: bool) -> Result<bool, ExportError> {
        let (view, volume) = (self.member.view(), *volume);
        // It gets its final answer when it reconnects.
        if writer.identity().is_some_and(|identity| Fenced::includes(&view, volume, identity)) {
            return Err(ExportError::Moved);
        }
        let mut former = view.former_writers(volume, writer, is_migrating);
        former.retain(|client| {
            let table = &lock(&self.state).table;
            // The record of a client that has closed the volume here is removed with a delay.
            let has_left = client.node == self.member.own() && !table.is_attached(&view, &(volume, (*client).clone()));
            !has_left && !table.is_connected(volume, &client.key)
        });
        if former.is_empty() || view.version() < AUTOMATION_SINCE {
            return Ok(true);
        }
        let mut batch = Batch::default();
        if self.member.own().is_some() {
            // A former owner must not fence the clients of its successor.
            let owner = view.hosts.served.get(&volume).filter(|owner| self.member.is(owner.node));
            batch.push(older_hosts::claim(&view, volume, *owner.ok_or(ExportError::Moved)?));
        }
        let (former, mut records) =
            (Vec::from_iter(former.into_iter().map(|it| it.key.clone())), Transaction::default());
        records.put(&view, Some(volume), "", &Fenced::of(&view, volume).unwrap_or_default().with(&former));
        batch.push(records);
        // A proposal that a failing leader has lost must not delay the guest for longer.
        match self.member.env.timeout(RECORD_FOR, self.member.group.propose(batch.into())).await {
            Some(Ok(_)) => tracing::info!(%volume, ?former, "fenced the clients that have lost the volume"),
            None | Some(Err(MetaError::NoAnswer | MetaError::RecordChanged)) => {
                self.member.env.sleep(RETRY_AFTER).await
            }
            Some(Err(_)) => return Err(ExportError::Moved),
        }
        Ok(false)
    }
}
