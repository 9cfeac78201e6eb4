//! Which host serves a volume (docs/design/ownership.md#owners). A daemon that runs all nodes records no owner.

mod claim;
mod phases;
mod release;
mod rules;

pub(crate) use self::phases::Phase;
pub(crate) use self::rules::{DOWN_RESPOND_WITHIN, Demand};

use self::phases::Phases;
use self::rules::Owner;
use crate::attachments::Attachments;
use crate::export::export_key;
use crate::guard::{Confirmations, Guard};
use crate::protocol::{Guarded, GuardedReply, Reply};
use crate::volumes::{Attached, VolumeCursor, VolumeManager};
use raft_meta::{Consensus, MetaState};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use xsan_cluster::rpc::Request;
use xsan_cluster::{ClusterError, Member};
use xsan_env::{Env, Mutex};
use xsan_gateway::ClientInfo;
use xsan_gateway::server::Server;
use xsan_gateway::sessions::Sessions;
use xsan_types::{NodeId, VolumeId};

/// The pause before a step is repeated.
pub(crate) const POLL_EVERY: Duration = Duration::from_millis(50);
/// How long a client waits for the newest metadata in one attempt.
pub(crate) const NEWEST_FOR: Duration = Duration::from_secs(5);
/// How many reads of read-only clients may be at other nodes at a time.
const FORWARDED_MAX: usize = 16;

/// The volume with this name.
pub(crate) fn find(view: &MetaState, name: &str) -> Result<VolumeId, ClusterError> {
    view.volume_named(name).map(|volume| volume.id).ok_or_else(|| ClusterError::NoVolume(name.to_owned()))
}

/// Decides which volumes this process serves.
pub(crate) struct Ownership {
    pub member: Member,
    pub volumes: VolumeManager,
    /// The gateway whose clients are counted and disconnected.
    pub gateway: OnceLock<Server>,
    /// Notified when this process starts or stops serving a volume.
    pub changed: Notify,
    /// Limits the requests of read-only clients at other nodes, because journal appends share their connections.
    pub forwarded: Semaphore,
    attachments: Arc<Attachments>,
    pub phases: Arc<Phases>,
    /// What [`Ownership::fence`] has examined.
    fenced: Mutex<VolumeCursor>,
}

impl Ownership {
    pub fn new(member: Member, volumes: VolumeManager, attachments: Arc<Attachments>) -> Self {
        let (gateway, changed, phases, fenced) = Default::default();
        let forwarded = Semaphore::new(FORWARDED_MAX);
        Self { member, volumes, gateway, changed, forwarded, attachments, phases, fenced }
    }

    fn env(&self) -> &Env {
        &self.member.env
    }

    /// The volume, if clients may use it here now.
    pub fn served(&self, id: VolumeId) -> Option<Arc<Attached>> {
        self.owned(&self.member.view(), id).filter(|_| self.phases.of(id).is_none())
    }

    fn owned(&self, view: &MetaState, id: VolumeId) -> Option<Arc<Attached>> {
        let is_owner = self.member.own().is_none() || self.is_recorded(view, id);
        self.volumes.serving(id).filter(|attached| is_owner && !attached.is_for_repair() && !view.is_trashed(id))
    }

    /// The volume for a request from another node. If this node is the recorded owner but does not serve it, it takes the volume
    /// over; otherwise the requester would be sent here forever.
    pub async fn open_for_peer(&self, id: VolumeId) -> Option<Arc<Attached>> {
        if let Some(attached) = self.volumes.serving(id) {
            return Some(attached);
        }
        if !self.is_recorded(&self.member.view(), id) || self.phases.of(id) == Some(Phase::Releasing) {
            return None;
        }
        self.open(id, Demand::Routine).await.ok()
    }

    /// Writes a checkpoint while guests continue, so that a following handover or snapshot is short.
    pub async fn prepare(&self, id: VolumeId) -> Reply {
        let Some(attached) = self.volumes.serving(id) else { return Reply::Done };
        attached.volume.prepare_close().await.into()
    }

    /// The connections of the gateway, once that is set.
    pub fn sessions(&self) -> Option<&Sessions> {
        self.gateway.get().map(Server::sessions)
    }

    /// The clients that are connected to a volume here.
    pub fn clients(&self, id: VolumeId) -> Vec<ClientInfo> {
        self.sessions().map_or_default(|sessions| sessions.clients(&export_key(id)))
    }

