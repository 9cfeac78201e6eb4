//! Snapshots of several volumes at one instant, wherever they are served (RFC 0016): all are held, all logs are cut, all go on.

use crate::error::ClusterError;
use crate::host::Host;
use crate::membership::{HoldVolume, Pinned, Prepare};
use crate::serving::snapshots::Pinning;
use crate::serving::volumes::Attached;
use futures::future::join_all;
use lsm_block::volume::Hold;
use raft_meta::PinId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;
use xsan_types::{NodeId, VolumeId};

/// How long a volume may take until no write is under way.
const HELD_WITHIN: Duration = Duration::from_secs(10);
/// Guests wait for the answer.
const CUT_WITHIN: Duration = Duration::from_secs(2);
/// How long the checkpoints may take.
const PINNED_WITHIN: Duration = Duration::from_secs(120);
/// How often it is tried: one volume may have to go on before another one holds.
const ATTEMPTS: u32 = 4;

/// A volume that is pinned together with others.
pub trait Part: Send {
    /// Completes when no write is under way any more, and none begins.
    fn held(&mut self) -> BoxFuture<'_, bool>;
    /// Cuts its log.
    fn cut(&mut self) -> BoxFuture<'_, bool>;
    /// Lets it go on, and waits for its pin.
    fn go_on<'a>(self: Box<Self>) -> BoxFuture<'a, Result<PinId, ClusterError>>
    where
        Self: 'a;
}

/// Pins all of them, as `begin` gives them for each attempt.
///
/// # Errors
/// Some do not hold at the same time; a checkpoint fails.
pub async fn pin_together<'a, F: Future<Output = Result<Vec<Box<dyn Part + 'a>>, ClusterError>>>(
    begin: impl Fn() -> F,
) -> Result<Vec<PinId>, ClusterError> {
    for _ in 0..ATTEMPTS {
        let mut parts = begin().await?;
        let all_hold = join_all(parts.iter_mut().map(|part| part.held())).await.into_iter().all(|held| held);
        let all_cut = all_hold && join_all(parts.iter_mut().map(|part| part.cut())).await.into_iter().all(|cut| cut);
        let pins = join_all(parts.into_iter().map(|part| part.go_on())).await;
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

/// One that this process serves.
pub struct Here {
    env: Env,
    hold: Hold,
    attached: Arc<Attached>,
    pinning: Pinning,
    is_cut: bool,
}

impl Here {
    /// Begins to hold it.
    #[must_use]
    pub fn begin(env: &Env, attached: Arc<Attached>) -> Self {
        let pinning = Pinning::begin(&attached);
        Self { env: env.clone(), hold: attached.volume.hold(), attached, pinning, is_cut: false }
    }
}

impl Part for Here {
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
            let Self { env, hold, attached, pinning, is_cut } = *self;
            if !is_cut {
                // It may wait for a checkpoint still. Without `hold` it goes on by itself, and pins nothing.
                return Err(ClusterError::Invalid("the volume was not paused for the snapshot".into()));
            }
            let pin = pinning.end(&env, hold.pinned.await)?;
            Ok(PinId { volume: attached.id, root: pin.segment.number })
        })
    }
}

/// One that another node serves.
struct There<'h> {
    host: &'h Host,
    node: NodeId,
    ask: HoldVolume,
}

impl There<'_> {
    async fn is_done(&self, step: u8, patience: Duration) -> bool {
        let ask = HoldVolume { step, ..self.ask.clone() };
        self.host.ask_hold(self.node, &ask, patience).await == Some(Pinned::Root(0))
    }
}

