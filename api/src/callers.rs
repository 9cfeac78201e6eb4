//! Callers of the admin API, their roles, and API tokens (docs/design/security.md#remote-administration).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

/// The kind of the error for a missing, unknown, expired or revoked token.
pub const UNAUTHENTICATED: &str = "unauthenticated";
/// The kind of the error for a request that the caller's role does not allow.
pub const FORBIDDEN: &str = "forbidden";

/// The start of an API token. Its secret in hexadecimal, a hyphen and its name follow.
pub const API_TOKEN_PREFIX: &str = "xsanapi1-";

/// The name in the text of an API token.
pub fn api_token_name(text: &str) -> Option<&str> {
    text.strip_prefix(API_TOKEN_PREFIX)?.get(64..)?.strip_prefix('-')
}

/// What a caller may do. Each role includes the ones before it.
// The records of tokens store the position of the variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Reads the status.
    Viewer,
    /// Also manages volumes, snapshots and maintenance.
    Operator,
    /// May do everything.
    Admin,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl FromStr for Role {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let roles = [Self::Viewer, Self::Operator, Self::Admin];
        roles.into_iter().find(|role| role.to_string() == text).ok_or("the role must be viewer, operator or admin")
    }
}

/// The authenticated sender of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Caller {
    /// Its role. Users of the admin socket are admins.
    pub role: Role,
    /// The name of its API token; null on the admin socket.
    pub token: Option<String>,
    /// Its user ID, on the admin socket.
    pub uid: Option<u32>,
    /// When its token expires, in milliseconds since 1970.
    pub expires_millis: Option<u64>,
    /// The tenant to which it is limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

impl Caller {
    /// Whether it may know of the volume or the client with this name.
    pub fn sees(&self, name: &str) -> bool {
        self.tenant.as_deref().is_none_or(|tenant| name.split_once('_').is_some_and(|(owner, _)| owner == tenant))
    }

    /// A user of the admin socket.
    pub fn local(uid: Option<u32>) -> Self {
        Self { role: Role::Admin, token: None, uid, expires_millis: None, tenant: None }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.token, self.uid) {
            (Some(name), _) => write!(f, "token {name}"),
            (None, Some(uid)) => write!(f, "uid {uid}"),
            (None, None) => f.write_str("local user"),
        }
    }
}

/// How a request arrived. The default is the admin socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The peer of the TCP connection.
    pub address: Option<SocketAddr>,
    /// The connection uses TLS.
    pub is_tls: bool,
    /// The console sent the request on behalf of that peer.
    pub is_console: bool,
}

/// Creates an API token.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CreateApiToken {
    /// Its name, which identifies its user in the audit log.
    #[schemars(regex(pattern = crate::NAME_PATTERN))]
    pub name: String,
    /// Its role.
    pub role: Role,
    /// How long it is valid.
    #[schemars(range(min = 1, max = 157_680_000))]
    pub seconds: u64,
    /// The tenant to which it is limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// The response to [`CreateApiToken`].
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreatedApiToken {
    /// The token, which is a secret. It cannot be shown again.
    pub token: String,
    /// What the list of tokens shows.
    #[serde(flatten)]
    pub info: ApiTokenInfo,
}

/// An API token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApiTokenInfo {
    /// Its name.
    pub name: String,
    /// Its role.
    pub role: Role,
    /// Whether it is accepted.
    pub state: ApiTokenState,
    /// The caller that created it.
    pub created_by: String,
    /// When it was created, in milliseconds since 1970.
    pub created_millis: u64,
    /// When it expires, in milliseconds since 1970.
    pub expires_millis: u64,
    /// The tenant to which it is limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// Whether an API token is accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ApiTokenState {
    /// It is accepted.
    Valid,
    /// Its time has passed.
    Expired,
    /// It was revoked.
    Revoked,
}

/// The cluster's certificate authority.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ClusterCa {
    /// Its certificate in PEM, limited to the names and addresses that the hosts have now.
    pub certificate: String,
    /// The same without that limit. It also covers future hosts, but must not get into a browser or a system's trust store.
    pub for_any_name: Option<String>,
}
