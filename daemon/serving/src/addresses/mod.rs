//! Service addresses (docs/design/hosts.md#service-addresses). A volume's address is configured on the host that serves the volume, and the
//! leader finds an owner for a volume that has an address and none.
//!
//! The kernel keeps an address only for a short lease, which is renewed at every tick, so a frozen or killed process loses its
//! addresses automatically. A process that has missed a lease checks the metadata before it configures the address again.

mod network;
mod placement;

use self::network::{LEASE, Network, is_leased, may_change_addresses, refused};
use self::placement::{choose_server, leaves_its_server, needs_server};
use crate::export::{VolumeExport, export_key, volume_info};
use crate::ownership::{Demand, Ownership, Phase};
use crate::protocol::{Reply, Serve};
use crate::volumes::Attached;
use lsm_block::Health;
use raft_meta::addresses::CLIENTS_MAX;
use raft_meta::{AddressCommand, AddressRecord, Command, Consensus, MetaState, NodeState, Served, ServiceAddress};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Mutex as AsyncMutex;
use xsan_api::NBD_PORT;
use xsan_cluster::changes::Cursor;
use xsan_cluster::report::AddressReport;
use xsan_cluster::{ClusterError, Member};
use xsan_env::addresses::{self as kernel, Assigned, Interface};
use xsan_env::runtime::{BoxFuture, TaskHandle};
use xsan_env::{Listener, Moment, Mutex};
use xsan_gateway::tls::Tls;
use xsan_gateway::{Export, ExportInfo, Exports, OpenError, Opened, Transport};
use xsan_types::{NodeId, VolumeId};

/// How often addresses are renewed.
const TICK: Duration = Duration::from_millis(500);
/// How long a new address is announced at every tick: a neighbour may miss an announcement, or hear a stale host.
const ANNOUNCED_FOR: Duration = Duration::from_secs(6);
/// The pause after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// How long to wait for the newest metadata before an expired address is given up.
const NEWEST_FOR: Duration = Duration::from_secs(1);
/// How long a volume may have no owner before one is chosen: it may have been released for another node.
const UNSERVED_FOR: Duration = Duration::from_millis(300);
/// How long a node has to accept a volume.
const SERVE_WITHIN: Duration = Duration::from_secs(2);
/// How long the requests in flight may take before a handover.
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);
/// How long to wait for a neighbour that already uses an address.
const PROBE_FOR: Duration = Duration::from_millis(600);

/// An address that is configured on this host.
struct Lease {
    place: ServiceAddress,
    interface: Interface,
    listener: Option<TaskHandle>,
    since: Moment,
    renewed: Moment,
    /// The clients that were last recorded in the metadata.
    recorded: Option<Vec<SocketAddr>>,
    /// The clients of the previous owner, whose connections are reset.
    orphans: Vec<SocketAddr>,
}

/// The settings of a host that affect service addresses.
#[derive(Clone, Debug, Default)]
pub struct AddressSettings {
    /// Where the host listens for NBD over TCP. Service addresses use the same port.
    pub nbd: Option<SocketAddr>,
    /// The interface for addresses that name none. By default it is chosen by subnet.
    pub interface: Option<String>,
}

/// The addresses that this host holds, and what it needs to keep them.
pub struct ServiceAddresses {
    ownership: Arc<Ownership>,
    settings: AddressSettings,
    /// Locked while an address is added or removed.
    held: AsyncMutex<BTreeMap<VolumeId, Lease>>,
    reports: Mutex<BTreeMap<VolumeId, AddressReport>>,
    closing: AtomicBool,
}

impl ServiceAddresses {
    pub(crate) fn new(ownership: &Arc<Ownership>, settings: AddressSettings) -> Arc<Self> {
        let (held, reports, closing) = Default::default();
        Arc::new(Self { ownership: Arc::clone(ownership), settings, held, reports, closing })
    }

    fn member(&self) -> &Member {
        &self.ownership.member
    }

    /// The state of each address that this host has, or has tried to configure.
    pub(crate) fn reports(&self) -> BTreeMap<VolumeId, AddressReport> {
        self.reports.lock().clone()
    }

    pub(crate) fn report_of(&self, volume: VolumeId) -> Option<AddressReport> {
        self.reports.lock().get(&volume).cloned()
    }

    fn set_report(&self, volume: VolumeId, report: AddressReport) {
        let known = self.reports.lock().insert(volume, report.clone());
        if let Some(fault) = report.fault.filter(|fault| known.is_none_or(|known| known.fault.as_ref() != Some(fault)))
        {
            tracing::warn!(%volume, fault, "the service address of a volume");
        }
    }

