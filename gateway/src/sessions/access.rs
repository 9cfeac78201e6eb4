//! Applies the rules of a [`Gate`](crate::gate::Gate) to connections, and bounds those that are not authorized yet
//! (docs/design/security.md#client-certificates).

use super::{Guard, Order, Peer, Session, Sessions, Table};
use crate::export::{Export, ExportInfo, Exports, OpenError, Opened};
use crate::gate::{DEVICE_SUFFIX, Pass, Permission, RECONNECTS_SUFFIX, requested};
use crate::observer::{CERTIFICATE_SEPARATOR, Requester};
use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use xsan_env::Mutex;
use xsan_env::descriptors::Purpose;

/// TCP connections that have not been permitted to open an export.
pub const UNAUTHORIZED_MAX: usize = 256;
/// Each listing checks all exports, also if the client may see none.
const LISTINGS_MAX: usize = 64;

/// The rules for a connection, and what they have permitted.
#[derive(Default)]
pub(super) struct Access {
    pass: OnceLock<Arc<dyn Pass>>,
    /// The key of the open export.
    opened: Mutex<Option<(String, Permission)>>,
    /// The user behind a unix socket, if the rules apply to it.
    uid: OnceLock<u32>,
    listings: AtomicUsize,
    pub tenant: Mutex<Option<Arc<super::tenants::Tenant>>>,
    /// The client may not write to the export that it has opened.
    is_read_only: AtomicBool,
}

impl Access {
    pub(super) fn is_read_only(&self) -> bool {
        self.is_read_only.load(Ordering::Relaxed)
    }

    fn is_revoked(&self) -> bool {
        let Some(pass) = self.pass.get() else { return false };
        self.opened.lock().as_ref().is_some_and(|(key, permission)| pass.permission_by_key(key) < Some(*permission))
    }
}

impl Session {
    pub(super) fn is_fenced(&self) -> bool {
        self.observed.get().and_then(Weak::upgrade).is_some_and(|connection| connection.is_fenced())
    }
}

/// One machine can use all addresses of an IPv6 /64 network.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Machine<'a> {
    Network(u128),
    Address(&'a str),
}

impl<'a> Machine<'a> {
    fn of(peer: &'a Peer) -> Self {
        let address = peer.client().split(['[', ']', '%']).nth(1).and_then(|text| text.parse::<Ipv6Addr>().ok());
        let address = address.filter(|address| address.to_ipv4_mapped().is_none());
        address.map_or(Self::Address(peer.client()), |address| Self::Network(address.to_bits() >> 64))
    }
}

impl Table {
    /// Counts a new connection as unauthorized. At the limit, the machine with the most loses its oldest, so that a flood from
    /// one machine does not lock out the others. Returns whether one was closed.
    pub(super) fn add_unauthorized(&mut self, session: &Arc<Session>) -> bool {
        self.unauthorized.insert(session.id, Arc::clone(session));
        if self.unauthorized.len() <= UNAUTHORIZED_MAX {
            return false;
        }
        let mut machines = BTreeMap::<Machine, (usize, u64)>::new();
        for session in self.unauthorized.values() {
            machines.entry(Machine::of(&session.peer)).or_insert((0, session.id)).0 += 1;
        }
        let oldest = machines.into_values().max_by_key(|&(count, id)| (count, std::cmp::Reverse(id)));
        oldest.and_then(|(_, id)| self.unauthorized.remove(&id)).is_some_and(|session| session.give(Order::Cut))
    }
}

impl Sessions {
    /// The most connections that the limits permit now. Each has a socket, and a copy of it to watch.
    pub(super) fn capacity(&self) -> usize {
        self.limits.connections_max.min(Purpose::NewClient.limit() / 2)
    }

    /// Closes the connections that have lost a permission, or whose clients are fenced.
    pub(crate) fn review(&self) {
        let sessions: Vec<_> = self.table.lock().open.values().map(|entry| Arc::clone(&entry.session)).collect();
        for session in sessions.iter().filter(|session| session.access.is_revoked() || session.is_fenced()) {
            if session.give(Order::Cut) {
                tracing::warn!(peer = session.peer.address, "closing a connection whose access was revoked or fenced");
                self.left.notify_waiters();
            }
        }
    }
}

impl Guard {
    pub(crate) fn set_pass(&self, pass: Arc<dyn Pass>) {
        let _ = self.session.access.pass.set(pass);
    }

    /// Whether this user has at most three quarters of the connections. The rest is for other guests, and for root.
    pub(crate) fn is_within_share_of(&self, uid: u32) -> bool {
        let _ = self.session.access.uid.set(uid);
        let table = self.sessions.table.lock();
        let own = table.open.values().filter(|entry| entry.session.access.uid.get() == Some(&uid));
        own.count() <= self.sessions.capacity() - self.sessions.capacity() / 4
    }

    /// The connection's rules, brought up to date; `None` if it may do everything.
    pub(crate) async fn pass(&self) -> Option<&dyn Pass> {
        let pass = self.session.access.pass.get()?;
        // A connection that is being closed must not linger; nothing more is sent to it.
        let _ = self.unless_ended(pass.refresh()).await;
        Some(&**pass)
    }

