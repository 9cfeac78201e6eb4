//! Copies audit entries between hosts. New entries go to all of them; comparisons along a ring repair what was missed.

use crate::entries::{Entries, Version};
use crate::file::STORE_TIMEOUT;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use raft_meta::NodeState;
use serde::{Deserialize, Serialize};
use xsan_api::AuditEntry;
use xsan_cluster::Member;
use xsan_cluster::maps::answers;
use xsan_types::NodeId;

/// Entries in one request or response.
pub(crate) const BATCH: usize = 128;

/// A request about the audit log.
#[derive(Serialize, Deserialize)]
pub enum Audit {
    /// Stores entries durably.
    Store(Vec<AuditEntry>),
    /// Requests the versions of all entries, unless they have this digest.
    Compare(u64),
    /// Requests the entries with these ids.
    Fetch(Vec<String>),
}
xsan_cluster::request!(Audit -> Reply);

/// The response to [`Audit`].
#[derive(Serialize, Deserialize)]
pub enum Reply {
    /// The entries are stored, or the digests are equal.
    Done,
    /// The digests differ.
    Versions(Vec<Version>),
    /// Those of the requested entries that still exist.
    Entries(Vec<AuditEntry>),
}

/// The first [`BATCH`] of these entries.
pub(crate) fn batch(entries: &Entries, ids: &[String]) -> Vec<AuditEntry> {
    ids.iter().take(BATCH).filter_map(|id| entries.get(id)).cloned().collect()
}

/// Whether the cluster has other hosts, online or not.
pub(crate) fn has_peers(member: &Member) -> bool {
    let is_peer = |node: &raft_meta::Node| node.state != NodeState::Removed && !member.is(node.id);
    member.view().nodes.values().any(is_peer)
}

/// The other hosts that are online, starting with the next higher id.
pub(crate) fn ring(member: &Member) -> Vec<NodeId> {
    let (own, view) = (member.own(), member.view());
    let others = view.nodes.values().filter(|node| answers(node.state) && !member.is(node.id));
    let mut ring: Vec<NodeId> = others.map(|node| node.id).collect();
    ring.sort_by_key(|node| (Some(*node) < own, *node));
    ring
}

/// Sends an entry to all online hosts, and waits until one has stored it or all have failed.
pub(crate) async fn broadcast(member: &Member, entry: AuditEntry) {
    let request = Audit::Store(vec![entry]);
    let mut calls = FuturesUnordered::new();
    for node in ring(member) {
        calls.push(member.call(node, &request, STORE_TIMEOUT));
    }
    while let Some(None) = calls.next().await {}
}
