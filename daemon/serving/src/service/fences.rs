//! The commands that fence and unfence clients (docs/design/ownership.md#fencing).

use super::Serving;
use super::clients::Responses;
use crate::attachments::cluster_address;
use crate::protocol::ClientsAction;
use raft_meta::fences::{ADDRESS_PREFIX, client_name};
use raft_meta::format::DEFAULTS_SINCE;
use raft_meta::{ATTACHMENTS_MAX, Attachment, ClientId, MetaState, NEW_VOLUME};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_api::{ApiError, ClientState, DisconnectedClient, ErrorCode, FenceClients, FencedClients, command};
use xsan_cluster::ClusterError;
use xsan_cluster::mapped::remote_host;
use xsan_cluster::maps::answers;
use xsan_cluster::report::disconnected_client;
use xsan_types::{ErrorKind, NodeId, VolumeId};

/// How long a TCP client must stay connected under probes in order to count as responding.
const PROBE_FOR: Duration = Duration::from_secs(8);
const PROBE_EVERY: Duration = Duration::from_millis(500);
/// How long a host may take to confirm that it has closed connections, or to be marked down.
const CONFIRM_FOR: Duration = Duration::from_secs(15);

type Client = (ClientId, DisconnectedClient);

/// The recorded clients of a volume, including the devices of its snapshots.
fn recorded(view: &MetaState, volume: VolumeId) -> impl Iterator<Item = Client> {
    let shown = |(client, attachment): (&ClientId, &Attachment)| {
        (client.clone(), disconnected_client(view, client, attachment, ClientState::Unknown))
    };
    view.attachments.get(&volume).into_iter().flatten().map(shown)
}

/// The node that has taken the volume. An interrupted takeover by an older host leaves a record of a generation that was never taken.
fn owner(view: &MetaState, volume: VolumeId) -> Option<NodeId> {
    let taken = view.volume(volume).map(|it| it.register().generation);
    view.hosts.served.get(&volume).filter(|it| Some(it.generation) <= taken).map(|it| it.node)
}

/// Whether a node is expected to respond, and can have clients.
fn may_serve(view: &MetaState, node: NodeId) -> bool {
    view.node(node).is_some_and(|node| answers(node.state)) && !view.is_witness(node)
}

/// The clients that a request names.
struct Named<'a> {
    node: Option<NodeId>,
    client: Option<&'a str>,
}

impl<'a> Named<'a> {
    /// `None` if it names none.
    fn of(view: &MetaState, request: &'a FenceClients) -> Result<Option<Self>, ClusterError> {
        let find = |name: &str| {
            let node = view.nodes.values().filter(|node| node.name.as_str() == name).map(|node| node.id).max();
            node.ok_or_else(|| ApiError::not_found("node", name))
        };
        let (node, client) = (request.node.as_deref().map(find).transpose()?, request.client.as_deref());
        Ok((node.is_some() || client.is_some()).then_some(Self { node, client }))
    }

    fn includes(&self, view: &MetaState, (client, shown): &Client) -> bool {
        let is_at = |address: &str| {
            remote_host(client) == Some(address) || client.identity().strip_prefix(ADDRESS_PREFIX) == Some(address)
        };
        let is_on =
            |node| client.node == Some(node) || cluster_address(view, node).is_some_and(|it| is_at(&it.to_string()));
        let is_called = |name: &str| client_name(client.identity()) == name || shown.id == name || is_at(name);
        client.snapshot().is_none() && (self.node.is_some_and(is_on) || self.client.is_some_and(is_called))
    }
}

/// Why a fence has not succeeded: `client` can still write to the volume `name`.
fn still_in_use(view: &MetaState, name: &str, (client, shown): &Client) -> ClusterError {
    let (why, next_step) = match view.can_fence(client) {
        true => (
            "it still responds",
            format!(
                "stop it, or fence it nevertheless with `{}`",
                command!("volume fence {} --client {}", name, shown.id)
            ),
        ),
        false => (
            "the cluster cannot fence it before its upgrade is complete",
            format!("make sure that it has stopped, and run `{}`", command!("volume release {}", name)),
        ),
    };
    let node = shown.node.as_ref().map(|node| format!(" via node {node}")).unwrap_or_default();
    let message = format!("{}{node} can still write to volume {name}, because {why}", shown.description);
    ApiError::new(ErrorKind::Invalid, message, &next_step).with_code(ErrorCode::InUse).into()
}

