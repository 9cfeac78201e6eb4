//! Crash-consistent snapshots of several volumes, wherever they are served (RFC 0016): all volumes pause their writes, all logs
//! are cut, and all volumes resume.

use crate::lock;
use crate::ownership::{Ownership, find};
use crate::protocol::{HoldVolume, MOVED, Pinned, Prepare};
use crate::volumes::Attached;
use crate::volumes::pins::Pinning;
use futures::future::join_all;
use lsm_block::volume::Hold;
use raft_meta::PinId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use xsan_cluster::{ClusterError, Member};
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;
use xsan_types::{NodeId, VolumeId};

/// How long a volume may take to complete the writes in flight.
const HELD_WITHIN: Duration = Duration::from_secs(10);
/// How long a cut may take. Guests wait meanwhile.
const CUT_WITHIN: Duration = Duration::from_secs(2);
/// How long the checkpoints may take.
const PINNED_WITHIN: Duration = Duration::from_secs(120);
/// One volume may have to resume before another one has paused.
const ATTEMPTS: u32 = 4;

/// One volume of a group snapshot.
pub trait Participant: Send {
    /// Pauses writes, and completes when none is in flight. Returns whether that succeeded.
    fn held(&mut self) -> BoxFuture<'_, bool>;
    /// Cuts the log. Returns whether that succeeded.
    fn cut(&mut self) -> BoxFuture<'_, bool>;
    /// Resumes writes, and waits for the pin.
    fn go_on<'a>(self: Box<Self>) -> BoxFuture<'a, Result<PinId, ClusterError>>
    where
        Self: 'a;
}

/// Pins a group of volumes at one instant. `begin` provides the participants of each attempt.
///
/// # Errors
/// The volumes cannot be paused at the same time, or a checkpoint fails.
pub async fn pin_group<'a, F: Future<Output = Result<Vec<Box<dyn Participant + 'a>>, ClusterError>>>(
    begin: impl Fn() -> F,
) -> Result<Vec<PinId>, ClusterError> {
    for _ in 0..ATTEMPTS {
        let mut group = begin().await?;
        let all_hold = join_all(group.iter_mut().map(|one| one.held())).await.into_iter().all(|held| held);
        let all_cut = all_hold && join_all(group.iter_mut().map(|one| one.cut())).await.into_iter().all(|cut| cut);
        let pins = join_all(group.into_iter().map(|one| one.go_on())).await;
        if all_cut {
            return pins.into_iter().collect();
        }
    }
    Err(ClusterError::Invalid(
        "cannot pause all volumes at the same time, possibly because one is moving to another node; no snapshot was \
         created; try again"
            .into(),
    ))
}

/// A participant that this process serves.
pub struct LocalParticipant {
    env: Env,
    hold: Hold,
    volume: VolumeId,
    pinning: Pinning,
    is_cut: bool,
}

impl LocalParticipant {
    /// Starts to pause the volume's writes.
    #[must_use]
    pub fn begin(env: &Env, attached: Arc<Attached>) -> Self {
        let pinning = attached.pins.begin();
        Self { env: env.clone(), hold: attached.volume.hold(), volume: attached.id, pinning, is_cut: false }
    }
}

impl Participant for LocalParticipant {
    fn held(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.env.timeout(HELD_WITHIN, self.hold.held()).await == Some(true) })
    }

    fn cut(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            self.is_cut = self.hold.cut().await;
            self.is_cut
        })
    }

    fn go_on<'a>(mut self: Box<Self>) -> BoxFuture<'a, Result<PinId, ClusterError>>
    where
        Self: 'a,
    {
        self.hold.go_on();
        Box::pin(async move {
            let Self { env, hold, volume, pinning, is_cut } = *self;
            if !is_cut {
                // The volume may still be waiting for a checkpoint. Dropping `hold` resumes it, and pins nothing.
                return Err(ClusterError::Invalid("the volume was not paused for the snapshot".into()));
            }
            let root = hold.pinned.await?.segment.number;
            pinning.end(root, env.now());
            Ok(PinId { volume, root })
        })
    }
}

