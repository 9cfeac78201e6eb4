//! Keeps the connections to one peer on a route that works (docs/design/hosts.md#relays).

use super::links::Links;
use super::probe::{ECHO, LARGE, is_answer};
use super::routing::{DirectLink, Relays, Route};
use crate::Member;
use crate::report::LinkFault;
use futures::future::{join3, select_ok};
use raft_meta::NodeState;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use xsan_types::NodeId;
use xsan_wire::{Class, Peer, ServiceId};

/// The head start of each route over the next one, and the shortest time between searches.
const STAGGER: Duration = Duration::from_millis(100);
/// A route works if it returns a probe within this time. A direct link that is not in use is probed this often.
const PROBE_FOR: Duration = Duration::from_secs(1);
/// The pause after a failed search, per host. All hosts search for a dead one, and this keeps their total rate constant.
const PAUSE_PER_HOST: Duration = Duration::from_millis(200);

/// Routes the connections to `node` until it is dropped.
pub(super) async fn run(member: &Member, links: &Links, node: NodeId) {
    let router = Router { member, links, node, peer: links.peer(node) };
    // Hosts begin with different relays.
    let mut round = node.0 as usize + member.own().map_or(0, |own| own.0 as usize);
    loop {
        let current = router.peer.relay();
        let route = tokio::select! {
            biased;
            route = router.find_other(current, &mut round) => route,
            () = router.watch_direct_link(current), if current.is_some() => None,
        };
        match route {
            Some(relay) => tracing::info!(%node, %relay, "connecting to a node through a relay"),
            None => tracing::info!(%node, "connecting to a node directly again"),
        }
        links.monitor().set_bypassed(node, None);
        links.set_route(&router.peer, route);
    }
}

struct Router<'a> {
    member: &'a Member,
    links: &'a Links,
    node: NodeId,
    peer: Arc<Peer>,
}

impl Router<'_> {
    /// Searches whenever connections fail, until another route wins.
    async fn find_other(&self, current: Route, round: &mut usize) -> Route {
        let env = &self.member.env;
        loop {
            self.peer.trouble().await;
            let has_returned = pin!(self.peer.backoff_ended());
            let probes = (0..).zip(self.relays().routes(current, *round)).map(|(place, route)| {
                Box::pin(async move {
                    env.sleep(STAGGER * place).await;
                    echoes(&self.links.peer_on(self.node, route), Class::Guest, &LARGE).await.then_some(route).ok_or(())
                })
            });
            let winner = select_ok(probes).await.map(|(route, _)| route);
            match winner {
                Ok(route) if route != current => return route,
                Ok(_) => {}
                Err(()) => {
                    *round += 1;
                    let hosts = self.member.view().data_nodes().count() as u32;
                    env.timeout(PAUSE_PER_HOST * hosts, has_returned).await;
                }
            }
            env.sleep(STAGGER).await;
        }
    }

    fn relays(&self) -> Relays {
        let (view, status) = (self.member.view(), self.member.group.status().borrow().clone());
        let unreachable = self.links.unreachable(self.member.env.now());
        let is_third = |node: &NodeId| *node != self.node && !self.member.is(*node);
        let is_neighbor = |node: &NodeId| !unreachable.contains(node) && self.links.peer(*node).relay().is_none();
        let votes = |node: &NodeId| {
            status.configuration.voters.iter().any(|voter| status.members.get(voter).is_some_and(|it| it.node == *node))
        };
        let nodes = view.nodes.values().filter(|node| node.state != NodeState::Removed).map(|node| node.id);
        let (voters, others) = nodes.filter(is_third).filter(is_neighbor).partition(votes);
        Relays { voters, others, witness: view.witness().map(|node| node.id) }
    }

    /// Reports the fault of the direct link, and returns when it can be used again.
    async fn watch_direct_link(&self, current: Route) {
        let (env, mut link) = (&self.member.env, DirectLink::default());
        let [direct, relayed] = [None, current].map(|route| self.links.peer_on(self.node, route));
        loop {
            let large = echoes(&direct, Class::Guest, &LARGE);
            let (small, control) = (echoes(&direct, Class::Control, &[]), echoes(&relayed, Class::Guest, &LARGE));
            let next = env.now().after(PROBE_FOR);
            match join3(large, small, control).await {
                (true, ..) if link.is_steady(env.now()) => return,
                (false, true, true) => link.failed(LinkFault::LargeMessagesLost, env.now()),
                (false, false, true) => link.failed(LinkFault::Unreachable, env.now()),
                // If both routes fail, the cause may be the peer.
                _ => {}
            }
            self.links.monitor().set_bypassed(self.node, link.report(env.now()));
            env.sleep(next.since(env.now())).await;
        }
    }
}

async fn echoes(peer: &Peer, class: Class, body: &[u8]) -> bool {
    peer.end_backoff();
    is_answer(&peer.request(class, ServiceId::PROBE, ECHO, body, PROBE_FOR).await)
}