    fn nbd_port(&self) -> u16 {
        self.settings.nbd.map_or(NBD_PORT, |nbd| nbd.port())
    }

    fn network(&self) -> Result<Network, String> {
        Network::now(self.settings.interface.as_deref())
    }

    /// Checks that this host could configure the address.
    fn can_hold(&self, place: &ServiceAddress) -> Result<(), String> {
        if !may_change_addresses() {
            return Err(refused(std::io::ErrorKind::PermissionDenied.into()));
        }
        self.network()?.place(place).map(drop)
    }

    /// Checks that a volume may have an address, as far as this host can see: it is unused, and can be configured here.
    pub async fn check(&self, name: &str, place: ServiceAddress) -> Result<(), ClusterError> {
        let view = self.member().newest_view().await?;
        let id = view.volume_named(name).map(|volume| volume.id);
        let is_own = |record: &AddressRecord| record.place.address == place.address;
        if id.and_then(|id| view.addresses.get(&id)).is_some_and(is_own) {
            return Ok(());
        }
        let setting = self.settings.interface.clone();
        let probed = self.member().env.blocking(move || {
            let (interface, _) = Network::now(setting.as_deref())?.place(&place)?;
            let IpAddr::V4(address) = place.address else { return Ok(()) };
            let Some(who) = kernel::who_has(&interface, address, PROBE_FOR).map_err(refused)? else { return Ok(()) };
            let who = Vec::from_iter(who.iter().map(|byte| format!("{byte:02x}"))).join(":");
            Err(format!("{address} is in use on the network of {} by MAC address {who}", interface.name))
        });
        probed.await.map_err(ClusterError::Invalid)
    }

    /// Whether this host should have the address of a volume now.
    fn should_hold(&self, view: &MetaState, id: VolumeId) -> bool {
        if self.closing.load(Ordering::Relaxed) || self.ownership.phases.of(id) == Some(Phase::Releasing) {
            return false;
        }
        let Some(attached) = self.ownership.volumes.serving(id) else { return false };
        let status = attached.volume.status();
        let is_newest = view.volume(id).is_some_and(|volume| volume.register().generation <= status.generation);
        // The journal set is the lease: a host that reaches its members is the owner, with or without quorum. A host that reaches
        // neither may have been replaced.
        let is_cut_off =
            matches!(status.health, Health::Waiting { .. }) && self.member().group.status().borrow().leader.is_none();
        is_newest && !attached.has_moved.load(Ordering::Relaxed) && !status.health.is_final() && !is_cut_off
    }

    async fn add(&self, id: VolumeId, record: &AddressRecord) -> Result<Lease, String> {
        let place = record.place.clone();
        let (interface, is_routed) = self.network()?.place(&place)?;
        kernel::put(interface.index, place.address, place.prefix, LEASE, is_routed).map_err(refused)?;
        let now = self.member().env.now();
        let listener = self.listen_at(id, place.address).await.map_err(|error| {
            // It expires in any case.
            let _ = kernel::remove(interface.index, place.address, place.prefix);
            format!("cannot listen on {}: {error}", place.address)
        })?;
        tracing::info!(volume = %id, address = %place, interface = interface.name, "service address added to this host");
        let generation = self.ownership.volumes.serving(id).map(|attached| attached.volume.status().generation);
        // Clients of this process need no reset.
        let is_of_others = generation.is_some_and(|generation| record.noted < generation);
        let orphans = if is_of_others { record.clients.clone() } else { Vec::new() };
        Ok(Lease { place, interface, listener, since: now, renewed: now, recorded: None, orphans })
    }

    /// Listens for NBD at a service address, where only its volume is served.
    async fn listen_at(&self, id: VolumeId, address: IpAddr) -> std::io::Result<Option<TaskHandle>> {
        let Some(gateway) = self.ownership.gateway.get() else { return Ok(None) };
        let port = self.nbd_port();
        if self.settings.nbd.is_some_and(|nbd| nbd.ip().is_unspecified() && nbd.is_ipv4() == address.is_ipv4()) {
            // The wildcard listener covers this address.
            return Ok(None);
        }
        let listener = Listener::tcp(SocketAddr::new(address, port)).await?;
        let exports = Arc::new(OneVolume { ownership: Arc::clone(&self.ownership), id });
        Ok(Some(gateway.with_exports(exports).listen(listener, Tls::off())))
    }

