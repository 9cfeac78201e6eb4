//! Reservations: while a volume lags behind its own, all others give way, on every host (RFC 0022).
//!
//! Bound: one entry for each served volume, and one for each other node.

mod account;
mod pressure;
mod standing;

pub use self::account::{MEASURED_DEPTH, Reservation};
pub use self::pressure::Pressure;

use self::pressure::Damper;
use self::standing::{Standing, WAIT_MAX};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Moment};
use xsan_types::NodeId;

/// While a volume with a reservation is used, or others have pressure.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// Pressure that lasts is told again: messages get lost.
const TELL_EVERY: Duration = Duration::from_millis(100);
/// Who has told it may be gone.
const HEARD_FOR: Duration = Duration::from_millis(300);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Where pressure may come from.
#[derive(Default)]
struct Sources {
    volumes: Vec<Weak<Share>>,
    damper: Damper,
    /// What other nodes have told, and until when it counts.
    heard: BTreeMap<NodeId, (Pressure, Moment)>,
    /// A task looks at them.
    are_watched: bool,
}

/// The pressure in a process.
pub struct Shares {
    env: Env,
    pressure: AtomicU8,
    sources: Mutex<Sources>,
    tell: OnceLock<Box<dyn Fn(Pressure) + Send + Sync>>,
}

impl Shares {
    /// There is none.
    #[must_use]
    pub fn new(env: &Env) -> Arc<Self> {
        let (pressure, sources) = (AtomicU8::default(), Mutex::default());
        Arc::new(Self { env: env.clone(), pressure, sources, tell: OnceLock::new() })
    }

    /// How other nodes hear of the pressure that volumes of this process cause. Said once.
    pub fn tell_by(&self, tell: impl Fn(Pressure) + Send + Sync + 'static) {
        let _ = self.tell.set(Box::new(tell));
    }

    /// Another node says what pressure its volumes cause.
    pub fn hear(self: &Arc<Self>, node: NodeId, pressure: Pressure) {
        let until = self.env.now().after(HEARD_FOR);
        self.add_source(|sources| {
            sources.heard.insert(node, (pressure, until));
            self.pressure.fetch_max(pressure.into(), Ordering::Relaxed);
        });
    }

    /// The share of one more volume or snapshot. Nothing is reserved for it yet.
    #[must_use]
    pub fn share(self: &Arc<Self>) -> Arc<Share> {
        Arc::new(Share {
            shares: Arc::clone(self),
            standing: Mutex::default(),
            is_source: AtomicBool::new(false),
            answered: Notify::new(),
            gave_way: AtomicU64::new(0),
        })
    }

    fn pressure(&self) -> Pressure {
        self.pressure.load(Ordering::Relaxed).into()
    }

    fn add_source(self: &Arc<Self>, add: impl FnOnce(&mut Sources)) {
        let was_watched = {
            let mut sources = lock(&self.sources);
            add(&mut sources);
            std::mem::replace(&mut sources.are_watched, true)
        };
        if !was_watched {
            drop(self.env.spawn("pressure", Arc::clone(self).watch()));
        }
    }

    /// Ends when there is neither pressure nor a source.
    async fn watch(self: Arc<Self>) {
        let (mut told, mut told_at) = (Pressure::NONE, self.env.now());
        loop {
            self.env.sleep(LOOK_EVERY).await;
            let now = self.env.now();
            let (own, goes_on) = self.look(now);
            let is_due = own != told || own != Pressure::NONE && now.since(told_at) >= TELL_EVERY;
            if let Some(tell) = self.tell.get().filter(|_| is_due) {
                tell(own);
                (told, told_at) = (own, now);
            }
            if !goes_on {
                return;
            }
        }
    }

