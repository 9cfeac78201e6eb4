//! Failure detection: the metadata leader derives the states of nodes from their heartbeats (docs/design/hosts.md#failure-detection).
//! Hosts and the simulator run the same code.

use crate::leader::Leader;
use raft_meta::detector::{Beat, Detector, Observed, Options};
use raft_meta::raft::Status;
use raft_meta::{Command, Consensus, GroupOptions, MetaState, NodeState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use xsan_cluster::report::ReportVersion;
use xsan_env::Moment;
use xsan_types::NodeId;

/// The bound on queued heartbeats. More are dropped, like any lost message.
const BEATS_MAX: usize = 1024;
/// How long the leader waits for a proposal before it evaluates the nodes again.
const PROPOSAL_FOR: Duration = Duration::from_millis(500);

/// The message that each node sends to the leader periodically. Fields are added, never changed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Heartbeat {
    /// How long one of its disks has not answered, in milliseconds.
    pub disk_silent_millis: u64,
    /// Nodes it cannot reach.
    pub unreachable: Vec<NodeId>,
    /// It is shutting down.
    pub leaving: bool,
    /// The version of its report, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<ReportVersion>,
    /// The highest feature version that it supports. Older releases send none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_version: Option<u16>,
}

/// A heartbeat with its sender and time of arrival.
pub struct Heard {
    from: NodeId,
    instance: u64,
    at: Moment,
    beat: Heartbeat,
}

/// The queue of heartbeats for the leader's task.
pub struct Beats(mpsc::Sender<Heard>);

impl Beats {
    /// A queue and its reader.
    pub fn new() -> (Self, mpsc::Receiver<Heard>) {
        let (sender, receiver) = mpsc::channel(BEATS_MAX);
        (Self(sender), receiver)
    }

    /// Queues a heartbeat from the process `instance` of a node.
    pub fn push(&self, from: NodeId, instance: u64, at: Moment, beat: Heartbeat) {
        // A full queue drops it.
        self.0.try_send(Heard { from, instance, at, beat }).ok();
    }
}

/// Detects failures whenever this process leads, until the metadata replica stops.
pub async fn lead(process: Arc<dyn Leader>, options: Options, mut beats: mpsc::Receiver<Heard>) {
    let mut status = process.group().status();
    let mut former = None;
    loop {
        let leads = |status: &Status| {
            // It changes when a damaged replica is replaced.
            let own = status.replica;
            let other = status.leader.filter(|leader| *leader != own).and_then(|leader| status.members.get(&leader));
            former = other.map(|member| member.node).or(former);
            status.leader == Some(own)
        };
        if status.wait_for(leads).await.is_err() {
            return;
        }
        tracing::info!("this node is now the metadata leader");
        // Heartbeats from an earlier term are stale.
        while beats.try_recv().is_ok() {}
        let (mut looked, mut proposed) = (process.env().now(), 0);
        let mut detector = Detector::new(options, looked);
        if let Some(former) = former.take() {
            // If it handed the lead over instead, it must be heard in time: two beats.
            let silent_for = GroupOptions::default().silence_min().min(options.suspect_after - options.beat_every * 2);
            detector = detector.after(former, silent_for);
        }
        loop {
            let term = match status.borrow_and_update() {
                status if status.leads() => status.term,
                _ => break,
            };
            let now = process.env().now();
            // A leader that has not run for almost that long has missed heartbeats through its own fault.
            let frozen_for = options.suspect_after * 9 / 10;
            if now.since(looked) > frozen_for + PROPOSAL_FOR * proposed {
                tracing::warn!("this process was stalled; restarting the heartbeat timeouts of all nodes");
                detector = Detector::new(options, now);
            }
            looked = now;
            proposed = judge(&*process, &mut detector, term).await;
            let pause = detector.next_at().map_or(options.beat_every, |at| at.since(now).min(options.beat_every));
            listen(&process, &mut detector, &mut beats, pause.max(Duration::from_millis(5))).await;
        }
        process.memory().reports.clear();
        tracing::info!("this node is no longer the metadata leader");
    }
}

/// Passes heartbeats to the detector for up to `pause`. It ends early after one that may change the state of a node: evaluating all
/// nodes after each heartbeat would take quadratic time.
async fn listen(
    process: &Arc<dyn Leader>,
    detector: &mut Detector,
    beats: &mut mpsc::Receiver<Heard>,
    pause: Duration,
) {
    let view: Arc<MetaState> = process.group().view();
    let has_suspect = view.nodes.values().any(|node| node.state == NodeState::Suspect);
    let is_up = |node| view.node(node).is_some_and(|node| matches!(node.state, NodeState::Up | NodeState::Draining));
    let mut hear = |Heard { from, instance, at, beat }| {
        let Heartbeat { disk_silent_millis, unreachable, leaving, report, feature_version } = beat;
        // Such a host ignores a snapshot that it cannot decode, and keeps running with stale metadata, so it must stay down.
        if feature_version < Some(view.version()) {
            return true;
        }
        process.memory().reports.heard(from, instance, report, at);
        let disk_silent_for = Duration::from_millis(disk_silent_millis);
        detector.heard(from, Beat { instance, disk_silent_for, unreachable, leaving }, at);
        is_up(from) && !leaving && !has_suspect
    };
    let routine = async { while beats.recv().await.is_some_and(&mut hear) {} };
    process.env().timeout(pause, routine).await;
    while let Ok(heard) = beats.try_recv() {
        hear(heard);
    }
}

/// Proposes the state changes that are due, and returns their number.
async fn judge(process: &dyn Leader, detector: &mut Detector, term: u64) -> u32 {
    let (view, now) = (process.group().view(), process.env().now());
    let with_devices: BTreeSet<NodeId> = view.devices.values().map(|device| device.node).collect();
    let observed = view.nodes.values().filter(|node| view.node(node.id).is_some()).map(|node| Observed {
        node: node.id,
        // Draining says nothing about whether it responds.
        state: if node.state == NodeState::Draining { NodeState::Up } else { node.state },
        has_device: with_devices.contains(&node.id),
    });
    detector.observe(observed, now);
    for node in detector.clones() {
        tracing::error!(%node, "two daemons use this node's identity; stop the one that runs from a copy of its directory");
    }
    let mut proposed = 0;
    for verdict in detector.decide(now) {
        let Some(node) = view.node(verdict.node) else { continue };
        let reason = verdict.reason.to_string();
        tracing::info!(node = %node.name, from = %node.state, to = %verdict.state, reason, "node state changed");
        let command = Command::ReportNode {
            node: node.id,
            term,
            from: node.state,
            to: verdict.state,
            now_millis: process.time().millis,
            reason,
        };
        proposed += 1;
        // After a timeout the node is evaluated again. A refusal means that another change came first.
        let outcome = process.env().timeout(PROPOSAL_FOR, process.group().propose(command)).await;
        if let Some(Err(error)) = outcome {
            tracing::debug!(node = %node.name, %error, "the metadata group refused a node state change");
        }
    }
    proposed
}
