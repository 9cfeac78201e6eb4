//! Gives volumes up: on request, for a deletion, at shutdown, or because another host has taken them.

use super::phases::Phase;
use super::rules::{Holders, LEADER_DECIDES_WITHIN, RELEASE_FOR, respond};
use super::{Ownership, POLL_EVERY};
use crate::attachments::RECORD_FOR;
use crate::guard::Guard;
use crate::protocol::{Release, Reply};
use crate::volumes::Attached;
use raft_meta::{Command, Consensus, MetaState};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_types::{Generation, NodeId, VolumeId};

impl Ownership {
    fn holders(&self, attached: &Attached) -> Holders {
        let clients = self.clients(attached.id);
        let readers = clients.iter().filter(|client| client.read_only).count();
        Holders {
            writers: attached.writers.load(Ordering::Relaxed).max(clients.len() - readers),
            readers,
            is_kept: attached.is_kept(self.env().now()),
            is_provisional: !attached.was_kept() && self.attachments.is_provisional(attached.id),
        }
    }

    /// Handles [`Release`] from `sender`. If the volume is handed over, `drain` runs first: it completes the requests of the clients
    /// and disconnects them.
    pub async fn release(&self, request: Release, sender: Option<NodeId>, drain: impl Future<Output = ()>) -> Reply {
        let (id, attached) = (request.volume, self.volumes.serving(request.volume));
        if let Some(reply) = respond(&request, self.phases.of(id), attached.as_deref().map(|it| self.holders(it))) {
            return reply;
        }
        let Some((attached, transition)) = attached.zip(self.phases.try_enter(id, Phase::Releasing)) else {
            return Reply::Busy;
        };
        tracing::info!(volume = attached.name(), "handing the volume over to another node");
        drain.await;
        // The next owner would fence a process whose record has outlasted it.
        let departures = self.env().timeout(RECORD_FOR, self.attachments.record_volume(id));
        let detached = futures::future::join(self.volumes.detach(id), departures).await.0;
        if detached.is_ok() {
            // Readers and deletions need no priority.
            let successor = sender.filter(|_| !request.counts_readers);
            let (env, record) =
                (self.env().clone(), self.record_successor(id, attached.volume.status().generation, successor));
            drop(self.env().spawn("record successor", async move {
                env.timeout(RECORD_FOR, record).await;
                drop(transition);
            }));
        }
        detached.into()
    }

    /// Records who follows the owner of `generation`. That has no effect once a newer one is recorded.
    pub fn record_successor(
        &self,
        volume: VolumeId,
        generation: Generation,
        node: Option<NodeId>,
    ) -> impl Future<Output = ()> + use<> {
        let command = Command::VolumeServed { volume, generation, node };
        let proposal = self.member.own().map(|_| self.member.group.propose(command));
        async move {
            if let Some(proposal) = proposal
                && let Err(error) = proposal.await
            {
                tracing::debug!(%error, "cannot record which node serves the volume");
            }
        }
    }

    /// Makes another node release a volume that is to be deleted. Fails if it has clients, unless `force` is set.
    pub async fn vacate(&self, id: VolumeId, mut force: bool) -> Result<(), ClusterError> {
        let view = self.member.newest_view().await?;
        let name = &view.volume(id).ok_or_else(|| ClusterError::NoVolume(id.to_string()))?.name;
        let in_use = |clients| Err(ClusterError::InUse { name: name.to_string(), clients });
        let clients = self.clients(id).len();
        if clients > 0 && !force {
            return in_use(clients);
        }
        let (since, guard) = (self.env().now(), Guard::of(&view, id));
        while let Some(owner) = self.other_owner(&self.member.view(), id) {
            let request = Release { volume: id, force, counts_readers: true, resumes: false };
            if force {
                self.call_guarded(owner, request, guard, RELEASE_FOR, || true).await;
                break;
            }
            match self.member.call(owner, &request, RELEASE_FOR).await {
                Some(Reply::InUse { clients: clients @ 1.. }) => return in_use(clients),
                // It has no clients there.
                Some(Reply::InUse { .. } | Reply::Busy) => force = true,
                Some(Reply::Done | Reply::Failed { .. }) => break,
                // The response to a slow handover is late, but the next request gets one.
                None if self.env().now().since(since) <= LEADER_DECIDES_WITHIN => self.env().sleep(POLL_EVERY).await,
                // Retiring the register would fence the clients that the owner may have.
                None => return Err(self.member.no_answer(owner)),
            }
        }
        Ok(())
    }

    /// Stops serving a volume that is in the trash.
    pub async fn close_trashed(&self, id: VolumeId) {
        self.disconnect(id).await;
        self.hand_over(id).await;
    }

    /// Stops serving the volumes that have a newer owner or were deleted, and applies renames.
    pub fn fence(self: &Arc<Self>, view: &MetaState) {
        let changed = self.volumes.changed(&mut self.fenced.lock(), view);
        for (id, status) in changed.iter().map(|attached| (attached.id, attached.volume.status())) {
            let this = Arc::clone(self);
            if view.is_trashed(id) && self.volumes.serving(id).is_some_and(|attached| !attached.is_for_repair()) {
                // A client reconnected before the volume was in the trash.
                drop(self.env().spawn("trashed volume", async move { this.close_trashed(id).await }));
                continue;
            }
            let register = view.volumes.get(&id).map(raft_meta::Volume::register);
            let newer = register.is_some_and(|register| register.generation > status.generation);
            let deleted = view.is_deleted(id);
            if !(newer || deleted || status.health.is_final()) {
                if let Some(volume) = view.volume(id) {
                    self.volumes.renamed(id, volume.name.as_str());
                }
                continue;
            }
            let Some(attached) = self.volumes.evict(id) else { continue };
            tracing::info!(volume = attached.name(), generation = %status.generation, "another node has taken over the volume");
            attached.has_moved.store(true, Ordering::Relaxed);
            attached.volume.abandon();
            self.changed.notify_one();
            drop(self.env().spawn("fenced volume", async move {
                // Read-only clients follow a volume that has moved.
                if deleted { this.disconnect(id).await } else { this.disconnect_writers(id, Duration::ZERO).await }
            }));
        }
    }

    /// Closes a volume cleanly, so that any node can open it next.
    pub async fn hand_over(&self, id: VolumeId) {
        // A takeover that is still running is left to `fence`.
        let Some(attached) = self.volumes.serving(id) else { return };
        if let Err(error) = self.volumes.detach(id).await {
            tracing::warn!(volume = %id, %error, "cannot hand over the volume");
        }
        self.env().timeout(RECORD_FOR, self.record_successor(id, attached.volume.status().generation, None)).await;
    }

    /// Closes all volumes at shutdown.
    pub async fn close(&self) {
        let served = self.volumes.all_serving();
        self.volumes.close().await;
        // Without these records, the next owner waits until this node is marked down.
        let records = served.iter().map(|it| self.record_successor(it.id, it.volume.status().generation, None));
        self.env().timeout(RECORD_FOR, futures::future::join_all(records)).await;
    }
}
