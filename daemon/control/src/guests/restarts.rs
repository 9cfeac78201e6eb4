//! What the leader does about guests that must be started, and how their records change (docs/design/restarts.md#a-restart).

use super::placement::{Scene, excuse, immobility, unfit_volume};
use raft_meta::MetaState;
use std::collections::BTreeSet;
use xsan_api::GuestState;
use xsan_cluster::guests::{GuestId, GuestRecord};
use xsan_cluster::maps::{answers, node_name};
use xsan_cluster::restarts::{Attempt, Due, Outcome};
use xsan_types::NodeId;

const ATTEMPTS_MAX: usize = 5;
/// The pause after the first failed attempt. Each further one is four times as long.
const PAUSE_MILLIS: u64 = 5_000;
/// A guest that has run for so long gets all its attempts again.
pub(super) const STABLE_MILLIS: u64 = 600_000;
/// How long a guest delays those of higher orders, and waits for hosts that are not ready.
const PATIENCE_MILLIS: u64 = 60_000;
/// A host gets so many attempts at once. Those that take longer than [`BUSY_MILLIS`] no longer delay others.
pub(super) const STARTS_MAX: usize = 4;
const BUSY_MILLIS: u64 = 15_000;
/// A successor ends its attempt sooner, unless its daemon is absent.
const ATTEMPT_MILLIS_MAX: u64 = 200_000;

/// What is to be done about a guest that should run and does not.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Its record gets this value.
    Change(Box<GuestRecord>),
    /// It is being started, or soon will be.
    Proceeds,
    /// Something prevents that.
    Waits(String),
    /// Its host is absent on purpose.
    Excused(String),
    /// It has had all its attempts.
    GivenUp,
}

/// Makes a guest due whose process has ended with its host.
pub fn lost(mut guest: GuestRecord, order: u16, now_millis: u64) -> GuestRecord {
    if guest.restart.due.is_none() {
        guest.restart.due = Some(Due { order, since_millis: now_millis, ..Due::default() });
        if guest.restart.attempts.last().is_some_and(|last| now_millis.abs_diff(last.millis) > STABLE_MILLIS) {
            guest.restart.attempts.clear();
        }
    }
    GuestRecord { state: guest.state.min(GuestState::Stopped), boot: 0, ..guest }
}

/// Ends the restart of a guest that `node` has started, for the cluster or for an operator.
pub fn started(mut guest: GuestRecord, node: NodeId) -> GuestRecord {
    let restart = &mut guest.restart;
    match restart.attempts.last_mut().filter(|attempt| attempt.outcome.is_none()) {
        Some(attempt) if attempt.node == node => attempt.outcome = Some(Outcome::Started),
        Some(_) => restart.former.extend(restart.attempts.pop().map(|attempt| attempt.node)),
        None => {}
    }
    restart.due = None;
    if guest.node != node && guest.state != GuestState::Undefined {
        restart.former.insert(guest.node);
    }
    guest.others.remove(&node);
    GuestRecord { node, state: GuestState::Stopped, undefined_millis: 0, ..guest }
}

/// Ends the running attempt. A successor that has failed may have left a process.
pub fn concluded(mut guest: GuestRecord, outcome: Outcome, now_millis: u64) -> GuestRecord {
    let Some(attempt) = guest.restart.attempts.last_mut() else { return guest };
    let node = attempt.node;
    attempt.millis = now_millis;
    match outcome {
        Outcome::Started => return started(guest, node),
        Outcome::Failed(_) => drop(guest.restart.former.insert(node)),
        Outcome::Postponed(_) => {}
    }
    attempt.outcome = Some(outcome);
    guest
}

/// Whether a guest must be started, or may have to be.
pub fn is_pending(view: &MetaState, guest: &GuestRecord) -> bool {
    let is_away = |node| view.node(node).is_some_and(|it| it.state != raft_meta::NodeState::Up);
    guest.restart.due.is_some() || guest.is_active() && is_away(guest.node)
}

/// The same, without the guests that only an operator or their own host can change.
pub fn needs_leader(view: &MetaState, guest: &GuestRecord) -> bool {
    match guest.restart.due {
        Some(_) => guest.restart.running().is_some() || counted(guest) < ATTEMPTS_MAX,
        None => {
            guest.restart.is_guarded()
                && is_pending(view, guest)
                && (guest.boot != 0 || excuse(view, guest.node).is_none())
        }
    }
}

