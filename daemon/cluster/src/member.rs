//! A process's handle on its cluster: the metadata, and requests to the other hosts.

use crate::maps::answers;
use crate::peers::Peers;
use crate::report::NodeReport;
use crate::rpc::{self, Operation, Request};
use crate::{ClusterError, refused};
use raft_meta::{Command, Consensus, MetaError, MetaState, Outcome, RaftGroup, Transaction};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Env;
use xsan_pool::Pool;
use xsan_types::{ErrorKind, NodeId, PoolId};

/// How long a host may take to send its report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a transaction is built again because its records have changed.
const TRANSACTION_ATTEMPTS: usize = 16;

/// Requests the report of a host.
#[derive(Serialize, Deserialize)]
pub struct Report;
crate::request!(Report -> NodeReport);

/// Requests a report that covers only these volumes (docs/design/metadata.md#large-clusters).
#[derive(Serialize, Deserialize)]
pub struct PartialReport(pub Vec<xsan_types::VolumeId>);
crate::request!(PartialReport -> NodeReport);

/// The open pools of a process.
pub trait PoolAccess: Send + Sync + 'static {
    /// The metadata as this process knows it.
    fn view(&self) -> Arc<MetaState>;
    /// A pool, if it is open.
    fn pool(&self, id: PoolId) -> Option<Arc<Pool>>;
}

/// What the components of a daemon need of the cluster; cheap to clone.
#[derive(Clone)]
pub struct Member {
    /// Time, randomness and tasks.
    pub env: Env,
    /// This process's replica of the metadata. Proposals made here do not wait for the copies on the data disks.
    pub group: RaftGroup,
    /// The same replica. On a host, a proposal made here completes when the data disks hold it
    /// (docs/design/metadata.md#the-copy-on-the-data-disks).
    pub consensus: Arc<dyn Consensus>,
    /// The other nodes.
    pub peers: Arc<dyn Peers>,
}

impl Member {
    /// The node that this process is; `None` if it runs all nodes.
    pub fn own(&self) -> Option<NodeId> {
        self.peers.own()
    }

    /// Whether this process is the witness.
    pub fn is_witness(&self) -> bool {
        self.own().is_some_and(|own| self.view().is_witness(own))
    }

    /// Whether this process runs `node`. Requests go only to the nodes that it does not run.
    pub fn is(&self, node: NodeId) -> bool {
        self.own().is_none_or(|own| own == node)
    }

    /// Whether this process is the metadata leader.
    pub fn leads(&self) -> bool {
        self.group.status().borrow().leader == Some(self.group.replica())
    }

    /// The nodes whose replicas vote.
    pub fn voters(&self) -> std::collections::BTreeSet<NodeId> {
        let status = self.group.status();
        let status = status.borrow();
        status.configuration.voters.iter().filter_map(|voter| Some(status.members.get(voter)?.node)).collect()
    }

    /// The metadata as this replica knows it, which may be stale.
    pub fn view(&self) -> Arc<MetaState> {
        self.group.view()
    }

    /// Fails on a host that has seen two histories. Waiting does not end that.
    pub fn check_not_halted(&self) -> Result<(), ClusterError> {
        let message = "this host is halted, because the metadata has two different histories (METADATA_DIVERGED)";
        let next_step = "do not wipe any disk; stop the guests, stop the daemon on every host (`systemctl stop xsan`), and run \
                         `xsan cluster recover --dry-run`; see docs/recover/restored-host.md";
        (!self.group.known_history().has_diverged()).ok_or_else(|| refused(ErrorKind::Corrupt, message, next_step))
    }

    /// The metadata with every change that was acknowledged before this call.
    ///
    /// # Errors
    /// There is no quorum.
    pub async fn newest_view(&self) -> Result<Arc<MetaState>, ClusterError> {
        // A process that runs all nodes has the only replica, which is never stale.
        if self.own().is_some() {
            let barrier = self.consensus.read_barrier().await;
            self.check_not_halted()?;
            barrier?;
        }
        Ok(self.view())
    }

    /// Proposes a metadata command, provided that all hosts support it and no lower feature version is held.
    ///
    /// # Errors
    /// Why it was refused; `Unavailable` if there is no quorum, or a host does not support the command.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ClusterError> {
        self.check_not_halted()?;
        self.permit(command.version()).await?;
        Ok(self.consensus.propose(command).await?)
    }

    /// Changes records as `decide` says for the newest metadata. If another change interferes, `decide` is called again.
    ///
    /// # Errors
    /// Those of `decide` and of [`Member::propose`].
    pub async fn transact<T>(
        &self,
        mut decide: impl FnMut(&MetaState, &mut Transaction) -> Result<T, ClusterError> + Send,
    ) -> Result<T, ClusterError> {
        for _ in 0..TRANSACTION_ATTEMPTS {
            let mut transaction = Transaction::default();
            let decision = decide(&*self.newest_view().await?, &mut transaction)?;
            if transaction.is_empty() {
                return Ok(decision);
            }
            self.permit(transaction.version()).await?;
            match self.consensus.propose(transaction.into()).await {
                Err(MetaError::RecordChanged) => {}
                outcome => return Ok(outcome.map(|_| decision)?),
            }
        }
        Err(MetaError::RecordChanged.into())
    }

    /// Sends a request to another host, as [`rpc::call`].
    pub async fn call<R: Request>(&self, node: NodeId, request: &R, timeout: Duration) -> Option<R::Response> {
        let peer = self.peers.connection(node)?;
        rpc::call(&peer, request, timeout).await
    }

    /// The report of another host; `None` if it does not respond in time.
    pub async fn report_of(&self, node: NodeId) -> Option<NodeReport> {
        self.call(node, &Report, REPORT_TIMEOUT).await
    }

    /// As [`Member::report_of`], but the report may cover only the volumes of `request`.
    pub async fn partial_report_of(&self, node: NodeId, request: &PartialReport) -> Option<NodeReport> {
        self.call(node, request, REPORT_TIMEOUT).await
    }

    /// Sends a message, which may be lost, to all other hosts that are online.
    pub fn broadcast(&self, operation: Operation, message: &impl Serialize) {
        let view = self.view();
        let others = view.nodes.values().filter(|node| answers(node.state) && !self.is(node.id));
        others.filter_map(|node| self.peers.connection(node.id)).for_each(|peer| rpc::send(&peer, operation, message));
    }

    /// The error for a node that did not respond.
    pub fn no_answer(&self, node: NodeId) -> ClusterError {
        let name = self.view().nodes.get(&node).map(|node| format!("node {}", node.name));
        ClusterError::NoAnswer(name.unwrap_or_else(|| node.to_string()))
    }
}
