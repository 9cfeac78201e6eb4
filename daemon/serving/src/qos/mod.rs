//! Quality of service: rate limits ([`throttle`]), guest [`latency`], and reservations. While a volume lags behind its
//! reservation, it exerts [`Pressure`], which throttles all other volumes on every host (docs/design/scheduling.md#iops-reservations).
//! The `isolation` of tenants works similarly, by latency.
//!
//! Bound: one entry for each served volume, and one for each other node.

mod account;
mod admission;
mod ceiling;
mod isolation;
pub mod latency;
mod pressure;
pub mod throttle;
mod usage;

pub use self::pressure::Pressure;

use self::account::Reservation;
use self::admission::{Admission, WAIT_MAX, units};
use self::isolation::{Isolation, Member, Request};
use self::pressure::Damper;
use raft_meta::MetaState;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use xsan_cluster::rpc::Operation;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Moment, Mutex};
use xsan_types::{NodeId, VolumeId};

/// How often the pressure is updated while it has a source.
const UPDATE_EVERY: Duration = Duration::from_millis(10);
/// Lasting pressure is published again, because messages may be lost.
const PUBLISH_EVERY: Duration = Duration::from_millis(100);
/// The pressure of another host expires, because that host may be gone.
const REMOTE_VALID_FOR: Duration = Duration::from_millis(300);

/// The sources of pressure.
#[derive(Default)]
struct Sources {
    volumes: Vec<Weak<VolumeQos>>,
    damper: Damper,
    /// The pressure of other nodes, and when it expires.
    remote: BTreeMap<NodeId, (Pressure, Moment)>,
    /// Whether the task that updates the pressure runs.
    are_watched: bool,
}

/// The reservations and the pressure of one process.
pub struct Qos {
    env: Env,
    pressure: AtomicU8,
    sources: Mutex<Sources>,
    totals: latency::Totals,
    pub(crate) isolation: Arc<Isolation>,
}

impl Qos {
    /// Has no pressure yet.
    pub fn new(env: &Env) -> Arc<Self> {
        let (pressure, sources, totals) = Default::default();
        Arc::new(Self { env: env.clone(), pressure, sources, totals, isolation: Isolation::new(env) })
    }

    /// The guest I/O of the process.
    pub fn totals(&self) -> &latency::Totals {
        &self.totals
    }

    /// Publishes this process's pressure and ceiling to the other nodes from now on.
    pub(crate) fn publish_to(&self, cluster: &xsan_cluster::Member) {
        self.isolation.cluster.get_or_init(|| cluster.clone());
    }

    /// Receives the pressure of another node.
    pub fn receive(self: &Arc<Self>, node: NodeId, pressure: Pressure) {
        let until = self.env.now().after(REMOTE_VALID_FOR);
        self.add_source(|sources| {
            sources.remote.insert(node, (pressure, until));
            self.pressure.fetch_max(pressure.into(), Ordering::Relaxed);
        });
    }

    /// Adds a volume or snapshot, without a reservation.
    pub fn add_volume(self: &Arc<Self>) -> Arc<VolumeQos> {
        Arc::new(VolumeQos {
            qos: Arc::clone(self),
            admission: Mutex::default(),
            member: Mutex::default(),
            is_source: AtomicBool::new(false),
            answered: Notify::new(),
            throttled_micros: AtomicU64::new(0),
            isolated_micros: AtomicU64::new(0),
        })
    }

    fn pressure(&self) -> Pressure {
        self.pressure.load(Ordering::Relaxed).into()
    }

    fn add_source(self: &Arc<Self>, add: impl FnOnce(&mut Sources)) {
        let was_watched = {
            let mut sources = self.sources.lock();
            add(&mut sources);
            std::mem::replace(&mut sources.are_watched, true)
        };
        if !was_watched {
            drop(self.env.spawn("pressure", Arc::clone(self).watch()));
        }
    }

    /// Ends when there is neither pressure nor a source.
    async fn watch(self: Arc<Self>) {
        let (mut published, mut published_at) = (Pressure::NONE, self.env.now());
        loop {
            self.env.sleep(UPDATE_EVERY).await;
            let now = self.env.now();
            let (own, continues) = self.update(now);
            let is_due = own != published || own != Pressure::NONE && now.since(published_at) >= PUBLISH_EVERY;
            if let Some(cluster) = self.isolation.cluster.get().filter(|_| is_due) {
                cluster.broadcast(Operation::Pressure, &own);
                (published, published_at) = (own, now);
            }
            if !continues {
                return;
            }
        }
    }

    /// Updates the pressure. Returns that of this process's volumes, and whether any source is left.
    fn update(&self, now: Moment) -> (Pressure, bool) {
        let (mut sources, mut own) = (self.sources.lock(), Pressure::NONE);
        sources.volumes.retain(|volume| {
            let pressure = volume.upgrade().and_then(|volume| volume.demand(now));
            pressure.inspect(|pressure| own = own.max(*pressure)).is_some()
        });
        let own = sources.damper.follow(now, own);
        sources.remote.retain(|_, (pressure, until)| *pressure != Pressure::NONE && now < *until);
        let greatest = sources.remote.values().map(|(pressure, _)| *pressure).fold(own, Pressure::max);
        self.pressure.store(greatest.into(), Ordering::Relaxed);
        sources.are_watched = own != Pressure::NONE || !sources.volumes.is_empty() || !sources.remote.is_empty();
        (own, sources.are_watched)
    }
}