    /// Sets the pressure. Answers that of this process's volumes, and whether there is more to watch.
    fn look(&self, now: Moment) -> (Pressure, bool) {
        let (mut sources, mut own) = (lock(&self.sources), Pressure::NONE);
        sources.volumes.retain(|share| {
            let pressure = share.upgrade().and_then(|share| share.presses(now));
            pressure.inspect(|pressure| own = own.max(*pressure)).is_some()
        });
        let own = sources.damper.follow(now, own);
        sources.heard.retain(|_, (pressure, until)| *pressure != Pressure::NONE && now < *until);
        let greatest = sources.heard.values().map(|(pressure, _)| *pressure).fold(own, Pressure::max);
        self.pressure.store(greatest.into(), Ordering::Relaxed);
        sources.are_watched = own != Pressure::NONE || !sources.volumes.is_empty() || !sources.heard.is_empty();
        (own, sources.are_watched)
    }
}

/// What one volume may have under way, for all of its clients together.
pub struct Share {
    shares: Arc<Shares>,
    standing: Mutex<Standing>,
    /// It is one of the sources. Changes under the lock of its standing.
    is_source: AtomicBool,
    answered: Notify,
    /// Microseconds.
    gave_way: AtomicU64,
}

impl Share {
    /// What is reserved for it from now on.
    pub fn reserve(&self, reservation: Option<Reservation>) {
        lock(&self.standing).reserve(self.shares.env.now(), reservation);
    }

    /// Whether it has lately got less than is reserved, though all others gave way.
    #[must_use]
    pub fn is_missed(&self) -> bool {
        let now = self.shares.env.now();
        lock(&self.standing).account(now).is_some_and(|account| account.is_missed(now))
    }

    /// Microseconds for which its requests have given way, each counted by itself.
    #[must_use]
    pub fn gave_way(&self) -> u64 {
        self.gave_way.load(Ordering::Relaxed)
    }

    /// Waits for the turn of a client's next request; `None`: it may begin.
    #[must_use]
    pub fn turn(self: &Arc<Self>, bytes: u64) -> Option<BoxFuture<'static, ()>> {
        self.wait(bytes)?;
        let share = Arc::clone(self);
        Some(Box::pin(async move {
            let env = &share.shares.env;
            let since = env.now();
            while env.now().since(since) < WAIT_MAX {
                let answered = share.answered.notified();
                let Some(wait) = share.wait(bytes) else { break };
                // The pressure may fall meanwhile.
                let _ = env.timeout(wait.min(LOOK_EVERY), answered).await;
            }
            let waited = u64::try_from(env.now().since(since).as_micros()).unwrap_or(u64::MAX);
            share.gave_way.fetch_add(waited, Ordering::Relaxed);
        }))
    }

    fn wait(&self, bytes: u64) -> Option<Duration> {
        let pressure = Some(self.shares.pressure()).filter(|pressure| *pressure != Pressure::NONE)?;
        lock(&self.standing).wait(self.shares.env.now(), pressure, bytes)
    }

    /// A read or write is under way until what this answers is dropped.
    #[must_use]
    pub fn begin(self: &Arc<Self>, bytes: u64) -> UnderWay {
        let began = self.shares.env.now();
        let is_new_source = {
            let mut standing = lock(&self.standing);
            standing.begin(began, bytes) && !self.is_source.swap(true, Ordering::Relaxed)
        };
        if is_new_source {
            self.shares.add_source(|sources| sources.volumes.push(Arc::downgrade(self)));
        }
        UnderWay { share: Arc::clone(self), bytes, began }
    }

    /// What it asks of the others; `None`: it is no source any more, until its next request.
    fn presses(&self, now: Moment) -> Option<Pressure> {
        let mut standing = lock(&self.standing);
        let is_busy = standing.is_busy();
        let pressure = standing.account(now).map(|account| account.pressure());
        let pressure = pressure.filter(|pressure| is_busy || *pressure != Pressure::NONE);
        self.is_source.store(pressure.is_some(), Ordering::Relaxed);
        pressure
    }
}

/// A request that is not answered yet.
pub struct UnderWay {
    share: Arc<Share>,
    bytes: u64,
    began: Moment,
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        let Share { shares, standing, answered, .. } = &*self.share;
        let pressure = shares.pressure();
        lock(standing).end(shares.env.now(), pressure, self.bytes, self.began);
        if pressure != Pressure::NONE {
            answered.notify_waiters();
        }
    }
}
