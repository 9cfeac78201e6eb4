//! Administrative operations on volumes. Each one runs on the volume's owner: directly if that is this process, and otherwise
//! through a request of [`crate::protocol`], whose handler is also here.

use super::Serving;
use crate::attachments::RECORD_FOR;
use crate::data_loss::{KnownLoss, find_unreadable};
use crate::export::export_key;
use crate::guard::Guard;
use crate::ownership::Demand;
use crate::protocol::{
    FindUnreadable, Guarded, GuardedReply, IsUnchanged, Lost, Pin, Pinned, Prepare, Read, Reconnect, Release, Reply,
    Serve, SnapshotSpace, moved,
};
use crate::routine::{self, follow, unless_waiting};
use crate::sources::{CopySource, FetchState};
use crate::volumes::Attached;
use crate::{group_snapshot, rebuild, remote};
use raft_meta::PinId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::Unreadable;
use xsan_cluster::ClusterError;
use xsan_cluster::announce::DevicesChanged;
use xsan_cluster::clock::RecordedTime;
use xsan_cluster::maps::answers;
use xsan_cluster::rpc::{Handlers, Operation, Request};
use xsan_env::Env;
use xsan_types::{BLOCK_BYTES, CheckpointRef, ErrorKind, NodeId, VolumeId};

/// How long the requests in flight may take before their clients are made to reconnect.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);
/// How long the owner may take to write the checkpoint that is pinned.
const PIN_FOR: Duration = Duration::from_secs(120);
/// How long the owner may take to report the space of snapshots.
const SPACE_FOR: Duration = Duration::from_secs(10);
/// How long the owner may take for a request about lost data.
const INSPECT_FOR: Duration = Duration::from_secs(30);

fn unread(name: &str, why: String) -> ClusterError {
    ClusterError::Unread { name: name.to_owned(), why }
}

/// As [`find_unreadable`]; `None` if it has failed because the volume has left this node.
async fn find_here(env: &Env, attached: &Attached, from: u64) -> Option<Result<Unreadable, String>> {
    Some(find_unreadable(env, attached, from).await)
        .filter(|found| found.is_ok() || !attached.volume.status().health.is_final())
}

impl Serving {
    /// Registers the handlers for the requests of other hosts.
    pub fn register(self: &Arc<Self>, handlers: &mut Handlers) {
        handlers.on(self, |this, _, Prepare { volume }| async move { Some(this.ownership.prepare(volume).await) });
        handlers.on(self, |this, from, guarded: Guarded<Release>| async move {
            Some(match this.ownership.check_guarded(guarded.request.volume, &guarded) {
                Ok(()) => GuardedReply::Executed(this.release_here(guarded.request, Some(from)).await),
                Err(refusal) => refusal,
            })
        });
        handlers.on(self, |this, _, request| async move { Some(this.change_size_here(request).await) });
        handlers.on(self, |this, _, Reconnect { volume }| async move { Some(this.reconnect_here(volume).await) });
        handlers.on(self, |this, _, Serve { volume }| async move { Some(this.addresses.serve(volume).await) });
        handlers.on(self, |this, _, Pin { volume }| async move {
            let Some(attached) = this.ownership.open_for_peer(volume).await else {
                return Some(Pinned::of(Err(moved())));
            };
            Some(Pinned::of(this.pin_here(&attached).await))
        });
        handlers.on(self, |this, _, request| async move { this.clients_here(request).await });
        handlers
            .on(self, |this, _, step| async move { Some(Pinned::of(this.paused.step(&this.ownership, step).await)) });
        handlers.on(self, |this, _, read: Read| async move { remote::read(this.volumes(), read).await });
        handlers.on(self, |this, _, request| async move { remote::allocation(this.volumes(), request).await });
        handlers.on(self, |this, _, SnapshotSpace { volume }| async move {
            Some(this.ownership.open_for_peer(volume).await?.volume.held().await.alone)
        });
        handlers.on(self, |this, _, IsUnchanged { volume, snapshot }| async move {
            Some(this.is_unchanged_here(&*this.ownership.open_for_peer(volume).await?, &snapshot).await)
        });
        handlers.on(self, |this, _, CopySource { volume, is_paused }| async move {
            Some(this.sources.copy(&this.ownership.open_for_peer(volume).await?, is_paused).await)
        });
        self.sources.register(handlers);
        handlers.on(self, |this, _, Lost { volume }| async move {
            KnownLoss::of(&this.member().env, &*this.ownership.open_for_peer(volume).await?).await.ok()
        });
        handlers.on(self, |this, _, FindUnreadable { volume, from }| async move {
            find_here(&this.member().env, &*this.ownership.open_for_peer(volume).await?, from).await
        });
        handlers.on(self, |this, _, rebuild::Rebuild(order)| async move {
            Some(rebuild::Rebuilt { missing: rebuild::execute(this.volumes(), order).await?.0, gives_way: false })
        });
        handlers.on(self, |this, _, request: crate::power_cut::PowerCut| async move {
            Some(this.pools().witness().testify(this.member().env.now(), &request))
        });
        handlers.on(self, |this, from, DevicesChanged| async move {
            this.pools.devices_changed(from);
            Some(())
        });
        handlers.on(self, |this, _, RecordedTime| async move { this.member().record_time().await.ok() });
        handlers.on(&self.keys, |keys, _, request| async move { Some(keys.check_here(request).await) });
        handlers.on(self, |this, _, request: crate::cold_tier::CheckTier| async move {
            Some(this.pools.tiers().check_here(this.member(), request).await)
        });
        handlers.on(&self.pools, |pools, _, request: crate::cold_tier::ReadCold| async move {
            pools.tiers().read_here(request).await
        });
        let qos = Arc::clone(self.volumes().qos());
        handlers.on_message(Operation::Pressure, move |from, pressure| qos.receive(from.node, pressure));
        let isolation = Arc::clone(&self.volumes().qos().isolation);
        handlers.on_message(Operation::Ceiling, move |from, ceiling| isolation.receive(from.node, ceiling));
    }

