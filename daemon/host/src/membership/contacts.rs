//! Exchanges [`Contacts`] between the voters of a cluster with a witness, and transfers the lead as [`Leadership`](xsan_control::leadership::Leadership) decides.

use super::Membership;
use raft_meta::ReplicaId;
use raft_meta::raft::Condition;
use std::collections::BTreeMap;
use xsan_cluster::rpc::{self, Operation};
use xsan_cluster::witness::Contacts;
use xsan_types::NodeId;

impl Membership {
    /// The voters other than this replica.
    pub(super) fn other_voters(&self) -> BTreeMap<NodeId, ReplicaId> {
        let status = self.member.group.status();
        let status = status.borrow();
        let others = status.configuration.voters.iter().filter(|voter| **voter != status.replica);
        others.filter_map(|voter| Some((status.members.get(voter)?.node, *voter))).collect()
    }

    pub(super) fn receive_contacts(&self, from: NodeId, contacts: Contacts) {
        if !self.links.is_isolated(from) && self.other_voters().contains_key(&from) {
            self.leadership.lock().receive(from, contacts, self.member.env.now());
        }
    }

    pub(super) fn exchange_contacts(&self) {
        let Some(witness) = self.member.view().witness().map(|node| node.id) else { return };
        let (own, now, group) = (self.identity.node, self.member.env.now(), self.member.group.clone());
        // A replica that is damaged or waits for space cannot lead.
        if group.condition() != Condition::default() {
            return;
        }
        let (voters, contacts) = (self.other_voters(), self.leadership.lock().contacts(own, now));
        for &node in voters.keys().filter(|node| !self.links.is_isolated(**node) && **node != own) {
            rpc::send(&self.links.peer(node), Operation::Contacts, &contacts);
        }
        let successor = self.leadership.lock().decide(own, self.member.leads(), witness, now);
        if let Some((&node, &replica)) = successor.and_then(|node| voters.get_key_value(&node)) {
            tracing::info!(%node, "transferring the metadata leadership to a better placed node");
            drop(self.member.env.spawn("leadership", async move { drop(group.transfer_lead(replica).await) }));
        }
    }
}
