//! Tenants (docs/design/security.md#tenants). A tenant owns the volumes and the clients whose names start with its name and an underscore.

use crate::records::{Client, SINGLE, Settings};
use raft_meta::{MetaState, Name, Quota, Record, Table, Transaction, Usage};
use serde::{Deserialize, Serialize};
use xsan_api::text::counted;
use xsan_api::{ErrorCode, TenantInfo};
use xsan_cluster::{ClusterError, refused};
use xsan_types::ErrorKind::{Exists, Invalid, NotFound};
use xsan_types::{PoolId, VolumeId};

/// It leaves 42 characters of a name, which is enough for `pvc-` and a UUID.
const NAME_BYTES_MAX: usize = 20;
const TENANTS_MAX: usize = 1000;
/// The clients of one tenant.
const CLIENTS_MAX: usize = 128;
/// What a tenant may have in the metadata, on average for each volume that it may have: snapshots, and bytes of labels and grants.
const SNAPSHOTS_PER_VOLUME: u64 = 64;
const RECORD_BYTES_PER_VOLUME: u64 = 16 << 10;
/// A tenant with fewer volumes gets the limits of so many.
const VOLUMES_MIN: u64 = 16;
/// No tenant gets more than an equal part of these.
const SNAPSHOTS_OF_ALL: u64 = 1 << 20;
const RECORD_BYTES_OF_ALL: u64 = 256 << 20;

/// The record of a tenant, under its name (docs/format/automation.md).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenant {
    /// The prefix of its names, and its limits.
    pub quota: Quota,
    /// Random. A later tenant of the same name has another one.
    pub id: u64,
    /// The ID of the first volume that was created after it. Backups of older volumes are not its own, unless these are.
    pub first_volume: VolumeId,
    /// The pools that it may use, the default first.
    pub pools: Vec<PoolId>,
    /// The policy of its new volumes.
    pub policy: Option<Name>,
    /// The repositories that it may use.
    pub repositories: Vec<String>,
    /// Whether it may bypass the trash.
    pub may_purge: bool,
    /// Counts the tokens and clients that were created for it, so that these transactions conflict with its deletion.
    pub revision: u64,
}

impl Record for Tenant {
    const TABLE: Table = Table::Tenants;
}

impl Tenant {
    /// Its name.
    pub fn name(&self) -> &str {
        self.quota.prefix.as_str().trim_end_matches('_')
    }

    /// Its limits and its usage.
    pub fn describe(&self, view: &MetaState) -> TenantInfo {
        let (Quota { prefix, limit }, used) = (&self.quota, view.usage(&self.quota.prefix));
        TenantInfo {
            name: self.name().to_owned(),
            prefix: prefix.to_string(),
            used_bytes: used.bytes,
            volumes: used.volumes,
            quota_bytes: limit.bytes,
            max_volumes: limit.volumes,
            pools: self.pools.iter().filter_map(|pool| Some(view.pools.get(pool)?.name.to_string())).collect(),
            policy: self.policy.as_ref().map(Name::to_string),
            repositories: self.repositories.clone(),
            may_purge: self.may_purge,
        }
    }

    fn clients(&self, view: &MetaState) -> usize {
        let prefix = self.quota.prefix.as_str();
        view.records_from::<Client>(None, prefix).take_while(|(name, _)| name.starts_with(prefix)).count()
    }

    /// What it owns, in words; `None` if that is nothing.
    pub fn property(&self, view: &MetaState) -> Option<String> {
        let (volumes, clients) = (view.usage(&self.quota.prefix).volumes as usize, self.clients(view));
        (volumes + clients > 0)
            .then(|| format!("{} (including the trash) and {}", counted(volumes, "volume"), counted(clients, "client")))
    }

    /// Makes a transaction conflict with every other one that does this, and with the tenant's deletion.
    pub fn touch(&self, view: &MetaState, changes: &mut Transaction) {
        changes.put(view, None, self.name(), &Self { revision: self.revision.wrapping_add(1), ..self.clone() });
    }

