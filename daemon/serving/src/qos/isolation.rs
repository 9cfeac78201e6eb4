//! Limits heavy tenants on every host while light guests are late (docs/design/scheduling.md#tenant-isolation).
//!
//! Bound: one entry for each tenant with a served volume, for each pool, and for each other node.

use super::ceiling::{Ceiling, Controller};
use super::usage::Usage;
use super::{PUBLISH_EVERY, REMOTE_VALID_FOR};
use raft_meta::MetaState;
use raft_meta::options::{TENANT_ISOLATION, Target};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use xsan_cluster::rpc::Operation;
use xsan_env::{Env, Moment, Mutex};
use xsan_types::{NodeId, PoolId, VolumeId};

/// Values of [`TENANT_ISOLATION`].
const OFF: u64 = 0;
const STRICT: u64 = 2;

/// A tenant, or a volume that belongs to none.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Tenant(String),
    Cluster(VolumeId),
}

#[derive(Default)]
struct State {
    owners: BTreeMap<Owner, Weak<Mutex<Usage>>>,
    /// They outlive the volumes, so that a guest that starts beside a flood finds a baseline.
    controllers: BTreeMap<PoolId, Arc<Mutex<Controller>>>,
    /// The ceilings of other nodes, and when they expire.
    remote: BTreeMap<NodeId, (Ceiling, Moment)>,
    /// Whether the task that updates the ceiling runs.
    is_watched: bool,
}

/// The ceiling of one process.
pub(crate) struct Isolation {
    env: Env,
    ceiling: AtomicU32,
    state: Mutex<State>,
    /// Where this process publishes its ceiling.
    pub(super) cluster: OnceLock<xsan_cluster::Member>,
}

impl Isolation {
    pub(super) fn new(env: &Env) -> Arc<Self> {
        let ceiling = AtomicU32::new(Ceiling::NONE.into());
        Arc::new(Self { env: env.clone(), ceiling, state: Mutex::default(), cluster: OnceLock::new() })
    }

    /// Receives the ceiling of another node.
    pub(crate) fn receive(self: &Arc<Self>, node: NodeId, ceiling: Ceiling) {
        self.state.lock().remote.insert(node, (ceiling, self.env.now().after(REMOTE_VALID_FOR)));
        self.lower(ceiling);
    }

    /// The part of a volume; `None` in a cluster without tenants.
    pub(super) fn member(self: &Arc<Self>, view: &MetaState, id: VolumeId) -> Option<Member> {
        let volume = view.volume(id).filter(|_| view.has_tenants())?;
        let tenant = view.tenant_of(volume.name.as_str());
        let mut state = self.state.lock();
        state.owners.retain(|_, usage| usage.strong_count() > 0);
        let mode_of = |pool| view.option(Target::Pool(pool), TENANT_ISOLATION);
        state.controllers.retain(|pool, _| view.pools.contains_key(pool) && mode_of(*pool) != Some(OFF));
        let known = state.owners.entry(tenant.map_or(Owner::Cluster(id), |name| Owner::Tenant(name.to_owned())));
        let known = known.or_default();
        let usage = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&usage);
        let mode = mode_of(volume.pool);
        let controller = (mode != Some(OFF)).then(|| Arc::clone(state.controllers.entry(volume.pool).or_default()));
        controller.iter().for_each(|controller| controller.lock().is_strict = mode == Some(STRICT));
        Some(Member { isolation: Arc::clone(self), usage, is_tenant: tenant.is_some(), controller })
    }

    /// The ceiling in force, if there is one.
    pub(super) fn ceiling(&self) -> Option<Ceiling> {
        Some(self.ceiling.load(Ordering::Relaxed).into()).filter(|ceiling| *ceiling != Ceiling::NONE)
    }

    fn lower(self: &Arc<Self>, ceiling: Ceiling) {
        let mut state = self.state.lock();
        self.ceiling.fetch_min(ceiling.into(), Ordering::Relaxed);
        if ceiling != Ceiling::NONE && !std::mem::replace(&mut state.is_watched, true) {
            drop(self.env.spawn("ceiling", Arc::clone(self).watch()));
        }
    }

    /// Ends when there is no ceiling.
    async fn watch(self: Arc<Self>) {
        while let Some((own, remote)) = self.update(self.env.now()) {
            // Only the lowest one matters, so the messages do not grow with the square of the hosts.
            if let Some(cluster) = self.cluster.get().filter(|_| own <= remote) {
                cluster.broadcast(Operation::Ceiling, &own);
            }
            self.env.sleep(PUBLISH_EVERY).await;
        }
    }

    /// Returns the lowest ceiling of this process and that of the others, unless neither has one.
    fn update(&self, now: Moment) -> Option<(Ceiling, Ceiling)> {
        let mut state = self.state.lock();
        state.remote.retain(|_, (_, until)| now < *until);
        let own = state.controllers.values().map(|it| it.lock().ceiling(now)).fold(Ceiling::NONE, Ceiling::min);
        let remote = state.remote.values().map(|(ceiling, _)| *ceiling).fold(Ceiling::NONE, Ceiling::min);
        self.ceiling.store(own.min(remote).into(), Ordering::Relaxed);
        state.is_watched = own.min(remote) != Ceiling::NONE;
        state.is_watched.then_some((own, remote))
    }
}

/// The part that one volume or snapshot has in the isolation.
pub(super) struct Member {
    isolation: Arc<Isolation>,
    usage: Arc<Mutex<Usage>>,
    is_tenant: bool,
    /// `None`: its latency does not count.
    controller: Option<Arc<Mutex<Controller>>>,
}

impl Member {
    pub(super) fn unprotected(self) -> Self {
        Self { controller: None, ..self }
    }

    /// Charges a request, and returns how long it must wait.
    pub(super) fn delay(&self, now: Moment, ceiling: Ceiling, units: u64) -> Option<Duration> {
        self.is_tenant.then(|| self.usage.lock().delay(now, ceiling, units))?
    }

    pub(super) fn begin(self: &Arc<Self>, now: Moment, units: u64) -> Request {
        Request { member: Arc::clone(self), units, divisor: self.usage.lock().begin(now, units) }
    }
}

/// A request in flight.
pub(super) struct Request {
    member: Arc<Member>,
    units: u64,
    /// See [`Usage::begin`].
    divisor: Option<u32>,
}

impl Request {
    pub(super) fn ignore_latency(&mut self) {
        self.divisor = None;
    }

    pub(super) fn end(self, now: Moment, began: Moment) {
        let Member { isolation, usage, controller, .. } = &*self.member;
        let has_become_heavy = {
            let mut usage = usage.lock();
            usage.end(self.units);
            usage.is_heavy(now)
        };
        let Some((controller, divisor)) = controller.as_ref().zip(self.divisor).filter(|_| !has_become_heavy) else {
            return;
        };
        let lowered = {
            let mut controller = controller.lock();
            controller.observe(now, began, now.since(began) / divisor).then(|| controller.ceiling(now))
        };
        if let Some(ceiling) = lowered {
            isolation.lower(ceiling);
        }
    }
}
