//! Accepts the connections of other sites.

use crate::records::{Named, Peer};
use crate::site::{Site, key_of};
use crate::source;
use std::sync::{Arc, Weak};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc};
use xsan_env::runtime::AbortOnDrop;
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
    incoming: Mutex<mpsc::Receiver<Accepted>>,
}

impl Replicator {
    /// It does nothing until it runs.
    pub fn new(site: Site) -> Arc<Self> {
        let [peers, strangers] = [CONNECTIONS_MAX, STRANGERS_MAX].map(|limit| Arc::new(Semaphore::new(limit)));
        let (accepted, incoming) = mpsc::channel(CONNECTIONS_MAX + STRANGERS_MAX);
        Arc::new(Self { site, peers, strangers, accepted, incoming: Mutex::new(incoming) })
    }

    /// What the administrative operations need.
    pub fn site(&self) -> &Site {
        &self.site
    }

    /// Runs until it is aborted, which closes all connections.
    pub async fn run(self: Arc<Self>) {
        let (mut incoming, mut tasks) = (self.incoming.lock().await, Vec::new());
        while let Some((channel, permit)) = incoming.recv().await {
            tasks.retain(|(permit, _)| Weak::strong_count(permit) > 0);
            let (site, permit) = (self.site.clone(), Arc::new(permit));
            let is_running = Arc::downgrade(&permit);
            let task = self.site.worker().spawn("replication source", async move {
                source::serve(&site, channel).await;
                drop(permit);
            });
            tasks.push((is_running, AbortOnDrop(task)));
        }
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