    /// Checks the limit before a client is added to `changes`.
    pub fn admit_client(&self, view: &MetaState, changes: &mut Transaction) -> Result<(), ClusterError> {
        if self.clients(view) >= CLIENTS_MAX {
            let message = format!("a tenant can have at most {CLIENTS_MAX} clients");
            return Err(refused(Invalid, message, "delete unused ones").with_code(ErrorCode::QuotaExceeded));
        }
        self.touch(view, changes);
        Ok(())
    }
}

/// Refuses a change that adds to the metadata of a tenant beyond its share. Every host keeps all metadata in memory.
pub fn check_metadata(quota: &Quota, before: &MetaState, after: &MetaState) -> Result<(), ClusterError> {
    let exceeded = |per_volume: u64, of_all: u64, of_volume: fn(&MetaState, VolumeId) -> usize| {
        let used = |view: &MetaState| -> usize {
            view.volumes_with_prefix(&quota.prefix).map(|volume| of_volume(view, volume.id)).sum()
        };
        let needed = Some(used(after)).filter(|needed| *needed > used(before))?;
        let part = of_all / after.records::<Tenant>(None).count().max(1) as u64;
        let limit = quota.limit.volumes.max(VOLUMES_MIN).saturating_mul(per_volume).min(part);
        (needed as u64 > limit).then_some(limit)
    };
    let limit = exceeded(SNAPSHOTS_PER_VOLUME, SNAPSHOTS_OF_ALL, |view, id| view.snapshots_of(id).count())
        .map(|limit| format!("{limit} snapshots"))
        .or_else(|| {
            let limit = exceeded(RECORD_BYTES_PER_VOLUME, RECORD_BYTES_OF_ALL, MetaState::record_bytes)?;
            Some(format!("{} of labels, descriptions and grants", xsan_types::format_bytes(limit)))
        });
    let next_step = "delete some, or ask an admin for a higher limit on volumes, on which this one depends";
    limit.map_or(Ok(()), |limit| {
        Err(refused(Invalid, format!("the tenant can have at most {limit}"), next_step)
            .with_code(ErrorCode::QuotaExceeded))
    })
}

/// The tenant with this name.
pub fn find(view: &MetaState, name: &str) -> Result<Tenant, ClusterError> {
    view.record(None, name)?.ok_or_else(|| unknown(name))
}

/// The error for a tenant that does not exist.
pub fn unknown(name: &str) -> ClusterError {
    refused(NotFound, format!("tenant {name:?} does not exist"), "see `xsan tenant list`")
}

/// A new tenant without a quota or a pool. The caller stores it.
///
/// # Errors
/// The name is invalid or taken; volumes without grants are open; objects have its prefix, and `adopt` is not set.
pub fn create(
    view: &MetaState,
    changes: &mut Transaction,
    name: &str,
    adopt: bool,
    id: u64,
) -> Result<Tenant, ClusterError> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
        let message =
            format!("the name of a tenant must have 1 to {NAME_BYTES_MAX} lowercase letters, digits and hyphens");
        return Err(ClusterError::Invalid(message));
    }
    if view.record::<Tenant>(None, name)?.is_some() {
        return Err(refused(Exists, format!("tenant {name} already exists"), "to change it, use `xsan tenant set`"));
    }
    if view.records::<Tenant>(None).count() >= TENANTS_MAX {
        return Err(ClusterError::Invalid(format!("a cluster can have at most {TENANTS_MAX} tenants")));
    }
    if !Settings::of(view)?.deny_by_default {
        let message = "the clients of a tenant could open every volume that has no grants".to_owned();
        return Err(refused(Invalid, message, "grant the volumes that are in use, then run `xsan grant default deny`"));
    }
    changes.require::<Settings>(view, None, SINGLE);
    let quota = Quota { prefix: format!("{name}_").parse()?, limit: Usage { bytes: 0, volumes: 100 } };
    let (pools, policy, repositories, may_purge, revision) = Default::default();
    let tenant =
        Tenant { quota, id, first_volume: view.next_volume_id(), pools, policy, repositories, may_purge, revision };
    match tenant.property(view).filter(|_| !adopt) {
        Some(property) => {
            let message =
                format!("{property} already have names that start with {name}_, and would belong to the tenant");
            Err(refused(Invalid, message, "choose another name, or pass --adopt"))
        }
        None => Ok(tenant),
    }
}
