//! What a node registers in the metadata when it starts: its address, its devices, and the end of its maintenance.

use super::Membership;
use raft_meta::{Command, MetaState};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::connectivity::links::CLONE_ANSWERS_WITHIN;
use xsan_cluster::request;
use xsan_serving::protocol::Reply;
use xsan_types::NodeId;
use xsan_wire::NodeApi;

/// The pause before a failed registration is retried.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// How long another node has to record the new address.
const RECORD_FOR: Duration = Duration::from_secs(2);

/// Asks a host to record the sender's new address in the metadata.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewAddress {
    /// `host:port`.
    pub address: String,
}
request!(NewAddress -> Reply);

impl Membership {
    /// Registers this node and the devices of `storage`, and retries until that has succeeded.
    pub async fn introduce(self: Arc<Self>, storage: Arc<dyn NodeApi>) {
        let mut applied = self.member.consensus.subscribe();
        loop {
            let view = self.member.view();
            if let Some(record) = view.hosts.nodes.get(&self.identity.node)
                && (record.address == self.address || self.announce_address(&view).await)
                && self.register_devices(&*storage, &view).await
                && self.end_maintenance().await
            {
                return;
            }
            self.member.env.timeout(RETRY_AFTER, applied.changed()).await;
        }
    }

    /// The other nodes still use the old address, so responses of the metadata group do not arrive here. This node therefore
    /// contacts each of them over a connection of its own.
    async fn announce_address(&self, view: &MetaState) -> bool {
        let request = NewAddress { address: self.address.clone() };
        let others = view.hosts.nodes.keys().filter(|&&node| !self.member.is(node) && view.node(node).is_some());
        let asked = others.map(|&node| self.member.call(node, &request, RECORD_FOR));
        // Otherwise there are no other nodes, or they run a release that does not know the request.
        futures::future::join_all(asked).await.contains(&Some(Reply::Done))
            || self.try_propose(Command::SetNodeAddress { node: self.identity.node, address: request.address }).await
    }

    async fn register_devices(&self, storage: &dyn NodeApi, view: &MetaState) -> bool {
        for status in storage.devices().await.unwrap_or_default() {
            let (device, capacity) = (status.device, status.capacity);
            let is_known = view.devices.contains_key(&device) || view.removed_devices.contains(&device);
            if !is_known && !self.try_propose(Command::AddDevice { device, node: self.identity.node, capacity }).await {
                return false;
            }
        }
        true
    }

    /// The node is back from maintenance. After a quick restart the failure detector has not noticed that.
    async fn end_maintenance(&self) -> bool {
        let (node, Ok(view)) = (self.identity.node, self.member.newest_view().await) else { return false };
        view.maintenance(node).is_none() || self.try_propose(Command::SetMaintenance { node, seconds: 0 }).await
    }

    async fn try_propose(&self, command: Command) -> bool {
        let log = |error: &_| tracing::info!(%error, "cannot register this node with the cluster yet; retrying");
        self.member.propose(command).await.inspect_err(log).is_ok()
    }

    /// Handles [`NewAddress`]. Refuses a copy of a node's directory while the node itself still responds.
    pub(super) async fn record_address(&self, node: NodeId, address: String) -> Result<(), String> {
        let recorded = self.member.view().hosts.nodes.get(&node).map(|record| record.address.clone());
        let known = self.new_addresses.addresses.lock().get(&node).cloned().or(recorded);
        if let Some(known) = known.filter(|known| *known != address) {
            self.links.learn_address(node, &known);
            if self.links.is_there(&self.member.env, node, CLONE_ANSWERS_WITHIN).await {
                let message = format!(
                    "the node also responds at {known}; one of the two daemons runs from a copy of its directory"
                );
                tracing::warn!(%node, address, "{message}");
                return Err(message);
            }
        }
        // Before the proposal, which may need that node's vote.
        self.new_addresses.addresses.lock().entry(node).and_modify(|known| known.clone_from(&address));
        self.links.learn_address(node, &address);
        tracing::info!(%node, address, "a node changed its address");
        self.member
            .propose(Command::SetNodeAddress { node, address })
            .await
            .map(drop)
            .map_err(|error| error.to_string())
    }
}
