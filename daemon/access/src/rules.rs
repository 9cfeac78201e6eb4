//! What a connection may do with a volume, according to a view of the metadata.

use crate::records::{Client, Fingerprint, Grant, Grantee, Grants};
use raft_meta::{MetaState, Name};
use std::net::IpAddr;
use xsan_api::TOKEN_SEPARATOR;
use xsan_gateway::gate::Permission;
use xsan_types::VolumeId;

/// How a connection has reached the host.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    Tcp(IpAddr),
    /// `nbd.sock` or a vhost-user socket.
    SharedSocket,
    /// The socket that a volume has for a user.
    VolumeSocket(VolumeId, Name),
    /// It matches no grant.
    Unknown,
}

/// The certificate of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Credential {
    fingerprint: Fingerprint,
    /// The client that had it during the handshake.
    pub(crate) client: Option<String>,
}

/// The fingerprint, as `openssl x509 -fingerprint -sha256` prints it.
impl std::fmt::Display for Credential {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(&self.fingerprint.map(|byte| format!("{byte:02X}")).join(":"))
    }
}

impl Credential {
    pub(crate) fn new(view: &MetaState, fingerprint: Fingerprint) -> Self {
        let has_it = |client: &Client| client.certificates.iter().any(|listed| listed.fingerprint == fingerprint);
        let owner = view.records::<Client>(None).find(|(_, client)| client.as_ref().is_ok_and(has_it));
        Self { fingerprint, client: owner.map(|(name, _)| name.to_owned()) }
    }

    /// `None` if the certificate is not valid.
    pub(crate) fn client_id(&self, view: &MetaState) -> Option<u64> {
        let client = view.record::<Client>(None, self.client.as_ref()?).ok()??;
        let is_valid = client.valid(view).any(|listed| listed.fingerprint == self.fingerprint);
        is_valid.then_some(client.id)
    }
}

/// The permission for a volume and its snapshots. A record that cannot be decoded permits nothing.
pub(crate) fn permission(
    view: &MetaState,
    source: &Source,
    credential: Option<&Credential>,
    volume: VolumeId,
) -> Option<Permission> {
    let client = match credential {
        Some(credential) => Some(credential.client_id(view)?),
        None => None,
    };
    permission_of(view, source, client, volume)
}

/// As [`permission`], for a connection with a valid certificate of the client with this ID, or with none.
pub(crate) fn permission_of(
    view: &MetaState,
    source: &Source,
    client: Option<u64>,
    volume: VolumeId,
) -> Option<Permission> {
    let Some(Grants(grants)) = Grants::in_force(view, volume).ok()? else {
        return matches!(source, Source::SharedSocket).then_some(Permission::ReadWrite);
    };
    let matches = |grant: &&Grant| match (&grant.grantee, source) {
        (Grantee::Client(id), _) => client == Some(*id),
        (Grantee::Network(network), Source::Tcp(address)) => network.contains(*address),
        (Grantee::Local, Source::SharedSocket) => true,
        (Grantee::Socket(user), Source::VolumeSocket(id, owner)) => *id == volume && user == owner,
        _ => false,
    };
    let permission = |grant: &Grant| if grant.read_only { Permission::ReadOnly } else { Permission::ReadWrite };
    grants.iter().filter(matches).map(permission).max()
}

/// The volume of an export name: `VOLUME`, `VOLUME@SNAPSHOT`, or `VOLUME#TOKEN` during an import.
pub(crate) fn volume_named(view: &MetaState, export: &str) -> Option<VolumeId> {
    Some(view.volume_named(export.split(['@', TOKEN_SEPARATOR]).next()?)?.id)
}

/// The volume of an export's key: `vID`, or `vID@NUMBER` for a snapshot.
pub(crate) fn volume_of_key(key: &str) -> Option<VolumeId> {
    key.split('@').next()?.strip_prefix('v')?.parse().ok().map(VolumeId)
}
