//! Operations that concern the clients of a volume on all hosts (RFC 0047).

use super::Serving;
use crate::attachments::{EXCLUDE_FOR, Fenced, RECORD_FOR, is_reader};
use crate::intent::{Intent, RevokedBy};
use crate::lease::{stopped, unless, until_abandoned, while_renewed};
use crate::ownership::Demand;
use crate::protocol::{Clients, ClientsAction, KnownClients};
use crate::routine;
use raft_meta::{ClientId, MetaError, MetaState, Node, NodeState};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use xsan_api::{DisconnectedClient, FencedClients};
use xsan_cluster::ClusterError;
use xsan_cluster::mapped::{devices, snapshot_device};
use xsan_cluster::maps::answers;
use xsan_cluster::report::unreported_clients;
use xsan_env::process::Process;
use xsan_types::{ErrorKind, VolumeId};

/// How long a host may take to respond.
const RESPOND_WITHIN: Duration = Duration::from_secs(3);
/// The same for a host that is marked down. It may still have clients.
const DOWN_RESPOND_WITHIN: Duration = Duration::from_millis(500);
/// For how long, and how often, a failed request to a node that is up is repeated.
const RETRY_FOR: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// A command stops this long before other hosts admit clients again. It covers clock drift, and requests in flight.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);
/// How long a release waits for the metadata.
const RELEASE_FOR: Duration = Duration::from_secs(10);
/// How long it waits for its takeover, which then continues in the background.
const TAKE_OVER_FOR: Duration = Duration::from_secs(3);

/// The responses of all hosts.
#[derive(Default)]
struct Responses {
    known: KnownClients,
    /// Every host has responded.
    is_complete: bool,
    /// The recorded clients of the hosts that did not respond.
    unreported: Vec<(ClientId, DisconnectedClient)>,
}

impl Responses {
    fn refuse_disconnected(self, view: &MetaState, volume: &raft_meta::Volume) -> Result<(), ClusterError> {
        let mut clients = self.known.disconnected;
        clients.extend(self.unreported.into_iter().map(|(_, client)| client));
        let devices = devices(view, volume.id);
        clients.retain(|client| !client.has_snapshot_among(&devices));
        if clients.is_empty() {
            Ok(())
        } else {
            Err(ClusterError::Disconnected { name: volume.name.to_string(), clients })
        }
    }
}

fn has_new_client(before: &MetaState, view: &MetaState, volume: VolumeId) -> bool {
    let known = |client| before.attachments.get(&volume)?.get(client);
    view.attachments
        .get(&volume)
        .is_some_and(|clients| clients.iter().any(|(it, record)| it.snapshot().is_none() && known(it) != Some(record)))
}

/// Ends the exclusion of a command that is dropped, so that clients need not wait until it expires.
struct Exclusion<'a> {
    serving: &'a Serving,
    volume: VolumeId,
    ticket: Option<u64>,
}

impl Drop for Exclusion<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        let (volume, member, attachments) =
            (self.volume, self.serving.member().clone(), self.serving.attachments.clone());
        drop(self.serving.member().env.spawn("admit clients", async move {
            let Ok(view) = member.newest_view().await else { return };
            attachments.end_exclusion(volume, ticket);
            let request = Clients { volume, action: ClientsAction::Admit { ticket } };
            let others: Vec<_> = view.nodes.keys().copied().filter(|node| !member.is(*node)).collect();
            futures::future::join_all(others.into_iter().map(|node| member.call(node, &request, RESPOND_WITHIN))).await;
        }));
    }
}

