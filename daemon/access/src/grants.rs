//! Lists and changes the grants of volumes. Changes are added to a transaction.

use crate::names::Names;
use crate::records::upgrade::{inherited, inherits_local, set_inherits_local};
use crate::records::{Grant, Grantee, Grants, SINGLE, Settings};
use crate::{boundary, clients};
use raft_meta::{MetaState, Transaction};
use xsan_api::{self as api, ClusterAccess, DefaultAccess, VolumeAccess, command};
use xsan_cluster::{ClusterError, refused};
use xsan_types::ErrorKind::{Invalid, NotFound};
use xsan_types::VolumeId;

/// Grants of a volume.
pub const GRANTS_MAX: usize = 256;

fn find_volume(view: &MetaState, name: &str) -> Result<VolumeId, ClusterError> {
    view.volume_named(name).map(|volume| volume.id).ok_or_else(|| ClusterError::NoVolume(name.to_owned()))
}

pub(crate) fn resolve(view: &MetaState, grantee: &api::Grantee) -> Result<Grantee, ClusterError> {
    Ok(match grantee {
        api::Grantee::Client { name } => Grantee::Client(clients::find(view, name)?.id),
        api::Grantee::Network { network } => Grantee::Network(network.parse().map_err(ClusterError::Invalid)?),
        api::Grantee::Local => Grantee::Local,
        api::Grantee::Socket { user } => Grantee::Socket(user.parse()?),
    })
}

/// Who may open a volume.
pub fn describe(view: &MetaState, volume: &str) -> Result<VolumeAccess, ClusterError> {
    describe_one(view, &Names::of(view)?, volume, find_volume(view, volume)?)
}

fn describe_one(view: &MetaState, names: &Names<'_>, name: &str, id: VolumeId) -> Result<VolumeAccess, ClusterError> {
    Ok(names.describe(name, Grants::in_force(view, id)?.as_ref(), inherits_local(view, id)))
}

/// Who may open each volume.
pub fn describe_some<'a>(
    view: &MetaState,
    selected: impl Iterator<Item = (&'a str, VolumeId)>,
) -> Result<ClusterAccess, ClusterError> {
    let names = Names::of(view)?;
    let default = if Settings::of(view)?.deny_by_default { DefaultAccess::Deny } else { DefaultAccess::Allow };
    let volumes = selected.map(|(name, id)| describe_one(view, &names, name, id)).collect::<Result<_, _>>()?;
    Ok(ClusterAccess { default, volumes })
}

/// Sets the access to volumes that have never had a grant.
pub fn set_default(view: &MetaState, changes: &mut Transaction, default: DefaultAccess) {
    changes.put(view, None, SINGLE, &Settings { deny_by_default: default == DefaultAccess::Deny });
}

/// `change` returns the grantees that it has added.
fn edit(
    view: &MetaState,
    changes: &mut Transaction,
    volume: &str,
    change: impl FnOnce(&mut Vec<Grant>) -> Result<Vec<Grantee>, ClusterError>,
) -> Result<VolumeAccess, ClusterError> {
    let (id, names) = (find_volume(view, volume)?, Names::of(view)?);
    let mut grants = Grants::in_force(view, id)?.unwrap_or_default();
    grants.0.retain(|grant| names.show(grant).is_some());
    let added = change(&mut grants.0)?;
    view.volume(id).inspect(|volume| boundary::confirm(view, changes, &names, volume, &grants.0, &added));
    changes.put(view, Some(id), SINGLE, &grants);
    let inherits = inherits_local(view, id) && !added.contains(&Grantee::Local);
    set_inherits_local(view, changes, id, inherits);
    Ok(names.describe(volume, Some(&grants), inherits))
}

/// Adds grants, or replaces those of the same grantees. The volume is restricted from then on.
///
/// # Errors
/// The volume or a client does not exist; a grantee is invalid; a limit is reached.
pub fn add(
    view: &MetaState,
    changes: &mut Transaction,
    volume: &str,
    added: &[api::Grant],
) -> Result<VolumeAccess, ClusterError> {
    edit(view, changes, volume, |grants| added.iter().map(|grant| insert(view, grants, volume, grant)).collect())
}

pub(crate) fn insert(
    view: &MetaState,
    grants: &mut Vec<Grant>,
    volume: &str,
    grant: &api::Grant,
) -> Result<Grantee, ClusterError> {
    let grantee = resolve(view, &grant.grantee)?;
    grants.retain(|other| other.grantee != grantee);
    for other in grants.iter() {
        if let (Grantee::Socket(user), Grantee::Socket(_)) = (&other.grantee, &grantee) {
            let next = format!("run `{}` first", command!("grant remove {} --socket {}", volume, user));
            return Err(refused(Invalid, format!("the socket of volume {volume} belongs to user {user}"), &next));
        }
    }
    if grants.len() >= GRANTS_MAX {
        let message = format!("a volume can have at most {GRANTS_MAX} grants");
        return Err(refused(Invalid, message, "remove some with `xsan grant remove`"));
    }
    grants.push(Grant { grantee: grantee.clone(), read_only: grant.read_only });
    Ok(grantee)
}

/// Removes a grant. The volume stays restricted.
pub fn remove(
    view: &MetaState,
    changes: &mut Transaction,
    volume: &str,
    grantee: &api::Grantee,
) -> Result<VolumeAccess, ClusterError> {
    edit(view, changes, volume, |grants| {
        let stored = resolve(view, grantee)?;
        let position = grants.iter().position(|grant| grant.grantee == stored).ok_or_else(|| {
            let next = format!("see `{}`", command!("grant list {}", volume));
            refused(NotFound, format!("volume {volume} has no grant for {grantee}"), next)
        })?;
        grants.remove(position);
        Ok(Vec::new())
    })
}

/// Removes all grants, so that the cluster's default applies to the volume again.
///
/// # Errors
/// The volume does not exist, or its recorded clients would get their grants back.
pub fn reset(view: &MetaState, changes: &mut Transaction, volume: &str) -> Result<VolumeAccess, ClusterError> {
    let (id, restricted) = (find_volume(view, volume)?, Settings::of(view)?.deny_by_default);
    if !restricted && inherited(view, id).is_some() {
        let message =
            format!("volume {volume} has clients on the network, and would admit them again until the upgrade ends");
        let next = "remove their grants with `xsan grant remove`, or run `xsan cluster upgrade finalize` first";
        return Err(refused(Invalid, message, next));
    }
    changes.delete::<Grants>(view, Some(id), SINGLE);
    set_inherits_local(view, changes, id, false);
    Ok(VolumeAccess { volume: volume.to_owned(), restricted, ..VolumeAccess::default() })
}

/// Whether a volume is restricted regardless of the cluster's default.
pub fn has_grants(view: &MetaState, volume: VolumeId) -> bool {
    Grants::of(view, volume) != Ok(None)
}

/// Gives the grants of `old` to the volume that replaces it.
pub fn copy(view: &MetaState, changes: &mut Transaction, old: VolumeId, new: VolumeId) -> Result<(), ClusterError> {
    changes.require::<Grants>(view, Some(old), SINGLE);
    boundary::copy(view, changes, old, new);
    set_inherits_local(view, changes, new, has_grants(view, old) && inherits_local(view, old));
    match Grants::of(view, old)? {
        Some(grants) => changes.put(view, Some(new), SINGLE, &grants),
        None => changes.delete::<Grants>(view, Some(new), SINGLE),
    }
    Ok(())
}
