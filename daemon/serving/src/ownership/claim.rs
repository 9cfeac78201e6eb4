//! Gets a volume for this process: performs the steps that [`Attempt`] chooses.

use super::phases::{Phase, Transition};
use super::rules::{Attempt, Demand, Owner, Step};
use super::{NEWEST_FOR, Ownership, POLL_EVERY, find};
use crate::guard::Guard;
use crate::protocol::{Prepare, Release, Reply};
use crate::volumes::{Attached, TakeCondition};
use raft_meta::ownership::OwnershipCommand;
use raft_meta::{Command, MetaError, MetaState, Served};
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_types::{ErrorKind, NodeId, VolumeId};

/// How long one attempt waits for other hosts. The gateway then repeats it.
const BUSY_MAX: Duration = Duration::from_secs(15);
/// How long the owner may prepare a handover. Its guests continue meanwhile.
const PREPARE_FOR: Duration = Duration::from_secs(5);
/// How long a moved volume stays here without clients. QEMU reconnects 7 s after it was disconnected, then 15 s after.
const KEPT_FOR: Duration = Duration::from_secs(6);

impl Ownership {
    /// Serves a volume that is asked for here. Fails if it stays with another node.
    pub async fn open_named(&self, name: &str, demand: Demand) -> Result<Arc<Attached>, ClusterError> {
        if let Some(attached) = self.member.view().volume_named(name).and_then(|volume| self.served(volume.id)) {
            return Ok(attached);
        }
        // With a stale view, this node would ask a former owner.
        let newest = self.env().timeout(NEWEST_FOR, self.member.newest_view()).await;
        let view = newest.unwrap_or(Err(MetaError::NoAnswer.into()))?;
        self.open(find(&view, name)?, demand).await
    }

    /// As [`Self::open_named`], for a known volume.
    pub async fn open(&self, id: VolumeId, demand: Demand) -> Result<Arc<Attached>, ClusterError> {
        match self.served(id) {
            Some(attached) => Ok(attached),
            None => Ok(self.acquire(id, demand, &|| true).await?.0),
        }
    }

    /// Moves a volume here and disconnects its clients elsewhere. It stays for a while without clients, so that the expected one
    /// can connect. See [`Self::move_here`] for `is_wanted`.
    pub async fn attach(&self, name: &str, is_wanted: impl Fn() -> bool) -> Result<Arc<Attached>, ClusterError> {
        let (id, owner) = self.locate(name).await?;
        self.volumes.check_may_serve(id).await?;
        if let Some(owner) = owner {
            let answer = self.call_owner(id, owner, &Prepare { volume: id }, PREPARE_FOR).await;
            tracing::info!(volume = %id, %owner, ?answer, "asked the current owner to prepare the handover");
        }
        let (attached, _transition) = self.move_here(id, is_wanted).await?;
        attached.keep_until(self.env().now().after(KEPT_FOR));
        Ok(attached)
    }

    /// Moves a volume here, unless `is_wanted` has become false by the time that its clients would be disconnected. No other client
    /// or host gets it until the transition is dropped.
    pub async fn move_here(
        &self,
        id: VolumeId,
        is_wanted: impl Fn() -> bool,
    ) -> Result<(Arc<Attached>, Transition), ClusterError> {
        self.acquire(id, Demand::Forced, &is_wanted).await
    }

