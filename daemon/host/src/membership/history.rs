//! Asks the other hosts for their history of the metadata at a start and after a lapse, and halts this host if there are two (docs/design/history.md).

use super::{Membership, rejoin};
use futures::StreamExt;
use futures::future::{OptionFuture, join_all};
use futures::stream::FuturesUnordered;
use raft_meta::Consensus;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::rpc::{Operation, Request};
use xsan_node::Node;
use xsan_types::NodeId;
use xsan_wire::{CallError, ServiceId};

/// How long a start waits for a host that accepts no connection. A later response prevents no divergence, but still reveals it.
const ASK_FOR: Duration = Duration::from_secs(2);
/// The same for a host that accepts connections. It may be slow, or frozen for good.
const ASK_SLOW_FOR: Duration = Duration::from_secs(10);
/// So many hosts are asked to vouch, besides the voters. Any one that follows a leader can.
const VOUCHERS_MAX: usize = 4;
const ASK_UNMET_EVERY: Duration = Duration::from_secs(1);
/// A host that is restored with its memory and its hardware clock is further behind than this.
const CLOCKS_AGREE_MILLIS: u64 = 2000;

/// Asks a host for the history that it knows of.
#[derive(Serialize, Deserialize)]
pub(super) struct History;

xsan_cluster::request!(History -> raw xsan_wire::Class::Control);

/// Asks a host to confirm that a quorum runs without the caller. The response is its greeting at that time.
#[derive(Serialize, Deserialize)]
pub(super) struct Vouch;

xsan_cluster::request!(Vouch -> raw xsan_wire::Class::Control);

/// Asks a voter whether it is continuous (docs/design/history.md#continuity). Only one that is responds, with its wall clock.
#[derive(Serialize, Deserialize)]
pub(super) struct Continuity;
xsan_cluster::request!(Continuity -> u64);

impl Membership {
    /// Runs until it is aborted.
    pub async fn guard_history(self: Arc<Self>, storage: Arc<Node>) {
        let (env, group) = (&self.member.env, &self.member.group);
        let mut status = group.status();
        let halts = async { status.wait_for(|_| group.known_history().has_diverged()).await.is_ok() };
        let ask = async {
            let missed = self.ask_all().await;
            let elect = async {
                join_all(missed.into_iter().map(|node| self.wait_while_slow(node))).await;
                group.allow_elections();
            };
            let lapses = async {
                loop {
                    group.wait_until_silent().await;
                    self.ask_all().await;
                }
            };
            futures::future::join(elect, lapses).await;
        };
        tokio::select! {
            biased;
            is_halted = halts => if !is_halted { return },
            () = ask => return,
            () = self.ask_unmet() => return,
        }
        loop {
            // Open volumes need no quorum, so only this stops them.
            let close = join_all(storage.device_ids().into_iter().map(|device| storage.remove_device(device)));
            let tell = |node| env.timeout(ASK_FOR, self.ask_repeatedly(node, ASK_FOR / 2));
            futures::future::join3(close, join_all(self.peers().into_iter().map(tell)), env.sleep(ASK_FOR)).await;
        }
    }

    fn peers(&self) -> Vec<NodeId> {
        rejoin::peers(&self.member.view(), &self.identity)
    }

    /// The replica is silent until all hosts have responded, a quorum has vouched for its history, a majority of the voters is
    /// continuous, or its greeting names the other hosts. Returns those.
    async fn ask_all(&self) -> BTreeSet<NodeId> {
        let (env, group, peers) = (&self.member.env, &self.member.group, self.peers());
        let (voters, mut missed) = (self.other_voters(), BTreeSet::from_iter(peers.clone()));
        let ask = |node: NodeId| async move {
            self.ask_repeatedly(node, ASK_FOR / 8).await;
            node
        };
        let (mut responses, mut vouchers) =
            (FuturesUnordered::from_iter(peers.iter().copied().map(ask)), FuturesUnordered::new());
        let (mut proofs, mut unproven) = (FuturesUnordered::new(), missed.clone());
        let mut deadline = None;
        while !missed.is_empty() {
            if !self.is_outdated() && self.is_majority_without(&unproven) && group.is_continuous(env) {
                missed.clear();
                break;
            }
            if deadline.is_none() && self.could_form_quorum(&missed, missed.len() < peers.len()) {
                deadline = Some(env.sleep(ASK_FOR));
            }
            tokio::select! {
                biased;
                Some(()) = vouchers.next() => missed.clear(),
                Some(node) = proofs.next() => drop(unproven.remove(&node)),
                Some(node) = responses.next() => {
                    missed.remove(&node);
                    proofs.extend(voters.contains_key(&node).then(|| self.wait_for_continuity(node)));
                    if voters.contains_key(&node) || vouchers.len() < VOUCHERS_MAX {
                        vouchers.push(self.wait_for_voucher(node));
                    }
                }
                Some(()) = OptionFuture::from(deadline.as_mut()) => break,
            }
        }
        group.known_history().add_unmet(missed.clone(), env.wall_millis());
        group.allow_messages();
        missed
    }

    /// A minority stays silent, because the hosts that it would name might spread to a quorum that has lost nothing.
    fn could_form_quorum(&self, missed: &BTreeSet<NodeId>, has_response: bool) -> bool {
        if self.is_outdated() { has_response } else { self.is_majority_without(missed) }
    }

