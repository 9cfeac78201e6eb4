//! The default grants of pools and policies (docs/design/security.md#grants). They are copied when a volume is created, so that moving a
//! volume never gives anybody its data.

use crate::boundary::foreign_client;
use crate::grants::{GRANTS_MAX, resolve};
use crate::names::Names;
use crate::records::{DefaultGrants, Grant, Grantee, Grants, SINGLE};
use raft_meta::options::Target;
use raft_meta::records::name_of;
use raft_meta::{MetaState, NEW_VOLUME, Transaction};
use xsan_api as api;
use xsan_cluster::ClusterError;
use xsan_types::VolumeId;

/// Where the data of a new volume comes from.
#[derive(Clone, Copy, Debug)]
pub enum Content {
    /// It has none.
    Empty,
    /// From a snapshot of this volume.
    Clone(VolumeId),
    /// From a backup of this volume, if that still exists.
    Backup(Option<VolumeId>),
}

/// The default grants of a pool or a policy.
///
/// # Errors
/// A record is damaged.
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
        return Err(crate::refused(xsan_types::ErrorKind::NotFound, message, "see `xsan grant defaults list`"));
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

/// As `apply_to`, for a volume that belongs to no tenant.
///
/// # Errors
/// A record is damaged.
pub fn apply(
    view: &MetaState,
    changes: &mut Transaction,
    targets: &[Target],
    content: Content,
    may_grant: bool,
) -> Result<(), ClusterError> {
    apply_to(view, changes, "", targets, content, may_grant)
}

/// Gives [`NEW_VOLUME`], which has this `name`, the defaults of the first of `targets` that has any. It omits the clients of other
/// tenants. Unless its creator `may_grant`, a copy admits only those who may open its source.
///
/// # Errors
/// A record is damaged.
pub fn apply_to(
    view: &MetaState,
    changes: &mut Transaction,
    name: &str,
    targets: &[Target],
    content: Content,
    may_grant: bool,
) -> Result<(), ClusterError> {
    let defaults = targets.iter().find_map(|it| view.record::<DefaultGrants>(None, &name_of(it)).transpose());
    let mut grants = defaults.transpose()?.map(|DefaultGrants(grants)| grants);
    let of_source = match content {
        Content::Empty => None,
        Content::Clone(volume) | Content::Backup(Some(volume)) => Grants::in_force(view, volume)?,
        Content::Backup(None) => (!may_grant).then(Grants::default),
    };
    if let Some(Grants(of_source)) = of_source {
        // The metadata restricts a clone by itself.
        if matches!(content, Content::Backup(_)) {
            grants.get_or_insert_default();
        }
        let is_allowed = |grant: &Grant| may_grant || of_source.iter().any(|known| known.grantee == grant.grantee);
        grants.iter_mut().for_each(|grants| grants.retain(is_allowed));
    }
    if let Some(mut grants) = grants {
        let names = Names::of(view)?;
        grants.retain(|grant| foreign_client(view, &names, name, grant).is_none());
        changes.put(view, Some(NEW_VOLUME), SINGLE, &Grants(grants));
    }
    Ok(())
}
