//! The lease of a host (docs/design/restarts.md#the-lease). The daemon keeps it, and its deputy uses the same functions.

use crate::runner::Power;
use crate::scheduler::Scheduler;
use futures::stream::{FuturesUnordered, StreamExt};
use raft_meta::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_api::{ApiError, GuardOrders};
use xsan_cluster::ClusterError;
use xsan_cluster::guests::{GuestId, GuestRecord};
use xsan_cluster::restarts::Jury;
use xsan_env::{Env, Moment};
use xsan_types::{ErrorKind, NodeId};

/// The interval of renewals, and how long one may take.
pub const RENEW_EVERY: Duration = Duration::from_secs(2);
const TERM: Duration = Duration::from_secs(12);
/// The rest after [`TERM`] is for noticing the expiry, and for pausing the guests.
const SILENT_AFTER: Duration = Duration::from_secs(20);
/// A deputy that has not asked for so long may have acted, or has ended.
const DEPUTY_ASKS_WITHIN: Duration = Duration::from_secs(8);

/// Asks a node to note that the sender is alive.
#[derive(Serialize, Deserialize)]
pub struct RenewLease {}
xsan_cluster::request!(RenewLease -> ());

/// Asks all other nodes, and returns the new expiry if enough of them answer.
pub async fn renew<F: Future<Output = bool>>(
    env: &Env,
    own: NodeId,
    jury: &Jury,
    ask: impl Fn(NodeId) -> F,
) -> Option<Moment> {
    let (began, mut answered) = (env.now(), BTreeSet::from([own]));
    let others = jury.nodes.iter().filter(|node| **node != own).map(|node| (*node, ask(*node)));
    let mut asked = FuturesUnordered::from_iter(others.map(async |(node, answer)| answer.await.then_some(node)));
    // It waits for all, because a node that is not asked finds this host silent.
    let asking = async {
        while let Some(node) = asked.next().await {
            answered.extend(node);
        }
    };
    env.timeout(RENEW_EVERY, asking).await;
    jury.renews(&answered).then(|| began.after(TERM))
}

/// Pauses or resumes the selected guests, and returns whether that has succeeded for all.
async fn hold(power: &dyn Power, is_held: bool, is_selected: impl Fn(GuestId) -> bool + Sync) -> bool {
    let done = power.hold(is_held, &|uuid| is_selected(GuestId::of(uuid))).await;
    done.inspect_err(|error| tracing::warn!(error = error.message, "not all guests were paused or resumed")).is_ok()
}

/// The guests that another host may start if this one is silent.
fn restartable(view: &MetaState) -> BTreeSet<GuestId> {
    let is_restartable =
        |it: &GuestRecord| it.restart.is_guarded() || it.restart.due.is_some() || !it.restart.former.is_empty();
    GuestRecord::all(view).filter(|(_, guest)| is_restartable(guest)).map(|(id, _)| id).collect()
}

impl Scheduler {
    /// Handles [`RenewLease`].
    pub fn note_renewal(&self, from: NodeId) {
        self.restarts.renewals.lock().1.insert(from, self.member.env.now());
    }

    pub(super) fn silent_nodes(&self, view: &MetaState) -> BTreeSet<NodeId> {
        let (now, (began, renewals)) = (self.member.env.now(), &*self.restarts.renewals.lock());
        let others = view.data_nodes().map(|node| node.id).filter(|node| !self.member.is(*node));
        others.filter(|node| now.since(*renewals.get(node).unwrap_or(began)) >= SILENT_AFTER).collect()
    }

    pub(super) fn has_lease(&self) -> bool {
        self.restarts.lease.lock().expiry.is_some_and(|expiry| self.member.env.now() < expiry)
    }

    /// Whether no guest is held. Until then, the lease must be kept.
    pub(super) fn has_released(&self) -> bool {
        self.has_lease() && self.restarts.lease.lock().has_released
    }

    pub(super) fn has_deputy(&self) -> bool {
        self.restarts.lease.lock().deputy_asked.is_some_and(|at| self.member.env.now().since(at) < DEPUTY_ASKS_WITHIN)
    }

