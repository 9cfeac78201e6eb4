//! Decides about each client before it opens a volume: it may be fenced, or another node may have its guest.

use crate::attachments::{Attachments, process_of};
use crate::export::{export_info, parse_key};
use crate::fenced::FencedExport;
use crate::ownership::Ownership;
use crate::protocol::{Clients, ClientsAction};
use crate::standby::Standby;
use raft_meta::fences::{client_name, is_lasting};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_api::{ClientState, DisconnectedClient, FencedClients, command};
use xsan_cluster::maps::answers;
use xsan_cluster::report::disconnected_client;
use xsan_env::runtime::BoxFuture;
use xsan_gateway::observer::{Connection, Observer, Requester};
use xsan_gateway::{OpenError, Opened, Peer};

/// How long a client waits for another node to confirm its guest. This delays a failover.
const CONFIRM_WITHIN: Duration = Duration::from_secs(1);
/// How often that node is asked again after a refusal.
const CONFIRM_EVERY: Duration = Duration::from_secs(2);

/// Observes the gateway. The references are weak because `Ownership` holds the gateway.
#[derive(Clone)]
pub(super) struct Admission {
    pub attachments: Arc<Attachments>,
    pub ownership: Weak<Ownership>,
    pub standby: Weak<Standby>,
}

impl Admission {
    /// The disconnected clients that other nodes confirm to be running, unless there is none or this client may open the volume regardless.
    async fn running_elsewhere(&self, name: &str, peer: &str) -> Option<Vec<DisconnectedClient>> {
        let (ownership, standby) = (self.ownership.upgrade()?, self.standby.upgrade()?);
        let (member, view) = (&ownership.member, ownership.member.view());
        let volume = view.volume_named(name)?.id;
        let (readers, writers): (Vec<_>, Vec<_>) = view.attachments.get(&volume)?.iter().partition(|(client, _)| {
            // A fenced guest has no use for the volume.
            client.is_reader() || view.is_fenced(volume, client)
        });
        let key = process_of(peer).map(|process| process.to_string());
        // A client that may be reconnecting is never refused.
        let may_be_attached =
            writers.iter().any(|(client, _)| client.node == member.own() || Some(&client.key) == key.as_ref());
        // A snapshot or a reader that has opened the volume here does not end the guest's protection.
        let is_served_here =
            ownership.volumes.serving(volume).is_some_and(|attached| attached.is_requested.load(Ordering::Relaxed));
        if may_be_attached || is_served_here || view.is_shared(volume) || standby.is_granted(volume) {
            return None;
        }
        let processes = writers.iter().map(|(client, _)| client).filter(|client| client.is_process());
        let mut nodes: BTreeSet<_> = processes.filter_map(|client| client.node).collect();
        nodes.retain(|node| view.node(*node).is_some_and(|node| answers(node.state)));
        let request = Clients { volume, action: ClientsAction::List };
        let calls = nodes.into_iter().map(|node| member.call(node, &request, CONFIRM_WITHIN));
        let responses = futures::future::join_all(calls).await;
        let disconnected = responses.into_iter().flatten().flat_map(|known| known.disconnected);
        let id = |(client, attachment)| disconnected_client(&view, client, attachment, ClientState::Unknown).id;
        let readers: BTreeSet<String> = readers.into_iter().map(id).collect();
        let is_guest =
            |client: &DisconnectedClient| client.state == ClientState::Running && !readers.contains(&client.id);
        Some(Vec::from_iter(disconnected.filter(is_guest))).filter(|guests| !guests.is_empty())
    }

    /// Keeps a refusal in health while the disconnected client keeps the volume, because nobody can use it until then.
    fn follow_refusal(&self, name: String, peer: String) {
        let Some((ownership, held)) = self.ownership.upgrade().zip(self.attachments.hold_refusal(&name)) else {
            return;
        };
        let (env, this) = (ownership.member.env.clone(), self.clone());
        drop(env.clone().spawn("refusal", async move {
            let _held = held;
            loop {
                env.sleep(CONFIRM_EVERY).await;
                if this.running_elsewhere(&name, &peer).await.is_none() {
                    return;
                }
            }
        }));
    }