/// Ends the restart of a guest without starting it. A host that may still have a process must end that.
pub fn canceled(mut guest: GuestRecord) -> GuestRecord {
    let (is_active, restart) = (guest.is_active(), &mut guest.restart);
    let running = restart.attempts.pop_if(|attempt| attempt.outcome.is_none()).map(|attempt| attempt.node);
    restart.former.extend(running.into_iter().chain((is_active && restart.is_guarded()).then_some(guest.node)));
    restart.due = None;
    GuestRecord { state: guest.state.min(GuestState::Stopped), boot: 0, ..guest }
}

fn unguarded(guest: &GuestRecord) -> Option<String> {
    guest
        .restart
        .guard
        .clone()
        .map_or_else(|| Some("its restarts were turned on after its host had failed".into()), Result::err)
}

fn counted(guest: &GuestRecord) -> usize {
    guest.restart.attempts.iter().filter(|it| !matches!(it.outcome, Some(Outcome::Postponed(_)))).count()
}

/// Why the last attempt has not started the guest.
pub fn last_error(view: &MetaState, guest: &GuestRecord) -> Option<String> {
    guest.restart.attempts.iter().rev().find(|it| it.outcome.is_some()).and_then(|it| match it.outcome.as_ref()? {
        Outcome::Failed(cause) | Outcome::Postponed(cause) => Some(format!("on {}: {cause}", node_name(view, it.node))),
        Outcome::Started => None,
    })
}