    /// Serves a volume that has no owner, until a client needs it elsewhere.
    pub(super) async fn open_for_routine(&self, volume: VolumeId) -> Result<Arc<Attached>, ClusterError> {
        routine::open(&self.ownership, volume, Demand::Routine).await
    }

    /// Moves a volume to this process, and disconnects its clients elsewhere.
    pub async fn attach(&self, name: &str) -> Result<Arc<Attached>, ClusterError> {
        self.attach_if(name, || true).await
    }

    /// As [`Serving::attach`], unless `is_wanted` has become false by the time that the clients would be disconnected.
    pub async fn attach_if(&self, name: &str, is_wanted: impl Fn() -> bool) -> Result<Arc<Attached>, ClusterError> {
        self.ownership.attach(name, is_wanted).await
    }

    /// Serves a volume for a client that connects here, unless another node serves it to other clients.
    pub async fn open_for_client(&self, name: &str) -> Result<Arc<Attached>, ClusterError> {
        self.ownership.open_named(name, Demand::Writer).await
    }

    /// Lets clients open a volume here while another node serves it.
    pub async fn stand_by(&self, name: &str) -> Result<(), ClusterError> {
        self.standby.grant(name).await
    }

    /// Takes a volume from the writers that do not respond, for a guest that is about to start here.
    pub async fn take_for_guest(&self, volume: VolumeId, name: &str) -> Result<(), ClusterError> {
        if self.member().view().clients_of(volume).any(|client| !client.is_reader()) {
            self.fence_clients(volume, &xsan_api::FenceClients::default()).await?;
        }
        self.standby.unfence_this_host(volume).await?;
        self.open_for_client(name).await.map(drop)
    }

    /// Ends the permission of [`Serving::stand_by`], if there is one. It needs no quorum.
    pub fn end_standby(&self, volume: VolumeId) {
        self.standby.withdraw(volume);
    }

    /// Makes another node that serves a volume write a checkpoint. Returns whether one did.
    pub async fn checkpoint_elsewhere(&self, volume: VolumeId) -> bool {
        let Some(owner) = self.ownership.other_owner(&self.member().view(), volume) else { return false };
        matches!(self.ownership.call(volume, owner, &Prepare { volume }, INSPECT_FOR).await, Ok(Reply::Done))
    }

    /// Handles [`Release`].
    pub async fn release(&self, volume: VolumeId, force: bool) -> Reply {
        self.release_here(Release { volume, force, counts_readers: false, resumes: false }, None).await
    }

    async fn release_here(&self, request: Release, sender: Option<NodeId>) -> Reply {
        let drain = self.addresses.drain(request.volume);
        self.ownership.release(request, sender, drain).await
    }

    /// Makes the clients at the owner of a volume reconnect. These include all that may write.
    pub async fn reconnect_clients(&self, name: &str) -> Result<(), ClusterError> {
        match self.ownership.locate(name).await? {
            (volume, None) => drop(self.reconnect_here(volume).await),
            (volume, Some(owner)) => {
                if self.ownership.call(volume, owner, &Reconnect { volume }, 2 * ANSWERED_WITHIN).await? != Reply::Done
                {
                    return Err(self.member().no_answer(owner));
                }
            }
        }
        Ok(())
    }

