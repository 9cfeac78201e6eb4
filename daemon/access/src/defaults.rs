//! The default grants of pools and policies (docs/design/security.md#grants). They are copied when a volume is created, so that moving a
//! volume never gives anybody its data.

use crate::boundary::foreign_client;
use crate::copies::Audience;
use crate::grants::{GRANTS_MAX, insert, resolve};
use crate::names::Names;
use crate::records::{DefaultGrants, Grant, Grantee, Grants, SINGLE};
use raft_meta::options::Target;
use raft_meta::records::name_of;
use raft_meta::{MetaState, NEW_VOLUME, Transaction};
use xsan_api as api;
use xsan_cluster::{ClusterError, refused};
use xsan_types::VolumeId;

/// Where the data of a new volume comes from.
#[derive(Clone, Debug)]
pub enum Content {
    /// It has none.
    Empty,
    /// From a snapshot of this volume.
    Clone(VolumeId),
    /// From a backup, or from another site.
    Copy(Audience),
}

/// The default grants of a pool or a policy.
pub fn describe(view: &MetaState, target: &Target) -> Result<api::DefaultGrants, ClusterError> {
    let (names, DefaultGrants(grants)) = (Names::of(view)?, view.record(None, &name_of(target))?.unwrap_or_default());
    Ok(api::DefaultGrants { grants: grants.iter().filter_map(|grant| names.show(grant)).collect() })
}

/// Replaces the default grant of a grantee, or removes it if `read_only` is `None`.
///
/// # Errors
/// The grantee is invalid; there is nothing to remove; a limit is reached.
pub fn set(
    view: &MetaState,
    changes: &mut Transaction,
    target: &Target,
    grantee: &api::Grantee,
    read_only: Option<bool>,
) -> Result<api::DefaultGrants, ClusterError> {
    let (name, names, stored) = (name_of(target), Names::of(view)?, resolve(view, grantee)?);
    let DefaultGrants(mut grants) = view.record(None, &name)?.unwrap_or_default();
    if read_only.is_none() && grants.iter().all(|grant| grant.grantee != stored) {
        let message = format!("there is no default grant for {grantee}");
        return Err(refused(xsan_types::ErrorKind::NotFound, message, "see `xsan grant defaults list`"));
    }
    grants.retain(|grant| grant.grantee != stored && names.show(grant).is_some());
    grants.extend(read_only.map(|read_only| Grant { grantee: stored, read_only }));
    if grants.len() > GRANTS_MAX || grants.iter().filter(|it| matches!(it.grantee, Grantee::Socket(_))).count() > 1 {
        return Err(ClusterError::Invalid(format!("a volume can have at most {GRANTS_MAX} grants, and one socket")));
    }
    let shown = api::DefaultGrants { grants: grants.iter().filter_map(|grant| names.show(grant)).collect() };
    match grants.is_empty() {
        true => changes.delete::<DefaultGrants>(view, None, &name),
        false => changes.put(view, None, &name, &DefaultGrants(grants)),
    }
    Ok(shown)
}

/// Gives [`NEW_VOLUME`], which has this `name`, the defaults of the first of `targets` that has any, and the grants that were `asked`
/// for. Of the defaults, it omits the clients of other tenants, and for a copy what the original does not give.
///
/// # Errors
/// A record is damaged; a grant is invalid.
pub fn apply(
    view: &MetaState,
    changes: &mut Transaction,
    name: &str,
    targets: &[Target],
    content: &Content,
    asked: &[api::Grant],
) -> Result<(), ClusterError> {
    let defaults = targets.iter().find_map(|it| view.record::<DefaultGrants>(None, &name_of(it)).transpose());
    let mut grants = defaults.transpose()?.map(|DefaultGrants(grants)| grants);
    let audience = match content {
        Content::Empty => None,
        Content::Clone(volume) => Some(Audience::of(view, *volume)),
        Content::Copy(audience) => Some(audience.clone()),
    };
    if let Some(audience) = audience {
        let is_denied = crate::records::Settings::of(view)?.deny_by_default;
        grants = audience.narrow(grants.or_else(|| is_denied.then(Vec::new)));
    }
    let Some(mut grants) = grants.or_else(|| (!asked.is_empty()).then(Vec::new)) else { return Ok(()) };
    let names = Names::of(view)?;
    grants.retain(|grant| foreign_client(view, &names, name, grant).is_none());
    for grant in asked {
        insert(view, &mut grants, name, grant)?;
    }
    changes.put(view, Some(NEW_VOLUME), SINGLE, &Grants(grants));
    Ok(())
}