impl Serving {
    /// Fences and releases the clients that a request names, or else those that do not respond, and returns them.
    ///
    /// # Errors
    /// A named client, or without names any client, can still use it; there is no quorum; an older host does not support it; the
    /// volume cannot be taken from a node that does not respond.
    pub async fn fence_clients(
        &self,
        volume: VolumeId,
        request: &FenceClients,
    ) -> Result<Vec<DisconnectedClient>, ClusterError> {
        let member = self.member();
        let view = member.newest_view().await?;
        let name = view.volume(volume).ok_or_else(|| ClusterError::NoVolume(volume.to_string()))?.name.as_str();
        let named = Named::of(&view, request)?;
        if named.is_some() {
            member.permit(DEFAULTS_SINCE).await?;
            // Another node can remove the record of a reader that is still connected. Its own node restores that now.
            self.ask(volume, ClientsAction::Expel, |node| may_serve(&view, node)).await?;
        }
        let view = member.newest_view().await?;
        let is_full =
            recorded(&view, volume).filter(|(it, _)| named.is_some() || !it.is_reader()).count() >= ATTACHMENTS_MAX;
        let nodes = BTreeSet::from_iter(recorded(&view, volume).filter_map(|(client, _)| client.node));
        // This also removes the records of the clients that have left.
        let responses = self.ask(volume, ClientsAction::Record, |node| nodes.contains(&node)).await?;
        let silent = &nodes - &responses.responded;
        let lost = match &named {
            Some(named) => {
                let view = member.newest_view().await?;
                let lost = Vec::from_iter(recorded(&view, volume).filter(|client| named.includes(&view, client)));
                let is_known = |client| {
                    !lost.is_empty()
                        || view.fences(volume).is_ok_and(|all| all.iter().any(|it| client_name(it) == client))
                };
                if let Some(client) = named.client.filter(|client| !is_known(*client)) {
                    let (message, stat) =
                        (format!("volume {name} has no client {client:?}"), command!("volume stat {}", name));
                    return Err(ApiError::new(ErrorKind::NotFound, message, &format!("see `{stat}`")).into());
                }
                lost
            }
            None => self.unresponsive(volume, responses).await?,
        };
        // A reader loses nothing to a successor, so it is only released unless it is named.
        let must_fence = |client: &ClientId| named.is_some() || !client.is_reader();
        let (view, fenced) = (member.view(), lost.iter().map(|(client, _)| client).filter(|it| must_fence(it)));
        self.record_fences(volume, fenced.clone().filter(|it| view.can_fence(it)).map(ClientId::fence).collect())
            .await?;
        self.expel(volume, fenced.collect(), &silent).await?;
        // Last, so that a repeated request completes an interrupted one.
        let ended = lost.into_iter().filter(|(client, _)| !must_fence(client) || view.can_fence(client));
        let released = self.release_unreported(volume, ended.collect()).await?;
        if named.is_some() {
            // A reader needs no owner on its node, so taking the volume has not stopped it.
            self.confirm_closed(volume).await?;
        }
        if is_full {
            let message = format!("volume {name} has more clients than can be recorded, and only those are fenced");
            let next_step = "stop some of its clients or remove their grants, and repeat the command";
            return Err(ApiError::new(ErrorKind::Invalid, message, next_step).with_code(ErrorCode::InUse).into());
        }
        let view = member.newest_view().await?;
        let is_meant =
            |client: &Client| named.as_ref().map_or(!client.0.is_reader(), |named| named.includes(&view, client));
        let remaining = recorded(&view, volume).find(|client| is_meant(client) && !view.is_fenced(volume, &client.0));
        remaining.map_or(Ok(released), |client| Err(still_in_use(&view, name, &client)))
    }

    /// The clients of the nodes that have not responded, and those that are not known as processes and have no working connection.
    async fn unresponsive(&self, volume: VolumeId, first: Responses) -> Result<Vec<Client>, ClusterError> {
        let (member, Responses { mut known, responded, mut unreported, .. }) = (self.member(), first);
        let (view, began) = (member.newest_view().await?, member.env.now());
        let mut others = Vec::from_iter(recorded(&view, volume).filter(|(client, _)| {
            !client.is_process() && !client.is_reader() && client.node.is_none_or(|node| responded.contains(&node))
        }));
        loop {
            let is_disconnected = |(_, shown): &mut Client| known.disconnected.iter().any(|it| it.id == shown.id);
            unreported.extend(others.extract_if(.., is_disconnected));
            let view = member.view();
            others
                .retain(|(client, _)| remote_host(client).is_some() && view.clients_of(volume).any(|it| it == client));
            if others.is_empty() || view.version() < DEFAULTS_SINCE || member.env.now().since(began) >= PROBE_FOR {
                return Ok(unreported);
            }
            member.env.sleep(PROBE_EVERY).await;
            let has_others = |node| others.iter().any(|(client, _)| client.node == Some(node));
            known = self.ask(volume, ClientsAction::Probe, has_others).await?.known;
        }
    }

