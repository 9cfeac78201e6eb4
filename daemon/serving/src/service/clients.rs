//! Operations that concern the clients of a volume on all hosts (docs/design/ownership.md#commands).

use super::Serving;
use crate::attachments::RECORD_FOR;
use crate::export::export_key;
use crate::guard::Guard;
use crate::ownership::{DOWN_RESPOND_WITHIN, Demand, POLL_EVERY};
use crate::protocol::{Clients, ClientsAction, KnownClients};
use crate::routine;
use raft_meta::{ClientId, MetaError, MetaState, Node, NodeState};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_api::{DisconnectedClient, command};
use xsan_cluster::mapped::snapshot_device;
use xsan_cluster::maps::answers;
use xsan_cluster::report::unreported_clients;
use xsan_cluster::{ClusterError, refused};
use xsan_types::{ErrorKind, NodeId, VolumeId};

/// How long a host may take to respond to [`Clients`].
const RESPOND_WITHIN: Duration = Duration::from_secs(3);
/// For how long a failed request to a node that is up is repeated.
const RETRY_FOR: Duration = Duration::from_secs(1);
/// How long a release waits for the metadata.
const RELEASE_FOR: Duration = Duration::from_secs(10);

/// The responses of all hosts to [`Clients`].
pub(super) struct Responses {
    pub known: KnownClients,
    /// The nodes that have responded, including this one.
    pub responded: BTreeSet<NodeId>,
    /// The recorded clients of the hosts that did not respond.
    pub unreported: Vec<(ClientId, DisconnectedClient)>,
}

impl Responses {
    /// The clients that have no connection, or whose host did not respond.
    pub fn disconnected(&self) -> impl Iterator<Item = &DisconnectedClient> {
        self.known.disconnected.iter().chain(self.unreported.iter().map(|(_, client)| client))
    }

    fn refuse_disconnected(&self, view: &MetaState, volume: &raft_meta::Volume) -> Result<(), ClusterError> {
        let devices = xsan_cluster::mapped::devices(view, volume.id);
        let clients =
            Vec::from_iter(self.disconnected().filter(|client| !client.has_snapshot_among(&devices)).cloned());
        clients.is_empty().ok_or_else(|| {
            let name = volume.name.as_str();
            let (message, next_step) = (DisconnectedClient::refusal(name, &clients), DisconnectedClient::advice(name));
            refused(ErrorKind::Invalid, message, next_step).with_code(xsan_api::ErrorCode::InUse)
        })
    }
}

impl Serving {
    /// Handles [`Clients`]. Returns `None` without a quorum, because this node may not know all its clients then.
    pub(super) async fn clients_here(&self, Clients { volume, action }: Clients) -> Option<KnownClients> {
        let (attachments, member) = (&self.attachments, self.member());
        member.env.timeout(2 * RECORD_FOR, member.newest_view()).await?.ok()?;
        match (&action, self.ownership.sessions()) {
            (ClientsAction::Probe, Some(sessions)) => sessions.probe_writers(&export_key(volume)),
            (ClientsAction::Expel, Some(sessions)) => {
                attachments.condemn_overtaken(volume);
                // A lift that came later would undo the fence that the command is about to confirm.
                attachments.lift_needless().await;
                member.env.timeout(RESPOND_WITHIN, sessions.disconnect_fenced(&export_key(volume))).await?;
                member.env.timeout(RESPOND_WITHIN, attachments.record(false)).await?.ok()?;
            }
            _ => {}
        }
        // In this order, a connection that is interrupted meanwhile is counted twice instead of never.
        let connected = self.ownership.clients(volume).len().max(attachments.connections(volume));
        let mut disconnected = attachments.disconnected(volume);
        if connected == 0 && matches!(action, ClientsAction::Record) {
            // The record of a client that has left would stop the command, or admit that client again.
            attachments.record_volume(volume).await.ok()?;
        }
        if let ClientsAction::Release { id } = &action {
            disconnected.retain(|(_, shown)| id.as_ref().is_none_or(|id| *id == shown.id));
            disconnected.iter().for_each(|(client, _)| attachments.release(volume, client.clone()));
        }
        if matches!(action, ClientsAction::Release { .. } | ClientsAction::Record) {
            member.env.timeout(RECORD_FOR, attachments.record(true)).await;
        }
        Some(KnownClients { connected, disconnected: disconnected.into_iter().map(|(_, shown)| shown).collect() })
    }

