//! Fences the clients that have lost a volume, before a connection writes to it (docs/design/ownership.md#fencing).

use super::table::Key;
use super::{Attachments, RECORD_FOR, RETRY_AFTER};
use raft_meta::fences::is_lasting;
use raft_meta::ownership::OwnershipCommand;
use raft_meta::{Batch, ClientId, Command, Consensus, MetaError, MetaState, Transaction};
use std::time::Duration;
use xsan_gateway::ExportError;
use xsan_types::VolumeId;

const LIFT_WITHIN: Duration = Duration::from_secs(5);

impl Attachments {
    /// Takes one step, and returns whether the client may write now.
    pub(super) async fn prepare_write(&self, key: &Key, is_migrating: bool) -> Result<bool, ExportError> {
        // A client that has just left could otherwise return under its old record, as if it had come before this writer.
        if self.state.lock().table.has_departed_rival(key) {
            self.member.env.timeout(RECORD_FOR, self.record(true)).await;
        }
        let (view, (volume, writer)) = (self.member.view(), (key.0, &key.1));
        let former = {
            let table = &mut self.state.lock().table;
            // It gets its final answer when it reconnects.
            if view.is_fenced(volume, writer) || table.is_overtaken(key) {
                return Err(ExportError::Moved);
            }
            table.overtake(&view, volume, view.former_writers(volume, writer, is_migrating))
        };
        let next = self.displaced_elsewhere(&view, volume, writer, &former);
        let (volume, former) = next.unwrap_or((volume, former));
        if former.is_empty() {
            return Ok(true);
        }
        let mut batch = Batch::default();
        if self.member.own().is_some() {
            // A former owner must not fence the clients of its successor.
            let owner = view.hosts.served.get(&volume).filter(|owner| self.member.is(owner.node));
            let owner = *owner.ok_or(ExportError::Moved)?;
            batch.push(OwnershipCommand::Claim { volume, owner, expected: Some(owner) });
        }
        let mut records = Transaction::default();
        records.fence(&view, volume, former.clone());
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

    /// Lifts the fences of overtaken clients that have closed their volume. Each gets one attempt, because a late one could lift a
    /// newer fence, and a fence that stays is safe.
    pub async fn lift_needless(&self) {
        let _turn = self.lifting.lock().await;
        loop {
            let Some(((volume, fence), owner)) = self.state.lock().table.needless.pop_first() else { return };
            let mut records = Transaction::default();
            records.unfence(&self.member.view(), volume, |known| known == fence);
            let claim =
                owner.map(|owner| Command::from(OwnershipCommand::Claim { volume, owner, expected: Some(owner) }));
            let lift = self.member.group.propose(Batch::from_iter(claim.into_iter().chain([records.into()])).into());
            if !matches!(self.member.env.timeout(LIFT_WITHIN, lift).await, Some(Ok(_))) {
                tracing::warn!(%volume, fence, "a client has closed its volume, but stays fenced");
            }
        }
    }

    /// Another volume that `writer` has taken from clients that lose this one, with their fences. They are earlier instances of
    /// its guest, whose writes to any disk would not match the others.
    fn displaced_elsewhere(
        &self,
        view: &MetaState,
        volume: VolumeId,
        writer: &ClientId,
        former: &[String],
    ) -> Option<(VolumeId, Vec<String>)> {
        let has_lost =
            |key: &String| former.contains(key) || view.is_fenced(volume, &ClientId { node: None, key: key.clone() });
        let is_owned = |other: &VolumeId| view.hosts.served.get(other).is_some_and(|it| self.member.is(it.node));
        let table = &self.state.lock().table;
        // An address or a certificate may stand for several guests.
        let others =
            table.volumes_of(writer).into_iter().filter(|other| *other != volume && !is_lasting(writer.identity()));
        others.filter(is_owned).find_map(|other| {
            let mut fences = table.displaced(view, other, view.former_writers(other, writer, false));
            fences.retain(has_lost);
            (!fences.is_empty()).then_some((other, fences))
        })
    }
}
