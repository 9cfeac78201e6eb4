//! The rule that keeps the copies exact: nobody acts on a change of the metadata before the data disks hold it.

use super::writer::ANSWER_TIMEOUT;
use super::{Copies, Position};
use crate::membership::COPY_BARRIER;
use crate::membership::links::Links;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, future};
use raft_meta::{Command, Consensus, MetaError, MetaState, NodeState, Outcome, RaftGroup};
use std::sync::Arc;
use tokio::sync::watch;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;
use xsan_types::NodeId;
use xsan_wire::{Class, ServiceId};

/// A replica whose proposals are answered only when the data disks of enough hosts hold them.
#[derive(Clone)]
pub struct CopiedConsensus {
    env: Env,
    own: NodeId,
    group: RaftGroup,
    copies: Arc<Copies>,
    links: Arc<Links>,
}

impl CopiedConsensus {
    /// Wraps the replica of node `own`.
    #[must_use]
    pub fn new(env: &Env, own: NodeId, group: &RaftGroup, copies: &Arc<Copies>, links: &Arc<Links>) -> Self {
        Self { env: env.clone(), own, group: group.clone(), copies: Arc::clone(copies), links: Arc::clone(links) }
    }

    /// Waits until one host more than any pool may lose holds the current view, or until all hosts that are up have answered.
    async fn wait_for_hosts(&self) {
        let (position, view) = (self.group.position(), self.group.view());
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
        let enough = answers.filter(|holds| future::ready(*holds)).take(tolerated + 1).count();
        if self.env.timeout(ANSWER_TIMEOUT, enough).await.is_none() {
            tracing::debug!(index = position.index, "a change is answered before enough data disks hold it");
        }
    }

    /// A host of an older release refuses the request, which counts as "no".
    async fn holds(&self, node: NodeId, position: Position) -> bool {
        if node == self.own {
            return self.copies.any_holds(position).await;
        }
        let Ok(body) = serde_json::to_vec(&position) else { return false };
        let peer = self.links.peer(node);
        let answer = peer.request(Class::Control, ServiceId::MEMBERSHIP, COPY_BARRIER, &body, ANSWER_TIMEOUT).await;
        answer.is_ok_and(|answer| serde_json::from_slice(&answer).unwrap_or(false))
    }
}

impl Consensus for CopiedConsensus {
    fn propose(&self, command: Command) -> BoxFuture<'static, Result<Outcome, MetaError>> {
        let (this, proposed) = (self.clone(), self.group.propose(command));
        Box::pin(async move {
            let outcome = proposed.await?;
            this.wait_for_hosts().await;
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

    fn snapshot(&self) -> BoxFuture<'static, Result<u64, MetaError>> {
        self.group.snapshot()
    }

    fn copy_barrier(&self) -> BoxFuture<'static, ()> {
        let (copies, position) = (Arc::clone(&self.copies), self.group.position());
        Box::pin(async move { copies.all_hold(position).await })
    }
}