    /// The owner, and the node to which a guest migrates, or has migrated before the volume could follow. Clients of this node are
    /// not concerned while it has the source.
    async fn migration(&self, name: &str) -> Option<(String, String)> {
        let (ownership, standby) = (self.ownership.upgrade()?, self.standby.upgrade()?);
        let (member, view) = (&ownership.member, ownership.member.view());
        let volume = view.volume_named(name)?.id;
        let owner = view.hosts.served.get(&volume)?.node;
        let guests = view.standby_clients(volume).filter(|client| !view.is_fenced(volume, client));
        let node = guests.filter_map(|client| client.node).find(|node| *node != owner && !member.is(*node))?;
        let node = view.node(node).filter(|node| answers(node.state))?;
        if self.attachments.has_writer(volume) || view.is_shared(volume) || standby.is_granted(volume) {
            return None;
        }
        let known = member.call(node.id, &Clients { volume, action: ClientsAction::List }, CONFIRM_WITHIN).await?;
        let owner = view.node(owner)?;
        (known.connected > 0).then(|| (owner.name.to_string(), node.name.to_string()))
    }

    /// See [`Observer::fence`].
    async fn answer_if_fenced(&self, name: &str, requester: &Requester) -> Option<Opened> {
        let (member, name) = (self.ownership.upgrade()?.member.clone(), crate::incomplete::without_token(name));
        self.attachments.fenced(name, requester)?;
        // It may just have closed the volume here, or have been unfenced at another host.
        self.attachments.lift_needless().await;
        member.env.timeout(CONFIRM_WITHIN, member.newest_view()).await;
        let ((volume, client), fence) = self.attachments.fenced(name, requester)?;
        let (view, is_snapshot) = (member.view(), client.snapshot().is_some());
        let Requester { peer, is_device, .. } = requester;
        let was_its_volume = !view.is_fenced_from_name(volume, &client);
        tracing::warn!(volume = name, peer = peer.address, "a fenced client gets no access to the volume");
        let presence = self.attachments.note_return((volume, client), requester).await;
        let refusal = match is_lasting(&fence) {
            // It may be a new guest or the destination of a migration, which must fail before it runs.
            true => {
                let unfence = command!("volume unfence {} --client {}", view.volume(volume)?.name, client_name(&fence));
                let why = if *is_device {
                    FencedClients::REFUSAL
                } else if is_snapshot {
                    "a client from here has lost an earlier snapshot of this name, and is fenced"
                } else {
                    "a client from here has lost the volume, and is fenced"
                };
                format!("{why}; once the old guest or device has stopped, run `{unfence}`")
            }
            false if *is_device => FencedClients::REFUSAL.to_owned(),
            // QEMU takes a refusal for an outage, and could not even quit.
            false => {
                let info = export_info(&view, name, peer.transport)?;
                return Some(Ok(Arc::new(FencedExport { member, volume, info, was_its_volume, _presence: presence })));
            }
        };
        Some(Err(OpenError::Unavailable(refusal)))
    }
}

impl Observer for Admission {
    fn fence<'a>(&'a self, name: &'a str, requester: &'a Requester) -> BoxFuture<'a, Option<Opened>> {
        Box::pin(self.answer_if_fenced(name, requester))
    }

    fn refusal<'a>(&'a self, name: &'a str, Peer { address: peer, .. }: &'a Peer) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            if let Some((owner, destination)) = self.migration(name).await {
                return Some(format!("volume {name:?} is served by {owner}, and its guest migrates to {destination}"));
            }
            let running = self.running_elsewhere(name, peer).await?;
            let (message, advice) = (DisconnectedClient::refusal(name, &running), DisconnectedClient::advice(name));
            tracing::warn!(volume = name, peer, message, "refused a client");
            self.attachments.refuse(name, peer).await;
            self.follow_refusal(name.to_owned(), peer.clone());
            Some(format!("{message}; {advice}"))
        })
    }

    fn connect(&self, key: &str, requester: Requester) -> BoxFuture<'static, Option<Arc<dyn Connection>>> {
        let export = parse_key(key);
        let is_migrating = export.zip(self.standby.upgrade()).is_some_and(|((id, _), standby)| standby.is_granted(id));
        Box::pin(Arc::clone(&self.attachments).admit(export, requester, is_migrating))
    }

    fn refused<'a>(&'a self, name: &'a str, Peer { address: peer, .. }: &'a Peer) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let other_owner = self.ownership.upgrade().and_then(|ownership| {
                let view = ownership.member.view();
                // An import is not a rival, and must not be disconnected.
                let volume = view.volume_named(name).filter(|volume| view.incomplete(volume.id).is_none())?;
                ownership.other_owner(&view, volume.id)
            });
            if other_owner.is_some() {
                self.attachments.refuse(name, peer).await;
            }
        })
    }
}