    fn remove(&self, id: VolumeId, lease: &Lease) {
        lease.listener.iter().for_each(TaskHandle::abort);
        let Lease { place, interface, .. } = lease;
        match kernel::remove(interface.index, place.address, place.prefix) {
            Ok(()) => tracing::info!(volume = %id, address = %place, "service address released"),
            Err(error) => {
                tracing::warn!(volume = %id, address = %place, %error, "cannot remove the service address; it will expire")
            }
        }
        self.reports.lock().remove(&id);
    }

    /// Disconnects the clients of a volume and then removes its address. In this order, the clients notice.
    /// Without an address, read-only clients stay and follow the volume.
    pub(crate) async fn drain(&self, id: VolumeId) {
        if !self.held.lock().await.contains_key(&id) {
            return self.ownership.disconnect_writers(id, ANSWERED_WITHIN).await;
        }
        let listener = self.held.lock().await.get_mut(&id).and_then(|lease| lease.listener.take());
        if let Some(listener) = listener {
            // A client that reconnects now must not be refused by this host.
            listener.abort();
            listener.join().await;
        }
        if let Some(sessions) = self.ownership.sessions() {
            sessions.reconnect(&export_key(id), ANSWERED_WITHIN).await;
        }
        self.ownership.disconnect(id).await;
        if let Some(lease) = self.held.lock().await.remove(&id) {
            self.remove(id, &lease);
        }
    }

    /// Releases all addresses and their volumes before the gateway stops, so that clients find them on another host.
    pub async fn release_all(&self) {
        let held: Vec<VolumeId> = {
            let held = self.held.lock().await;
            self.closing.store(true, Ordering::Relaxed);
            held.keys().copied().collect()
        };
        let leaving = held.into_iter().map(|id| async move {
            self.drain(id).await;
            self.ownership.hand_over(id).await;
        });
        futures::future::join_all(leaving).await;
    }

    /// Adds, renews and removes addresses according to the served volumes. `tried` has the recent failures.
    /// `is_in_doubt` is set from a missed lease until the newest metadata has been read.
    async fn reconcile(&self, tried: &mut BTreeMap<VolumeId, Moment>, is_in_doubt: &mut bool) {
        // The gateway is set shortly after the start.
        let Some(sessions) = self.ownership.sessions() else { return };
        let mut view = self.member().view();
        let mut held = self.held.lock().await;
        let is_late = |lease: &Lease| self.member().env.now().since(lease.renewed) >= LEASE;
        if held.values().any(is_late) {
            // The kernel has removed it, and another host may have it by now.
            tracing::warn!("the daemon stalled for longer than the lease of its service addresses");
            *is_in_doubt = true;
        }
        if *is_in_doubt {
            let newest = self.member().env.timeout(NEWEST_FOR, self.member().newest_view()).await;
            let newest = newest.and_then(Result::ok);
            *is_in_doubt = newest.is_none();
            view = newest.unwrap_or(view);
            held.retain(|&id, lease| {
                let is_lost = is_late(lease) && (*is_in_doubt || !self.ownership.is_recorded(&view, id));
                if is_lost {
                    self.remove(id, lease);
                }
                !is_lost
            });
        }
        let is_wanted = |id: VolumeId, lease: &Lease| {
            view.addresses.get(&id).is_some_and(|record| record.place == lease.place) && self.should_hold(&view, id)
        };
        for (id, lease) in Vec::from_iter(held.extract_if(.., |id, lease| !is_wanted(*id, lease))) {
            lease.listener.iter().for_each(TaskHandle::abort);
            // The clients notice only while the address exists.
            self.member().env.timeout(Duration::from_millis(200), sessions.disconnect_remote(&export_key(id))).await;
            self.remove(id, &lease);
        }
        tried.retain(|id, at| view.addresses.contains_key(id) && self.member().env.now().since(*at) < RETRY_AFTER);
        for (&id, record) in &view.addresses {
            if *is_in_doubt || held.contains_key(&id) || tried.contains_key(&id) || !self.should_hold(&view, id) {
                continue;
            }
            match self.add(id, record).await {
                Ok(lease) => drop(held.insert(id, lease)),
                Err(fault) => {
                    tried.insert(id, self.member().env.now());
                    self.set_report(id, AddressReport { fault: Some(fault), ..AddressReport::default() });
                }
            }
        }
        if !held.is_empty() {
            let network = self.network();
            for (&id, lease) in held.iter_mut() {
                self.renew(id, lease, &network);
            }
        }
        self.reports.lock().retain(|id, _| view.addresses.contains_key(id));
    }