impl Serving {
    /// Handles [`Clients`]. Returns `None` without a quorum, because this node may not know all its clients then.
    pub(super) async fn clients_here(&self, Clients { volume, action }: Clients) -> Option<KnownClients> {
        let (attachments, member) = (&self.attachments, self.member());
        if let ClientsAction::Exclude { ticket } = action {
            attachments.exclude(volume, ticket);
        }
        let is_current = matches!(member.env.timeout(2 * RECORD_FOR, member.newest_view()).await, Some(Ok(_)));
        if let ClientsAction::Admit { ticket } = action {
            // After the barrier, so that the waiting clients see the command's result.
            attachments.end_exclusion(volume, ticket);
        }
        if !is_current {
            return None;
        }
        // In this order, a connection that is interrupted meanwhile is counted twice instead of never.
        let connected = self.clients(volume).max(attachments.connections(volume));
        let mut disconnected = attachments.disconnected(volume);
        if connected == 0 && matches!(action, ClientsAction::Exclude { .. }) {
            // The record of a client that has left would admit it again, unnoticed by the command.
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

    /// After an upgrade, finds the idle guests that use one of the NBD `sockets`, because the older daemon did not record them.
    pub async fn discover_guests(&self, sockets: Vec<String>) {
        self.attachments.discover(sockets).await;
    }

    /// Sends a request to all hosts, including this one.
    async fn ask_all(&self, volume: VolumeId, action: ClientsAction) -> Result<Responses, ClusterError> {
        let (member, request) = (self.member(), &Clients { volume, action });
        let view = member.view();
        let is_other = |node: &&Node| node.state != NodeState::Removed && !member.is(node.id);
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
                member.env.sleep(RETRY_AFTER).await;
            }
        });
        let calls = futures::future::join_all(calls);
        let (here, others) = futures::future::join(self.clients_here(request.clone()), calls).await;
        let (mut known, mut responded) = (here.ok_or(MetaError::NoAnswer)?, BTreeSet::from_iter(member.own()));
        let is_complete = others.iter().all(Option::is_some);
        for (node, KnownClients { connected, disconnected }) in others.into_iter().flatten() {
            responded.insert(node);
            known.connected += connected;
            known.disconnected.extend(disconnected);
        }
        let view = member.view();
        let unreported = unreported_clients(&view, volume, |node| responded.contains(&node));
        Ok(Responses {
            known,
            is_complete,
            unreported: unreported.map(|(client, shown)| (client.clone(), shown)).collect(),
        })
    }

    /// Runs `operation` if a volume has no clients, and makes new ones wait until it has finished. It is dropped if they can
    /// no longer be kept out.
    ///
    /// # Errors
    /// `in_use` of the number of connected clients; `Disconnected`; there is no quorum; those of `operation`.
    pub async fn while_unused<T>(
        &self,
        volume: &raft_meta::Volume,
        in_use: impl FnOnce(usize) -> ClusterError,
        operation: impl Future<Output = Result<T, ClusterError>>,
    ) -> Result<T, ClusterError> {
        self.while_unused_and_awaited(volume, in_use, || true, operation).await
    }

    /// As [`Serving::while_unused`]. If a host has missed the exclusion, the operation also stops when `is_awaited` becomes false:
    /// a client of that host could come and go between two of its steps.
    ///
    /// # Errors
    /// As [`Serving::while_unused`].
    pub async fn while_unused_and_awaited<T>(
        &self,
        volume: &raft_meta::Volume,
        in_use: impl FnOnce(usize) -> ClusterError,
        is_awaited: impl Fn() -> bool,
        operation: impl Future<Output = Result<T, ClusterError>>,
    ) -> Result<T, ClusterError> {
        let (before, has_clients) = (self.member().view(), AtomicBool::new(false));
        let checked = |responses: Responses| async {
            if responses.known.connected > 0 {
                return Err(in_use(responses.known.connected));
            }
            // This includes the removals with which the nodes have responded.
            let (view, is_complete) = (self.member().newest_view().await?, responses.is_complete);
            let operation = until_abandoned(move || is_complete || is_awaited(), operation);
            responses.refuse_disconnected(&view, volume)?;
            // A node that has restarted, or has missed the request, admits clients.
            let is_used = || has_clients.load(Relaxed) || has_new_client(&before, &self.member().view(), volume.id);
            unless(|| is_used().then(|| stopped("a client has opened the volume")), Box::pin(operation)).await
        };
        self.with_exclusion(volume.id, &has_clients, checked).await
    }

    /// As [`Serving::while_unused`], regardless of the clients that the volume already has.
    ///
    /// # Errors
    /// There is no quorum; those of `operation`.
    pub async fn without_new_clients<T>(
        &self,
        volume: VolumeId,
        operation: impl Future<Output = Result<T, ClusterError>>,
    ) -> Result<T, ClusterError> {
        self.with_exclusion(volume, &AtomicBool::default(), |_| operation).await
    }

    /// A renewal that finds a connected client sets `has_clients`.
    async fn with_exclusion<T, F: Future<Output = Result<T, ClusterError>>>(
        &self,
        volume: VolumeId,
        has_clients: &AtomicBool,
        operation: impl FnOnce(Responses) -> F,
    ) -> Result<T, ClusterError> {
        let (env, ticket) = (&self.member().env, self.member().env.random());
        let exclude = || self.ask_all(volume, ClientsAction::Exclude { ticket });
        let mut exclusion = Exclusion { serving: self, volume, ticket: Some(ticket) };
        let excluded = Box::pin(async { operation(exclude().await?).await });
        let renew = || async {
            let Ok(responses) = exclude().await else { return false };
            has_clients.fetch_or(responses.known.connected > 0, Relaxed);
            true
        };
        let outcome = while_renewed(env, env.now(), EXCLUDE_FOR.saturating_sub(EXPIRY_MARGIN), renew, excluded).await;
        // An exclusion expires if this fails.
        let _ = self.ask_all(volume, ClientsAction::Admit { ticket }).await;
        exclusion.ticket = None;
        outcome
    }

    /// Precedes the last step of a command that keeps new clients out, because that step can outlast the exclusion. A volume in the
    /// trash needs no intent.
    ///
    /// # Errors
    /// There is no quorum.
    pub async fn declare_intent(&self, volume: VolumeId) -> Result<Option<Intent>, ClusterError> {
        let member = self.member();
        if member.view().is_trashed(volume) {
            return Ok(None);
        }
        Intent::declare(member, volume, RevokedBy::AnyClient).await
    }

    /// Checks that no client uses a volume without a connection.
    ///
    /// # Errors
    /// `Disconnected`; there is no quorum.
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
        let Responses { known, unreported, .. } = self.ask_all(volume.id, ClientsAction::Record).await?;
        let Some(device) = snapshot_device(&*member.newest_view().await?, volume.id, name) else { return Ok(()) };
        let message =
            format!("snapshot {} is mapped on {}", device.name, device.host.as_deref().unwrap_or("this host"));
        let mut next_step = format!("run `xsan volume unmap {}` there", device.name);
        if known.disconnected.iter().chain(unreported.iter().map(|it| &it.1)).any(|client| client.id == device.client) {
            next_step += &format!(
                "; if the device or its host is gone, run `xsan volume release {} --client {}`",
                volume.name, device.client
            );
        }
        Err(ClusterError::Refused { kind: ErrorKind::Invalid, message, next_step })
    }

    /// Releases the disconnected client with this ID, or all of them, and returns those that were released.
    ///
    /// # Errors
    /// There is no quorum; the owner is down, and this node cannot serve the volume.
    pub async fn release_clients(
        &self,
        volume: VolumeId,
        id: Option<String>,
    ) -> Result<Vec<DisconnectedClient>, ClusterError> {
        let Responses { known, unreported, .. } =
            self.ask_all(volume, ClientsAction::Release { id: id.clone() }).await?;
        let (selected, kept): (Vec<_>, Vec<_>) =
            unreported.into_iter().partition(|(_, shown)| id.as_ref().is_none_or(|id| *id == shown.id));
        let has_writer = |clients: &[(ClientId, _)]| clients.iter().any(|(client, _)| !is_reader(client));
        // An owner that is only cut off does not learn of the release, and would admit writers that no command knows of.
        let takes_over = has_writer(&selected)
            && !has_writer(&kept)
            && self.ownership.other_owner(&self.member().view(), volume).is_none();
        if takes_over {
            self.volumes().check_may_serve(volume).await?;
        }
        let released = self.release_unreported(volume, selected).await?;
        if takes_over {
            // The clients of a volume that cannot be opened are released too, so that it can be salvaged.
            self.member().env.timeout(TAKE_OVER_FOR, routine::open(&self.ownership, volume, Demand::Routine)).await;
        }
        Ok([known.disconnected, released].concat())
    }

    /// Releases the clients of the nodes that do not respond, and returns them. The processes among them can never write to the
    /// volume again (RFC 0082).
    ///
    /// # Errors
    /// There is no quorum; an older host does not support it; the volume cannot be taken from such a node.
    pub async fn fence_clients(&self, volume: VolumeId) -> Result<Vec<DisconnectedClient>, ClusterError> {
        let member = self.member();
        let view = member.newest_view().await?;
        let recorded = view.attachments.get(&volume);
        if recorded.is_none_or(|clients| clients.keys().all(|client| client.node == member.own())) {
            return Ok(Vec::new());
        }
        let unreported = self.ask_all(volume, ClientsAction::List).await?.unreported;
        let writers = || unreported.iter().map(|(client, _)| client).filter(|client| !is_reader(client));
        let processes: Vec<String> =
            writers().map(|it| it.key.clone()).filter(|key| Process::parse(key).is_some()).collect();
        if !processes.is_empty() {
            let record = member.transact(|view, transaction| {
                transaction.put(view, Some(volume), "", &Fenced::of(view, volume).unwrap_or_default().with(&processes));
                Ok(())
            });
            record.await?;
        }
        // An interrupted takeover leaves a record of a generation that was never taken.
        let view = member.view();
        let taken = view.volume(volume).map(|it| it.register().generation);
        let owner = view.hosts.served.get(&volume).filter(|it| Some(it.generation) <= taken).map(|it| it.node);
        // That node may still run, and serve them on their present connections.
        if writers().any(|client| owner.is_none() || client.node == owner) {
            self.ownership.move_here(volume, || true).await?;
        }
        // Last, so that a repeated request completes an interrupted one.
        self.release_unreported(volume, unreported).await
    }

    /// The processes that were fenced.
    ///
    /// # Errors
    /// The record cannot be decoded.
    pub fn fenced_clients(&self, volume: VolumeId) -> Result<FencedClients, ClusterError> {
        Ok(FencedClients { processes: Fenced::of(&self.member().view(), volume)?.0 })
    }

    async fn release_unreported(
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