/// Admits the requests of one volume, for all of its clients together.
pub struct VolumeQos {
    qos: Arc<Qos>,
    admission: Mutex<Admission>,
    member: Mutex<Option<Arc<Member>>>,
    /// Whether it is among the sources. Changes under the lock of `admission`.
    is_source: AtomicBool,
    answered: Notify,
    /// The sum of the times for which its requests were throttled.
    throttled_micros: AtomicU64,
    /// The part of that for the ceiling of tenants.
    isolated_micros: AtomicU64,
}

impl VolumeQos {
    /// Takes the reservation, the tenant and the pool of a volume from the metadata.
    pub(crate) fn follow_volume(&self, view: &MetaState, volume: VolumeId) {
        self.admission.lock().reserve(self.qos.env.now(), Reservation::of(view, volume));
        *self.member.lock() = self.qos.isolation.member(view, volume).map(Arc::new);
    }

    /// The same for one of its snapshots, until it has an owner. Its latency does not count, because it may read from a cold tier.
    pub(crate) fn follow_snapshot(&self, view: impl FnOnce() -> Arc<MetaState>, volume: VolumeId) {
        let mut member = self.member.lock();
        if member.is_none() {
            *member = self.qos.isolation.member(&view(), volume).map(|it| Arc::new(it.unprotected()));
        }
    }

    /// Whether it recently got less than its reservation, although all other volumes were throttled.
    pub fn is_missed(&self) -> bool {
        let now = self.qos.env.now();
        self.admission.lock().account(now).is_some_and(|account| account.is_missed(now))
    }

    /// Waits until a request may begin; `None` if it may begin now.
    #[must_use]
    pub fn admit(self: &Arc<Self>, bytes: u64) -> Option<BoxFuture<'static, ()>> {
        let Some(ceiling) = self.qos.isolation.ceiling() else { return self.admit_under_pressure(bytes) };
        let now = self.qos.env.now();
        if self.admission.lock().take_reserved(now, bytes) {
            return None;
        }
        let delay = self.member.lock().as_ref().and_then(|member| member.delay(now, ceiling, units(bytes)));
        let Some(delay) = delay else { return self.admit_under_pressure(bytes) };
        let volume = Arc::clone(self);
        Some(Box::pin(async move {
            volume.qos.env.sleep(delay).await;
            volume.throttled_micros.fetch_add(delay.as_micros() as u64, Ordering::Relaxed);
            volume.isolated_micros.fetch_add(delay.as_micros() as u64, Ordering::Relaxed);
            if let Some(admitted) = volume.admit_under_pressure(bytes) {
                admitted.await;
            }
        }))
    }

    fn admit_under_pressure(self: &Arc<Self>, bytes: u64) -> Option<BoxFuture<'static, ()>> {
        self.wait(bytes)?;
        let volume = Arc::clone(self);
        Some(Box::pin(async move {
            let env = &volume.qos.env;
            let since = env.now();
            while env.now().since(since) < WAIT_MAX {
                let answered = volume.answered.notified();
                let Some(wait) = volume.wait(bytes) else { break };
                // The pressure may fall meanwhile.
                let _ = env.timeout(wait.min(UPDATE_EVERY), answered).await;
            }
            volume.throttled_micros.fetch_add(env.now().since(since).as_micros() as u64, Ordering::Relaxed);
        }))
    }

    fn wait(&self, bytes: u64) -> Option<Duration> {
        let pressure = Some(self.qos.pressure()).filter(|pressure| *pressure != Pressure::NONE)?;
        self.admission.lock().wait(self.qos.env.now(), pressure, bytes)
    }

    /// Counts a read or write as in flight, until the result is dropped.
    #[must_use]
    pub fn begin(self: &Arc<Self>, bytes: u64) -> InFlight {
        let began = self.qos.env.now();
        let is_new_source = {
            let mut admission = self.admission.lock();
            admission.begin(began, bytes) && !self.is_source.swap(true, Ordering::Relaxed)
        };
        if is_new_source {
            self.qos.add_source(|sources| sources.volumes.push(Arc::downgrade(self)));
        }
        let isolated = self.member.lock().as_ref().map(|member| member.begin(began, units(bytes)));
        InFlight { volume: Arc::clone(self), bytes, began, isolated }
    }

    /// The pressure that it exerts; `None` if it ceases to be a source until its next request.
    fn demand(&self, now: Moment) -> Option<Pressure> {
        let mut admission = self.admission.lock();
        let is_busy = admission.is_busy();
        let pressure = admission.account(now).map(|account| account.pressure());
        let pressure = pressure.filter(|pressure| is_busy || *pressure != Pressure::NONE);
        self.is_source.store(pressure.is_some(), Ordering::Relaxed);
        pressure
    }
}

/// A request in flight.
pub struct InFlight {
    volume: Arc<VolumeQos>,
    bytes: u64,
    began: Moment,
    isolated: Option<Request>,
}

impl InFlight {
    /// Its latency says nothing about the load of the hosts.
    pub(crate) fn ignore_latency(&mut self) {
        self.isolated.iter_mut().for_each(Request::ignore_latency);
    }

    /// It puts no load on the hosts, so it no longer counts for its tenant.
    pub(crate) fn leave_isolation(&mut self) {
        if let Some(mut request) = self.isolated.take() {
            request.ignore_latency();
            request.end(self.volume.qos.env.now(), self.began);
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let VolumeQos { qos, admission, answered, .. } = &*self.volume;
        let (pressure, now) = (qos.pressure(), qos.env.now());
        admission.lock().end(now, pressure, self.bytes, self.began);
        if let Some(request) = self.isolated.take() {
            request.end(now, self.began);
        }
        if pressure != Pressure::NONE {
            answered.notify_waiters();
        }
    }
}
