//! The links of one class to one peer (docs/design/scheduling.md#lanes). A thread uses the same one for as long as the peer's process runs,
//! so its calls keep their order.

use crate::config::Endpoint;
use crate::handshake::Class;
use crate::link::{Allowance, Link, LinkState, SharedWindow, Siblings};
use crate::route::Route;
use crate::transport::Connect;
use std::sync::{Arc, OnceLock};
use xsan_types::NodeId;

/// The connections that a host receives from all peers together.
const CONNECTIONS: usize = 768;
/// Guest calls, small reads and bulk calls.
const CONNECTIONS_PER_LANE: usize = 3;
/// The windows of all guest and bulk connections from a host add up to this, and so do those of the connections to it.
const WINDOWS_BYTES: u64 = 1 << 30;

pub(crate) struct Lanes {
    endpoint: Endpoint,
    target: NodeId,
    class: Class,
    connect: Arc<dyn Connect>,
    siblings: Siblings,
    /// Their number is fixed at the first call. Each is created by its own first call.
    links: OnceLock<Box<[OnceLock<Link>]>>,
}

impl Lanes {
    pub(crate) fn new(
        endpoint: &Endpoint,
        target: NodeId,
        class: Class,
        connect: &Arc<dyn Connect>,
        window: &Arc<SharedWindow>,
        route: &Arc<Route>,
    ) -> Self {
        let siblings = Siblings { queued_bytes: Arc::default(), window: Arc::clone(window), route: Arc::clone(route) };
        let (endpoint, connect) = (endpoint.clone(), Arc::clone(connect));
        Self { endpoint, target, class, connect, siblings, links: OnceLock::new() }
    }

    /// The link of the calling thread.
    pub(crate) fn link(&self) -> &Link {
        let env = &self.endpoint.env;
        let is_control = self.class == Class::Control;
        let workers = if is_control { 1 } else { env.workers().max(1) };
        let links = self
            .links
            .get_or_init(|| (0..lane_count(workers, self.endpoint.peers())).map(|_| OnceLock::new()).collect());
        let peer = self.target.0 as usize;
        let lane = lane_of(env.current_worker().unwrap_or(peer) % workers, links.len(), workers);
        links[lane].get_or_init(|| {
            let mut endpoint = self.endpoint.clone();
            endpoint.env =
                if is_control { env.on_control() } else { env.on_worker(worker_of(lane, links.len(), workers, peer)) };
            Link::new(
                &endpoint,
                self.target,
                self.class,
                &self.connect,
                &self.siblings,
                allowance(self.class, links.len()),
            )
        })
    }

    pub(crate) fn created(&self) -> impl Iterator<Item = &Link> {
        self.links.get().into_iter().flatten().filter_map(OnceLock::get)
    }

    /// The latest failure of any lane; without one, the most advanced state.
    pub(crate) fn state(&self) -> LinkState {
        let rank = |state: &LinkState| match state {
            LinkState::Idle => (0, None),
            LinkState::Connecting => (1, None),
            LinkState::Up => (2, None),
            LinkState::Down { until, .. } => (3, Some(*until)),
        };
        self.created().map(Link::state).max_by_key(rank).unwrap_or(LinkState::Idle)
    }
}

/// One lane per worker, as far as [`CONNECTIONS`] allows. Each peer also has a control connection.
fn lane_count(workers: usize, peers: usize) -> usize {
    ((CONNECTIONS / peers.max(1)).saturating_sub(1) / CONNECTIONS_PER_LANE).clamp(1, workers)
}

/// A lane's allowance, summed over all peers. Each link divides it by their current number. A quarter of [`WINDOWS_BYTES`] is
/// divided among the lanes, guest calls share another quarter, and bulk calls share the rest.
fn allowance(class: Class, lanes: usize) -> Allowance {
    let own_bytes = WINDOWS_BYTES / 4 / (lanes * CONNECTIONS_PER_LANE) as u64;
    match class {
        Class::Guest => Allowance { own_bytes, shared_bytes: WINDOWS_BYTES / 4 },
        Class::Bulk => Allowance { own_bytes, shared_bytes: WINDOWS_BYTES / 2 },
        Class::Control => Allowance::UNLIMITED,
    }
}

/// Consecutive workers share a lane, because they are on the same NUMA node.
fn lane_of(worker: usize, lanes: usize, workers: usize) -> usize {
    worker * lanes / workers
}

/// The worker that runs a lane: one of those that use it, and another one for the next peer.
fn worker_of(lane: usize, lanes: usize, workers: usize, peer: usize) -> usize {
    let first = |lane: usize| (lane * workers).div_ceil(lanes);
    first(lane) + peer % (first(lane + 1) - first(lane))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn lanes_use_all_workers_and_need_a_bounded_number_of_connections() {
        for (workers, peers, expected) in [(1, 5, 1), (32, 5, 32), (64, 16, 15), (64, 100, 2), (256, 250, 1)] {
            let lanes = lane_count(workers, peers);
            assert_eq!(lanes, expected);
            assert!(peers * (1 + CONNECTIONS_PER_LANE * lanes) <= 1024);
            let mut used = BTreeSet::new();
            for (lane, peer) in (0..lanes).flat_map(|lane| (0..peers).map(move |peer| (lane, peer))) {
                let worker = worker_of(lane, lanes, workers, peer);
                assert_eq!(lane_of(worker, lanes, workers), lane);
                used.insert(worker);
            }
            assert_eq!(used.len(), workers.min(lanes * peers));
        }
    }
}