    /// Disconnects all clients of a volume.
    pub async fn disconnect(&self, id: VolumeId) {
        if let Some(sessions) = self.sessions() {
            sessions.disconnect(&export_key(id)).await;
        }
    }

    /// Disconnects the clients that may write, after they have had `grace` to receive their responses.
    pub async fn disconnect_writers(&self, id: VolumeId, grace: Duration) {
        if let Some(sessions) = self.sessions() {
            sessions.disconnect_writers(&export_key(id), grace).await;
        }
    }

    /// Whether the metadata records this node as the owner.
    pub fn is_recorded(&self, view: &MetaState, id: VolumeId) -> bool {
        view.hosts.served.get(&id).is_some_and(|served| self.member.is(served.node))
    }

    /// The recorded owner, if it is another node and online.
    pub fn other_owner(&self, view: &MetaState, id: VolumeId) -> Option<NodeId> {
        match Owner::of(view, id, self.member.own()) {
            Owner::Online(node) => Some(node),
            Owner::None | Owner::Expected | Owner::Down(_) => None,
        }
    }

    /// The node that has to perform an operation on a volume; `None` if it is this one.
    pub fn remote_owner(&self, view: &MetaState, id: VolumeId) -> Option<NodeId> {
        self.other_owner(view, id).filter(|_| self.volumes.serving(id).is_none())
    }

    /// Looks a volume up in the newest metadata, and returns it with its [remote owner](Self::remote_owner).
    pub async fn locate(&self, name: &str) -> Result<(VolumeId, Option<NodeId>), ClusterError> {
        let view = self.member.newest_view().await?;
        let id = find(&view, name)?;
        Ok((id, self.remote_owner(&view, id)))
    }

    /// Sends a request to the owner of a volume. Returns `None` if it does not respond, goes offline or ceases to be the owner.
    pub async fn call_owner<R: Request>(
        &self,
        id: VolumeId,
        owner: NodeId,
        request: &R,
        timeout: Duration,
    ) -> Option<R::Response> {
        self.unless_gone(id, owner, self.member.call(owner, request, timeout)).await.flatten()
    }

    /// As [`Self::call_owner`], with an error instead of `None`.
    pub async fn call<R: Request>(
        &self,
        id: VolumeId,
        owner: NodeId,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Response, ClusterError> {
        self.call_owner(id, owner, request, timeout).await.ok_or_else(|| self.member.no_answer(owner))
    }

    /// Sends a request that must have no effect on a client that arrives after `guard` was read, or after `is_wanted` has become false.
    pub async fn call_guarded<R: Request>(
        &self,
        owner: NodeId,
        request: R,
        guard: Guard,
        timeout: Duration,
        is_wanted: impl Fn() -> bool,
    ) -> Option<Reply> {
        let (admissions, deadline) = (Some(guard.admissions), self.env().now().after(timeout));
        let mut guarded = Guarded { request, intent: Some(Confirmations::NONE), admissions };
        while is_wanted() && self.env().now() < deadline {
            match self.member.call(owner, &guarded, deadline.since(self.env().now())).await? {
                GuardedReply::Confirm { intent } => guarded.intent = Some(intent),
                GuardedReply::Executed(reply) => return Some(reply),
            }
        }
        None
    }

    /// Checks the condition of a request at the owner. The error is the response.
    pub fn check_guarded<R>(&self, volume: VolumeId, guarded: &Guarded<R>) -> Result<(), GuardedReply> {
        // This replica may be behind the sender's, but it has the records of all clients that were served here.
        if guarded.admissions.is_some_and(|named| self.member.view().admissions(volume) > named) {
            return Err(GuardedReply::Executed(Reply::of(Err(crate::guard::opened()))));
        }
        self.attachments.confirm(volume, guarded.intent).map_err(|intent| GuardedReply::Confirm { intent })
    }

    /// Waits for `future`; `None` if `owner` goes offline or ceases to be the owner first.
    pub async fn unless_gone<T>(&self, id: VolumeId, owner: NodeId, future: impl Future<Output = T>) -> Option<T> {
        let mut applied = self.member.group.subscribe();
        let gone = async {
            while self.other_owner(&self.member.view(), id) == Some(owner) && applied.changed().await.is_ok() {}
        };
        tokio::select! {
            biased;
            output = future => Some(output),
            () = gone => None,
        }
    }
}
