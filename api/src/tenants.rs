//! Tenants (docs/design/security.md#tenants).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A tenant. It owns the volumes and the NBD clients whose names start with its prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TenantInfo {
    /// Its name.
    pub name: String,
    /// Its name and an underscore.
    pub prefix: String,
    /// The part of its quota that is used.
    pub used_bytes: u64,
    /// Its volumes, including those in the trash.
    pub volumes: u64,
    /// The limit on the sum of the sizes of its volumes and snapshots, including those in the trash.
    pub quota_bytes: u64,
    /// The limit on its volumes, including those in the trash.
    pub max_volumes: u64,
    /// The pools that it may use. The first one is its default.
    pub pools: Vec<String>,
    /// The policy of its new volumes, which it cannot change.
    pub policy: Option<String>,
    /// The backup repositories that it may use.
    pub repositories: Vec<String>,
    /// It may delete its volumes permanently.
    pub may_purge: bool,
}

/// The limits of a tenant. What is omitted stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TenantSettings {
    /// The limit on the sum of the sizes of its volumes and snapshots. A new tenant needs one.
    pub quota_bytes: Option<u64>,
    /// The limit on its volumes. A new tenant may have 100.
    pub max_volumes: Option<u64>,
    /// The pools that it may use; the first one is its default. A new tenant gets the default pool.
    pub pools: Option<Vec<String>>,
    /// The policy of its new volumes; empty removes it.
    pub policy: Option<String>,
    /// The backup repositories that it may use.
    pub repositories: Option<Vec<String>>,
    /// Whether it may delete its volumes permanently. A new tenant may not.
    pub may_purge: Option<bool>,
}

/// Creates a tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CreateTenant {
    /// Up to 20 lowercase letters, digits and hyphens.
    #[schemars(regex(pattern = "^[a-z0-9][a-z0-9-]{0,19}$"))]
    pub name: String,
    /// Gives it the volumes and clients that already have its prefix. Without this, there must be none.
    #[serde(default)]
    pub adopt: bool,
    /// Its limits.
    #[serde(flatten)]
    pub settings: TenantSettings,
}
