//! This cluster's end of the connections to other sites.

use crate::protocol::Link;
use crate::records::{Named, Peer};
use crate::{Result, invalid, refused};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use raft_meta::{MetaState, NodeState};
use std::sync::Arc;
use std::time::Duration;
use xsan_api::command;
use xsan_cluster::Member;
use xsan_cluster::connectivity::links::Links;
use xsan_scheduler::Scheduler;
use xsan_serving::Serving;
use xsan_types::{ErrorKind, NodeId};
use xsan_wire::site::{Fingerprint, SiteKey};

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// The next address is tried after this time, while the earlier attempts continue.
const STAGGER: Duration = Duration::from_millis(400);
/// How long a request that needs no volume may take.
pub(crate) const REPLY_WITHIN: Duration = Duration::from_secs(10);

/// What replication uses of a host.
#[derive(Clone)]
pub struct Site {
    /// Its volumes.
    pub serving: Arc<Serving>,
    /// Finds guests.
    pub scheduler: Arc<Scheduler>,
    /// Its network.
    pub links: Arc<Links>,
}

pub(crate) fn key_of(view: &MetaState) -> Result<SiteKey> {
    let key = view.hosts.authority.as_ref().and_then(|authority| SiteKey::from_pem(&authority.key));
    key.ok_or_else(|| refused(ErrorKind::Unavailable, "this host has not received the cluster's CA yet", "try again"))
}

/// The host that has the duty for `subject`, by rendezvous hashing.
pub(crate) fn chosen(view: &MetaState, subject: u64) -> Option<NodeId> {
    let able = view.data_nodes().filter(|node| !matches!(node.state, NodeState::Down | NodeState::Joining));
    able.map(|node| node.id)
        .max_by_key(|node| xsan_types::Random::new(subject ^ u64::from(node.0) << 32).below(u64::MAX))
}

/// The advice if two sites no longer know each other's key.
pub(crate) fn pair_again(peer: &str) -> String {
    let (invite, accept) = (command!("replication invite PEER"), command!("replication accept PEER INVITATION"));
    format!("if this site or {peer} was recovered, repeat `{invite}` and `{accept}` as you did at first")
}

impl Site {
    pub(crate) fn member(&self) -> &Member {
        self.serving.member()
    }

    /// Transfers would delay the heartbeats of the control thread. The last worker is the least likely to serve guests.
    pub(crate) fn worker(&self) -> xsan_env::Env {
        let env = &self.member().env;
        env.on_worker(env.workers().saturating_sub(1))
    }

    /// Connects to any host of a peer.
    pub(crate) async fn connect(&self, name: &str) -> Result<Link> {
        let peer = Peer::get(&self.member().view(), name)?.unwrap_or_default();
        let Some(key) = peer.key else {
            return invalid(format!("site {name} is not paired with this one"), &pair_again(name));
        };
        self.connect_to(name, key, &peer.addresses).await
    }

    pub(crate) async fn connect_to(&self, name: &str, expected: Fingerprint, addresses: &[String]) -> Result<Link> {
        let (env, key) = (&self.member().env, &key_of(&self.member().view())?);
        // A host that is cut off from its own cluster must not be the only one that is ever asked.
        let first = env.random() as usize % addresses.len().max(1);
        let attempt = |(at, address): (usize, &String)| {
            let address = address.clone();
            async move {
                env.sleep(STAGGER * ((at + first) % addresses.len()) as u32).await;
                let connected = async { key.connect(env, self.links.connect_to(address).await?).await };
                (at, env.timeout(CONNECT_WITHIN, connected).await)
            }
        };
        let mut attempts: FuturesUnordered<_> = addresses.iter().enumerate().map(attempt).collect();
        let (mut cause, mut has_other_key) = (String::new(), false);
        while let Some((at, outcome)) = attempts.next().await {
            match outcome {
                Some(Ok(channel)) if channel.peer == expected => {
                    return Ok(Link { env: env.clone(), peer: name.to_owned(), stream: channel.stream });
                }
                Some(Ok(_)) => has_other_key = true,
                Some(Err(error)) if at == 0 => cause = format!("{}: {}", addresses[0], error.kind()),
                None if at == 0 => cause = format!("{}: no response", addresses[0]),
                _ => {}
            }
        }
        if has_other_key {
            return invalid(format!("the cluster at the address of site {name} has another key"), &pair_again(name));
        }
        let message = format!("cannot reach site {name} ({cause})");
        Err(refused(ErrorKind::Unavailable, message, "check that site, the link, and the firewalls for that port"))
    }
}