    /// Runs until it is aborted.
    pub(super) async fn keep_lease(&self) -> Result<(), ClusterError> {
        let (member, env, here, power) = (&self.member, &self.member.env, self.here(), self.runner()?.power());
        self.restarts.lease.lock().is_kept = true;
        let (mut is_holding, mut last) = (false, None::<Moment>);
        loop {
            let ask = async |node| member.is(node) || member.call(node, &RenewLease {}, RENEW_EVERY).await.is_some();
            let (began, mut renewed) = (env.now(), renew(env, here, &self.jury(&member.view()), ask).await);
            // After a start or a freeze, the deputy may have continued the lease. It says so within its interval.
            let is_late = last.replace(began).is_none_or(|last| env.now().since(last) > 3 * RENEW_EVERY);
            let has_expired = !self.has_lease();
            if has_expired {
                // After a failure of the whole network, the host that returns last would be silent.
                *self.restarts.renewals.lock() = (env.now(), Default::default());
            }
            if has_expired
                && renewed.is_some()
                && !matches!(env.timeout(RENEW_EVERY, member.newest_view()).await, Some(Ok(_)))
            {
                renewed = None;
            }
            if is_late && has_expired && renewed.is_none() {
                env.sleep(RENEW_EVERY).await;
                continue;
            }
            let must_release = {
                let mut state = self.restarts.lease.lock();
                state.expiry = renewed.max(state.expiry).or(Some(began));
                state.has_released &= !has_expired;
                !state.has_released
            };
            let (view, has_lease) = (member.view(), self.has_lease());
            if std::mem::replace(&mut is_holding, !has_lease) == has_lease {
                tracing::warn!(
                    has_lease,
                    "the lease of this host has ended or returned; its guests are paused without it"
                );
            }
            if !has_lease {
                let guests = restartable(&view);
                hold(power, true, |id| guests.contains(&id)).await;
            } else if must_release {
                let is_own = |id| GuestRecord::of(&view, id).is_none_or(|guest| !guest.restart.former.contains(&here));
                let has_released = hold(power, false, is_own).await;
                self.restarts.lease.lock().has_released = has_released;
            }
            env.sleep(began.after(RENEW_EVERY).since(env.now())).await;
        }
    }

    /// What the deputy needs in case this daemon ends. `continued` is the expiry of the lease that it knows.
    ///
    /// # Errors
    /// The daemon has just started, and the deputy must continue.
    pub fn guard_orders(&self, continued: Moment) -> Result<GuardOrders, ApiError> {
        let (view, now, was_present) = (self.member.view(), self.member.env.now(), self.has_deputy());
        let (guests, mut state) = (restartable(&view), self.restarts.lease.lock());
        (state.deputy_asked, state.has_released) = (Some(now), state.has_released && was_present);
        if guests.is_empty() {
            return Ok(GuardOrders::default());
        }
        state.expiry = state.expiry.max((now < continued && continued <= now.after(TERM)).then_some(continued));
        let expiry = state
            .expiry
            .ok_or_else(|| ApiError::new(ErrorKind::Unavailable, "the daemon is still starting", "try again"))?;
        let Jury { nodes, voters } = self.jury(&view);
        let address = |node: NodeId| (node.0, view.hosts.nodes.get(&node).map_or_default(|it| it.address.clone()));
        Ok(GuardOrders {
            expiry_nanos: expiry.0,
            nodes: nodes.into_iter().map(address).collect(),
            voters: voters.into_iter().map(|node| node.0).collect(),
            guests: guests.into_iter().map(|id| id.0).collect(),
        })
    }
}

/// Continues the lease of node `own` whenever `orders` of its daemon fails. `ask` sends [`RenewLease`] to a node and its address.
pub async fn deputize<O: Future<Output = Option<GuardOrders>>, A: Future<Output = bool>>(
    env: &Env,
    (own, power): (NodeId, &dyn Power),
    orders: impl Fn(Moment) -> O,
    ask: impl Fn(NodeId, String) -> A,
) -> ! {
    let (mut known, mut expiry) = (GuardOrders::default(), env.now());
    loop {
        let began = env.now();
        if let Some(orders) = env.timeout(RENEW_EVERY, orders(expiry)).await.flatten() {
            (expiry, known) = (Moment(orders.expiry_nanos), orders);
        } else if !known.guests.is_empty() {
            let nodes = known.nodes.iter().map(|(node, _)| NodeId(*node)).collect();
            let jury = Jury { nodes, voters: known.voters.iter().copied().map(NodeId).collect() };
            let address = |node: NodeId| known.nodes.iter().find(|it| it.0 == node.0).map_or_default(|it| it.1.clone());
            // Without a lease it stays silent, so that the guests which it cannot resume are restarted.
            if env.now() < expiry {
                expiry = renew(env, own, &jury, |node| ask(node, address(node)))
                    .await
                    .filter(|_| env.now() < expiry)
                    .unwrap_or(expiry);
            }
            if env.now() >= expiry {
                hold(power, true, |id| known.guests.contains(&id.0)).await;
            }
        }
        env.sleep(began.after(RENEW_EVERY).since(env.now())).await;
    }
}
