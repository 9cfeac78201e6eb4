//! Sends and answers the probes of links.

use super::links::Links;
use super::monitor::{Monitor, Probed};
use super::{router, throughput};
use crate::Member;
use crate::clock::Reading;
use crate::report::LinkFault;
use crate::ticks::until_next;
use futures::future::{AbortHandle, abortable, join};
use futures::stream::{FuturesUnordered, StreamExt};
use raft_meta::{Consensus, NodeState};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Moment;
use xsan_env::runtime::BoxFuture;
use xsan_types::NodeId;
use xsan_wire::{CallError, Class, PeerInfo, Service, ServiceError, ServiceId};

/// An operation of [`ServiceId::PROBE`]: the answer is the request, with the wall clock in its first 8 bytes.
pub(super) const ECHO: u16 = 1;
/// No release offers this operation, so its answer is a short refusal.
pub(super) const DISCARD: u16 = 0;
/// More than two jumbo frames, so that at least one packet has the full size.
pub(super) static LARGE: [u8; 20 << 10] = [0; 20 << 10];
/// How often probes are started.
const TICK: Duration = Duration::from_millis(500);
/// Longer than a bulk connection may be silent: a probe that takes this long is waiting on a live connection.
const PROBE_FOR: Duration = Duration::from_secs(10);
const PING_EVERY: Duration = Duration::from_millis(250);
const PING_FOR: Duration = Duration::from_secs(1);
/// The clock in a slower answer is too inexact.
const CLOCK_WITHIN: Duration = Duration::from_secs(3);

/// A peer refuses [`DISCARD`] only after it has received all of it.
pub(super) fn is_answer(answer: &Result<Vec<u8>, CallError>) -> bool {
    matches!(answer, Ok(_) | Err(CallError::NotOffered))
}

/// Probes the links of this host, and answers the probes of other hosts.
pub struct LinkProber {
    /// This host.
    pub member: Member,
    /// Its links.
    pub links: Arc<Links>,
    /// Called when a link has failed or recovered.
    pub on_change: Box<dyn Fn() + Send + Sync>,
}

impl Service for LinkProber {
    fn request(
        &self,
        from: &PeerInfo,
        operation: u16,
        body: &[u8],
        _deadline: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, ServiceError>> {
        if self.update_link(from.node, |monitor| monitor.heard(from.node, from.instance, self.member.env.now())) {
            self.links.peer(from.node).end_backoff();
        }
        let mut echo = body.to_vec();
        if let Some(clock) = echo.first_chunk_mut::<8>() {
            *clock = self.member.env.wall_millis().to_le_bytes();
        }
        let answer = if operation == ECHO { Ok(echo) } else { Err(ServiceError::NotOffered) };
        Box::pin(std::future::ready(answer))
    }

    fn message(&self, _from: &PeerInfo, _operation: u16, _body: &[u8]) {}
}

impl LinkProber {
    /// Probes this host's links, chooses its routes, and measures its link to the witness, until it is aborted.
    pub async fn run(self: Arc<Self>) {
        join(self.probe_links(), throughput::watch(&self.member, &self.links)).await;
    }

    async fn probe_links(&self) {
        // At most one for each peer.
        let mut probes = FuturesUnordered::new();
        let (mut routers, mut routed) = (FuturesUnordered::new(), BTreeMap::<NodeId, AbortHandle>::new());
        loop {
            let (view, now) = (self.member.view(), self.member.env.now());
            let peers = view.nodes.values().filter(|node| node.state != NodeState::Removed && !self.member.is(node.id));
            let peers: Vec<NodeId> = peers.map(|node| node.id).collect();
            let mut removed = std::mem::take(&mut routed);
            for &peer in &peers {
                let start = || {
                    let (router, handle) = abortable(router::run(&self.member, &self.links, peer));
                    routers.push(router);
                    handle
                };
                routed.insert(peer, removed.remove(&peer).unwrap_or_else(start));
            }
            removed.values().for_each(AbortHandle::abort);
            if peers.is_empty() {
                // A single host has nothing to probe until another one joins.
                self.links.monitor().forget_peers();
                let mut applied = self.member.group.subscribe();
                if self.member.view().nodes.len() == view.nodes.len() && applied.changed().await.is_err() {
                    return;
                }
            }
            drop(view);
            let failing = self.links.unreachable(now);
            self.links.monitor().forget_wrong_clocks(self.member.env.wall_millis(), now);
            let due = self.links.monitor().due(&peers, &failing, now);
            probes.extend(due.into_iter().map(|peer| self.probe(peer)));
            let record = async {
                while let Some((peer, probed)) = probes.next().await {
                    self.update_link(peer, |monitor| monitor.record(peer, probed, self.member.env.now()));
                }
                std::future::pending::<()>().await;
            };
            self.member.env.timeout(until_next(&self.member.env, TICK), join(record, routers.by_ref().count())).await;
        }
    }

    /// Sends a large message on the connection that carries shards. While it is unanswered, pings on the connection that
    /// carries heartbeats show whether the peer is responsive.
    async fn probe(&self, node: NodeId) -> (NodeId, Probed) {
        let (env, peer) = (&self.member.env, self.links.peer(node));
        let echo =
            |class: Class, body: &[u8], patience: Duration| peer.request(class, ServiceId::PROBE, ECHO, body, patience);
        let (began, mut pings) = (env.now(), 0);
        let mut large = pin!(echo(Class::Bulk, &LARGE, PROBE_FOR));
        loop {
            let answer = env.timeout(PING_EVERY, large.as_mut()).await;
            if let Some(Ok(body)) = &answer {
                self.read_clock(node, body, began);
            }
            match &answer {
                Some(answer) if is_answer(answer) => return (node, Probed::Passed),
                Some(Err(CallError::Full)) => return (node, Probed::Busy),
                Some(_) if env.now().since(began) >= PROBE_FOR => return (node, Probed::Busy),
                _ => pings += u32::from(is_answer(&echo(Class::Control, &[], PING_FOR).await)),
            }
            if answer.is_some() {
                return (node, Probed::Failed { pings });
            }
        }
    }

    /// Records the clock in the answer to a probe.
    fn read_clock(&self, peer: NodeId, answer: &[u8], began: Moment) {
        let at = self.member.env.now();
        if let Some(clock) = answer.first_chunk().filter(|_| at.since(began) <= CLOCK_WITHIN) {
            self.links.monitor().set_clock(peer, Reading { millis: u64::from_le_bytes(*clock), at });
        }
    }

    /// Updates what is known of the link to `peer`, and acts on a changed verdict.
    fn update_link<T>(&self, peer: NodeId, update: impl FnOnce(&mut Monitor) -> T) -> T {
        let mut monitor = self.links.monitor();
        let before = monitor.fault(peer);
        let updated = update(&mut monitor);
        let fault = monitor.fault(peer);
        if fault == before {
            return updated;
        }
        // Under the lock, so that the flag follows the newest verdict.
        self.links.peer(peer).set_isolated(fault == Some(LinkFault::LargeMessagesLost));
        drop(monitor);
        match fault {
            Some(LinkFault::LargeMessagesLost) => {
                tracing::warn!(node = %peer, "the link to a node loses large messages and is not used; check the MTU");
            }
            Some(LinkFault::Unreachable) => tracing::info!(node = %peer, "a node is unreachable"),
            None => tracing::info!(node = %peer, "a node is reachable again"),
        }
        (self.on_change)();
        updated
    }
}
