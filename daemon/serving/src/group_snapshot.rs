//! Crash-consistent snapshots of several volumes, wherever they are served (docs/design/index.md#snapshots): all volumes pause their
//! writes, all logs are cut, and all volumes resume.

use crate::incomplete::check_pin;
use crate::ownership::{Demand, Ownership, find};
use crate::protocol::{HoldVolume, Prepare, moved};
use crate::volumes::Attached;
use crate::volumes::pins::Pinning;
use futures::future::join_all;
use lsm_block::volume::Hold;
use raft_meta::PinId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use xsan_cluster::{ClusterError, refused};
use xsan_env::{Env, Mutex};
use xsan_types::{ErrorKind, NodeId, VolumeId};

/// How long a volume may take to complete the writes in flight.
const HELD_WITHIN: Duration = Duration::from_secs(10);
/// How long a cut may take. Guests wait meanwhile.
const CUT_WITHIN: Duration = Duration::from_secs(2);
/// How long the checkpoints may take.
const PINNED_WITHIN: Duration = Duration::from_secs(120);
/// One volume may have to resume before another one has paused.
const ATTEMPTS: u32 = 4;

/// The usual cause is a new owner, where another attempt succeeds.
fn not_paused(message: &str) -> ClusterError {
    refused(ErrorKind::Fenced, message, "try again")
}

/// A volume of this process that takes part in a group snapshot.
struct Paused {
    env: Env,
    volume: VolumeId,
    hold: Hold,
    pinning: Pinning,
    is_cut: bool,
}

impl Paused {
    /// Starts to pause the volume's writes.
    fn begin(env: &Env, attached: &Attached) -> Self {
        Self {
            env: env.clone(),
            volume: attached.id,
            pinning: attached.pins.begin(),
            hold: attached.volume.hold(),
            is_cut: false,
        }
    }

    /// Performs a step of [`HoldVolume`]. The last one returns the pinned root.
    async fn step(&mut self, ownership: &Ownership, step: u8) -> Result<u64, ClusterError> {
        let is_done = match step {
            HoldVolume::HOLD => self.env.timeout(HELD_WITHIN, self.hold.held()).await == Some(true),
            HoldVolume::CUT => {
                check_pin(&ownership.member.view(), self.volume)?;
                self.is_cut = self.hold.cut().await;
                self.is_cut
            }
            _ => return self.resume().await,
        };
        is_done.then_some(0).ok_or_else(|| not_paused("cannot pause the volume for the snapshot"))
    }

    async fn resume(&mut self) -> Result<u64, ClusterError> {
        self.hold.go_on();
        if !self.is_cut {
            // The volume may still be waiting for a checkpoint. Dropping `hold` resumes it, and pins nothing.
            return Err(not_paused("the volume was not paused for the snapshot"));
        }
        let root = (&mut self.hold.pinned).await?.segment.number;
        self.pinning.end(root, self.env.now());
        Ok(root)
    }
}

/// One volume in one attempt.
enum Participant {
    Local(Paused),
    Remote { node: NodeId, volume: VolumeId, ticket: u64 },
}

impl Participant {
    /// Another node has `timeout` for the step.
    async fn step(&mut self, ownership: &Ownership, step: u8, timeout: Duration) -> Result<u64, ClusterError> {
        match *self {
            Self::Local(ref mut paused) => paused.step(ownership, step).await,
            Self::Remote { node, volume, ticket } => {
                ownership.call(volume, node, &HoldVolume { volume, ticket, step }, timeout).await?.into_result()
            }
        }
    }
}

/// The queues of the groups that this node coordinates, one for each volume.
#[derive(Default)]
pub(crate) struct GroupQueues(Mutex<BTreeMap<String, Weak<AsyncMutex<()>>>>);

