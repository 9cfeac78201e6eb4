//! The rule that keeps the copies exact: nobody acts on a change of the metadata before the data disks hold it.

use super::writer::{ANSWER_TIMEOUT, FREE_TIMEOUT};
use super::{Copies, Position};
use futures::stream::FuturesUnordered;
use futures::{StreamExt, future};
use raft_meta::{Command, Consensus, MetaError, MetaState, NodeState, Outcome, RaftGroup};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tokio::sync::watch;
use xsan_cluster::peers::Peers;
use xsan_cluster::rpc;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;
use xsan_types::{NodeId, RegisterChange};

/// Asks a host whether one of its data disks holds a position; see [`Copies::any_holds`].
#[derive(Serialize, Deserialize)]
pub struct CopyBarrier(pub Position);
xsan_cluster::request!(CopyBarrier -> bool);

/// A replica whose proposals are answered only when the data disks of enough hosts hold them.
#[derive(Clone)]
pub struct CopiedConsensus {
    env: Env,
    own: NodeId,
    group: RaftGroup,
    copies: Arc<Copies>,
    peers: Arc<dyn Peers>,
}

impl CopiedConsensus {
    /// Wraps the replica of node `own`.
    pub fn new(env: &Env, own: NodeId, group: &RaftGroup, copies: &Arc<Copies>, peers: &Arc<dyn Peers>) -> Self {
        Self { env: env.clone(), own, group: group.clone(), copies: Arc::clone(copies), peers: Arc::clone(peers) }
    }

    /// Waits until one host more than any pool may lose holds `position`, or until all hosts that are up have answered. Returns
    /// whether any host holds it.
    async fn wait_for_hosts(&self, position: Position) -> bool {
        let view = self.group.view();
        let tolerated = view.pools.values().map(|pool| pool.scheme.tolerates()).fold(1, usize::max);
        let nodes = view
            .nodes
            .values()
            .filter(|node| node.id == self.own || matches!(node.state, NodeState::Up | NodeState::Draining));
        let nodes: Vec<NodeId> = nodes.map(|node| node.id).collect();
        let answers = FuturesUnordered::new();
        for node in nodes {
            answers.push(self.holds(node, position));
        }
        let mut is_held = false;
        let holders = answers.filter(|holds| future::ready(*holds)).take(tolerated + 1);
        let enough = holders.inspect(|_| is_held = true).count();
        if self.env.timeout(ANSWER_TIMEOUT, enough).await.is_none() {
            tracing::debug!(index = position.index, "a change is answered before enough data disks hold it");
        }
        is_held
    }

    async fn holds(&self, node: NodeId, position: Position) -> bool {
        if node == self.own {
            return self.copies.any_holds(position).await;
        }
        let Some(peer) = self.peers.connection(node) else { return false };
        rpc::call(&peer, &CopyBarrier(position), ANSWER_TIMEOUT).await.unwrap_or(false)
    }
}

/// Whether guests write to another journal set, or under a new key, after this command. A recovery that missed it would lose those
/// writes.
fn precedes_writes(command: &Command) -> bool {
    match command {
        Command::ChangeRegister { change, .. } => {
            matches!(change, RegisterChange::Set(Some(_)) | RegisterChange::Commit { .. })
        }
        Command::Batch(batch) => batch.steps().any(precedes_writes),
        Command::Records(transaction) => transaction.names(raft_meta::Table::VolumeKeys),
        _ => false,
    }
}

/// Repeats `is_held` until it is true. If no disk takes the copy, it ends after the nodes have freed the former journal set, which a
/// recovery notices.
async fn wait_for_first_copy<F: Future<Output = bool>>(env: &Env, mut is_held: impl FnMut() -> F) {
    let deadline = env.now().after(FREE_TIMEOUT + 4 * ANSWER_TIMEOUT);
    while !is_held().await && env.now() < deadline {
        env.sleep(ANSWER_TIMEOUT / 5).await;
    }
}

impl Consensus for CopiedConsensus {
    fn propose(&self, command: Command) -> BoxFuture<'static, Result<Outcome, MetaError>> {
        let precedes_writes = precedes_writes(&command);
        let (this, proposed) = (self.clone(), self.group.propose(command));
        Box::pin(async move {
            let outcome = proposed.await?;
            let position = this.group.position();
            if precedes_writes {
                wait_for_first_copy(&this.env, || this.wait_for_hosts(position)).await;
            } else {
                this.wait_for_hosts(position).await;
            }
            Ok(outcome)
        })
    }

    fn read_barrier(&self) -> BoxFuture<'static, Result<u64, MetaError>> {
        self.group.read_barrier()
    }

    fn view(&self) -> Arc<MetaState> {
        self.group.view()
    }

    fn subscribe(&self) -> watch::Receiver<u64> {
        self.group.subscribe()
    }

    fn copy_barrier(&self) -> BoxFuture<'static, ()> {
        let (copies, position) = (Arc::clone(&self.copies), self.group.position());
        Box::pin(async move { copies.all_hold(position).await })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_new_journal_set_waits_until_a_disk_has_the_copy() {
        let mut answers = vec![true, false, false];
        let ask = || future::ready(answers.pop().expect("it asks again after a yes"));
        wait_for_first_copy(&xsan_env::OsRuntime::current(), ask).await;
        assert!(answers.is_empty());
    }
}