impl Scene<'_> {
    /// The hosts that may have a process of the guest. The error is one of them that still responds.
    fn hosts_with_copies(&self, guest: &GuestRecord) -> Result<BTreeSet<NodeId>, NodeId> {
        let clients = guest.parts.volumes(self.view).flat_map(|volume| {
            self.view
                .clients_of(volume)
                .filter(move |it| it.is_process() && !it.is_reader() && !self.view.is_fenced(volume, it))
        });
        let mut hosts = BTreeSet::from_iter(clients.filter_map(|client| client.node));
        hosts.retain(|node| !guest.restart.former.contains(node) && (guest.is_active() || *node != guest.node));
        hosts.iter().copied().find(|node| !self.is_silent(*node)).map_or(Ok(hosts), Err)
    }

    /// Why a guest gets no attempt now, whichever hosts there are.
    fn delay(&self, guest: &GuestRecord, now_millis: u64) -> Option<Step> {
        let (view, last) = (self.view, guest.restart.attempts.last());
        if counted(guest) >= ATTEMPTS_MAX {
            return Some(Step::GivenUp);
        }
        if let Some(why) = unfit_volume(view, guest) {
            return Some(Step::Waits(why));
        }
        let pause = match last?.outcome.as_ref()? {
            Outcome::Failed(_) => PAUSE_MILLIS << (2 * (counted(guest) - 1)),
            Outcome::Postponed(_) => PAUSE_MILLIS,
            Outcome::Started => 0,
        };
        (now_millis.abs_diff(last?.millis) < pause).then(|| Step::Waits(last_error(view, guest).unwrap_or_default()))
    }

    /// The step for each guest that is due, or whose host is silent.
    pub fn steps(&self, now_millis: u64) -> Vec<(GuestId, Step)> {
        let (view, mut pending) = (self.view, Vec::new());
        for (id, guest) in self.guests.iter().filter(|(_, guest)| is_pending(view, guest)) {
            let is_stopped =
                || view.node(guest.node).is_some_and(|it| !answers(it.state)) && excuse(view, guest.node).is_some();
            let is_lost = guest.restart.due.is_some() || is_stopped() || self.is_silent(guest.node);
            pending.extend(self.order(*id, guest).filter(|_| is_lost).map(|order| (order, *id, guest)));
        }
        // A guest whose own host has returned keeps its place there.
        let is_moved = |guest: &GuestRecord| view.node(guest.node).is_none_or(|it| !answers(it.state));
        pending.sort_by_key(|(order, id, guest)| (*order, is_moved(guest), std::cmp::Reverse(guest.memory_bytes), *id));
        let (mut spare, mut current) = (self.spare(&BTreeSet::new()), None);
        let running = self.guests.iter().filter_map(|(_, guest)| guest.restart.running());
        let mut busy =
            Vec::from_iter(running.filter(|it| now_millis.abs_diff(it.millis) < BUSY_MILLIS).map(|it| it.node));
        let mut step = |order: u16, id: GuestId, guest: &GuestRecord| {
            if let Some(attempt) = guest.restart.running() {
                if self.is_silent(attempt.node) || view.node(attempt.node).is_none() {
                    let outcome = Outcome::Failed("the host has failed".into());
                    return Step::Change(concluded(guest.clone(), outcome, now_millis).into());
                }
                if now_millis.abs_diff(attempt.millis) > ATTEMPT_MILLIS_MAX {
                    return Step::Waits(format!(
                        "the daemon of {} does not finish its attempt",
                        node_name(view, attempt.node)
                    ));
                }
                if last_error(view, guest).is_none() && now_millis.abs_diff(attempt.millis) < PATIENCE_MILLIS {
                    current.get_or_insert(order);
                }
                return last_error(view, guest).map_or(Step::Proceeds, Step::Waits);
            }
            let is_replica = |volume| view.replicated(volume).is_some_and(|it| it.is_replica);
            if guest.parts.volumes(view).any(is_replica)
                || !guest.restart.is_imported() && self.rules.order(view, id, guest).is_none()
            {
                return Step::Change(canceled(guest.clone()).into());
            }
            if guest.restart.due.is_none() {
                // Its guests may be shut down unnoticed, so a reboot does not make them due.
                if let Some(why) = excuse(view, guest.node) {
                    return if guest.boot == 0 {
                        Step::Excused(why)
                    } else {
                        Step::Change(GuestRecord { boot: 0, ..guest.clone() }.into())
                    };
                }
                if let Some(why) = immobility(view, guest).or_else(|| unguarded(guest)) {
                    return Step::Waits(why);
                }
            }
            let mut due = lost(guest.clone(), order, now_millis);
            match self.delay(&due, now_millis) {
                Some(Step::GivenUp) if guest.restart.due.is_none() => return Step::Change(due.into()),
                Some(delay) => return delay,
                None => {}
            }
            let is_new = due.restart.due.is_some_and(|it| now_millis.abs_diff(it.since_millis) < PATIENCE_MILLIS);
            // A host that has just booted has the newest files, and will soon be ready.
            let is_back =
                self.standings.contains_key(&guest.node) && guest.restart.due.is_some_and(|it| !it.is_imported);
            let is_ready =
                spare.contains_key(&guest.node) && self.standings[&guest.node].lacks.contains_key(&guest.needs);
            if is_new
                && is_back
                && !is_ready
                && guest.restart.attempts.iter().all(|it| it.outcome == Some(Outcome::Started))
            {
                current.get_or_insert(order);
                return Step::Proceeds;
            }
            let former = match self.hosts_with_copies(guest) {
                Ok(former) => former,
                Err(node) => return Step::Waits(format!("a process on {} uses its volumes", node_name(view, node))),
            };
            let node = match self.choose(&due, &mut spare) {
                Ok(node) => node,
                Err(Some(why)) => return Step::Waits(why),
                Err(None) if is_new && guest.restart.due.is_some() => {
                    current.get_or_insert(order);
                    return Step::Proceeds;
                }
                Err(None) => return Step::Waits("the hosts have not checked what it needs".into()),
            };
            let is_first = last_error(view, guest).is_none();
            if current.is_some_and(|current| current < order) {
                return Step::Proceeds;
            }
            current = current.or(is_first.then_some(order));
            if busy.iter().filter(|it| **it == node).count() >= STARTS_MAX {
                return Step::Proceeds;
            }
            busy.push(node);
            let leaves_home = guest.node != node && guest.state != GuestState::Undefined;
            due.restart.former.extend(former.into_iter().chain(leaves_home.then_some(guest.node)));
            // Only the last postponement stays, so that the next attempt prefers another host.
            let last = due.restart.attempts.pop();
            due.restart.attempts.retain(|it| !matches!(it.outcome, Some(Outcome::Postponed(_))));
            due.restart.attempts.extend(last.into_iter().chain([Attempt { node, millis: now_millis, outcome: None }]));
            Step::Change(due.into())
        };
        pending.into_iter().map(|(order, id, guest)| (id, step(order, id, guest))).collect()
    }
}
