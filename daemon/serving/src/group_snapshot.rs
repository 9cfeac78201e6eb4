//! Crash-consistent snapshots of several volumes, wherever they are served (docs/design/index.md#snapshots): all volumes pause their
//! writes, all logs are cut, and all volumes resume.

use crate::lock;
use crate::ownership::{Demand, Ownership, find};
use crate::protocol::{HoldVolume, Pinned, Prepare, moved};
use crate::volumes::Attached;
use crate::volumes::pins::Pinning;
use futures::future::join_all;
use lsm_block::volume::Hold;
use raft_meta::PinId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use xsan_cluster::ClusterError;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;
use xsan_types::{ErrorKind, NodeId, VolumeId};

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
    Err(not_paused(
        "cannot pause all volumes at the same time, possibly because one is moving to another node; no snapshot was created",
    ))
}

/// The usual cause is a new owner, where another attempt succeeds.
fn not_paused(message: &str) -> ClusterError {
    ClusterError::Refused { kind: ErrorKind::Fenced, message: message.into(), next_step: "try again".into() }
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
                return Err(not_paused("the volume was not paused for the snapshot"));
            }
            let root = hold.pinned.await?.segment.number;
            pinning.end(root, env.now());
            Ok(PinId { volume, root })
        })
    }
}

/// A participant that another node serves.
struct RemoteParticipant<'m> {
    ownership: &'m Ownership,
    node: NodeId,
    volume: VolumeId,
    ticket: u64,
}

impl RemoteParticipant<'_> {
    async fn step(&self, step: u8, timeout: Duration) -> Result<u64, ClusterError> {
        let Self { ownership, node, volume, ticket } = *self;
        let response = ownership.call_owner(volume, node, &HoldVolume { volume, ticket, step }, timeout).await;
        response.ok_or_else(|| ownership.member.no_answer(node))?.into_result()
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

/// The queues of the groups that this node coordinates, one for each volume.
#[derive(Default)]
pub(crate) struct GroupQueues(Mutex<BTreeMap<String, Weak<AsyncMutex<()>>>>);

impl GroupQueues {
    /// Waits for the earlier groups that have one of these volumes. The common order prevents a deadlock.
    pub async fn enter(&self, names: &[String]) -> Vec<OwnedMutexGuard<()>> {
        lock(&self.0).retain(|_, queue| queue.strong_count() > 0);
        let mut turns = Vec::new();
        for name in BTreeSet::from_iter(names) {
            let queue = {
                let mut queues = lock(&self.0);
                let queue = queues.get(name).and_then(Weak::upgrade).unwrap_or_default();
                queues.insert(name.clone(), Arc::downgrade(&queue));
                queue
            };
            turns.push(queue.lock_owned().await);
        }
        turns
    }
}

/// Where a volume of a group is served.
enum Location {
    Here(Arc<Attached>),
    Node(NodeId, VolumeId),
}

/// Coordinates a group snapshot at the current owners, and returns the pins in the order of `names`.
pub(crate) async fn coordinate(ownership: &Ownership, names: &[String]) -> Result<Vec<PinId>, ClusterError> {
    let (env, view) = (&ownership.member.env, &ownership.member.newest_view().await?);
    // A takeover or a long checkpoint of one volume would keep all others paused, so both come first.
    let locations = join_all(names.iter().map(|name| async move {
        let volume = find(view, name)?;
        if let Some(node) = ownership.remote_owner(view, volume) {
            ownership.call_owner(volume, node, &Prepare { volume }, HELD_WITHIN).await;
            return Ok(Location::Node(node, volume));
        }
        let attached = ownership.open(volume, Demand::Routine).await?;
        ownership.prepare(volume).await;
        Ok::<_, ClusterError>(Location::Here(attached))
    }));
    let locations = locations.await.into_iter().collect::<Result<Vec<_>, ClusterError>>()?;
    pin_group(|| async {
        let mut group: Vec<Box<dyn Participant + '_>> = Vec::new();
        for location in &locations {
            group.push(match *location {
                Location::Here(ref attached) => Box::new(LocalParticipant::begin(env, Arc::clone(attached))),
                Location::Node(node, volume) => {
                    Box::new(RemoteParticipant { ownership, node, volume, ticket: env.random_u128() as u64 })
                }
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
                ownership.open_for_peer(volume).await.map(|one| LocalParticipant::begin(env, one)).ok_or_else(moved)
            }
            _ => lock(&self.0).remove(&ticket).ok_or_else(|| not_paused("the volume is not paused for a snapshot")),
        };
        let mut participant = match participant {
            Ok(participant) => participant,
            Err(error) => return Pinned::of(Err(error)),
        };
        let is_done = match step {
            HoldVolume::HOLD => participant.held().await,
            HoldVolume::CUT => participant.cut().await,
            _ => return Pinned::of(Box::new(participant).go_on().await.map(|pin| pin.root)),
        };
        lock(&self.0).insert(ticket, participant);
        // The coordinator may crash, and no pin of the volume is released while the entry exists.
        let (expiry, paused) = (env.clone(), Arc::clone(&self.0));
        drop(env.spawn("held volume", async move {
            expiry.sleep(HELD_WITHIN + CUT_WITHIN).await;
            let expired = lock(&paused).remove(&ticket);
            drop(expired);
        }));
        Pinned::of(is_done.then_some(0).ok_or_else(|| not_paused("cannot pause the volume for the snapshot")))
    }
}