    /// Precedes a release, after which no write would fence the disconnected writers that are not known as processes.
    pub(super) async fn fence_disconnected(&self, volume: VolumeId, id: Option<&str>) -> Result<(), ClusterError> {
        let view = self.member().newest_view().await?;
        let mut clients = Vec::from_iter(recorded(&view, volume).filter(|(client, shown)| {
            !client.is_process() && !client.is_reader() && view.can_fence(client) && id.is_none_or(|id| id == shown.id)
        }));
        if clients.is_empty() || view.is_shared(volume) || view.version() < DEFAULTS_SINCE {
            return Ok(());
        }
        let has_clients = |node| clients.iter().any(|(client, _)| client.node == Some(node));
        let responses = self.ask(volume, ClientsAction::List, has_clients).await?;
        clients.retain(|(_, shown)| responses.disconnected().any(|it| it.id == shown.id));
        self.record_fences(volume, clients.iter().map(|(client, _)| client.fence()).collect()).await
    }

    /// Ends the present connections of clients that have just been fenced. An owner that does not confirm that loses the volume.
    async fn expel(
        &self,
        volume: VolumeId,
        clients: Vec<&ClientId>,
        silent: &BTreeSet<NodeId>,
    ) -> Result<(), ClusterError> {
        let (member, view) = (self.member(), self.member().view());
        let (owner, can_expel) = (owner(&view, volume), view.version() >= DEFAULTS_SINCE);
        if can_expel && !clients.is_empty() {
            // A disconnected client may have returned at the owner meanwhile.
            let is_concerned = |node| Some(node) == owner || clients.iter().any(|client| client.node == Some(node));
            let asked =
                self.ask(volume, ClientsAction::Expel, |node| is_concerned(node) && !silent.contains(&node)).await?;
            if owner.map_or(member.own().is_none(), |owner| asked.responded.contains(&owner)) {
                return Ok(());
            }
        }
        // That node may still run, and serve them.
        if clients.iter().any(|client| !client.is_reader() && (can_expel || owner.is_none() || client.node == owner)) {
            let _moved = self.ownership.move_here(volume, || true).await?;
            if owner == member.own() {
                self.ownership.disconnect_writers(volume, Duration::ZERO).await;
            }
        }
        Ok(())
    }

    /// Follows a change of grants or certificates. Returns when the connections that have lost their access are closed.
    ///
    /// # Errors
    /// A host neither confirms that nor is marked down.
    pub async fn confirm_revocation(&self) -> Result<(), ClusterError> {
        // A host reviews all its connections, whichever volume is named. An older one closes them without a confirmation.
        if self.member().view().version() < DEFAULTS_SINCE { Ok(()) } else { self.confirm_closed(NEW_VOLUME).await }
    }

    /// Waits until every host has closed the connections that are fenced or lack a grant, or is marked down.
    async fn confirm_closed(&self, volume: VolumeId) -> Result<(), ClusterError> {
        let (member, began) = (self.member(), self.member().env.now());
        let mut due = BTreeSet::from_iter(member.view().nodes.keys().copied().filter(|node| !member.is(*node)));
        loop {
            let view = member.view();
            due.retain(|node| may_serve(&view, *node));
            let responses = self.ask(volume, ClientsAction::Expel, |node| due.contains(&node)).await;
            if let Ok(Responses { responded, .. }) = responses {
                due.retain(|node| !responded.contains(node));
                if due.is_empty() {
                    return Ok(());
                }
            }
            if member.env.now().since(began) >= CONFIRM_FOR {
                let node = due.first().and_then(|node| view.node(*node));
                let node = node.map_or_else(|| "this node".to_owned(), |node| format!("node {}", node.name));
                let message =
                    format!("the change is recorded, but {node} has not confirmed it, and may still serve the clients");
                let next_step =
                    "see `xsan health`; that node closes their connections as soon as it learns of the change";
                return Err(ApiError::new(ErrorKind::Unavailable, message, next_step).into());
            }
            member.env.sleep(PROBE_EVERY).await;
        }
    }

    pub(super) async fn record_fences(&self, volume: VolumeId, fences: Vec<String>) -> Result<(), ClusterError> {
        if fences.is_empty() {
            return Ok(());
        }
        let record = self.member().transact(|view, transaction| {
            transaction.fence(view, volume, fences.clone());
            Ok(())
        });
        record.await
    }

    /// Lifts these fences, and returns those that existed.
    ///
    /// # Errors
    /// There is no quorum.
    pub async fn unfence_clients(
        &self,
        volume: VolumeId,
        is_selected: impl Fn(&str) -> bool + Copy + Send + Sync,
    ) -> Result<FencedClients, ClusterError> {
        let lifted = self.member().transact(|view, transaction| Ok(transaction.unfence(view, volume, is_selected)));
        Ok(FencedClients { processes: lifted.await? })
    }

    /// The clients that are fenced.
    ///
    /// # Errors
    /// A record cannot be decoded.
    pub fn fenced_clients(&self, volume: VolumeId) -> Result<FencedClients, ClusterError> {
        Ok(FencedClients { processes: self.member().view().fences(volume)? })
    }
}
