//! Records the events that follow from changes of the metadata and from losing its leader.

use raft_meta::{Consensus, RaftGroup};
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::events::Events;
use xsan_control::events::{differences, event, unreported_suspects};
use xsan_env::Env;

/// Longer than an election takes.
const LEADERLESS_FOR: Duration = Duration::from_secs(5);

/// Follows the metadata until its replica ends.
pub async fn follow(env: Env, consensus: Arc<dyn Consensus>, events: Arc<Events>) {
    let mut applied = consensus.subscribe();
    let mut before = consensus.view();
    let suspects = events.inspect(|log| unreported_suspects(&before, log));
    events.add(env.wall_millis(), suspects);
    let mut is_first = true;
    while applied.changed().await.is_ok() {
        let now = consensus.view();
        let mut happened = differences(&before, &now);
        // A replica applies its last entries again after a restart.
        if !happened.is_empty() && std::mem::take(&mut is_first) {
            happened.retain(|(_, subject, message)| !is_latest(&events, subject, message));
        }
        events.record(env.wall_millis(), happened.into_iter().map(|happened| event(&now, happened)).collect());
        before = now;
    }
}

fn is_latest(events: &Events, subject: &str, message: &str) -> bool {
    events.inspect(|all| all.iter().rfind(|event| event.subject == subject).is_some_and(|last| last.message == message))
}

/// Records when this replica has no leader. The metadata does not change then, so nothing else would show the outage.
pub(crate) async fn follow_quorum(env: Env, group: RaftGroup, events: Arc<Events>) {
    let mut status = group.status();
    let add = |kind: &str, message: String| events.add(env.wall_millis(), vec![(kind, "metadata".to_owned(), message)]);
    while status.wait_for(|status| status.leader.is_none()).await.is_ok() {
        let since = env.now();
        let elected = async { status.wait_for(|status| status.leader.is_some()).await.is_ok() };
        match env.timeout(LEADERLESS_FOR, elected).await {
            Some(true) => continue,
            Some(false) => return,
            None => {}
        }
        add("quorum_lost", "this node cannot reach a metadata quorum".to_owned());
        if status.wait_for(|status| status.leader.is_some()).await.is_err() {
            return;
        }
        let outage = xsan_api::text::in_words(env.now().since(since).as_secs());
        add("quorum_back", format!("this node has a metadata quorum again after {outage}"));
    }
}
