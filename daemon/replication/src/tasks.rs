//! The peers and the replicas that this host is chosen for. The job runner keeps a task for each.

use crate::records::{Group, Named, Peer};
use crate::site::{Site, chosen};
use crate::{replica, watch};
use raft_meta::{MetaState, Table};
use std::sync::Arc;
use xsan_env::runtime::AbortOnDrop;
use xsan_types::crc32c;

/// What a host does for replication.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    /// Polls the peer with this name.
    Poll(String),
    /// Runs the replica with this name and ID.
    Replicate(String, u64),
}

/// The tasks of a host, and the metadata from which they follow.
#[derive(Default)]
pub struct Tasks(Vec<Task>, Option<Arc<MetaState>>);

impl Tasks {
    /// The current ones. It decodes the groups only if they or the nodes have changed.
    pub fn of(&mut self, site: &Site) -> &[Task] {
        let view = site.member().view();
        let is_current = self.1.replace(Arc::clone(&view)).is_some_and(|before| {
            before.epoch == view.epoch && view.changed_records(&before).all(|key| key.table != Table::Replication)
        });
        if !is_current {
            let is_own = |subject| chosen(&view, subject).is_some_and(|node| site.member().own() == Some(node));
            let peers =
                Peer::all(&view).filter(|(name, it)| it.key.is_some() && is_own(crc32c(name.as_bytes()).0.into()));
            let groups = Group::all(&view).filter(|(_, group)| group.role.is_replica() && is_own(group.id));
            self.0 = peers.map(|(name, _)| Task::Poll(name.to_owned())).collect();
            self.0.extend(groups.map(|(name, group)| Task::Replicate(name.to_owned(), group.id)));
        }
        &self.0
    }
}

impl Task {
    /// Runs until it is dropped.
    pub async fn run(self, site: Site) {
        let _task = AbortOnDrop(match self {
            Self::Poll(name) => site.worker().spawn("replication peer", watch::run(site, name)),
            Self::Replicate(name, id) => site.worker().spawn("replica", Box::pin(replica::run(site, name, id))),
        });
        std::future::pending().await
    }
}
