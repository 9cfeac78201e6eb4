//! Answers the gateway's questions about each connection from the current metadata.

use crate::authority::Authority;
use crate::confinement;
use crate::context::{Context, Refusal};
use crate::local::Local;
use crate::records::{Client, address_of, fingerprint};
use crate::rules::{self, Credential, Source};
use raft_meta::{MetaState, Name};
use rustls::ServerConfig;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::OnceCell;
use xsan_cluster::report::{RefusedClient, RefusedPeer};
use xsan_env::runtime::BoxFuture;
use xsan_gateway::OpenError;
use xsan_gateway::gate::{Gate, Origin, Pass, Permission};
use xsan_types::VolumeId;

/// How long a connection waits for the newest metadata.
const NEWEST_FOR: Duration = Duration::from_secs(1);
/// The time between two TLS handshakes. They run on the control thread, where a flood must not delay heartbeats.
const TLS_INTERVAL: Duration = Duration::from_millis(4);
/// The characters of an export name that are reported: those of the longest snapshot name.
const REPORTED_CHARS: usize = 127;

impl Context {
    fn pass(self: &Arc<Self>, origin: Origin, source: Source) -> Arc<dyn Pass> {
        let (credential, was_current, is_reported) = Default::default();
        let local = match (origin, &source) {
            (Origin::Unix { uid, pid }, Source::SharedSocket) => Local::new(self, uid, pid),
            _ => None,
        };
        Arc::new(Connection { context: Arc::clone(self), origin, source, local, credential, was_current, is_reported })
    }

    async fn catch_up(&self) -> bool {
        matches!(self.member.env.timeout(NEWEST_FOR, self.member.newest_view()).await, Some(Ok(_)))
    }
}

/// The gate of the shared sockets and the TCP listeners.
pub(crate) struct SharedGate(pub(crate) Arc<Context>);

impl Gate for SharedGate {
    fn admit(&self, origin: Origin) -> Option<Arc<dyn Pass>> {
        let source = match origin {
            // These users can open the admin socket.
            Origin::Unix { uid, .. } if uid == 0 || uid == rustix::process::geteuid().as_raw() => return None,
            Origin::Unix { .. } => Source::SharedSocket,
            Origin::Tcp { remote, .. } => Source::Tcp(remote),
            Origin::Unknown => Source::Unknown,
        };
        Some(self.0.pass(origin, source))
    }
}

/// The gate of a volume's own socket. It makes no exception for root.
pub(crate) struct VolumeGate {
    pub(crate) context: Arc<Context>,
    pub(crate) volume: VolumeId,
    pub(crate) user: Name,
}

impl Gate for VolumeGate {
    fn admit(&self, origin: Origin) -> Option<Arc<dyn Pass>> {
        Some(self.context.pass(origin, Source::VolumeSocket(self.volume, self.user.clone())))
    }
}

struct Connection {
    context: Arc<Context>,
    origin: Origin,
    source: Source,
    local: Option<Local>,
    credential: OnceLock<Credential>,
    /// Whether the first attempt to get the newest metadata succeeded.
    was_current: OnceCell<bool>,
    is_reported: AtomicBool,
}

impl Connection {
    fn view(&self) -> Arc<MetaState> {
        self.context.member.view()
    }

    fn confined(&self) -> Option<&Local> {
        self.local.as_ref().filter(|local| local.is_confined())
    }

    /// See [`Local::permission`].
    fn permission_for(&self, view: &MetaState, volume: VolumeId, name: &str, opens: bool) -> Option<Permission> {
        self.confined().map_or_else(|| self.granted(view, volume), |local| local.permission(view, volume, name, opens))
    }

    fn granted(&self, view: &MetaState, volume: VolumeId) -> Option<Permission> {
        let permission = |source: &Source| rules::permission(view, source, self.credential.get(), volume);
        permission(&self.source)
            .max(self.host_address(view, volume).and_then(|address| permission(&Source::Tcp(address))))
    }

    /// The address of this host, if the connection comes from it. While it has the volume's service address, the kernel uses
    /// that as the source.
    fn host_address(&self, view: &MetaState, volume: VolumeId) -> Option<IpAddr> {
        let service = view.addresses.get(&volume)?.place.address;
        let is_own = self.origin == Origin::Tcp { remote: service, local: service };
        address_of(view, self.context.member.own().filter(|_| is_own)?)
    }

    /// Whether the export is permitted, and opening it moves no volume.
    fn may_open_without_quorum(&self, name: &str) -> bool {
        let view = self.view();
        let is_here = |id| view.hosts.served.get(&id).is_some_and(|served| self.context.member.is(served.node));
        let permitted =
            rules::volume_named(&view, name).filter(|id| self.permission_for(&view, *id, name, false).is_some());
        permitted.is_some_and(|id| name.contains('@') || is_here(id))
    }