    fn renew(&self, id: VolumeId, lease: &mut Lease, network: &Result<Network, String>) {
        let Lease { place, interface, .. } = lease;
        let now = self.member().env.now();
        let found = network.as_ref().map_err(Clone::clone).and_then(|network| network.place(place));
        let renewed = found.and_then(|(_, is_routed)| {
            kernel::put(interface.index, place.address, place.prefix, LEASE, is_routed).map_err(refused)
        });
        let is_new = now.since(lease.since) < ANNOUNCED_FOR;
        let announced = if is_new { kernel::announce(interface, place.address) } else { Ok(()) };
        let mut fault = renewed.err();
        if fault.is_none() {
            lease.renewed = now;
            fault = announced.err().map(|error| match error.kind() {
                std::io::ErrorKind::PermissionDenied => {
                    "cannot announce the address: the daemon needs CAP_NET_RAW".to_owned()
                }
                _ => format!("cannot announce the address: {error}"),
            });
        }
        let port = self.nbd_port();
        if is_new {
            for client in &lease.orphans {
                if let Err(error) = kernel::disown(SocketAddr::new(place.address, port), *client) {
                    tracing::debug!(volume = %id, %client, %error, "cannot reset a client's stale connection");
                }
            }
        }
        let interface = Some(interface.name.clone());
        self.set_report(id, AddressReport { interface, port, fault });
        self.record_clients(id, lease);
    }

    /// Records the connected clients in the metadata, so that the next owner can reset their connections.
    fn record_clients(&self, id: VolumeId, lease: &mut Lease) {
        let Some(attached) = self.ownership.volumes.serving(id) else { return };
        let connected = self.ownership.clients(id);
        let remote = connected.iter().filter_map(|client| client.peer.address.strip_prefix("tcp:")?.parse().ok());
        let mut clients: Vec<SocketAddr> = remote.take(CLIENTS_MAX).collect();
        if self.member().env.now().since(lease.since) < ANNOUNCED_FOR {
            // They may not have received the reset yet.
            clients.extend(&lease.orphans);
        }
        clients.sort_unstable();
        clients.dedup();
        clients.truncate(CLIENTS_MAX);
        if lease.recorded.as_ref() == Some(&clients) {
            return;
        }
        lease.recorded = Some(clients.clone());
        let generation = attached.volume.status().generation;
        let command = Command::ServiceAddress(AddressCommand::Clients { volume: id, generation, clients });
        let noted = self.member().group.propose(command);
        drop(self.member().env.spawn("address clients", async move {
            if let Err(error) = noted.await {
                tracing::debug!(%error, "cannot record the connected clients");
            }
        }));
    }

    /// Handles [`Serve`]: takes over a volume with an address whose owner is missing or draining. Responds as soon as it is clear
    /// that this node will try.
    pub(crate) async fn serve(self: &Arc<Self>, id: VolumeId) -> Reply {
        let failed = |message: String| Reply::Failed { message, kind: None };
        if self.closing.load(Ordering::Relaxed) {
            return failed("this node is shutting down".into());
        }
        let newest = self.member().env.timeout(NEWEST_FOR, self.member().newest_view()).await;
        let Some(Ok(view)) = newest else { return failed("the metadata service does not respond".into()) };
        let (Some(volume), Some(record)) = (view.volume(id), view.addresses.get(&id)) else { return Reply::Done };
        let own = self.member().own();
        let is_up = own.and_then(|own| view.node(own)).is_some_and(|node| node.state == NodeState::Up);
        let leaves = is_up && leaves_its_server(&view, id);
        let is_needed = leaves || needs_server(&view, id, own);
        if self.ownership.served(id).is_some() || self.ownership.phases.of(id).is_some() || !is_needed {
            return Reply::Done;
        }
        if let Err(fault) = self.can_hold(&record.place) {
            let report = AddressReport { fault: Some(fault.clone()), ..AddressReport::default() };
            self.set_report(id, report);
            if let Some(Served { node, generation }) = view.hosts.served.get(&id).copied()
                && self.member().is(node)
            {
                // A record from before this node's restart must not keep other nodes from taking over.
                let _ = self.member().propose(Command::VolumeServed { volume: id, generation, node: None }).await;
            }
            return failed(fault);
        }
        let (this, name) = (Arc::clone(self), volume.name.as_str().to_owned());
        drop(self.member().env.spawn("serve for address", async move {
            tracing::info!(volume = name, "now serving the volume for its service address");
            let taken = if leaves {
                let is_needed = |view: &MetaState| leaves_its_server(view, id) || needs_server(view, id, own);
                this.ownership.attach(&name, || is_needed(&this.member().view())).await
            } else {
                this.ownership.open(id, Demand::Address).await
            };
            if let Err(error) = taken {
                tracing::warn!(volume = name, %error, "cannot serve the volume for its service address");
            }
        }));
        Reply::Done
    }
}

