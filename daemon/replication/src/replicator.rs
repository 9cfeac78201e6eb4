//! Accepts the connections of other sites.

use crate::records::{Group, Named, Peer};
use crate::site::{Site, key_of};
use crate::{source, watch};
use std::mem::DropGuard;
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_env::Mutex;
use xsan_env::runtime::AbortOnDrop;
use xsan_types::VolumeId;
use xsan_wire::site::{Channel, SiteKey, SiteService};

/// The connections of peers, and those of clusters that can only show an invitation. Further ones are closed.
const CONNECTIONS_MAX: usize = 256;
const STRANGERS_MAX: usize = 8;
/// A peer that does not respond sooner prevents no restart.
const ASKS_FOR: Duration = Duration::from_secs(3);

/// Whether it is that of a peer, a token that its task holds while it runs, and that task.
type Connection = (bool, Weak<()>, AbortOnDrop);

/// Replication in one daemon.
pub struct Replicator {
    site: Site,
    /// `None` unless it runs.
    connections: Mutex<Option<Vec<Connection>>>,
}

/// Why a guest with these volumes must not be restarted: the other site has taken over while this one was down.
async fn veto(site: Site, volumes: Vec<VolumeId>) -> Option<String> {
    let (member, view) = (site.member(), site.member().view());
    let name = volumes.iter().find_map(|volume| view.replicated(*volume))?.group;
    let peer = Group::get(&view, &name).ok()??.peer;
    member.env.timeout(ASKS_FOR, watch::poll(&site, &peer)).await;
    let has_taken_over = crate::takeover::rival_is_later(&member.view(), &name) == Some(true);
    has_taken_over.then(|| format!("site {peer} has taken group {name} over; run `xsan replication handover` here"))
}

impl Replicator {
    /// It does nothing until it runs.
    pub fn new(site: Site) -> Arc<Self> {
        let this = Arc::new(Self { site, connections: Mutex::default() });
        let weak = Arc::downgrade(&this);
        this.site.scheduler.set_veto(Box::new(move |volumes| {
            let site = weak.upgrade().map(|this| this.site.clone());
            Box::pin(async move { veto(site?, volumes).await })
        }));
        this
    }

    /// What the administrative operations need.
    pub fn site(&self) -> &Site {
        &self.site
    }

    /// Runs until it is aborted, which closes all connections.
    pub async fn run(self: Arc<Self>) {
        *self.connections.lock() = Some(Vec::new());
        let _stop = DropGuard::new(self, |this| *this.connections.lock() = None);
        std::future::pending().await
    }
}

impl SiteService for Replicator {
    fn key(&self) -> Option<SiteKey> {
        let member = self.site.member();
        key_of(&member.view()).ok().filter(|_| !member.is_witness())
    }

    fn serve(&self, channel: Channel) {
        let is_peer = Peer::all(&self.site.member().view()).any(|(_, peer)| peer.key == Some(channel.peer));
        let Some(connections) = &mut *self.connections.lock() else { return };
        connections.retain(|(_, token, _)| token.strong_count() > 0);
        let limit = if is_peer { CONNECTIONS_MAX } else { STRANGERS_MAX };
        if connections.iter().filter(|(other, ..)| *other == is_peer).count() < limit {
            let (site, token) = (self.site.clone(), Arc::new(()));
            let is_running = Arc::downgrade(&token);
            let task = self.site.worker().spawn("replication source", async move {
                source::serve(&site, channel).await;
                drop(token);
            });
            connections.push((is_peer, is_running, AbortOnDrop(task)));
        }
    }
}