    async fn acquire(
        &self,
        id: VolumeId,
        demand: Demand,
        is_wanted: &impl Fn() -> bool,
    ) -> Result<(Arc<Attached>, Transition), ClusterError> {
        // Its owner must not release it to a host that cannot serve it.
        self.volumes.check_may_serve(id).await?;
        let (env, began) = (self.env(), self.env().now());
        let mut attempt = Attempt::new(demand, began);
        loop {
            let transition = self.phases.enter(id, Phase::Claiming).await;
            let view = self.member.view();
            if let Some(attached) = self.owned(&view, id) {
                return Ok((attached, transition));
            }
            let name = view.volume(id).ok_or_else(|| ClusterError::NoVolume(id.to_string()))?.name.to_string();
            // It keeps a late step from disconnecting a client that has arrived meanwhile.
            let guard = Guard::of(&view, id);
            guard.check(&view)?;
            if demand == Demand::Forced {
                // A host that has just been frozen learns only now that the caller has left.
                self.member.newest_view().await?;
            }
            // In this order, the guard covers every client that arrives after the caller has left.
            is_wanted().ok_or(ClusterError::Left)?;
            let owner = Owner::of(&view, id, self.member.own());
            let mut step = attempt.begin(owner, env.now());
            if let Step::Ask(node, timeout) = step {
                let reply = self.ask(id, node, demand, guard, timeout, is_wanted).await;
                step = attempt.answered(owner, reply.as_ref(), env.now());
                if step == Step::Claim && reply != Some(Reply::Done) {
                    is_wanted().ok_or(ClusterError::Left)?;
                    tracing::warn!(volume = name, owner = %node, ?reply, "taking over the volume without a clean handover");
                }
            }
            match step {
                Step::Refuse(node) => {
                    let node = view.node(node).map(|node| node.name.to_string()).unwrap_or_default();
                    return Err(ClusterError::ServedElsewhere { name, node });
                }
                Step::Claim => match self.claim(&view, id, guard).await {
                    // Another host or a client came first.
                    Err(error) if error.kind() == ErrorKind::Fenced => drop(self.member.newest_view().await?),
                    claimed => return Ok((claimed?, transition)),
                },
                Step::Ask(..) | Step::Wait => {}
            }
            if env.now().since(began) >= BUSY_MAX {
                return Err(ClusterError::HandOver(name));
            }
            drop(transition);
            env.sleep(POLL_EVERY).await;
        }
    }

    async fn ask(
        &self,
        volume: VolumeId,
        owner: NodeId,
        demand: Demand,
        guard: Guard,
        timeout: Duration,
        is_wanted: &impl Fn() -> bool,
    ) -> Option<Reply> {
        let (force, resumes) = (demand == Demand::Forced, demand == Demand::Writer);
        let resumes = resumes && self.attachments.has_running_guest(volume);
        let request = Release { volume, force, counts_readers: !force && demand != Demand::Writer, resumes };
        if force {
            self.call_guarded(owner, request, guard, timeout, is_wanted).await
        } else if self.other_owner(&self.member.view(), volume) == Some(owner) {
            self.call_owner(volume, owner, &request, timeout).await
        } else {
            self.member.call(owner, &request, timeout).await
        }
    }

    /// Takes a volume and records this node as its owner, unless its generation or its owner differ from those in `view`.
    async fn claim(&self, view: &MetaState, id: VolumeId, guard: Guard) -> Result<Arc<Attached>, ClusterError> {
        let seen = view.volume(id).map(|volume| volume.register().generation).unwrap_or_default();
        let expected = view.hosts.served.get(&id).copied();
        let record = |generation| {
            let owner = Served { node: self.member.own()?, generation };
            Some(Command::from(OwnershipCommand::Claim { volume: id, owner, expected }))
        };
        let condition = TakeCondition { seen: Some(seen), before: vec![guard.condition()], claim: record(seen.next()) };
        let attached = self.volumes.attach_as(id, false, condition).await.inspect_err(|_| {
            // Other hosts need not ask one that has failed to open the volume.
            let own = self.member.own().map(|node| Served { node, generation: seen.next() });
            if self.member.view().hosts.served.get(&id).copied() == own {
                drop(self.env().spawn("not served", self.record_successor(id, seen.next(), None)));
            }
        })?;
        // It was open for repair, so nothing was taken.
        let generation = attached.volume.status().generation;
        let own = self.member.own().map(|node| Served { node, generation });
        if let Some(command) = record(generation).filter(|_| self.member.view().hosts.served.get(&id).copied() != own) {
            self.member.propose(command).await?;
        }
        self.changed.notify_one();
        Ok(attached)
    }
}
