//! Routine work runs where its volume is served, and follows the volume when a guest takes it elsewhere (docs/design/ownership.md#owners).

use crate::ownership::{Demand, Ownership, POLL_EVERY};
use crate::volumes::Attached;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::member::PartialReport;
use xsan_cluster::report::NodeReport;
use xsan_cluster::{ClusterError, refused};
use xsan_env::Env;
use xsan_types::{ErrorKind, NodeId, VolumeId};

/// How long an operation is repeated. That covers the detection of a failed owner.
const FOLLOW_FOR: Duration = Duration::from_secs(30);
/// The pause before it is repeated.
const REPEAT_AFTER: Duration = Duration::from_millis(200);
/// How often an inquiry checks whether its volume waits for nodes.
const CHECK_EVERY: Duration = Duration::from_secs(3);
/// How long an inquiry may take at a volume that is open but waiting. Most answers need no offline node.
const ANSWER_WITHIN: Duration = Duration::from_secs(12);

/// Whether the volume has left the node that was asked, or may be about to.
fn has_moved(error: &ClusterError) -> bool {
    match error {
        ClusterError::ServedElsewhere { .. } | ClusterError::HandOver(_) | ClusterError::NoAnswer(_) => true,
        ClusterError::Closing => false,
        error => matches!(error.kind(), ErrorKind::Fenced | ErrorKind::Closed),
    }
}

/// Repeats `attempt`, which locates its volumes and must be idempotent, while it fails because one has moved.
pub(crate) async fn follow<T, F: Future<Output = Result<T, ClusterError>>>(
    env: &Env,
    attempt: impl Fn() -> F,
) -> Result<T, ClusterError> {
    let since = env.now();
    loop {
        match attempt().await {
            Err(error) if has_moved(&error) && env.now().since(since) < FOLLOW_FOR => env.sleep(REPEAT_AFTER).await,
            Err(error) if has_moved(&error) => {
                let next_step = "check `xsan health`, then try again";
                return Err(refused(ErrorKind::Unavailable, error.to_string(), next_step));
            }
            outcome => return outcome,
        }
    }
}

/// As [`Ownership::open`], but the takeover continues if the caller gives up, so that the next caller need not repeat it.
pub(crate) async fn open(
    ownership: &Arc<Ownership>,
    id: VolumeId,
    demand: Demand,
) -> Result<Arc<Attached>, ClusterError> {
    let env = &ownership.member.env;
    // Otherwise callers that give up would queue one attempt each.
    while ownership.phases.of(id).is_some() {
        env.sleep(POLL_EVERY).await;
    }
    let (ownership, (sender, opened)) = (Arc::clone(ownership), tokio::sync::oneshot::channel());
    drop(env.spawn("open volume", async move { drop(sender.send(ownership.open(id, demand).await)) }));
    opened.await.unwrap_or(Err(ClusterError::Closing))
}

/// Runs a question about a volume, unless the volume waits for offline nodes. The error is then what it waits for.
pub(crate) async fn unless_waiting<T>(
    ownership: &Ownership,
    id: VolumeId,
    owner: Option<NodeId>,
    inquiry: impl Future<Output = T>,
) -> Result<T, String> {
    let (env, since) = (&ownership.member.env, ownership.member.env.now());
    let waiting = async {
        loop {
            env.sleep(CHECK_EVERY).await;
            let Some(mut report) = report(ownership, id, owner).await else { continue };
            if let Some(reason) = report.take_overs_waiting.get(&id) {
                return format!("it cannot be opened yet: {reason}");
            }
            let reason = report.volumes.remove(&id).and_then(|served| served.reason);
            if let Some(reason) = reason.filter(|_| env.now().since(since) >= ANSWER_WITHIN) {
                return format!("it is waiting: {reason}");
            }
        }
    };
    tokio::select! {
        biased;
        answer = inquiry => Ok(answer),
        reason = waiting => Err(reason),
    }
}

async fn report(ownership: &Ownership, id: VolumeId, owner: Option<NodeId>) -> Option<NodeReport> {
    let Some(owner) = owner else {
        let mut report =
            NodeReport { take_overs_waiting: ownership.volumes.take_overs_waiting(), ..NodeReport::default() };
        ownership.volumes.report_one(&mut report, id, 0);
        return Some(report);
    };
    ownership.member.partial_report_of(owner, &PartialReport(vec![id])).await
}
