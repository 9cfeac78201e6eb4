//! Fences the processes that have lost a volume, before a connection writes to it (docs/design/ownership.md#fencing).

use super::table::Key;
use super::{Attachments, RECORD_FOR, RETRY_AFTER};
use crate::{lock, older_hosts};
use raft_meta::format::AUTOMATION_SINCE;
use raft_meta::ownership::Fenced;
use raft_meta::{Batch, ClientId, Consensus, MetaError, MetaState, Transaction};
use xsan_gateway::ExportError;
use xsan_types::VolumeId;

impl Attachments {
    /// Takes one step, and returns whether the client may write now.
    pub(super) async fn prepare_write(&self, (volume, writer): &Key, is_migrating: bool) -> Result<bool, ExportError> {
        let (view, volume) = (self.member.view(), *volume);
        // It gets its final answer when it reconnects.
        if writer.identity().is_some_and(|identity| Fenced::includes(&view, volume, identity)) {
            return Err(ExportError::Moved);
        }
        let former = self.displaced(&view, volume, writer, is_migrating);
        let next = self.displaced_elsewhere(&view, volume, writer, &former);
        let (volume, former) = next.unwrap_or((volume, former));
        if former.is_empty() || view.version() < AUTOMATION_SINCE {
            return Ok(true);
        }
        let mut batch = Batch::default();
        if self.member.own().is_some() {
            // A former owner must not fence the clients of its successor.
            let owner = view.hosts.served.get(&volume).filter(|owner| self.member.is(owner.node));
            batch.push(older_hosts::claim(&view, volume, *owner.ok_or(ExportError::Moved)?));
        }
        let mut records = Transaction::default();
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

    /// The keys of the processes that lose a volume to `writer`, and are not fenced yet.
    fn displaced(&self, view: &MetaState, volume: VolumeId, writer: &ClientId, is_migrating: bool) -> Vec<String> {
        let (table, mut former) = (&lock(&self.state).table, view.former_writers(volume, writer, is_migrating));
        former.retain(|client| {
            // The record of a client that has closed the volume here is removed with a delay.
            let has_left = client.node == self.member.own() && !table.is_attached(view, &(volume, (*client).clone()));
            !has_left && !table.is_connected(volume, &client.key)
        });
        former.into_iter().map(|client| client.key.clone()).collect()
    }

    /// Another volume that `writer` has taken from processes that lose this one, with their keys. They are earlier instances of
    /// its guest, whose writes to any disk would not match the others.
    fn displaced_elsewhere(
        &self,
        view: &MetaState,
        volume: VolumeId,
        writer: &ClientId,
        former: &[String],
    ) -> Option<(VolumeId, Vec<String>)> {
        let has_lost = |key: &String| former.contains(key) || Fenced::includes(view, volume, key);
        let is_owned = |other: &VolumeId| view.hosts.served.get(other).is_some_and(|it| self.member.is(it.node));
        let others = lock(&self.state).table.volumes_of(writer);
        others.into_iter().filter(|other| *other != volume && writer.is_process()).filter(is_owned).find_map(|other| {
            let keys = Vec::from_iter(self.displaced(view, other, writer, false).into_iter().filter(has_lost));
            (!keys.is_empty()).then_some((other, keys))
        })
    }
}
