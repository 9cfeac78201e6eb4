//! Brings an empty replica into the metadata group in place of this node's damaged one (RFC 0038).
//!
//! An empty replica is no member and cannot propose, so its node asks the other hosts to register it.

use crate::host::Host;
use crate::join::identity::Identity;
use crate::membership::{NewAddress, REJOIN, Reply};
use raft_meta::{Command, MetaState, ReplicaId, SafeguardCommand};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use xsan_types::NodeId;

/// How long another host has to register the replica.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between requests.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Asks a host to register the sender's new replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Rejoin {
    /// The new replica.
    pub replica: ReplicaId,
    /// Where the sender listens.
    pub address: String,
}

/// Whenever this node's replica is empty, asks the other hosts in turn to register it, until the leader has filled it.
pub(crate) async fn run(host: Arc<Host>) {
    let mut status = host.group().status();
    let mut last_refusal = String::new();
    for turn in 0_usize.. {
        if status.wait_for(|status| status.applied == 0).await.is_err() {
            return;
        }
        // The replica of a node that has just joined is registered already, and is usually filled by then.
        host.env().sleep(RETRY_AFTER).await;
        let peers = peers(&host.view(), host.identity());
        let Some(&peer) = peers.get(turn % peers.len().max(1)) else { continue };
        if status.borrow().applied > 0 {
            continue;
        }
        let request = Rejoin { replica: host.group().replica(), address: host.settings().address.clone() };
        if let Some(Reply::Failed { message }) = host.ask(peer, REJOIN, &request, REQUEST_TIMEOUT).await
            && message != last_refusal
        {
            tracing::warn!(%peer, reason = message, "the new metadata replica cannot join the group yet");
            last_refusal = message;
        }
    }
}

/// The other nodes: those in the view, or without a view those that were known when this node joined.
pub(crate) fn peers(view: &MetaState, identity: &Identity) -> Vec<NodeId> {
    let mut peers: BTreeSet<NodeId> = view.hosts.nodes.keys().copied().collect();
    if peers.is_empty() {
        peers.extend(identity.peers.keys());
    }
    peers.into_iter().filter(|peer| *peer != identity.node).collect()
}

impl Host {
    /// Registers the new replica of `node`. The leader then adds it as a learner and removes the old one.
    pub(crate) async fn register_replica(&self, node: NodeId, request: Rejoin) -> Reply {
        let Rejoin { replica, address } = request;
        let view = match self.newest_view().await {
            Ok(view) => view,
            Err(error) => return Reply::Failed { message: error.to_string() },
        };
        let Some(record) = view.hosts.nodes.get(&node) else {
            return Reply::Failed { message: format!("{node} is not a member of the cluster") };
        };
        if record.address != address {
            // Refuses a copy of a node's directory while the node itself still answers.
            let moved = self.pass_on(node, NewAddress { address }).await;
            if moved != Reply::Done {
                return moved;
            }
        }
        if record.replica == replica.0 {
            return Reply::Done;
        }
        tracing::warn!(%node, %replica, "replacing the damaged metadata replica of a node");
        match self.propose(Command::Safeguard(SafeguardCommand::ReplaceReplica { node, replica })).await {
            Ok(_) => Reply::Done,
            Err(error) => Reply::Failed { message: error.to_string() },
        }
    }
}