    /// As [`Serving::reconnect_clients`], including the clients that read through the owner from other hosts. A host that does not
    /// respond is skipped, so that its failure does not block a resize.
    pub async fn reconnect_all_clients(&self, name: &str) -> Result<(), ClusterError> {
        let ((volume, owner), member) = (self.ownership.locate(name).await?, self.member());
        self.reconnect_clients(name).await?;
        let Some(owner) = owner.or(member.own()) else { return Ok(()) };
        let (view, request) = (member.view(), &Reconnect { volume });
        let others = view.nodes.values().filter(|node| node.id != owner && answers(node.state)).map(|node| node.id);
        let others: Vec<NodeId> = others.collect();
        let calls = others.into_iter().map(|node| async move {
            if member.is(node) {
                self.reconnect_here(volume).await;
            } else {
                member.call(node, request, 2 * ANSWERED_WITHIN).await;
            }
        });
        futures::future::join_all(calls).await;
        Ok(())
    }

    /// Handles [`Reconnect`]. The clients then see every change that preceded the request.
    async fn reconnect_here(&self, volume: VolumeId) -> Reply {
        let newest = self.member().newest_view().await;
        if let (Ok(_), Some(sessions)) = (&newest, self.ownership.sessions()) {
            sessions.reconnect(&export_key(volume), ANSWERED_WITHIN).await;
        }
        newest.into()
    }

    /// Has the owner of a volume copy its source for a few more seconds, or pause.
    pub async fn copy_source(&self, volume: VolumeId, is_paused: bool) -> Result<FetchState, ClusterError> {
        let attempt = || async {
            match self.ownership.remote_owner(&*self.member().newest_view().await?, volume) {
                None => Ok(self.sources.copy(&self.open_for_routine(volume).await?, is_paused).await),
                Some(owner) => self.ownership.call(volume, owner, &CopySource { volume, is_paused }, INSPECT_FOR).await,
            }
        };
        follow(&self.member().env, attempt).await
    }

    /// The engine refuses too, but cannot give advice.
    fn refuse_sources<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> Result<(), ClusterError> {
        let view = self.member().view();
        let mut volumes = names.into_iter().filter_map(|name| view.volume_named(name));
        volumes.try_for_each(|volume| xsan_cluster::sources::refuse(&view, volume.id))
    }

    /// Creates a snapshot that has no name yet.
    pub async fn pin(&self, name: &str) -> Result<PinId, ClusterError> {
        self.refuse_sources([name])?;
        let attempt = || async {
            let (volume, owner) = self.ownership.locate(name).await?;
            let root = match owner {
                None => self.pin_here(&*self.open_for_routine(volume).await?).await?,
                Some(owner) => self.ownership.call(volume, owner, &Pin { volume }, PIN_FOR).await?.into_result()?,
            };
            Ok(PinId { volume, root })
        };
        follow(&self.member().env, attempt).await
    }

    async fn pin_here(&self, attached: &Attached) -> Result<u64, ClusterError> {
        crate::incomplete::check_pin(&self.member().view(), attached.id)?;
        Ok(attached.pin(&self.member().env).await?.segment.number)
    }

    /// As [`Serving::pin`], for several volumes at one instant.
    pub async fn pin_group(&self, names: &[String]) -> Result<Vec<PinId>, ClusterError> {
        if let [name] = names {
            return Ok(vec![self.pin(name).await?]);
        }
        self.refuse_sources(names.iter().map(String::as_str))?;
        let _turns = self.group_queues.enter(names).await;
        follow(&self.member().env, || group_snapshot::coordinate(&self.ownership, names)).await
    }

    /// Asks a question about a volume, here or at its owner. It fails instead of waiting for offline nodes.
    async fn inquire<R: Request, F: Future<Output = Result<R::Response, ClusterError>>>(
        &self,
        name: &str,
        timeout: Duration,
        request: impl FnOnce(VolumeId) -> R,
        here: impl FnOnce(Arc<Attached>) -> F,
    ) -> Result<R::Response, ClusterError> {
        let (volume, owner) = self.ownership.locate(name).await?;
        let inquiry = async {
            match owner {
                Some(owner) => self.ownership.call(volume, owner, &request(volume), timeout).await,
                None => here(self.open_for_routine(volume).await?).await,
            }
        };
        unless_waiting(&self.ownership, volume, owner, inquiry).await.map_err(|why| unread(name, why))?
    }