    /// The exports that this client may see.
    pub(crate) async fn list(&self, exports: &dyn Exports) -> Vec<(String, String)> {
        let pass = self.pass().await;
        if pass.is_some() && self.session.access.listings.fetch_add(1, Ordering::Relaxed) >= LISTINGS_MAX {
            self.session.give(Order::Cut);
            return Vec::new();
        }
        let mut all = exports.list().await;
        all.retain(|(name, _)| pass.is_none_or(|pass| pass.permission(name).is_some()));
        all
    }

    /// Looks an export up, if this client may see it.
    pub(crate) async fn info(&self, exports: &dyn Exports, name: &str) -> Option<ExportInfo> {
        let (name, wanted) = requested(name);
        let pass = self.pass().await;
        let Some(permission) = pass.map_or(Some(wanted), |pass| pass.permission(name)) else {
            // Some clients give up here, and never try to open it. The check reports them.
            let _ = pass?.check_open(name).await;
            return None;
        };
        let info = exports.info(name, self.peer().transport).await?;
        Some(ExportInfo { read_only: info.read_only || permission.min(wanted) == Permission::ReadOnly, ..info })
    }

    /// Describes the export that it has opened, as far as it may use it.
    pub(crate) fn describe(&self, export: &dyn Export) -> ExportInfo {
        let info = export.info();
        ExportInfo { read_only: info.read_only || self.session.access.is_read_only(), ..info }
    }

    /// Opens an export, unless the rules or the observer refuse this client.
    pub(crate) async fn open(&self, exports: &dyn Exports, name: &str) -> Opened {
        self.session.reconnects.store(name.ends_with(RECONNECTS_SUFFIX), Ordering::Relaxed);
        self.session.is_device.store(name.ends_with(DEVICE_SUFFIX), Ordering::Relaxed);
        let (name, mut permission) = requested(name);
        let pass = self.pass().await;
        if let Some(pass) = pass {
            // First: the observer's refusal describes the volume, and opening it can move it to this host.
            pass.check_open(name).await?;
            permission = permission.min(pass.permission(name).ok_or(OpenError::NotFound)?);
        }
        self.join_tenant(name, pass.is_some())?;
        self.sessions.table.lock().unauthorized.remove(&self.session.id);
        if let Some(answer) = self.fence(name, permission).await {
            return answer;
        }
        let export = match permission {
            Permission::ReadOnly => exports.open_read_only(name, self.peer().transport).await?,
            Permission::ReadWrite => match self.open_for_writing(exports, name).await {
                // Opening has fetched newer metadata.
                Err(refusal @ OpenError::Unavailable(_)) => {
                    return self.fence(name, permission).await.unwrap_or(Err(refusal));
                }
                opened => opened?,
            },
        };
        if let Some(pass) = pass {
            // The name may belong to another export by now. Under this lock, a concurrent review either sees the export or
            // precedes the decision.
            let (key, mut opened) = (export.key(), self.session.access.opened.lock());
            permission = permission.min(pass.permission_by_key(&key).ok_or(OpenError::NotFound)?);
            // A client that cannot write loses nothing by a downgrade.
            *opened = Some((key, if export.info().read_only { Permission::ReadOnly } else { permission }));
        }
        self.session.access.is_read_only.store(permission == Permission::ReadOnly, Ordering::Relaxed);
        Ok(export)
    }

    async fn open_for_writing(&self, exports: &dyn Exports, name: &str) -> Opened {
        let Some(observer) = self.sessions.observer.get() else {
            return exports.open(name, self.peer().transport).await;
        };
        let peer = &self.requester(true).peer;
        if let Some(why) = observer.refusal(name, peer).await {
            return Err(OpenError::Unavailable(why));
        }
        let opened = exports.open(name, peer.transport).await;
        if matches!(opened, Err(OpenError::Unavailable(_))) {
            observer.refused(name, peer).await;
        }
        opened
    }

    async fn fence(&self, name: &str, permission: Permission) -> Option<Opened> {
        let may_write = permission == Permission::ReadWrite;
        let substitute = self.sessions.observer.get()?.fence(name, &self.requester(may_write)).await?;
        Some(substitute.inspect(|_| self.session.access.is_read_only.store(!may_write, Ordering::Relaxed)))
    }

    /// What the client gets if it has lost the export that it wants to compare with.
    pub(crate) async fn fence_of_base(&self, name: &str) -> Option<Opened> {
        self.sessions.observer.get()?.fence(name, &Requester { is_device: false, ..self.requester(false) }).await
    }

    pub(super) fn requester(&self, may_write: bool) -> Requester {
        let mut peer = self.peer().clone();
        if let Some(client) = self.session.access.pass.get().and_then(|pass| pass.client()) {
            peer.address.extend([CERTIFICATE_SEPARATOR, client]);
        }
        Requester { peer, may_write, is_device: self.session.is_device.load(Ordering::Relaxed) }
    }
}
