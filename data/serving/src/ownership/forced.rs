//! Takes a volume from its owner on request: for an attach, a fence or a deletion.

use super::{Ownership, RECORD_FOR, RELEASE_FOR, RETRY_AFTER, SILENCE_MAX, Takeover};
use crate::intent::{Intent, RevokedBy};
use crate::protocol::{Prepare, Release, Reply};
use crate::volumes::Attached;
use raft_meta::Served;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_types::{ErrorKind, Generation, NodeId, VolumeId};

/// How long the owner may prepare a handover. Its guests continue meanwhile.
const PREPARE_FOR: Duration = Duration::from_secs(5);
/// How often a move is attempted while other nodes open the volume at the same time.
const MOVES_MAX: u32 = 10;
/// How long a moved volume stays here without clients. QEMU reconnects 7 s after it was disconnected, then 15 s after.
const KEPT_FOR: Duration = Duration::from_secs(6);

impl Ownership {
    /// Moves a volume here and disconnects its clients elsewhere. It stays for a while without clients, so that the expected one
    /// can connect. See [`Self::move_here`] for `is_wanted`.
    pub async fn attach(&self, name: &str, is_wanted: impl Fn() -> bool) -> Result<Arc<Attached>, ClusterError> {
        let (id, owner) = self.locate(name).await?;
        // Its owner must not release it to a host that cannot serve it.
        self.volumes.check_may_serve(id).await?;
        if let Some(owner) = owner {
            let answer = self.call_owner(id, owner, &Prepare { volume: id }, PREPARE_FOR).await;
            tracing::info!(volume = %id, %owner, ?answer, "asked the current owner to prepare the handover");
        }
        let attached = self.move_here(id, is_wanted).await?;
        attached.keep_until(self.env().now().after(KEPT_FOR));
        Ok(attached)
    }

    /// Handles [`Prepare`].
    pub async fn prepare(&self, id: VolumeId) -> Reply {
        let Some(attached) = self.volumes.serving(id) else { return Reply::Done };
        attached.volume.prepare_close().await.into()
    }

    /// Moves a volume here, unless `is_wanted` has become false by the time that its clients would be disconnected.
    pub async fn move_here(&self, id: VolumeId, is_wanted: impl Fn() -> bool) -> Result<Arc<Attached>, ClusterError> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.move_once(id, &is_wanted).await {
                // A client has opened it at the same moment. An explicit move has priority.
                Err(error) if error.kind() == ErrorKind::Fenced && attempts < MOVES_MAX => {
                    tracing::info!(volume = %id, %error, attempts, "the volume was opened elsewhere at the same time");
                    self.member.newest_view().await?;
                }
                outcome => return outcome,
            }
        }
    }

    async fn move_once(&self, id: VolumeId, is_wanted: impl Fn() -> bool) -> Result<Arc<Attached>, ClusterError> {
        // From now on, clients that open the volume here wait for the outcome.
        let _takeover = Takeover::begin(self, id).await;
        if let Some(attached) = self.claim(id) {
            return Ok(attached);
        }
        self.volumes.check_may_serve(id).await?;
        if !is_wanted() {
            return Err(ClusterError::Left);
        }
        let owner = self.other_owner(&self.member.view(), id);
        let generation = self.begin_takeover(id);
        let intent = self.displace(id, generation, owner, is_wanted).await?;
        self.take(id, generation, intent.as_ref()).await
    }

    /// Announces a takeover, and forces the owner to release the volume. Returns the intent for the take.
    async fn displace(
        &self,
        id: VolumeId,
        generation: Generation,
        owner: Option<NodeId>,
        is_wanted: impl Fn() -> bool,
    ) -> Result<Option<Intent>, ClusterError> {
        let declare = || async {
            let intent = Intent::declare(&self.member, id, RevokedBy::Writers).await?;
            is_wanted().then_some(intent).ok_or(ClusterError::Left)
        };
        let previous = self.member.view().hosts.served.get(&id).copied().filter(|it| !self.member.is(it.node));
        let mut announced = Announcement { ownership: self, volume: id, generation: Some(generation), previous };
        // Before the release: the owner's clients reconnect at once, and no third node must take the volume for them.
        let record = self.env().timeout(RECORD_FOR, self.record(id, generation, true));
        let intent = futures::future::join(record, declare()).await.1?;
        if let Some(owner) = owner {
            let request = Release { volume: id, force: true, counts_readers: false, resumes: false };
            match self.call_guarded(owner, request, true, RELEASE_FOR, &is_wanted).await {
                Some(Reply::Done) => announced.previous = None,
                // The volume is recovered, which fences the former owner.
                answer if is_wanted() => {
                    tracing::warn!(volume = %id, %owner, ?answer, "took over the volume without a clean handover");
                }
                _ => return Err(ClusterError::Left),
            }
        }
        let intent = if intent.as_ref().is_some_and(Intent::has_ended) { declare().await? } else { intent };
        announced.generation = None;
        Ok(intent)
    }

    /// Makes another node release a volume that is to be deleted. Fails if it has clients, unless `force` is set.
    pub async fn vacate(&self, id: VolumeId, mut force: bool) -> Result<(), ClusterError> {
        let view = self.member.newest_view().await?;
        let name = &view.volume(id).ok_or_else(|| ClusterError::NoVolume(id.to_string()))?.name;
        let in_use = |clients| Err(ClusterError::InUse { name: name.to_string(), clients });
        let clients = self.clients(id);
        if clients > 0 && !force {
            return in_use(clients);
        }
        let since = self.env().now();
        while let Some(owner) = self.other_owner(&self.member.view(), id) {
            let request = Release { volume: id, force, counts_readers: true, resumes: false };
            match self.call_guarded(owner, request, force, RELEASE_FOR, || true).await {
                _ if force => break,
                Some(Reply::InUse { clients: clients @ 1.. }) => return in_use(clients),
                // It has no clients there.
                Some(Reply::InUse { .. } | Reply::Busy) => force = true,
                Some(Reply::Done | Reply::Failed { .. }) => break,
                // The response to a slow handover is late, but the next request gets one.
                None if self.env().now().since(since) <= SILENCE_MAX => self.env().sleep(RETRY_AFTER).await,
                // Retiring the register would fence the clients that the owner may have.
                None => return Err(self.member.no_answer(owner)),
            }
        }
        Ok(())
    }
}

/// Restores the owner record if a move ends before its take. An owner without a quorum cannot do that, and the leader would take its
/// volume for an idle one.
struct Announcement<'a> {
    ownership: &'a Ownership,
    volume: VolumeId,
    /// `None` once the take follows.
    generation: Option<Generation>,
    previous: Option<Served>,
}

impl Drop for Announcement<'_> {
    fn drop(&mut self) {
        if let Some(generation) = self.generation {
            self.ownership.cancel_takeover(self.volume, generation, self.previous);
        }
    }
}
