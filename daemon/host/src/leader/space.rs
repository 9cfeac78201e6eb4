//! Answers the hosts' requests for budgets, as [`xsan_control::space`] decides.

use super::Leader;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use xsan_cluster::budget::{SpaceBudget, Verdict};
use xsan_cluster::member::Member;
use xsan_cluster::redundancy::Known;
use xsan_cluster::rpc::Operation;
use xsan_control::repair::check_spacing;
use xsan_control::space::{Decision, Spaces};
use xsan_env::Mutex;
use xsan_types::PoolId;

/// The shortest and the longest interval between two counts that are requested back to back.
const SPACING: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// A request may wait for the count in progress and for its own, and each of them for a silent host.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct State {
    pub(super) spaces: Mutex<Spaces>,
    /// Held during a count, which all waiting requests share.
    counting: tokio::sync::Mutex<()>,
    /// Notified when a round begins.
    pub(super) awaited: Notify,
    /// Sent each time a write finds that only the trash of a pool can help it.
    pub(super) needs_trash: watch::Sender<Option<PoolId>>,
}

/// Asks the leader. If that is this process or does not answer, it counts by itself.
pub(crate) async fn ask(process: &dyn Leader, member: &Member, request: SpaceBudget) -> Option<Verdict> {
    if !member.leads() {
        let status = member.group.status().borrow().clone();
        let leader = status.leader.and_then(|leader| status.members.get(&leader));
        let verdict = async { member.call(leader?.node, &request, REQUEST_TIMEOUT).await }.await;
        if verdict.is_some() {
            return verdict;
        }
    }
    answer(process, member, request).await
}

pub(crate) async fn answer(process: &dyn Leader, member: &Member, request: SpaceBudget) -> Option<Verdict> {
    let (env, state) = (process.env(), &process.memory().space);
    let arrived = env.now();
    let _counting = state.counting.lock().await;
    if !state.spaces.lock().is_current(&member.view(), &request, arrived) {
        let due = state.spaces.lock().counted_at().after(check_spacing(&member.view()).clamp(SPACING.0, SPACING.1));
        env.sleep(due.since(env.now())).await;
        let (began, view) = (env.now(), member.view());
        let reports = process.reports(view.clone()).await;
        state.spaces.lock().count(&view, &Known::new(&view, reports.all()), began);
    }
    let round = || state.spaces.lock().round_began(request.pool, env.now());
    let last_round = round();
    let Decision { verdict, reclaim, needs_trash } = state.spaces.lock().decide(&request, member.leads(), env.now())?;
    if round() > last_round {
        state.awaited.notify_one();
        tracing::info!(pool = %request.pool, waited = ?request.blocked_for, "a write waits for space; all volumes reclaim");
    }
    tracing::debug!(?request, ?verdict, ?reclaim, "a host has asked for a budget");
    if needs_trash {
        state.needs_trash.send_replace(Some(request.pool));
    }
    if let Some(reclaim) = reclaim {
        member.broadcast(Operation::Reclaim, &reclaim);
        process.volumes().reclaim(reclaim);
    }
    Some(verdict)
}