/// A participant that another node serves.
struct RemoteParticipant<'m> {
    member: &'m Member,
    node: NodeId,
    volume: VolumeId,
    ticket: u64,
}

impl RemoteParticipant<'_> {
    async fn step(&self, step: u8, timeout: Duration) -> Result<u64, ClusterError> {
        match self.member.call(self.node, &HoldVolume { volume: self.volume, ticket: self.ticket, step }, timeout).await
        {
            Some(Pinned::Root(root)) => Ok(root),
            Some(Pinned::Failed { message }) => Err(ClusterError::Invalid(message)),
            None => Err(self.member.no_answer(self.node)),
        }
    }
}

impl Participant for RemoteParticipant<'_> {
    fn held(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async { matches!(self.step(HoldVolume::HOLD, HELD_WITHIN).await, Ok(0)) })
    }

    fn cut(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async { matches!(self.step(HoldVolume::CUT, CUT_WITHIN).await, Ok(0)) })
    }

    fn go_on<'a>(self: Box<Self>) -> BoxFuture<'a, Result<PinId, ClusterError>>
    where
        Self: 'a,
    {
        Box::pin(
            async move { Ok(PinId { volume: self.volume, root: self.step(HoldVolume::GO_ON, PINNED_WITHIN).await? }) },
        )
    }
}

/// Coordinates a group snapshot, and returns the pins in the order of `names`.
pub(crate) async fn coordinate(ownership: &Ownership, names: &[String]) -> Result<Vec<PinId>, ClusterError> {
    let member = &ownership.member;
    let view = member.newest_view().await?;
    let volumes = names.iter().map(|name| find(&view, name)).collect::<Result<Vec<_>, _>>()?;
    let owner = |volume| ownership.remote_owner(&view, volume);
    // A long checkpoint of one volume would keep all others paused.
    join_all(volumes.iter().map(|&volume| async move {
        match owner(volume) {
            Some(node) => drop(member.call(node, &Prepare { volume }, HELD_WITHIN).await),
            None => drop(ownership.prepare(volume).await),
        }
    }))
    .await;
    pin_group(|| async {
        let mut group: Vec<Box<dyn Participant + '_>> = Vec::new();
        for (name, &volume) in names.iter().zip(&volumes) {
            group.push(match owner(volume) {
                Some(node) => {
                    Box::new(RemoteParticipant { member, node, volume, ticket: member.env.random_u128() as u64 })
                }
                None => Box::new(LocalParticipant::begin(&member.env, ownership.open_for_client(name).await?)),
            });
        }
        Ok(group)
    })
    .await
}

/// The volumes that are paused here for a coordinator on another node, by ticket. Entries expire.
#[derive(Default)]
pub(crate) struct PausedVolumes(Arc<Mutex<BTreeMap<u64, LocalParticipant>>>);

impl PausedVolumes {
    /// Handles [`HoldVolume`].
    pub async fn step(&self, ownership: &Ownership, HoldVolume { volume, ticket, step }: HoldVolume) -> Pinned {
        let env = &ownership.member.env;
        let participant = match step {
            HoldVolume::HOLD => {
                ownership.open_for_peer(volume).await.map(|one| LocalParticipant::begin(env, one)).ok_or(MOVED)
            }
            _ => lock(&self.0).remove(&ticket).ok_or("the volume is not paused for a snapshot"),
        };
        let mut participant = match participant {
            Ok(participant) => participant,
            Err(message) => return Err(message).into(),
        };
        let is_done = match step {
            HoldVolume::HOLD => participant.held().await,
            HoldVolume::CUT => participant.cut().await,
            _ => return Box::new(participant).go_on().await.map(|pin| pin.root).into(),
        };
        lock(&self.0).insert(ticket, participant);
        // The coordinator may crash, and no pin of the volume is released while the entry exists.
        let (expiry, paused) = (env.clone(), Arc::clone(&self.0));
        drop(env.spawn("held volume", async move {
            expiry.sleep(HELD_WITHIN + CUT_WITHIN).await;
            let expired = lock(&paused).remove(&ticket);
            drop(expired);
        }));
        is_done.then_some(0).ok_or("cannot pause the volume for the snapshot").into()
    }
}
