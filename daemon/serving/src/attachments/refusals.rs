//! The clients that this node has refused because their volume is in use elsewhere. No I/O.

use super::table::{Table, peer_of};
use raft_meta::{ClientId, MetaState};
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_cluster::report::LockedOut;
use xsan_env::Moment;
use xsan_types::{NodeId, VolumeId};

/// How long a client that is not attached here is remembered after its last attempt.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);
/// The most clients that are remembered.
const CLIENTS_MAX: usize = 256;

/// The description and the last attempt of each client, by its volume and its process or origin.
#[derive(Default)]
pub(super) struct Refusals(BTreeMap<(VolumeId, String), (String, Moment)>);

impl Refusals {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn refuse(&mut self, volume: VolumeId, peer: &str, description: String, now: Moment) {
        self.admit(volume, peer);
        if self.0.len() < CLIENTS_MAX {
            self.0.insert((volume, peer.to_owned()), (description, now));
        }
    }

    pub fn admit(&mut self, volume: VolumeId, peer: &str) {
        self.0.remove(&(volume, peer.to_owned()));
    }

    /// The clients that still need their volume. Forgets those that have exited, are fenced, have given up, or have connected to another node.
    pub fn locked_out(
        &mut self,
        view: &MetaState,
        own: Option<NodeId>,
        table: &Table,
        now: Moment,
        has_exited: impl Fn(&str) -> bool,
    ) -> Vec<LockedOut> {
        self.0.retain(|(volume, peer), (_, tried)| {
            let mut recorded = view.attachments.get(volume).into_iter().flatten();
            let is_elsewhere = recorded.any(|(client, _)| client.node != own && peer_of(client) == peer);
            // An idle guest tries again only with its next request.
            let is_attached = table.disconnected(view, *volume).iter().any(|(client, _)| peer_of(client) == peer);
            let is_over = has_exited(peer) || view.is_fenced(*volume, &ClientId { node: own, key: peer.clone() });
            (is_attached || now.since(*tried) < REMEMBERED_FOR) && !is_elsewhere && !is_over
        });
        self.0
            .iter()
            .map(|((volume, _), (client, _))| LockedOut {
                volume: *volume,
                client: client.clone(),
                fence: None,
                tried_millis_ago: None,
            })
            .collect()
    }
}
