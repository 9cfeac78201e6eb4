//! Volumes that change their pool, where they are served (RFC 0020).
//! The engine moves them. The metadata is told when that is done.

use crate::serving::volumes::Attached;
use lsm_block::{SegmentStore, VolumeStatus};
use raft_meta::{Consensus, HomeCommand};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
pub use xsan_cluster::report::HomeMove;
use xsan_env::{Env, Moment, TaskHandle};
use xsan_types::{Epoch, VolumeId};

/// After a checkpoint or an answer that did not come.
const TRIED_AGAIN_AFTER: Duration = Duration::from_secs(10);

/// How often it is looked whether a volume that has nothing elsewhere says so.
const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// The rate is that of so long, or longer.
const RATE_OF: Duration = Duration::from_secs(20);

/// What is done about the move of a served volume.
#[derive(Default)]
pub(crate) struct HomeCare(Mutex<Option<Watched>>);

struct Watched {
    since: Epoch,
    task: TaskHandle,
    /// How much was elsewhere when it began.
    total_bytes: Option<u64>,
    /// What was left at two moments, for the rate.
    seen: [(Moment, u64); 2],
}

/// Says when all of a volume is in its pool, and once for each change.
pub(super) fn watch(env: &Env, attached: &Arc<Attached>, since: Epoch, meta: &Arc<dyn Consensus>) {
    let mut watched = attached.homes.0.lock().unwrap_or_else(PoisonError::into_inner);
    match &*watched {
        Some(watched) if watched.since == since => return,
        Some(watched) => (watched.task.abort)(),
        None => {}
    }
    let task = env.spawn("home", settle(env.clone(), Arc::clone(attached), since, Arc::clone(meta)));
    *watched = Some(Watched { since, task, total_bytes: None, seen: [(env.now(), 0); 2] });
}

async fn settle(env: Env, attached: Arc<Attached>, since: Epoch, meta: Arc<dyn Consensus>) {
    let home = attached.store.home();
    // Until there is one, nobody can say that nothing is elsewhere.
    while attached.volume.checkpoint().await.is_err() {
        if attached.volume.status().health.is_final() {
            return;
        }
        env.sleep(TRIED_AGAIN_AFTER).await;
    }
    attached.homes.begin(env.now(), attached.volume.status().elsewhere.live_bytes);
    loop {
        match env.timeout(LOOK_AGAIN_AFTER, attached.volume.settled(home.change)).await {
            Some(true) => break,
            // The next owner says it.
            Some(false) => return,
            // Another checkpoint says it, or drops what is left, unless snapshots need that.
            None if attached.volume.status().elsewhere.live_bytes == 0 && !has_pins(&*meta, attached.id) => {
                drop(attached.volume.checkpoint().await);
            }
            None => {}
        }
    }
    let settled = HomeCommand::Settled { volume: attached.id, since };
    while meta.view().leaving.get(&attached.id).is_some_and(|leaving| leaving.since == since) {
        match meta.propose(settled.clone().into()).await {
            Ok(_) => {
                tracing::info!(volume = attached.name(), pool = %home.pool, "the volume finished migrating to its new pool")
            }
            Err(error) => {
                tracing::debug!(volume = attached.name(), %error, "cannot record the end of the pool migration; will retry");
                env.sleep(TRIED_AGAIN_AFTER).await;
            }
        }
    }
}

fn has_pins(meta: &dyn Consensus, volume: VolumeId) -> bool {
    meta.view().volume(volume).is_some_and(|volume| !volume.register().pins.is_empty())
}

impl HomeCare {
    fn begin(&self, now: Moment, bytes: u64) {
        if let Some(watched) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            (watched.total_bytes, watched.seen) = (Some(bytes), [(now, bytes); 2]);
        }
    }
}

impl Watched {
    fn rate(&mut self, now: Moment, left: u64) -> u64 {
        let [before, last] = self.seen;
        if now.since(last.0) >= RATE_OF {
            self.seen = [last, (now, left)];
        }
        let moved = before.1.saturating_sub(left).saturating_mul(1000);
        moved.checked_div(now.since(before.0).as_millis() as u64).unwrap_or(0)
    }
}

impl Attached {
    /// How far its move to another pool is, if it is moved and that is known.
    pub(crate) fn home_move(&self, now: Moment) -> Option<HomeMove> {
        let VolumeStatus { elsewhere, fetch_waits, .. } = self.volume.status();
        let mut watched = self.homes.0.lock().unwrap_or_else(PoisonError::into_inner);
        let watched = watched.as_mut().filter(|_| elsewhere.segments > 0)?;
        let left_bytes = elsewhere.live_bytes;
        Some(HomeMove {
            // Before there is a checkpoint nothing counts as alive: how much is left is not known.
            total_bytes: watched.total_bytes?.max(left_bytes),
            left_bytes,
            rate: watched.rate(now, left_bytes),
            is_held: left_bytes == 0,
            waits_for: fetch_waits.map(str::to_owned),
        })
    }
}