/// The changes of the metadata that can affect service addresses.
struct AddressChanges<'a> {
    member: &'a Member,
    applied: tokio::sync::watch::Receiver<u64>,
    cursor: Cursor,
    before: Arc<MetaState>,
}

impl<'a> AddressChanges<'a> {
    fn new(member: &'a Member) -> Self {
        Self { member, applied: member.group.subscribe(), cursor: Cursor::default(), before: member.view() }
    }

    /// Waits for the next one.
    async fn next(&mut self) {
        while self.applied.changed().await.is_ok() {
            let view = self.member.view();
            let before = std::mem::replace(&mut self.before, Arc::clone(&view));
            let has_address = |id| view.addresses.contains_key(id) || before.addresses.contains_key(id);
            if self.cursor.advance(&view).as_ref().is_none_or(|volumes| volumes.iter().any(has_address)) {
                return;
            }
        }
        std::future::pending().await
    }
}

/// Keeps the addresses of this host up to date, until it is aborted.
pub(crate) async fn maintain(this: Arc<ServiceAddresses>) {
    let mut changes = AddressChanges::new(this.member());
    let mut tried = BTreeMap::new();
    let mut served_at = BTreeMap::new();
    let mut is_in_doubt = false;
    remove_leftovers(&this);
    loop {
        this.reconcile(&mut tried, &mut is_in_doubt).await;
        serve_own(&this, &mut served_at).await;
        let view = this.member().view();
        let changed = async {
            tokio::select! {
                biased;
                () = this.ownership.changed.notified() => {}
                () = changes.next() => {}
            }
        };
        let is_own =
            |id: &VolumeId| this.ownership.is_recorded(&view, *id) || this.ownership.volumes.serving(*id).is_some();
        if this.held.lock().await.is_empty() && !view.addresses.keys().any(is_own) {
            changed.await;
        } else {
            // The pause bounds the rate while the metadata changes quickly.
            let _ = this.member().env.timeout(TICK, changed).await;
            this.member().env.sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Takes over the volumes with an address that this node owned before its restart.
async fn serve_own(this: &Arc<ServiceAddresses>, served_at: &mut BTreeMap<VolumeId, Moment>) {
    let (view, now) = (this.member().view(), this.member().env.now());
    served_at.retain(|_, at| now.since(*at) < RETRY_AFTER);
    for &id in view.addresses.keys() {
        let is_own = this.ownership.is_recorded(&view, id);
        let is_idle = || this.ownership.volumes.serving(id).is_none() && this.ownership.phases.of(id).is_none();
        if is_own && is_idle() && !served_at.contains_key(&id) {
            served_at.insert(id, now);
            this.serve(id).await;
        }
    }
}

/// Removes the addresses that a killed process has left, before their leases expire.
fn remove_leftovers(this: &ServiceAddresses) {
    let (view, Ok(assigned)) = (this.member().view(), kernel::assigned()) else { return };
    let own = this.member().own().and_then(|own| view.node(own)).map(|node| node.host.clone());
    for (id, record) in &view.addresses {
        // Nodes of one machine share its addresses.
        let is_a_neighbours = view.hosts.served.get(id).is_some_and(|served| {
            !this.member().is(served.node) && view.node(served.node).map(|node| node.host.clone()) == own
        });
        let is_it = |found: &&Assigned| is_leased(found) && found.address == record.place.address;
        for found in assigned.iter().filter(is_it).filter(|_| !is_a_neighbours) {
            tracing::info!(volume = %id, address = %record.place, "removing a stale service address");
            if let Err(error) = kernel::remove(found.interface, found.address, found.prefix) {
                tracing::warn!(volume = %id, address = %record.place, %error, "cannot remove the stale service address");
            }
        }
    }
}

/// While this node leads, chooses owners for the volumes with an address whose owner is missing or draining. Only the leader
/// decides, so that two nodes never compete.
pub(crate) async fn assign_owners(this: Arc<ServiceAddresses>) {
    let (mut changes, mut status) = (AddressChanges::new(this.member()), this.member().group.status());
    let mut since: BTreeMap<VolumeId, Moment> = BTreeMap::new();
    let mut asked: BTreeMap<(VolumeId, NodeId), Moment> = BTreeMap::new();
    loop {
        let (view, now) = (this.member().view(), this.member().env.now());
        let leads = this.member().leads();
        let needs = |id: &VolumeId| leads && (needs_server(&view, *id, None) || leaves_its_server(&view, *id));
        since.retain(|id, _| view.addresses.contains_key(id) && needs(id));
        asked.retain(|_, at| now.since(*at) < 2 * RETRY_AFTER);
        for &id in view.addresses.keys().filter(|id| needs(id)) {
            let since = *since.entry(id).or_insert(now);
            // An owner that is down has not released the volume for another node.
            let is_free = view.hosts.served.contains_key(&id) || now.since(since) >= UNSERVED_FOR;
            let is_asked = asked.iter().any(|((volume, _), at)| *volume == id && now.since(*at) < RETRY_AFTER / 2);
            if !is_free || is_asked {
                continue;
            }
            if let Some(node) = choose_server(&view, id, |node| asked.contains_key(&(id, node))) {
                asked.insert((id, node), now);
                this.member().env.spawn("ask to serve", request_serve(Arc::clone(&this), id, node));
            }
        }
        let changed = async {
            let is_elected = async { status.wait_for(|status| status.leads()).await.is_ok() };
            tokio::select! {
                biased;
                () = changes.next() => {}
                true = is_elected, if !leads => {}
            }
        };
        match since.is_empty() {
            true => changed.await,
            false => drop(this.member().env.timeout(UNSERVED_FOR, changed).await),
        }
    }
}

async fn request_serve(this: Arc<ServiceAddresses>, id: VolumeId, node: NodeId) {
    tracing::info!(volume = %id, %node, "a volume with a service address has no owner; asking a node to serve it");
    let answer = if this.member().is(node) {
        Some(this.serve(id).await)
    } else {
        this.member().call(node, &Serve { volume: id }, SERVE_WITHIN).await
    };
    if answer != Some(Reply::Done) {
        tracing::warn!(volume = %id, %node, ?answer, "the node did not take over the volume with a service address");
    }
}

/// The exports at a service address: only its volume, and only while it is served here. A client that connects here after a
/// move must not bring the volume back.
struct OneVolume {
    ownership: Arc<Ownership>,
    id: VolumeId,
}

impl OneVolume {
    fn name(&self) -> Option<String> {
        self.ownership.member.view().volume(self.id).map(|volume| volume.name.as_str().to_owned())
    }

    /// Never on standby: the address is where the volume is.
    fn claim(&self, name: &str) -> Result<Arc<Attached>, OpenError> {
        if self.name().as_deref() != Some(name) {
            return Err(OpenError::NotFound);
        }
        crate::incomplete::check(&self.ownership.member.view(), name)?;
        let is_staying = self.ownership.phases.of(self.id) != Some(Phase::Releasing);
        let attached = self.ownership.volumes.serving(self.id).filter(|it| is_staying && !it.is_for_repair());
        attached.filter(|_| !self.ownership.member.view().is_trashed(self.id)).ok_or_else(|| {
            OpenError::Unavailable("the volume and its service address have moved to another host; reconnect".into())
        })
    }
}

impl Exports for OneVolume {
    fn list(&self) -> BoxFuture<'static, Vec<(String, String)>> {
        let names = self.name().map(|name| (name, String::new())).into_iter().collect();
        Box::pin(std::future::ready(names))
    }

    fn info(&self, name: &str, transport: Transport) -> BoxFuture<'static, Option<ExportInfo>> {
        let is_it = self.name().as_deref() == Some(name);
        let info = is_it.then(|| volume_info(&self.ownership.member.view(), name, transport)).flatten();
        Box::pin(std::future::ready(info))
    }

    fn open(&self, name: &str, transport: Transport) -> BoxFuture<'static, Opened> {
        let opened =
            self.claim(name).map(|attached| Arc::new(VolumeExport::new(attached, transport)) as Arc<dyn Export>);
        Box::pin(std::future::ready(opened))
    }

    fn open_read_only(&self, name: &str, transport: Transport) -> BoxFuture<'static, Opened> {
        let opened =
            self.claim(name).map(|attached| Arc::new(VolumeExport::for_reader(attached, transport)) as Arc<dyn Export>);
        Box::pin(std::future::ready(opened))
    }
}