    /// Sends a request to all hosts, including this one.
    async fn ask_all(&self, volume: VolumeId, action: ClientsAction) -> Result<Responses, ClusterError> {
        self.ask(volume, action, |_| true).await
    }

    /// Sends a request to this host, and to the selected ones.
    pub(super) async fn ask(
        &self,
        volume: VolumeId,
        action: ClientsAction,
        is_selected: impl Fn(NodeId) -> bool,
    ) -> Result<Responses, ClusterError> {
        let (member, request) = (self.member(), &Clients { volume, action });
        let view = member.view();
        let is_other = |node: &&Node| node.state != NodeState::Removed && !member.is(node.id) && is_selected(node.id);
        let calls = view.nodes.values().filter(is_other).map(|node| async {
            let timeout = if answers(node.state) { RESPOND_WITHIN } else { DOWN_RESPOND_WITHIN };
            let mut first_failure = None;
            // A stall of either node breaks their connection, and former clients would then seem to be connected.
            let is_up = || member.view().node(node.id).is_some_and(|node| node.state == NodeState::Up);
            loop {
                if let Some(known) = member.call(node.id, request, timeout).await {
                    return Some((node.id, known));
                }
                let now = member.env.now();
                if !is_up() || now.since(*first_failure.get_or_insert(now)) >= RETRY_FOR {
                    return None;
                }
                member.env.sleep(POLL_EVERY).await;
            }
        });
        let calls = futures::future::join_all(calls);
        let (here, others) = futures::future::join(self.clients_here(request.clone()), calls).await;
        let (mut known, mut responded) = (here.ok_or(MetaError::NoAnswer)?, BTreeSet::from_iter(member.own()));
        for (node, KnownClients { connected, disconnected }) in others.into_iter().flatten() {
            responded.insert(node);
            known.connected += connected;
            known.disconnected.extend(disconnected);
        }
        let view = member.view();
        let unreported = unreported_clients(&view, volume, |node| responded.contains(&node) || !is_selected(node));
        let unreported = unreported.map(|(client, shown)| (client.clone(), shown)).collect();
        Ok(Responses { known, responded, unreported })
    }

    /// Runs a command if a volume has no clients. Its steps fail once one has arrived.
    ///
    /// # Errors
    /// `in_use` of the number of connected clients; a client may reconnect; there is no quorum; those of `command`.
    pub async fn run_if_unused<T>(
        &self,
        volume: &raft_meta::Volume,
        in_use: impl FnOnce(usize) -> ClusterError,
        command: impl Future<Output = Result<T, ClusterError>>,
    ) -> Result<T, ClusterError> {
        let guard = Guard::of(&self.member().view(), volume.id);
        let responses = self.ask_all(volume.id, ClientsAction::Record).await?;
        // This includes the removals with which the nodes have responded.
        let view = self.member().newest_view().await?;
        if responses.known.connected > 0 {
            return Err(in_use(responses.known.connected));
        }
        responses.refuse_disconnected(&view, volume)?;
        self.run_guarded(guard.unused(), command).await
    }

    /// As [`Serving::run_if_unused`], regardless of the clients that the volume already has.
    ///
    /// # Errors
    /// There is no quorum; those of `command`.
    pub async fn run_forced<T>(
        &self,
        volume: VolumeId,
        command: impl Future<Output = Result<T, ClusterError>>,
    ) -> Result<T, ClusterError> {
        let view = self.member().view();
        let guard = Guard::of(&view, volume);
        // A client that has just left must not be fenced with those that the command cuts off.
        let has_clients = |node| view.clients_of(volume).any(|client| client.node == Some(node));
        let is_up = |node| view.node(node).is_some_and(|node| node.state == NodeState::Up);
        if view.clients_of(volume).next().is_some() {
            self.ask(volume, ClientsAction::Record, |node| has_clients(node) && is_up(node)).await?;
        }
        self.run_guarded(guard, command).await
    }

    async fn run_guarded<T>(
        &self,
        guard: Guard,
        command: impl Future<Output = Result<T, ClusterError>>,
    ) -> Result<T, ClusterError> {
        guard.check(&self.member().view())?;
        match guard.apply_to(command).await {
            Err(error) if error.kind() == ErrorKind::Fenced => guard.check(&self.member().view()).and(Err(error)),
            outcome => outcome,
        }
    }