    /// A replica that is empty or behind may not know today's voters.
    fn is_outdated(&self) -> bool {
        let group = &self.member.group;
        let is_empty = group.status().borrow().applied == 0;
        is_empty || group.known_history().is_ahead_of_replica()
    }

    /// Whether the voters other than `absent` are a majority.
    fn is_majority_without(&self, absent: &BTreeSet<NodeId>) -> bool {
        let (status, others) = (self.member.group.status().borrow().clone(), self.other_voters());
        let present = others.keys().filter(|node| !absent.contains(node)).count();
        let own = usize::from(status.configuration.voters.contains(&status.replica));
        (present + own) * 2 > others.len() + own
    }

    /// Returns only if a voter is continuous, its clock agrees with this host's, and it has stated its history since.
    async fn wait_for_continuity(&self, node: NodeId) -> NodeId {
        let env = &self.member.env;
        loop {
            let earliest = env.wall_millis().saturating_sub(CLOCKS_AGREE_MILLIS);
            let theirs = xsan_cluster::rpc::call(&self.links.peer(node), &Continuity, ASK_FOR).await;
            let agrees = theirs.is_some_and(|it| (earliest..=env.wall_millis() + CLOCKS_AGREE_MILLIS).contains(&it));
            if agrees && self.ask(node).await {
                return node;
            }
            env.sleep(ASK_FOR / 4).await;
        }
    }

    pub(super) fn prove_continuity(&self) -> Option<u64> {
        let env = &self.member.env;
        // In this order, a step between the two is noticed.
        let now = env.wall_millis();
        self.member.group.is_continuous(env).then_some(now)
    }

    /// Returns only if the host vouches.
    async fn wait_for_voucher(&self, node: NodeId) {
        loop {
            match self.request(node, Vouch::OPERATION).await {
                Ok(greeting) => return self.member.group.known_history().compare(node, &greeting),
                // An older release keeps no garbage anyway.
                Err(CallError::NotOffered) => return,
                Err(_) => self.member.env.sleep(ASK_FOR / 4).await,
            }
        }
    }

    /// The caller is silent in Raft, so a read is confirmed by a quorum without it. This host then has all committed entries, and
    /// knows the unmet hosts of that quorum.
    pub(super) async fn vouch(&self) -> Option<Vec<u8>> {
        let group = &self.member.group;
        self.member.env.timeout(ASK_FOR, group.read_barrier()).await?.ok()?;
        Some(group.known_history().greeting())
    }

    /// Waits for the response of a missed host for as long as it accepts connections.
    async fn wait_while_slow(&self, node: NodeId) {
        let env = &self.member.env;
        let is_absent = async {
            while matches!(env.timeout(ASK_FOR / 2, self.links.connector(node).connect()).await, Some(Ok(_))) {
                env.sleep(ASK_FOR / 2).await;
            }
        };
        tokio::select! {
            biased;
            _ = env.timeout(ASK_SLOW_FOR - ASK_FOR, self.ask_repeatedly(node, ASK_FOR / 8)) => {}
            () = is_absent => {}
        }
    }

    /// Asks the hosts that were missed until they respond or are given up. Until then the devices and pools keep their garbage.
    async fn ask_unmet(&self) {
        let known = self.member.group.known_history();
        let (mut unmet, mut logged) = (known.unmet(), BTreeSet::new());
        loop {
            unmet.mark_unchanged();
            let (view, peers) = (self.member.view(), self.peers());
            // The view may be from before a host has joined.
            known.retain_unmet(|node| peers.contains(node) || !view.nodes.contains_key(node));
            let ask = |node| async move {
                if self.ask(node).await {
                    known.retain_unmet(|other| *other != node);
                }
            };
            let nodes = unmet.borrow().hosts.clone();
            join_all(nodes.into_iter().map(ask)).await;
            let nodes = unmet.borrow().hosts.clone();
            if nodes != logged {
                match nodes.is_empty() {
                    true => tracing::info!("no missing host may have a newer history; garbage is deleted again"),
                    false => tracing::info!(?nodes, "keeping garbage until these hosts respond or are given up"),
                }
                logged = nodes;
            }
            if !logged.is_empty() {
                self.member.env.timeout(ASK_UNMET_EVERY, unmet.changed()).await;
            } else if unmet.changed().await.is_err() {
                return;
            }
        }
    }

    /// Its daemon, or the network, may be about to start.
    async fn ask_repeatedly(&self, node: NodeId, pause: Duration) {
        loop {
            self.links.peer(node).end_backoff();
            if self.ask(node).await {
                return;
            }
            self.member.env.sleep(pause).await;
        }
    }

    /// Returns whether the host has responded. It learns this host's history from the greeting that precedes the request.
    async fn ask(&self, node: NodeId) -> bool {
        match self.request(node, History::OPERATION).await {
            Ok(statement) => self.member.group.known_history().compare(node, &statement),
            Err(CallError::Unavailable | CallError::Full) => return false,
            // An older release.
            Err(_) => {}
        }
        true
    }

    async fn request(&self, node: NodeId, operation: Operation) -> Result<Vec<u8>, CallError> {
        self.links.peer(node).request(History::CLASS, ServiceId::MEMBERSHIP, operation as u16, b"null", ASK_FOR).await
    }
}
