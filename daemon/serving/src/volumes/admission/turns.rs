//! Limits how many volumes of a host write at once, while their allowances are smaller than an open segment
//! (docs/design/space.md#unsealed-data).

use super::Attached;
use lsm_block::{SegmentStore, Volume, VolumeError};
use std::mem::DropGuard;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore, watch};
use xsan_cluster::budget::Allowance;
use xsan_env::{Env, Moment};
use xsan_pool::VolumeStore;

/// While other volumes wait, further requests of a volume join its turn for this long.
const JOINED_FOR: Duration = Duration::from_millis(50);
/// While none waits, a turn lasts until the volume has been idle for this long. A seal after each request would make tiny segments.
const IDLE_FOR: Duration = Duration::from_millis(500);
/// A request, or the seal that follows, holds a turn for at most this long, so that a stalled volume stops no other.
const HELD_FOR: Duration = Duration::from_secs(2);
/// How often a request that waits for a turn checks whether it should give up.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// Each of n turns takes 1/n of these permits, so their number can change at any time.
const PERMITS: u32 = 1 << 16;

/// Trims have their own turns, because writes keep theirs while they wait for space.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Write,
    Trim,
}

/// The turns of a pool on this host.
#[derive(Default)]
pub(super) struct Turns([Queue; 2]);

struct Queue {
    permits: Arc<Semaphore>,
    /// The volumes that wait for a turn.
    waiting: watch::Sender<usize>,
}

impl Default for Queue {
    fn default() -> Self {
        Self { permits: Arc::new(Semaphore::new(PERMITS as usize)), waiting: watch::Sender::new(0) }
    }
}

impl Queue {
    fn is_contended(&self) -> bool {
        *self.waiting.borrow() > 0
    }

    async fn acquire(&self, turns: u64) -> Option<OwnedSemaphorePermit> {
        let permits = (u64::from(PERMITS) / turns).max(1) as u32;
        if let Ok(permits) = Arc::clone(&self.permits).try_acquire_many_owned(permits) {
            return Some(permits);
        }
        self.waiting.send_modify(|count| *count += 1);
        let _waiting = DropGuard::new((), |()| self.waiting.send_modify(|count| *count -= 1));
        Arc::clone(&self.permits).acquire_many_owned(permits).await.ok()
    }
}

/// The turns of one volume.
#[derive(Default)]
pub(super) struct OwnTurns {
    kinds: [OwnTurn; 2],
    /// That of its last request.
    allowance_bytes: Arc<AtomicU64>,
}

#[derive(Default)]
struct OwnTurn {
    /// Held by the request that waits for the next turn, on behalf of the others.
    current: Mutex<Weak<Turn>>,
    /// Held until the turn has ended with its seal.
    running: Arc<Mutex<()>>,
}

/// It ends when its requests have, and the volume is within its allowance again.
struct Turn {
    kind: Kind,
    began: Moment,
    env: Env,
    volume: Arc<Volume>,
    store: Arc<VolumeStore>,
    allowance_bytes: Arc<AtomicU64>,
    /// A request has joined it lately.
    is_used: AtomicBool,
    held: Option<(OwnedMutexGuard<()>, OwnedSemaphorePermit)>,
}

impl Turn {
    /// Keeps it between the requests of its volume, until that is idle or another one is `waiting`.
    async fn keep(self: Arc<Self>, mut waiting: watch::Receiver<usize>) {
        if self.kind == Kind::Trim && self.store.is_full() {
            // Trims that come one at a time share a checkpoint.
            self.env.sleep(JOINED_FOR).await;
        }
        while self.is_used.swap(false, Ordering::Relaxed) {
            if self.env.timeout(IDLE_FOR, waiting.wait_for(|count| *count > 0)).await.is_some() {
                return;
            }
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        // In a full pool, the extents of the journal come out of the reserve, however little they hold.
        if self.store.is_full() || self.volume.unsealed_bytes() > self.allowance_bytes.load(Ordering::Relaxed) {
            // Only a checkpoint frees a segment of trims.
            let sealed = if self.kind == Kind::Trim { self.volume.prepare_close() } else { self.volume.seal() };
            let (env, held) = (self.env.clone(), self.held.take());
            drop(self.env.spawn("end turn", async move {
                env.timeout(HELD_FOR, sealed).await;
                drop(held);
            }));
        }
    }
}

impl Turns {
    /// Whether writes wait for a turn.
    pub fn are_contended(&self) -> bool {
        self.0[Kind::Write as usize].is_contended()
    }

    /// One of so many `turns`.
    async fn take(&self, attached: &Attached, kind: Kind, turns: u64) -> Option<Arc<Turn>> {
        let (queue, own, env) = (&self.0[kind as usize], &attached.account.turns.kinds[kind as usize], &attached.env);
        let mut current = own.current.lock().await;
        let is_joined = |turn: &Arc<Turn>| !queue.is_contended() || env.now().since(turn.began) < JOINED_FOR;
        if let Some(turn) = current.upgrade().filter(is_joined) {
            turn.is_used.store(true, Ordering::Relaxed);
            return Some(turn);
        }
        let held = (Arc::clone(&own.running).lock_owned().await, queue.acquire(turns).await?);
        let turn = Arc::new(Turn {
            kind,
            began: env.now(),
            env: env.clone(),
            volume: Arc::clone(&attached.volume),
            store: Arc::clone(&attached.store),
            allowance_bytes: Arc::clone(&attached.account.turns.allowance_bytes),
            is_used: AtomicBool::new(true),
            held: Some(held),
        });
        *current = Arc::downgrade(&turn);
        drop(env.spawn("keep turn", Arc::clone(&turn).keep(queue.waiting.subscribe())));
        Some(turn)
    }

    /// Runs a request in a turn, if the allowance requires one. While it waits for that, `gives_up` may end it with an error.
    pub async fn run<F: Future<Output = Result<(), VolumeError>>>(
        &self,
        attached: &Attached,
        kind: Kind,
        allowance: Allowance,
        request: impl FnOnce() -> F,
        mut gives_up: impl FnMut() -> Option<VolumeError>,
    ) -> Result<(), VolumeError> {
        attached.account.turns.allowance_bytes.store(allowance.bytes, Ordering::Relaxed);
        let Some(count) = allowance.turns else { return request().await };
        let env = &attached.env;
        // Boxed, because every write would carry its state.
        let mut taking = Box::pin(self.take(attached, kind, count));
        let mut turn = loop {
            match env.timeout(CHECK_EVERY, &mut taking).await {
                Some(turn) => break turn,
                None => gives_up().map_or(Ok(()), Err)?,
            }
        };
        let mut request = pin!(request());
        while turn.is_some() {
            if let Some(outcome) = env.timeout(HELD_FOR, &mut request).await {
                return outcome;
            }
            // All writes that wait for space begin together when there is some.
            turn = turn.filter(|_| kind == Kind::Write && attached.store.is_full());
        }
        request.await
    }
}