impl Part for There<'_> {
    fn held(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(self.is_done(HoldVolume::HOLD, HELD_WITHIN))
    }

    fn cut(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(self.is_done(HoldVolume::CUT, CUT_WITHIN))
    }

    fn go_on<'a>(self: Box<Self>) -> BoxFuture<'a, Result<PinId, ClusterError>>
    where
        Self: 'a,
    {
        Box::pin(async move {
            let ask = HoldVolume { step: HoldVolume::GO_ON, ..self.ask };
            match self.host.ask_hold(self.node, &ask, PINNED_WITHIN).await {
                Some(Pinned::Root(root)) => Ok(PinId { volume: ask.volume, root }),
                Some(Pinned::Failed { message }) => Err(ClusterError::Invalid(message)),
                None => Err(self.host.no_answer(self.node)),
            }
        })
    }
}

/// Volumes that this node holds for another one, by the number that was drawn for it.
#[derive(Default)]
pub(crate) struct HeldForOthers(Arc<Mutex<BTreeMap<u64, Here>>>);

impl HeldForOthers {
    /// Until it is taken, or whoever asked for it must be gone: no pin of the volume is dropped meanwhile.
    fn put(&self, env: &Env, ticket: u64, part: Here) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(ticket, part);
        let (env, held) = (env.clone(), Self(Arc::clone(&self.0)));
        drop(env.clone().spawn("held volume", async move {
            env.sleep(HELD_WITHIN + CUT_WITHIN).await;
            drop(held.take(ticket));
        }));
    }

    fn take(&self, ticket: u64) -> Option<Here> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&ticket)
    }
}

impl Host {
    /// Makes snapshots without a name of several volumes at one instant.
    ///
    /// # Errors
    /// As [`pin_together`]; no such volume.
    pub async fn pin_together(&self, names: &[String]) -> Result<Vec<PinId>, ClusterError> {
        let view = self.newest_view().await?;
        let mut volumes = Vec::new();
        for name in names {
            let id = view.volume_named(name).ok_or_else(|| ClusterError::NoVolume(name.clone()))?.id;
            volumes.push((name.as_str(), id));
        }
        // A checkpoint that is being made would keep all others waiting.
        let owner = |id: VolumeId| self.other_owner(&view, id).filter(|_| self.volumes().serving(id).is_none());
        join_all(volumes.iter().map(|&(_, id)| async move {
            match owner(id) {
                Some(node) => drop(self.ask_prepare(node, &Prepare { volume: id }, HELD_WITHIN).await),
                None => drop(self.prepare_here(id).await),
            }
        }))
        .await;
        pin_together(|| async {
            let mut parts: Vec<Box<dyn Part + '_>> = Vec::new();
            for &(name, volume) in &volumes {
                parts.push(match owner(volume) {
                    Some(node) => {
                        let ticket = self.env().random_u128() as u64;
                        Box::new(There { host: self, node, ask: HoldVolume { volume, ticket, step: 0 } })
                    }
                    None => Box::new(Here::begin(self.env(), self.open_for_client(name).await?)),
                });
            }
            Ok(parts)
        })
        .await
    }

    /// A step of that for a volume that this node serves.
    pub async fn hold_here(&self, ask: HoldVolume) -> Pinned {
        let failed = |message: &str| Pinned::Failed { message: message.to_owned() };
        let mut part = match ask.step {
            HoldVolume::HOLD => match self.serving_for_others(ask.volume).await {
                Some(attached) => Here::begin(self.env(), attached),
                None => return failed("the volume has just moved to another node; try again"),
            },
            _ => match self.held_for_others.take(ask.ticket) {
                Some(part) => part,
                None => return failed("the volume is not paused for a snapshot"),
            },
        };
        let is_done = match ask.step {
            HoldVolume::HOLD => part.held().await,
            HoldVolume::CUT => part.cut().await,
            _ => {
                return match Box::new(part).go_on().await {
                    Ok(pin) => Pinned::Root(pin.root),
                    Err(error) => failed(&error.to_string()),
                };
            }
        };
        self.held_for_others.put(self.env(), ask.ticket, part);
        if is_done { Pinned::Root(0) } else { failed("cannot pause the volume for the snapshot") }
    }
}
