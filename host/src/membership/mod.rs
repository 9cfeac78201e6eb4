//! What nodes ask of each other beside data: heartbeats, reports, handing volumes over (RFC 0005).

pub mod detection;
pub mod gate;
pub(crate) mod introduction;
pub mod links;
pub(crate) mod rejoin;

use self::detection::Heartbeat;
use crate::Cluster;
use crate::events::News;
use crate::host::Host;
use crate::moves::maps::answers;
use crate::repair::orders;
use crate::report::NodeReport;
use crate::serving::losses::{LostParts, Unreadable};
use crate::serving::shares::Pressure;
use crate::serving::standby::Read;
use raft_meta::ReplicaId;
use raft_meta::detector::Options;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_types::{NodeId, VolumeId};
use xsan_wire::{Class, PeerInfo, Service, ServiceError, ServiceId};

const HEARTBEAT: u16 = 1;
const REPORT: u16 = 2;
const RELEASE: u16 = 3;
const RESIZE: u16 = 4;
const SERVE: u16 = 5;
const READ: u16 = 6;
const PREPARE: u16 = 7;
const ADDRESS: u16 = 8;
const NEWS: u16 = 9;
const RECONNECT: u16 = 10;
const SCRUB: u16 = 11;
const LOST: u16 = 12;
const PIN: u16 = 13;
const HELD: u16 = 14;
const HOLD: u16 = 15;
const PRESSURE: u16 = 16;
const UNREADABLE: u16 = 17;
pub(crate) const FILL: u16 = 18;
pub(crate) const COPY_BARRIER: u16 = 24;
const REJOIN: u16 = 25;

/// Asks the owner of a volume to write a checkpoint, before it is asked to let the volume go.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Prepare {
    /// Which.
    pub volume: VolumeId,
}

/// Asks a node to let a volume go.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Release {
    /// Which.
    pub volume: VolumeId,
    /// Cut its clients off.
    pub force: bool,
}

/// Asks a node to serve a volume that has an address.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Serve {
    /// Which.
    pub volume: VolumeId,
}

/// Where the sender is reached from now on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewAddress {
    /// `host:port`.
    pub address: String,
}

/// Asks the owner for another size.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Resize {
    /// Which.
    pub volume: VolumeId,
    /// Bytes.
    pub size: u64,
}

/// Asks the owner of a volume for a snapshot without a name, or what its snapshots hold.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Pin {
    /// Which.
    pub volume: VolumeId,
}

/// Asks the owner of a volume for a step of a snapshot of several volumes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HoldVolume {
    /// Which.
    pub volume: VolumeId,
    /// Drawn at random for this volume and snapshot.
    pub ticket: u64,
    /// [`HoldVolume::HOLD`], then [`HoldVolume::CUT`], then [`HoldVolume::GO_ON`].
    pub step: u8,
}

impl HoldVolume {
    /// Take no write until the next step.
    pub const HOLD: u8 = 1;
    /// Cut the log.
    pub const CUT: u8 = 2;
    /// Take writes again, and answer when the checkpoint is pinned.
    pub const GO_ON: u8 = 3;
}

/// What it answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pinned {
    /// The number of the segment that holds the pinned root; 0 for a step that makes none.
    Root(u64),
    /// It was tried.
    Failed {
        /// Why not.
        message: String,
    },
}

/// Asks the owner what of a volume is lost.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Lost {
    /// Which.
    pub volume: VolumeId,
}

/// Asks the owner to read a volume for a moment, and to tell what cannot be read.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct FindUnreadable {
    /// Which.
    pub volume: VolumeId,
    /// The first byte.
    pub from: u64,
}

/// Asks the owner to have the clients of a volume connect again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Reconnect {
    /// Which.
    pub volume: VolumeId,
}

/// What a node answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// Done, or there was nothing to do.
    Done,
    /// The volume has clients.
    InUse {
        /// How many.
        clients: usize,
    },
    /// It was tried.
    Failed {
        /// Why not.
        message: String,
    },
}