    /// The bytes that only one snapshot of a volume holds, by the number of that snapshot's root segment.
    pub async fn snapshot_space(&self, name: &str) -> Result<BTreeMap<u64, u64>, ClusterError> {
        let here = |attached: Arc<Attached>| async move { Ok(attached.volume.held().await.alone) };
        self.inquire(name, SPACE_FOR, |volume| SnapshotSpace { volume }, here).await
    }

    /// Whether a volume is known to equal one of its snapshots. It creates no checkpoint, so a recent write always counts.
    pub async fn is_unchanged(&self, name: &str, snapshot: &str) -> Result<bool, ClusterError> {
        let attempt = || async {
            match self.ownership.locate(name).await? {
                (volume, None) => Ok(self.is_unchanged_here(&*self.open_for_routine(volume).await?, snapshot).await),
                (volume, Some(owner)) => {
                    self.ownership
                        .call(volume, owner, &IsUnchanged { volume, snapshot: snapshot.to_owned() }, INSPECT_FOR)
                        .await
                }
            }
        };
        follow(&self.member().env, attempt).await
    }

    /// As [`Serving::is_unchanged`], for a volume of this process.
    pub async fn is_unchanged_here(&self, attached: &Attached, snapshot: &str) -> bool {
        let Some((pin, _)) = self.member().view().snapshot_named(attached.id, snapshot) else { return false };
        let pin = PinId { volume: attached.id, root: pin.segment.number };
        let Ok(snapshot) = self.volumes().open_snapshot_with(pin, false).await else { return false };
        // The inquiry confirms that no newer owner has acknowledged a write (P8).
        snapshot.is_current(&attached.volume).await && attached.volume.allocation(0, BLOCK_BYTES, 1).await.is_ok()
    }

    /// Moves a volume without clients here, and then acts as [`VolumeManager::roll_back`](crate::VolumeManager::roll_back).
    pub async fn roll_back(
        &self,
        name: &str,
        to: CheckpointRef,
        size: u64,
        kept: CheckpointRef,
    ) -> Result<(), ClusterError> {
        let (volume, _) = self.ownership.locate(name).await?;
        // Clients wait meanwhile, on all hosts.
        let (attached, _transition) = self.ownership.move_here(volume, || true).await?;
        let rolled_back = self.volumes().roll_back(volume, to, size, kept).await;
        let released = self.ownership.record_successor(volume, attached.volume.status().generation, None);
        self.member().env.timeout(RECORD_FOR, released).await;
        rolled_back
    }

    /// The ranges of a volume that are known to be lost.
    pub async fn lost(&self, name: &str) -> Result<KnownLoss, ClusterError> {
        let env = &self.member().env;
        let here = |attached: Arc<Attached>| async move { Ok(KnownLoss::of(env, &attached).await?) };
        follow(env, || self.inquire(name, INSPECT_FOR, |volume| Lost { volume }, here)).await
    }

    /// Reads a volume for a short time, starting at byte `from`, and returns the ranges that cannot be read.
    pub async fn unreadable(&self, name: &str, from: u64) -> Result<Unreadable, ClusterError> {
        let env = &self.member().env;
        let here = |attached: Arc<Attached>| async move { find_here(env, &attached, from).await.ok_or_else(moved) };
        let found = follow(env, || self.inquire(name, INSPECT_FOR, |volume| FindUnreadable { volume, from }, here));
        found.await?.map_err(|why| unread(name, why))
    }

    /// Makes other nodes release a volume that is to be deleted. Fails if it has clients, unless `force` is set.
    pub async fn vacate(&self, volume: VolumeId, force: bool) -> Result<(), ClusterError> {
        self.ownership.vacate(volume, force).await
    }

    /// Permanently deletes a vacated volume. Unless that is in the trash, the command must have a [`Guard`].
    pub async fn retire(&self, volume: VolumeId) -> Result<(), ClusterError> {
        let conditions = Vec::from_iter(Guard::current(volume).map(Guard::condition));
        match self.volumes().delete_if(volume, conditions).await {
            Err(error) if error.kind() == ErrorKind::Fenced => return Err(crate::guard::opened()),
            deleted => deleted?,
        }
        self.ownership.disconnect(volume).await;
        Ok(())
    }

    /// Stops serving a volume that is in the trash.
    pub async fn close_trashed(&self, volume: VolumeId) {
        self.ownership.close_trashed(volume).await;
    }
}