impl GroupQueues {
    /// Waits for the earlier groups that have one of these volumes. The common order prevents a deadlock.
    pub async fn enter(&self, names: &[String]) -> Vec<OwnedMutexGuard<()>> {
        self.0.lock().retain(|_, queue| queue.strong_count() > 0);
        let mut turns = Vec::new();
        for name in BTreeSet::from_iter(names) {
            let queue = {
                let mut queues = self.0.lock();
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
    Node(NodeId),
}

/// Coordinates a group snapshot at the current owners, and returns the pins in the order of `names`.
pub(crate) async fn coordinate(ownership: &Ownership, names: &[String]) -> Result<Vec<PinId>, ClusterError> {
    let (env, view) = (&ownership.member.env, &ownership.member.newest_view().await?);
    // A takeover or a long checkpoint of one volume would keep all others paused, so both come first.
    let locations = join_all(names.iter().map(|name| async move {
        let volume = find(view, name)?;
        check_pin(view, volume)?;
        if let Some(node) = ownership.remote_owner(view, volume) {
            ownership.call_owner(volume, node, &Prepare { volume }, HELD_WITHIN).await;
            return Ok((volume, Location::Node(node)));
        }
        let attached = ownership.open(volume, Demand::Routine).await?;
        ownership.prepare(volume).await;
        Ok::<_, ClusterError>((volume, Location::Here(attached)))
    }));
    let locations = locations.await.into_iter().collect::<Result<Vec<_>, ClusterError>>()?;
    for _ in 0..ATTEMPTS {
        let mut group = Vec::from_iter(locations.iter().map(|(volume, location)| match *location {
            Location::Here(ref attached) => Participant::Local(Paused::begin(env, attached)),
            Location::Node(node) => Participant::Remote { node, volume: *volume, ticket: env.random_u128() as u64 },
        }));
        let mut is_cut = true;
        for (step, timeout) in [(HoldVolume::HOLD, HELD_WITHIN), (HoldVolume::CUT, CUT_WITHIN)] {
            let steps = group.iter_mut().map(|one| one.step(ownership, step, timeout));
            is_cut = is_cut && join_all(steps).await.iter().all(Result::is_ok);
        }
        // Each is dropped as soon as its own step has ended.
        let resume = |mut one: Participant| async move { one.step(ownership, HoldVolume::GO_ON, PINNED_WITHIN).await };
        let roots = join_all(group.into_iter().map(resume)).await;
        if is_cut {
            return locations
                .iter()
                .zip(roots)
                .map(|((volume, _), root)| Ok(PinId { volume: *volume, root: root? }))
                .collect();
        }
    }
    Err(not_paused(
        "cannot pause all volumes at the same time, possibly because one is moving to another node; no snapshot was created",
    ))
}

/// The volumes that are paused here for a coordinator on another node, by ticket. Entries expire.
#[derive(Default)]
pub(crate) struct PausedVolumes(Arc<Mutex<BTreeMap<u64, Paused>>>);

impl PausedVolumes {
    /// Handles [`HoldVolume`].
    pub async fn step(
        &self,
        ownership: &Ownership,
        HoldVolume { volume, ticket, step }: HoldVolume,
    ) -> Result<u64, ClusterError> {
        let env = &ownership.member.env;
        let mut paused = match step {
            HoldVolume::HOLD => Paused::begin(env, &*ownership.open_for_peer(volume).await.ok_or_else(moved)?),
            _ => self.0.lock().remove(&ticket).ok_or_else(|| not_paused("the volume is not paused for a snapshot"))?,
        };
        let outcome = paused.step(ownership, step).await;
        if !matches!(step, HoldVolume::HOLD | HoldVolume::CUT) {
            return outcome;
        }
        self.0.lock().insert(ticket, paused);
        // The coordinator may crash, and no pin of the volume is released while the entry exists.
        let (expiry, paused) = (env.clone(), Arc::clone(&self.0));
        drop(env.spawn("held volume", async move {
            expiry.sleep(HELD_WITHIN + CUT_WITHIN).await;
            let expired = paused.lock().remove(&ticket);
            drop(expired);
        }));
        outcome
    }
}
