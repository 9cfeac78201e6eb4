//! NBD clients, and grants of access to volumes (docs/design/security.md#grants).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The folder of the sockets of single volumes, in a node's directory.
pub const VOLUME_SOCKETS_FOLDER: &str = "volumes";

/// The socket of one volume in a node's directory. It exists while the volume has a [`Grantee::Socket`].
pub fn volume_socket(dir: &std::path::Path, volume: &str) -> std::path::PathBuf {
    dir.join(VOLUME_SOCKETS_FOLDER).join(format!("{volume}.sock"))
}

/// Creates an NBD client with its first certificate.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CreateClient {
    /// Its name.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub name: String,
    /// Its ECDSA P-256 public key, in PEM (`PUBLIC KEY`).
    pub public_key: String,
}

/// Issues another certificate for an NBD client.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RotateClient {
    /// The new ECDSA P-256 public key, in PEM (`PUBLIC KEY`).
    pub public_key: String,
}

/// A new certificate of an NBD client.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct IssuedCertificate {
    /// The certificate, in PEM.
    pub certificate: String,
    /// The certificate of the authority that signs the hosts' NBD certificates, in PEM.
    pub authority: String,
    /// The client, including this certificate.
    pub client: ClientInfo,
}

/// An NBD client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClientInfo {
    /// Its name.
    pub name: String,
    /// `active`; `revoked`; or `invalid` if a cluster recovery has invalidated its certificates.
    pub state: String,
    /// Its valid certificates, oldest first.
    pub certificates: Vec<ClientCertificate>,
}

/// A valid certificate of an NBD client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClientCertificate {
    /// Its SHA-256, in hexadecimal.
    pub fingerprint: String,
    /// When it was issued, in milliseconds since 1970.
    pub issued_millis: u64,
}

/// Whom a grant admits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Grantee {
    /// TLS connections with a certificate of this client.
    Client {
        /// The client's name.
        name: String,
    },
    /// TCP connections from a network, with or without TLS.
    Network {
        /// `ADDRESS/PREFIX`, or one address.
        network: String,
    },
    /// Everyone who may open `nbd.sock` or the vhost-user sockets of a host, and is not confined.
    Local,
    /// One user of each host, through a socket that serves only this volume.
    Socket {
        /// The user's name or ID.
        user: String,
    },
}

impl Grantee {
    /// Whether it connects over TCP.
    pub fn is_remote(&self) -> bool {
        matches!(self, Self::Client { .. } | Self::Network { .. })
    }
}

impl fmt::Display for Grantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client { name } => write!(f, "client {name}"),
            Self::Network { network } => write!(f, "network {network}"),
            Self::Local => f.write_str("the shared sockets"),
            Self::Socket { user } => write!(f, "the socket of user {user}"),
        }
    }
}

/// Access to a volume and its snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Grant {
    /// Whom it admits.
    pub grantee: Grantee,
    /// Whether writes are refused.
    #[serde(default)]
    pub read_only: bool,
}

/// Lets a guest open a volume for ten minutes, so that it can be hot-plugged.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct VolumeOffer {
    /// The guest's name in libvirt. Without it, the first confined process that asks gets the volume.
    #[serde(default)]
    pub guest: Option<String>,
}

/// Who may open a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeAccess {
    /// The volume's name.
    pub volume: String,
    /// Whether only the grants give access. Otherwise the shared sockets of the hosts do. The network always needs a grant.
    pub restricted: bool,
    /// Its grants.
    pub grants: Vec<Grant>,
    /// The granted clients that have no valid certificate, and therefore no access.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inactive_clients: Vec<String>,
    /// An upgrade has made its grant for the shared sockets, which applies only while the default is `allow`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inherited_local: bool,
}

/// The volume whose data a new one will get. The new volume admits nobody whom it does not admit.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Original {
    /// The ID of its cluster.
    pub cluster: String,
    /// Its ID.
    pub volume_id: u64,
    /// Whether it was restricted. This counts if the cluster does not have it.
    #[serde(default)]
    pub was_restricted: bool,
}

/// The grants that the new volumes of a pool or a policy get. Existing volumes are not affected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DefaultGrants {
    /// The grants.
    pub grants: Vec<Grant>,
}

/// What applies to volumes that have never had a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DefaultAccess {
    /// Everyone who may open the shared sockets of a host, and is not confined, may read and write. The network always needs a grant.
    Allow,
    /// Only root, the daemon's user, and the guests that have the volume as a disk may, on the hosts.
    Deny,
}

/// Changes the cluster's default access.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SetDefaultAccess {
    /// The new default.
    pub default: DefaultAccess,
}

/// Who may open the volumes of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ClusterAccess {
    /// The cluster's default.
    pub default: DefaultAccess,
    /// All volumes, by name.
    pub volumes: Vec<VolumeAccess>,
}

/// The ID of a user of this host, who is given by a number or by a name in `/etc/passwd`.
///
/// # Errors
/// There is no such user.
pub fn user_id(user: &str) -> std::io::Result<u32> {
    if let Ok(id) = user.parse() {
        return Ok(id);
    }
    let users = xsan_env::input::read_to_string("/etc/passwd", 64 << 20)?;
    let id = users.lines().find_map(|line| line.strip_prefix(user)?.strip_prefix(':')?.split(':').nth(1)?.parse().ok());
    let unknown = || format!("user {user:?} is not in /etc/passwd; create it, or use its numeric ID");
    id.ok_or_else(|| std::io::Error::new(std::io::ErrorKind::NotFound, unknown()))
}
