//! A host's membership in its cluster: heartbeats, its address and devices, and its replica in the metadata group (docs/design/hosts.md).

mod contacts;
pub mod detection;
pub(crate) mod garbage;
pub mod gate;
mod history;
mod introduction;
pub(crate) mod new_addresses;
pub(crate) mod rejoin;

use self::detection::{Beats, Heartbeat};
use self::introduction::NewAddress;
use self::new_addresses::NewAddresses;
use crate::join::identity::Identity;
use raft_meta::detector::Options;
use raft_meta::format::FEATURE_VERSION;
use raft_meta::raft::Status;
use raft_meta::{Consensus, MetaState, NodeState, ReplicaId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use xsan_api::MetadataRole;
use xsan_cluster::connectivity::LinkProber;
use xsan_cluster::connectivity::links::Links;
use xsan_cluster::report::{NodeFacts, NodeReport, ReportVersion};
use xsan_cluster::rpc::{self, Handlers, Operation};
use xsan_cluster::ticks::until_next;
use xsan_cluster::{Member, request};
use xsan_control::leadership::Leadership;
use xsan_env::Mutex;
use xsan_serving::Serving;
use xsan_types::NodeId;

/// How long a status waits for a host that is marked down. Most of them do not respond.
const DOWN_ANSWERS_WITHIN: Duration = Duration::from_millis(250);

/// How often a status asks a host that is marked up.
const REPORT_ATTEMPTS: usize = 3;
/// The pause between those attempts. It exceeds the first backoff of a broken connection.
const RECONNECT_WITHIN: Duration = Duration::from_millis(100);

/// Asks a host to scrub its devices now.
#[derive(Serialize, Deserialize)]
pub(crate) struct Scrub;
request!(Scrub -> xsan_serving::protocol::Reply);

/// Reroutes the pools when a link fails or recovers.
pub(crate) fn link_prober(serving: &Arc<Serving>, links: &Arc<Links>) -> Arc<LinkProber> {
    let (member, serving) = (serving.member().clone(), Arc::clone(serving));
    let on_change = Box::new(move || {
        if let Err(error) = serving.pools().follow(&serving.member().view()) {
            tracing::error!(%error, "cannot open a pool");
        }
        serving.pools().poll_soon();
    });
    Arc::new(LinkProber { member, links: Arc::clone(links), on_change })
}

/// One host as a member of its cluster.
pub(crate) struct Membership {
    pub member: Member,
    pub links: Arc<Links>,
    pub identity: Identity,
    /// Where other hosts connect to this one.
    pub address: String,
    /// Where the other hosts are, until the metadata knows.
    pub new_addresses: NewAddresses,
    /// Identifies this process.
    pub instance: u64,
    /// The queue of the failure detector.
    pub beats: Beats,
    /// Used only in a cluster with a witness.
    pub leadership: Mutex<Leadership>,
}

impl Membership {
    /// Registers the handlers for the requests of other hosts.
    pub fn register(self: &Arc<Self>, handlers: &mut Handlers) {
        handlers.on(self, |this, from, NewAddress { address }| async move {
            Some(this.record_address(from, address).await.into())
        });
        handlers.on(self, |this, from, request| async move { Some(this.register_replica(from, request).await.into()) });
        handlers
            .on(self, |this, _, history::History| async move { Some(this.member.group.known_history().statement()) });
        handlers.on(self, |this, _, history::Continuity| async move { this.prove_continuity() });
        handlers.on(self, |this, _, history::Vouch| async move { this.vouch().await });
        let this = Arc::clone(self);
        handlers.on_message(Operation::Contacts, move |from, contacts| this.receive_contacts(from.node, contacts));
        let this = Arc::clone(self);
        handlers.on_message(Operation::Heartbeat, move |from, beat| {
            if !this.links.is_isolated(from.node) {
                this.beats.push(from.node, from.instance, this.member.env.now(), beat);
            }
        });
    }

    /// Gives the links the addresses and replicas of the other nodes.
    pub fn learn(&self, view: &MetaState) {
        let new = self.new_addresses.addresses.lock().clone();
        let recorded = view.hosts.nodes.iter().map(|(node, record)| (node, &record.address));
        for (&node, address) in recorded.filter(|(node, _)| !new.contains_key(*node)).chain(&new) {
            if !self.member.is(node) {
                self.links.learn_address(node, address);
            }
        }
        for (&node, record) in &view.hosts.nodes {
            self.links.learn_replica(ReplicaId(record.replica), node);
        }
        for (&replica, member) in &self.member.group.status().borrow().members {
            self.links.learn_replica(replica, member.node);
        }
    }

    /// Sends one heartbeat to the leader.
    pub fn send_heartbeat(&self, disk_silent_for: Duration, leaving: bool, report: Option<ReportVersion>) {
        let leader_of = |status: &Status| Some(status.members.get(&status.leader?)?.node);
        let (leader, now) = (leader_of(&self.member.group.status().borrow()), self.member.env.now());
        let Some(leader) = leader.filter(|leader| !self.links.is_isolated(*leader)) else { return };
        let mut unreachable = self.links.unreachable(now);
        // If the heartbeat arrives, the leader is reachable.
        unreachable.retain(|node| *node != leader);
        let disk_silent_millis = u64::try_from(disk_silent_for.as_millis()).unwrap_or(u64::MAX);
        let beat =
            Heartbeat { disk_silent_millis, unreachable, leaving, report, feature_version: Some(FEATURE_VERSION) };
        match self.member.is(leader) {
            true => self.beats.push(leader, self.instance, now, beat),
            false => rpc::send(&self.links.peer(leader), Operation::Heartbeat, &beat),
        }
    }

    /// Sends heartbeats until it is aborted.
    pub async fn send_heartbeats<F: Future<Output = (Duration, ReportVersion)>>(
        self: Arc<Self>,
        state: impl Fn() -> F,
    ) {
        loop {
            let (disk_silent_for, report) = state().await;
            self.send_heartbeat(disk_silent_for, false, Some(report));
            self.exchange_contacts();
            self.member.env.sleep(until_next(&self.member.env, Options::default().beat_every)).await;
        }
    }

    /// While this node leads, adds the replicas of newly admitted nodes to the metadata group.
    pub async fn add_replicas(self: Arc<Self>) {
        let Member { env, group, .. } = &self.member;
        let (mut status, mut applied) = (group.status(), group.subscribe());
        while status.wait_for(|status| status.leads()).await.is_ok() {
            applied.borrow_and_update();
            let (members, mut is_complete) = (status.borrow_and_update().members.clone(), true);
            for (&node, record) in &self.member.view().hosts.nodes {
                let replica = ReplicaId(record.replica);
                self.links.learn_replica(replica, node);
                if members.contains_key(&replica) {
                    continue;
                }
                is_complete = false;
                match group.add_learner(replica, node).await {
                    Ok(()) => tracing::info!(%node, %replica, "added a replica to the metadata group"),
                    // Another change is in progress, or this node no longer leads.
                    Err(error) => {
                        tracing::debug!(%node, %replica, %error, "cannot add a replica to the metadata group yet")
                    }
                }
            }
            env.sleep(Options::default().beat_every).await;
            if is_complete {
                // Either ends only when the replica does, which ends the loop.
                tokio::select! {
                    biased;
                    _ = applied.changed() => {}
                    _ = status.changed() => {}
                }
            }
        }
    }

    /// Transfers the leadership before a shutdown. Otherwise the group would have no leader for a second.
    pub async fn transfer_leadership(&self) {
        let Member { env, group, .. } = &self.member;
        let (mut status, own, leads) = (group.status(), group.replica(), self.member.leads());
        let mut voters = status.borrow().configuration.voters.clone();
        let witness = self.member.view().witness().and_then(|node| self.other_voters().remove(&node.id));
        voters.sort_by_key(|voter| Some(*voter) == witness);
        for successor in voters.into_iter().filter(|voter| leads && *voter != own) {
            if group.transfer_lead(successor).await.is_ok() {
                let transferred = status.wait_for(|status| status.leader != Some(own));
                if env.timeout(Duration::from_secs(1), transferred).await.is_some() {
                    return;
                }
            }
        }
    }

    /// Asks all other nodes to scrub now, and returns the names of those that did not respond.
    pub async fn scrub_others(&self) -> Vec<String> {
        let view = self.member.view();
        let others = view.nodes.values().filter(|node| view.node(node.id).is_some() && !self.member.is(node.id));
        let asked = others.map(|node| async {
            self.member.call(node.id, &Scrub, Duration::from_secs(2)).await.is_none().then(|| node.name.to_string())
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    /// Repeats a request that has failed while the node's heartbeats still arrive: it is busy, not offline. A short stall also
    /// breaks the connection, which fails other requests at once.
    async fn ask_while_up<F>(&self, node: NodeId, report_of: impl Fn(NodeId) -> F) -> Option<NodeReport>
    where
        F: Future<Output = Option<NodeReport>>,
    {
        let Member { env, group, .. } = &self.member;
        for attempt in 0..REPORT_ATTEMPTS {
            if attempt > 0 {
                env.sleep(RECONNECT_WITHIN).await;
            }
            if let Some(report) = report_of(node).await {
                return Some(report);
            }
            let is_up = self.member.view().node(node).is_some_and(|node| node.state == NodeState::Up)
                && group.status().borrow().leader.is_some();
            if !is_up || self.links.unreachable(env.now()).contains(&node) {
                break;
            }
        }
        None
    }

    /// The state of every node that is not removed, with the report that `report_of` obtains from it.
    pub async fn node_facts<F>(&self, view: &MetaState, report_of: impl Fn(NodeId) -> F) -> Vec<NodeFacts>
    where
        F: Future<Output = Option<NodeReport>>,
    {
        let group = self.member.group.status().borrow().clone();
        let present = view.nodes.values().filter(|node| node.state != NodeState::Removed);
        let asked = present.map(|node| async {
            let (report, while_down) = match node.state {
                NodeState::Down => {
                    (None, self.member.env.timeout(DOWN_ANSWERS_WITHIN, report_of(node.id)).await.flatten())
                }
                _ => (self.ask_while_up(node.id, &report_of).await, None),
            };
            let record = view.hosts.nodes.get(&node.id);
            NodeFacts {
                id: node.id,
                state: node.state,
                since_millis: record.map_or(0, |record| record.since_millis),
                reason: record.map_or_else(String::new, |record| record.reason.clone()),
                address: record.map_or_else(String::new, |record| record.address.clone()),
                metadata: MetadataRole::of(node.id, &group),
                report,
                while_down: while_down.map(|report| report.while_down(view)),
            }
        });
        let mut nodes = futures::future::join_all(asked).await;
        // A removed node no longer receives the metadata, so its own view does not show the removal.
        if self.links.is_removed() {
            nodes.iter_mut().filter(|node| self.member.is(node.id)).for_each(|node| node.state = NodeState::Removed);
        }
        nodes
    }
}
