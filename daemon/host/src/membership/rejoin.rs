//! Brings an empty replica into the metadata group in place of this node's damaged one (docs/design/metadata.md#damaged-replicas).
//!
//! An empty replica is no member and cannot propose, so its node asks the other hosts to register it.

use super::Membership;
use crate::join::identity::Identity;
use raft_meta::{Command, MetaState, ReplicaId, SafeguardCommand};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::request;
use xsan_serving::protocol::Reply;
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
request!(Rejoin -> Reply);

/// The other nodes: those in the view, or without a view those that were known when this node joined.
pub(crate) fn peers(view: &MetaState, identity: &Identity) -> Vec<NodeId> {
    let mut peers: BTreeSet<NodeId> = view.hosts.nodes.keys().copied().collect();
    if peers.is_empty() {
        peers.extend(identity.peers.keys());
    }
    peers.into_iter().filter(|peer| *peer != identity.node).collect()
}

impl Membership {
    /// Whenever this node's replica is empty, asks the other hosts in turn to register it, until the leader has filled it.
    pub async fn rejoin(self: Arc<Self>) {
        let mut status = self.member.group.status();
        let mut last_refusal = String::new();
        for turn in 0_usize.. {
            if status.wait_for(|status| status.applied == 0).await.is_err() {
                return;
            }
            // The replica of a node that has just joined is registered already, and is usually filled by then.
            self.member.env.sleep(RETRY_AFTER).await;
            let peers = peers(&self.member.view(), &self.identity);
            let Some(&peer) = peers.get(turn % peers.len().max(1)) else { continue };
            if status.borrow().applied > 0 {
                continue;
            }
            let request = Rejoin { replica: self.member.group.replica(), address: self.address.clone() };
            if let Some(Reply::Failed { message, .. }) = self.member.call(peer, &request, REQUEST_TIMEOUT).await
                && message != last_refusal
            {
                tracing::warn!(%peer, reason = message, "the new metadata replica cannot join the group yet");
                last_refusal = message;
            }
        }
    }

    /// Registers the new replica of `node`. The leader then adds it as a learner and removes the old one.
    pub(super) async fn register_replica(
        &self,
        node: NodeId,
        Rejoin { replica, address }: Rejoin,
    ) -> Result<(), String> {
        let view = self.member.newest_view().await.map_err(|error| error.to_string())?;
        let record = view.hosts.nodes.get(&node).ok_or_else(|| format!("{node} is not a member of the cluster"))?;
        if record.address != address {
            self.record_address(node, address).await?;
        }
        if record.replica != replica.0 {
            tracing::warn!(%node, %replica, "replacing the damaged metadata replica of a node");
            let command = Command::Safeguard(SafeguardCommand::ReplaceReplica { node, replica });
            self.member.propose(command).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}
