//! The clients that this node has refused because their volume is in use elsewhere. No I/O.

use super::table::{Table, peer_of};
use raft_meta::{ClientId, MetaState};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_cluster::report::LockedOut;
use xsan_env::Moment;
use xsan_types::{NodeId, VolumeId};

/// How long a client that is not attached here is remembered after its last attempt.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);
/// The most clients that are remembered.
const CLIENTS_MAX: usize = 256;

struct Refusal {
    description: String,
    tried: Moment,
    /// See [`Refusals::hold`].
    cause: Weak<()>,
}

/// By the volume, and the process or origin of the client.
#[derive(Default)]
pub(super) struct Refusals(BTreeMap<(VolumeId, String), Refusal>);

impl Refusals {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn refuse(&mut self, volume: VolumeId, peer: &str, description: String, now: Moment) {
        let cause = self.0.remove(&(volume, peer.to_owned())).map_or_default(|earlier| earlier.cause);
        if self.0.len() < CLIENTS_MAX {
            self.0.insert((volume, peer.to_owned()), Refusal { description, tried: now, cause });
        }
    }

    /// Keeps the newest refusal of a volume for as long as the result is kept, even if its client gives up. Returns `None` if one
    /// is kept already.
    pub fn hold(&mut self, volume: VolumeId) -> Option<Arc<()>> {
        let refusals = self.0.iter_mut().filter(|((of, _), _)| *of == volume).map(|(_, refusal)| refusal);
        let newest = refusals.max_by_key(|it| (it.cause.strong_count(), it.tried))?;
        (newest.cause.strong_count() == 0).then(Arc::default).inspect(|cause| newest.cause = Arc::downgrade(cause))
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
        self.0.retain(|(volume, peer), Refusal { tried, cause, .. }| {
            let mut recorded = view.attachments.get(volume).into_iter().flatten();
            let is_elsewhere = recorded.any(|(client, _)| client.node != own && peer_of(client) == peer);
            // An idle guest tries again only with its next request.
            let is_attached = table.disconnected(view, *volume).iter().any(|(client, _)| peer_of(client) == peer);
            let is_over = has_exited(peer) || view.is_fenced(*volume, &ClientId { node: own, key: peer.clone() });
            cause.strong_count() > 0 || (is_attached || now.since(*tried) < REMEMBERED_FOR) && !is_elsewhere && !is_over
        });
        self.0
            .iter()
            .map(|((volume, _), refusal)| LockedOut {
                volume: *volume,
                client: refusal.description.clone(),
                fence: None,
                tried_millis_ago: None,
            })
            .collect()
    }
}
