//! The tasks of one host: it serves other sites, and runs the peers and the replicas that it is chosen for.

use crate::records::{Group, Named, Peer};
use crate::site::{Site, chosen, key_of};
use crate::{replica, source, watch};
use futures::FutureExt;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use xsan_cluster::duties;
use xsan_env::Env;
use xsan_env::runtime::AbortOnDrop;
use xsan_types::crc32c;
use xsan_wire::site::{Channel, SiteKey, SiteService};

/// The connections of peers, and those of clusters that can only show an invitation.
const CONNECTIONS_MAX: usize = 256;
const STRANGERS_MAX: usize = 8;

type Accepted = (Channel, OwnedSemaphorePermit);

/// Replication in one daemon.
pub struct Replicator {
    site: Site,
    peers: Arc<Semaphore>,
    strangers: Arc<Semaphore>,
    /// It has room for every permit. A connection without one is closed.
    accepted: mpsc::Sender<Accepted>,
    incoming: Mutex<Option<mpsc::Receiver<Accepted>>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Duty {
    Watch(String),
    Run(u64),
}

impl Replicator {
    /// It does nothing until it runs.
    pub fn new(site: Site) -> Arc<Self> {
        let [peers, strangers] = [CONNECTIONS_MAX, STRANGERS_MAX].map(|limit| Arc::new(Semaphore::new(limit)));
        let (accepted, incoming) = mpsc::channel(CONNECTIONS_MAX + STRANGERS_MAX);
        Arc::new(Self { site, peers, strangers, accepted, incoming: Mutex::new(Some(incoming)) })
    }

    /// What the administrative operations need.
    pub fn site(&self) -> &Site {
        &self.site
    }

    /// Transfers would delay the heartbeats of the control thread. The last worker is the least likely to serve guests.
    fn worker(&self) -> Env {
        let env = &self.site.member().env;
        env.on_worker(env.workers().saturating_sub(1))
    }

    /// Runs until it is aborted, which aborts all its tasks.
    pub async fn run(self: Arc<Self>) {
        let (site, member, env) = (&self.site, self.site.member(), &self.worker());
        let Some(mut incoming) = self.incoming.lock().unwrap_or_else(PoisonError::into_inner).take() else { return };
        let served = async {
            let mut tasks = Vec::new();
            while let Some((channel, permit)) = incoming.recv().await {
                tasks.retain(|(permit, _)| Weak::strong_count(permit) > 0);
                let (site, permit) = (site.clone(), Arc::new(permit));
                let is_running = Arc::downgrade(&permit);
                let task = env.spawn("replication source", async move {
                    source::serve(&site, channel).await;
                    drop(permit);
                });
                tasks.push((is_running, AbortOnDrop(task)));
            }
        };
        let (mut before, mut assigned) = (None::<Arc<raft_meta::MetaState>>, Vec::new());
        let duties = || {
            let view = member.view();
            let is_current = before.as_ref().is_some_and(|before| {
                before.epoch == view.epoch
                    && view.changed_records(before).all(|key| key.table != raft_meta::Table::Replication)
            });
            if !is_current {
                let is_own = |subject| chosen(&view, subject).is_some_and(|node| member.own() == Some(node));
                let peers =
                    Peer::all(&view).filter(|(name, it)| it.key.is_some() && is_own(crc32c(name.as_bytes()).0.into()));
                let groups = Group::all(&view).filter(|(_, group)| group.role.is_replica() && is_own(group.id));
                assigned = (peers.map(|(name, _)| (name.to_owned(), None)))
                    .chain(groups.map(|(name, group)| (name.to_owned(), Some(group.id))))
                    .collect();
            }
            before = Some(view);
            let task = |(name, id): (String, Option<u64>)| match id {
                None => (Duty::Watch(name.clone()), watch::run(site.clone(), name).boxed()),
                Some(id) => {
                    let site = site.clone();
                    (Duty::Run(id), async move { Box::pin(replica::run(site, name, id)).await }.boxed())
                }
            };
            assigned.iter().cloned().map(task).collect()
        };
        futures::future::join(served, duties::follow(env, member.consensus.subscribe(), duties)).await;
    }
}

impl SiteService for Replicator {
    fn key(&self) -> Option<SiteKey> {
        let member = self.site.member();
        key_of(&member.view()).ok().filter(|_| !member.is_witness())
    }

    fn serve(&self, channel: Channel) {
        let is_peer = Peer::all(&self.site.member().view()).any(|(_, peer)| peer.key == Some(channel.peer));
        if let Ok(permit) = Arc::clone(if is_peer { &self.peers } else { &self.strangers }).try_acquire_owned() {
            let _ = self.accepted.try_send((channel, permit));
        }
    }
}