    /// Reports that it may not open the export `name` of `volume`.
    fn refuse(&self, view: &MetaState, volume: VolumeId, name: &str) {
        let (reason, refused) = match (self.origin, self.confined()) {
            (Origin::Tcp { remote, .. }, _) => {
                let address = self.host_address(view, volume).unwrap_or(remote);
                let client = self.client().map(str::to_owned);
                let peer = RefusedPeer::Machine { address, client, is_reader: name.contains('@') };
                ("it has no grant", Some(RefusedClient { volume, peer }))
            }
            (_, Some(local)) if confinement::limit(view, volume, Permission::ReadOnly).is_some() => {
                ("it is not the QEMU of a guest that has this disk", local.as_refused(volume))
            }
            _ => ("it has no grant", None),
        };
        self.report(Some(name), reason, refused);
    }

    /// Health reports it if it is `refused`.
    fn report(&self, export: Option<&str>, reason: &str, refused: Option<RefusedClient>) {
        if self.is_reported.swap(true, Ordering::Relaxed) {
            return;
        }
        if let Some(refused) = refused {
            self.context.refused.note(refused, self.context.member.env.now());
        }
        let client = self.credential.get().and_then(|credential| credential.client.as_ref());
        let who = client.map_or_else(|| "anonymous".to_owned(), |client| format!("client {client}"));
        let (who, address) = match self.origin {
            Origin::Tcp { remote, .. } => (who, Some(remote)),
            Origin::Unix { uid, .. } => (format!("uid {uid}"), None),
            Origin::Unknown => (who, None),
        };
        let export = export.map(|name| {
            // The token of an import is a secret.
            let name = name.split(xsan_api::TOKEN_SEPARATOR).next().unwrap_or_default();
            name.escape_default().take(REPORTED_CHARS).collect()
        });
        (self.context.on_refusal)(Refusal { who, address, export, reason: reason.to_owned() });
    }

    /// The names and addresses under which a client may have reached this host.
    fn server_names(&self, view: &MetaState, local: IpAddr) -> Vec<String> {
        let own = self.context.member.own();
        let machine = own.and_then(|own| view.node(own)).map(|node| node.host.to_string());
        let address = own.and_then(|own| view.hosts.nodes.get(&own)?.address.rsplit_once(':'));
        let address = address.map(|(host, _)| host.trim_matches(['[', ']']).to_owned());
        let loopback = local.is_loopback().then(|| "localhost".to_owned());
        [Some(local.to_string()), machine, address, loopback].into_iter().flatten().collect()
    }
}

impl Pass for Connection {
    fn refresh(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.was_current.get_or_init(|| self.context.catch_up()).await;
            if let Some(local) = &self.local {
                local.identify().await;
            }
        })
    }

    fn tls(&self) -> BoxFuture<'_, Option<Arc<ServerConfig>>> {
        Box::pin(async {
            let Origin::Tcp { local, .. } = self.origin else { return None };
            let (view, env) = (self.view(), &self.context.member.env);
            // Where nobody uses TLS, a client that only prefers it must go on without.
            if !has_clients(&view) {
                return None;
            }
            let _turn = self.context.tls_turn.lock().await;
            env.sleep(TLS_INTERVAL).await;
            let config = Authority::of(&view).and_then(|ca| ca.server_config(env, self.server_names(&view, local)));
            config.inspect_err(|error| self.report(None, &error.to_string(), None)).ok()
        })
    }

    fn identify(&self, certificate: &[u8]) {
        let _ = self.credential.set(Credential::new(&self.view(), fingerprint(certificate)));
    }

    fn client(&self) -> Option<&str> {
        self.credential.get()?.client.as_deref()
    }

    fn tls_failed(&self, reason: &str) {
        self.report(None, &format!("the TLS handshake failed: {reason}"), None);
    }

    fn permission(&self, name: &str) -> Option<Permission> {
        let view = self.view();
        self.permission_for(&view, rules::volume_named(&view, name)?, name, false)
    }

    fn check_open<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), OpenError>> {
        Box::pin(async move {
            let is_current = self.was_current.get() == Some(&true);
            if !is_current && !self.may_open_without_quorum(name) && !self.context.catch_up().await {
                return Err(OpenError::NotYet("the metadata has no quorum".to_owned()));
            }
            let view = self.view();
            let volume = rules::volume_named(&view, name);
            if let Some(volume) = volume.filter(|volume| self.permission_for(&view, *volume, name, true).is_some()) {
                if let Some(admitted) = self.confined().and_then(|local| local.as_refused(volume)) {
                    self.context.refused.forget(&admitted);
                }
                return Ok(());
            }
            if let Some(credential) = self.credential.get().filter(|credential| credential.client_id(&view).is_none()) {
                self.report(Some(name), &format!("its certificate is revoked (SHA-256 {credential})"), None);
            } else if let Some(volume) = volume {
                self.refuse(&view, volume, name);
            }
            Err(OpenError::NotFound)
        })
    }

    fn permission_by_key(&self, key: &str) -> Option<Permission> {
        let (view, volume) = (self.view(), rules::volume_of_key(key)?);
        self.confined()
            .map_or_else(|| self.granted(&view, volume), |local| local.opened(&view, volume, key.contains('@')))
    }
}

fn has_clients(view: &MetaState) -> bool {
    view.records::<Client>(None).next().is_some()
}