    /// Checks that no client uses a volume without a connection.
    ///
    /// # Errors
    /// a client may reconnect; there is no quorum.
    pub async fn refuse_disconnected(&self, volume: &raft_meta::Volume) -> Result<(), ClusterError> {
        self.ask_all(volume.id, ClientsAction::List).await?.refuse_disconnected(&self.member().view(), volume)
    }

    /// Checks that no host has mapped the snapshot with this name, or any snapshot of the volume.
    ///
    /// # Errors
    /// One has; there is no quorum.
    pub async fn refuse_mapped_snapshots(
        &self,
        volume: &raft_meta::Volume,
        name: Option<&str>,
    ) -> Result<(), ClusterError> {
        let member = self.member();
        if snapshot_device(&member.view(), volume.id, name).is_none() {
            return Ok(());
        }
        let responses = self.ask_all(volume.id, ClientsAction::Record).await?;
        let Some(device) = snapshot_device(&*member.newest_view().await?, volume.id, name) else { return Ok(()) };
        let message =
            format!("snapshot {} is mapped on {}", device.name, device.host.as_deref().unwrap_or("this host"));
        let mut next_step = format!("run `{}` there", command!("volume unmap {}", device.name));
        if responses.disconnected().any(|client| client.id == device.client) {
            next_step += &format!(
                "; if the device or its host is gone, run `{}`",
                command!("volume release {} --client {}", volume.name, device.client)
            );
        }
        Err(refused(ErrorKind::Invalid, message, next_step))
    }

    /// Releases the disconnected client with this ID, or all of them, and returns those that were released. It fences the writers
    /// that may still run unseen: the processes of nodes that are down, and all other kinds.
    ///
    /// # Errors
    /// There is no quorum; the owner is down, and this node cannot serve the volume.
    pub async fn release_clients(
        &self,
        volume: VolumeId,
        id: Option<String>,
    ) -> Result<Vec<DisconnectedClient>, ClusterError> {
        self.fence_disconnected(volume, id.as_deref()).await?;
        let Responses { known, unreported, .. } =
            self.ask_all(volume, ClientsAction::Release { id: id.clone() }).await?;
        let (selected, kept): (Vec<_>, Vec<_>) =
            unreported.into_iter().partition(|(_, shown)| id.as_ref().is_none_or(|id| *id == shown.id));
        let has_writer = |clients: &[(ClientId, _)]| clients.iter().any(|(client, _)| !client.is_reader());
        // An owner that is only cut off does not learn of the release, and would admit writers that no command knows of.
        let takes_over = has_writer(&selected)
            && !has_writer(&kept)
            && self.ownership.other_owner(&self.member().view(), volume).is_none();
        if takes_over {
            self.volumes().check_may_serve(volume).await?;
        }
        // Without their records, no later write would fence them. A node that is only slow records its clients again.
        let view = self.member().view();
        if !view.is_shared(volume) {
            let is_down = |node| view.node(node).is_none_or(|node| !answers(node.state));
            let is_lost = |client: &&ClientId| client.is_process() && client.node.is_some_and(is_down);
            let writers = selected.iter().map(|it| &it.0).filter(|client| !client.is_reader());
            self.record_fences(volume, writers.filter(is_lost).map(ClientId::fence).collect()).await?;
        }
        let released = self.release_unreported(volume, selected).await?;
        if takes_over {
            // It continues in the background. The clients of a volume that cannot be opened are released too, for a salvage.
            self.member().env.timeout(RESPOND_WITHIN, routine::open(&self.ownership, volume, Demand::Routine)).await;
        }
        Ok([known.disconnected, released].concat())
    }

    pub(super) async fn release_unreported(
        &self,
        volume: VolumeId,
        clients: Vec<(ClientId, DisconnectedClient)>,
    ) -> Result<Vec<DisconnectedClient>, ClusterError> {
        let mut released = Vec::new();
        for (client, shown) in clients {
            self.attachments.release(volume, client);
            released.push(shown);
        }
        self.member().env.timeout(RELEASE_FOR, self.attachments.record(true)).await.ok_or(MetaError::NoAnswer)??;
        Ok(released)
    }
}
