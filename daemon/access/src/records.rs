//! The records of access control (docs/format/access.md). A changed field is a changed format.

pub(crate) mod upgrade;

use crate::network::Network;
use raft_meta::{MetaError, MetaState, Name, Record, Table};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use xsan_types::{NodeId, VolumeId};

/// The name of a record of which the cluster, or a volume, has only one.
pub(crate) const SINGLE: &str = "";

/// A SHA-256.
pub type Fingerprint = [u8; 32];

pub(crate) fn fingerprint(bytes: &[u8]) -> Fingerprint {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().try_into().expect("a SHA-256 has 32 bytes")
}

/// The address at which the other hosts reach a node, unless they know it by a name.
pub(crate) fn address_of(view: &MetaState, node: NodeId) -> Option<IpAddr> {
    Some(view.hosts.nodes.get(&node)?.address.parse::<SocketAddr>().ok()?.ip())
}

/// The cluster's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Whether volumes without [`Grants`] are restricted too.
    pub deny_by_default: bool,
}

impl Record for Settings {
    const TABLE: Table = Table::AccessSettings;
}

impl Settings {
    pub(crate) fn of(view: &MetaState) -> Result<Self, MetaError> {
        // Also if a change of the default has raced with the creation of the first tenant.
        if view.has_tenants() {
            return Ok(Self { deny_by_default: true });
        }
        Ok(view.record(None, SINGLE)?.unwrap_or_default())
    }
}

/// An NBD client, stored under its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client {
    /// Random. Grants refer to it, so that a later client of the same name inherits none.
    pub id: u64,
    /// Oldest first; empty after a revocation.
    pub certificates: Vec<Certificate>,
}

impl Record for Client {
    const TABLE: Table = Table::Clients;
}

impl Client {
    /// The certificates that the current authority issued.
    pub(crate) fn valid(&self, view: &MetaState) -> impl Iterator<Item = &Certificate> + use<'_> {
        let current = current_authority(view);
        self.certificates.iter().filter(move |certificate| Some(certificate.authority) == current)
    }
}

/// Identifies the cluster's CA, which a recovery replaces.
pub(crate) fn current_authority(view: &MetaState) -> Option<Fingerprint> {
    view.hosts.authority.as_ref().map(|authority| fingerprint(authority.certificate.as_bytes()))
}

/// A certificate that has not been revoked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// Of its DER encoding.
    pub fingerprint: Fingerprint,
    /// Of the PEM text of the cluster's CA certificate when it was issued.
    pub authority: Fingerprint,
    /// Milliseconds since 1970.
    pub issued_millis: u64,
}

/// The grants of a volume. The record restricts the volume, even if it is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grants(pub Vec<Grant>);

impl Record for Grants {
    const TABLE: Table = Table::Grants;
}

impl Grants {
    /// The record that restricts a volume, if any.
    pub(crate) fn of(view: &MetaState, volume: VolumeId) -> Result<Option<Self>, MetaError> {
        view.record(Some(volume), SINGLE)
    }

    /// The grants that apply to a volume; `None` if it is open to the shared sockets, and to nobody else.
    pub(crate) fn in_force(view: &MetaState, volume: VolumeId) -> Result<Option<Self>, MetaError> {
        Ok(match Self::of(view, volume)? {
            Some(Self(grants)) if upgrade::inherits_local(view, volume) && Settings::of(view)?.deny_by_default => {
                Some(Self(grants.into_iter().filter(|grant| *grant != Grant::LOCAL).collect()))
            }
            Some(grants) => Some(grants),
            None if Settings::of(view)?.deny_by_default => Some(Self::default()),
            None => upgrade::inherited(view, volume),
        })
    }
}

/// Access to a volume and its snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// Whom it admits.
    pub grantee: Grantee,
    /// Whether writes are refused.
    pub read_only: bool,
}

impl Grant {
    /// What a volume that is not restricted gives.
    pub(crate) const LOCAL: Self = Self { grantee: Grantee::Local, read_only: false };
}

/// Whom a grant admits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Grantee {
    /// The client with this [ID](Client::id).
    Client(u64),
    /// TCP connections from a network.
    Network(Network),
    /// Connections to the shared sockets.
    Local,
    /// Connections to the volume's own socket, which belongs to this user.
    Socket(Name),
}

/// The grants that the new volumes of a pool or a policy get, stored under [`raft_meta::records::name_of`] that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultGrants(pub Vec<Grant>);

impl Record for DefaultGrants {
    const TABLE: Table = Table::DefaultGrants;
}