/// Serves [`ServiceId::MEMBERSHIP`].
pub struct MembershipService(pub Weak<Host>);

impl Service for MembershipService {
    fn request(
        &self,
        from: &PeerInfo,
        operation: u16,
        body: &[u8],
        _deadline: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, ServiceError>> {
        let (host, from, body) = (Weak::clone(&self.0), from.node, body.to_vec());
        Box::pin(async move {
            let host = host.upgrade().ok_or(ServiceError::Unavailable)?;
            match operation {
                REPORT => encode(&host.report().await),
                PREPARE => {
                    let prepare: Prepare = decode(&body)?;
                    encode(&host.prepare_here(prepare.volume).await)
                }
                RELEASE => {
                    let release: Release = decode(&body)?;
                    encode(&host.release(release.volume, release.force).await)
                }
                RESIZE => {
                    let resize: Resize = decode(&body)?;
                    encode(&host.resize_here(resize.volume, resize.size).await)
                }
                RECONNECT => {
                    let reconnect: Reconnect = decode(&body)?;
                    encode(&host.reconnect_here(reconnect.volume).await)
                }
                LOST => {
                    let lost: Lost = decode(&body)?;
                    encode(&host.lost_here(lost.volume).await.ok_or(ServiceError::Unavailable)?)
                }
                UNREADABLE => encode(&host.unreadable_here(decode(&body)?).await.ok_or(ServiceError::Unavailable)?),
                PIN => {
                    let pin: Pin = decode(&body)?;
                    encode(&host.pin_here(pin.volume).await)
                }
                HOLD => encode(&host.hold_here(decode(&body)?).await),
                HELD => {
                    let of: Pin = decode(&body)?;
                    let attached = host.serving_for_others(of.volume).await.ok_or(ServiceError::Unavailable)?;
                    encode(&attached.volume.index().held().alone)
                }
                FILL => {
                    let orders::Request(order) = decode(&body)?;
                    let filled = orders::carry_out(host.volumes(), order).await;
                    encode(&orders::Answer(filled.ok_or(ServiceError::Unavailable)?))
                }
                COPY_BARRIER => encode(&host.copies.any_holds(decode(&body)?).await),
                REJOIN => encode(&host.register_replica(from, decode(&body)?).await),
                SCRUB => {
                    host.scrubber().hurry();
                    encode(&Reply::Done)
                }
                SERVE => {
                    let serve: Serve = decode(&body)?;
                    encode(&host.serve_for_address(serve.volume).await)
                }
                ADDRESS => encode(&host.pass_on(from, decode(&body)?).await),
                READ => host.read_here(decode(&body)?).await.ok_or(ServiceError::Unavailable),
                _ => Err(ServiceError::NotOffered),
            }
        })
    }

    fn message(&self, from: &PeerInfo, operation: u16, body: &[u8]) {
        let Some(host) = self.0.upgrade() else { return };
        match operation {
            HEARTBEAT if host.links().is_isolated(from.node) => {}
            HEARTBEAT => {
                if let Ok(beat) = decode(body) {
                    host.beats.push(from.node, from.instance, host.env().now(), beat);
                }
            }
            NEWS => Cluster::events(&*host).add(host.env().wall_millis(), decode::<News>(body).unwrap_or_default()),
            PRESSURE => host.volumes().shares().hear(from.node, decode(body).unwrap_or_default()),
            // Of a newer release.
            _ => {}
        }
    }
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, ServiceError> {
    serde_json::from_slice(body).map_err(|_| ServiceError::Malformed)
}

fn encode(answer: &impl Serialize) -> Result<Vec<u8>, ServiceError> {
    serde_json::to_vec(answer).map_err(|_| ServiceError::Unavailable)
}

impl Host {
    async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeId,
        operation: u16,
        body: &impl Serialize,
        patience: Duration,
    ) -> Option<T> {
        let body = serde_json::to_vec(body).ok()?;
        let peer = self.links().peer(node);
        let answer = peer.request(Class::Control, ServiceId::MEMBERSHIP, operation, &body, patience).await;
        answer.ok().and_then(|answer| serde_json::from_slice(&answer).ok())
    }

    /// The error for a node that did not answer, with its name.
    pub(crate) fn no_answer(&self, node: NodeId) -> crate::ClusterError {
        let name = self.view().nodes.get(&node).map(|node| format!("node {}", node.name));
        crate::ClusterError::NoAnswer(name.unwrap_or_else(|| node.to_string()))
    }

    /// What a node says of itself; `None`: nothing in time.
    pub async fn report_of(&self, node: NodeId) -> Option<NodeReport> {
        if node == self.node_id() {
            return Some(self.report().await);
        }
        self.ask(node, REPORT, &(), Duration::from_secs(1)).await
    }

    /// Asks a node to prepare a hand-over; `None`: no answer in time, or it is of a release that does not know the question.
    pub async fn ask_prepare(&self, node: NodeId, prepare: &Prepare, patience: Duration) -> Option<Reply> {
        self.ask(node, PREPARE, prepare, patience).await
    }

    /// Asks a node to let a volume go; `None`: no answer in time.
    pub async fn ask_release(&self, node: NodeId, release: &Release, patience: Duration) -> Option<Reply> {
        self.ask(node, RELEASE, release, patience).await
    }

    /// Asks a node to serve a volume that has an address; `None`: no answer in time.
    pub async fn ask_serve(&self, node: NodeId, serve: &Serve, patience: Duration) -> Option<Reply> {
        self.ask(node, SERVE, serve, patience).await
    }

    /// Asks the owner of a volume for another size; `None`: no answer in time.
    pub async fn ask_resize(&self, node: NodeId, resize: &Resize, patience: Duration) -> Option<Reply> {
        self.ask(node, RESIZE, resize, patience).await
    }

    /// Asks the owner of a volume what of it is lost; `None`: no answer in time, or it does not know the question.
    pub async fn ask_lost(&self, node: NodeId, lost: &Lost, patience: Duration) -> Option<LostParts> {
        self.ask(node, LOST, lost, patience).await
    }

    /// Asks the owner of a volume what of it cannot be read; `None`: no answer in time, or it does not know the question.
    pub async fn ask_unreadable(
        &self,
        node: NodeId,
        find: &FindUnreadable,
        patience: Duration,
    ) -> Option<Result<Unreadable, String>> {
        self.ask(node, UNREADABLE, find, patience).await
    }

    /// Asks the owner of a volume for a snapshot without a name; `None`: no answer in time, or it does not know the question.
    pub async fn ask_pin(&self, node: NodeId, pin: &Pin, patience: Duration) -> Option<Pinned> {
        self.ask(node, PIN, pin, patience).await
    }

    /// Asks the owner of a volume for a step of a snapshot of several volumes; `None`: no answer in time.
    pub async fn ask_hold(&self, node: NodeId, hold: &HoldVolume, patience: Duration) -> Option<Pinned> {
        self.ask(node, HOLD, hold, patience).await
    }

    /// Asks the owner of a volume what goes with each of its snapshots alone; `None`: no answer in time.
    pub async fn ask_held(&self, node: NodeId, of: &Pin, patience: Duration) -> Option<BTreeMap<u64, u64>> {
        self.ask(node, HELD, of, patience).await
    }

    /// Asks a node to tell the metadata where this one is reached; `None`: no answer in time.
    pub async fn ask_pass_on(&self, node: NodeId, moved: &NewAddress, patience: Duration) -> Option<Reply> {
        self.ask(node, ADDRESS, moved, patience).await
    }

    /// Asks the owner of a volume to have its clients connect again; `None`: no answer in time.
    pub async fn ask_reconnect(&self, node: NodeId, reconnect: &Reconnect, patience: Duration) -> Option<Reply> {
        self.ask(node, RECONNECT, reconnect, patience).await
    }

    /// Has all nodes read their shards now; answers the names of those that did not hear it.
    pub async fn scrub_all(&self) -> Vec<String> {
        let view = self.view();
        let nodes = view.nodes.values().filter(|node| view.node(node.id).is_some());
        let asked = nodes.map(|node| async {
            if node.id == self.node_id() {
                self.scrubber().hurry();
                return None;
            }
            let answer: Option<Reply> = self.ask(node.id, SCRUB, &(), Duration::from_secs(2)).await;
            answer.is_none().then(|| node.name.to_string())
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    /// Asks the owner of a volume for bytes; `None`: it has none to give, or no answer in time.
    pub async fn ask_read(&self, node: NodeId, read: &Read, patience: Duration) -> Option<Vec<u8>> {
        let body = serde_json::to_vec(read).ok()?;
        let peer = self.links().peer(node);
        peer.request(Class::Guest, ServiceId::MEMBERSHIP, READ, &body, patience).await.ok()
    }

    /// Tells the other nodes what has happened. Lost, as messages may be, it is missing among their events.
    pub fn send_news(&self, news: &News) {
        if !news.is_empty() {
            self.send_to_others(NEWS, news);
        }
    }

    /// Has the volumes of the other nodes give way.
    pub fn send_pressure(&self, pressure: Pressure) {
        self.send_to_others(PRESSURE, &pressure);
    }

    fn send_to_others(&self, operation: u16, body: &impl Serialize) {
        let Ok(body) = serde_json::to_vec(body) else { return };
        let view = self.view();
        for node in view.nodes.values().filter(|node| answers(node.state) && node.id != self.node_id()) {
            let _ = self.links().peer(node.id).send(Class::Control, ServiceId::MEMBERSHIP, operation, &body);
        }
    }

    /// Tells the leader how this node is.
    pub fn send_beat(&self, leaving: bool) {
        let status = self.group().status().borrow().clone();
        let leader = status.leader.and_then(|leader| status.members.get(&leader)).map(|member| member.node);
        let Some(leader) = leader.filter(|leader| !self.links().is_isolated(*leader)) else { return };
        let mut unreachable = self.links().unreachable(self.env().now());
        // The beat itself disproves it, if it arrives.
        unreachable.retain(|node| *node != leader);
        let disk_silent_millis = u64::try_from(self.disk_silent_for().as_millis()).unwrap_or(u64::MAX);
        let beat = Heartbeat { disk_silent_millis, unreachable, leaving };
        if leader == self.node_id() {
            self.beats.push(leader, self.instance(), self.env().now(), beat);
        } else if let Ok(body) = serde_json::to_vec(&beat) {
            // Lost, as messages may be: the next one follows.
            let _ = self.links().peer(leader).send(Class::Control, ServiceId::MEMBERSHIP, HEARTBEAT, &body);
        }
    }
}

/// Sends heartbeats until it is aborted.
pub async fn beat(host: Arc<Host>) {
    loop {
        host.send_beat(false);
        host.env().sleep(Options::default().beat_every).await;
    }
}

/// While this node's replica leads: replicas of nodes that were admitted and are no members yet join the group.
pub async fn bring_in(host: Arc<Host>) {
    let mut status = host.group().status();
    while status.wait_for(|status| status.leads()).await.is_ok() {
        bring_in_now(&host).await;
        host.env().sleep(Options::default().beat_every).await;
    }
}

async fn bring_in_now(host: &Host) {
    let members = host.group().status().borrow().members.clone();
    for (&node, record) in &host.view().hosts.nodes {
        let replica = ReplicaId(record.replica);
        host.links().learn_replica(replica, node);
        if members.contains_key(&replica) {
            continue;
        }
        match host.group().add_learner(replica, node).await {
            Ok(()) => tracing::info!(%node, %replica, "added a replica to the metadata group"),
            // Another change is under way, or the lead is gone: at the next look.
            Err(error) => tracing::debug!(%node, %replica, %error, "cannot add a replica to the metadata group yet"),
        }
    }
}
