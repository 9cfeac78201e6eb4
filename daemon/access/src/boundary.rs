//! The boundary of tenants (docs/design/security.md#tenants): the client of a tenant has a grant for another's volume only if an
//! admin has added that very grant.

use crate::names::Names;
use crate::records::{Grant, Grantee, Grants};
use raft_meta::{MetaState, Record, Table, Transaction, Volume};
use serde::{Deserialize, Serialize};
use xsan_api::text::{counted, names};
use xsan_api::{HealthCode, ObjectKind, Problem, Severity, command};
use xsan_cluster::{ClusterError, refused};
use xsan_types::{ErrorKind, VolumeId};

const SHARED: &str = "shared";

/// The clients of other tenants to which an admin has granted a volume (docs/format/access.md).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shared {
    /// The tenant of the volume at that time. The record has no effect for another one.
    pub owner: Option<String>,
    pub clients: Vec<u64>,
}

impl Record for Shared {
    const TABLE: Table = Table::Grants;
}

/// The ID and the name of the grant's client, if that belongs to a tenant and the volume does not belong to the same.
pub(crate) fn foreign_client<'a>(
    view: &MetaState,
    names: &Names<'a>,
    volume: &str,
    grant: &Grant,
) -> Option<(u64, &'a str)> {
    let Grantee::Client(id) = grant.grantee else { return None };
    let client = names.name(id)?;
    view.tenant_of(client).filter(|tenant| Some(*tenant) != view.tenant_of(volume)).map(|_| (id, client))
}

fn shared_with(view: &MetaState, volume: &Volume) -> Vec<u64> {
    let shared = view.record::<Shared>(Some(volume.id), SHARED).ok().flatten();
    let is_current = |shared: &Shared| shared.owner.as_deref() == view.tenant_of(volume.name.as_str());
    shared.filter(is_current).map(|shared| shared.clients).unwrap_or_default()
}

/// Records which of the new `grants` of a volume cross the boundary on purpose: those that did, and those that were `added`.
pub(crate) fn confirm(
    view: &MetaState,
    changes: &mut Transaction,
    names: &Names<'_>,
    volume: &Volume,
    grants: &[Grant],
    added: &[Grantee],
) {
    let before = shared_with(view, volume);
    let foreign = grants.iter().filter_map(|grant| foreign_client(view, names, volume.name.as_str(), grant));
    let is_meant = |id: &u64| before.contains(id) || added.contains(&Grantee::Client(*id));
    let clients: Vec<u64> = foreign.map(|(id, _)| id).filter(is_meant).collect();
    let owner = view.tenant_of(volume.name.as_str()).map(str::to_owned);
    if !clients.is_empty() {
        changes.put(view, Some(volume.id), SHARED, &Shared { owner, clients });
    } else if view.record::<Shared>(Some(volume.id), SHARED) != Ok(None) {
        changes.delete::<Shared>(view, Some(volume.id), SHARED);
    }
}

/// Gives the confirmations of `old` to the volume that replaces it.
pub(crate) fn copy(view: &MetaState, changes: &mut Transaction, old: VolumeId, new: VolumeId) {
    if let Ok(Some(shared)) = view.record::<Shared>(Some(old), SHARED) {
        changes.put(view, Some(new), SHARED, &shared);
    }
}

/// The clients that reach a volume across the boundary, although no admin has said so.
fn intruders<'a>(view: &MetaState, names: &Names<'a>, id: VolumeId) -> Vec<&'a str> {
    let (Some(volume), Ok(Some(Grants(grants)))) = (view.volume(id), Grants::of(view, id)) else { return Vec::new() };
    let foreign = grants.iter().filter_map(|grant| foreign_client(view, names, volume.name.as_str(), grant));
    foreign.filter(|(client, _)| !shared_with(view, volume).contains(client)).map(|(_, name)| name).collect()
}

/// Refuses a change of the metadata after which a tenant reaches another's volume, whichever request it comes from.
pub fn check(before: &MetaState, after: &MetaState) -> Result<(), ClusterError> {
    let has_grants = |id: &VolumeId| matches!(Grants::of(after, *id), Ok(Some(Grants(grants))) if !grants.is_empty());
    let changed: Vec<VolumeId> = after.changed_volumes(before).into_iter().filter(has_grants).collect();
    if changed.is_empty() {
        return Ok(());
    }
    let names = Names::of(after)?;
    for id in changed {
        let known = intruders(before, &names, id);
        let client = intruders(after, &names, id).into_iter().find(|client| !known.contains(client));
        if let Some((client, volume)) = client.zip(after.volume(id)) {
            let message = format!("client {client} would reach volume {}, which its tenant does not own", volume.name);
            let old_name = &before.volume(id).unwrap_or(volume).name;
            let remove = command!("grant remove {} --client {}", old_name, client);
            let next_step = format!("run `{remove}` first; an admin can grant the volume again afterwards");
            return Err(refused(ErrorKind::Invalid, message, next_step));
        }
    }
    Ok(())
}

/// Reports the grants that cross the boundary without a confirmation: those of earlier releases, and of adopted objects.
pub(crate) fn problem(view: &MetaState) -> Option<Problem> {
    let clients = view.has_tenants().then(|| Names::of(view).ok())??;
    let first_intruder = |(name, id): (&'_ raft_meta::Name, &VolumeId)| {
        intruders(view, &clients, *id).first().map(|client| (name.to_string(), *client))
    };
    let found: Vec<(String, &str)> = view.volume_names.iter().filter_map(first_intruder).collect();
    let ((volume, client), volumes) = (found.first()?, Vec::from_iter(found.iter().map(|(name, _)| name.as_str())));
    let message = format!(
        "{} ({}) can be opened by the client of a tenant that does not own it, for example {volume} by {client}",
        counted(volumes.len(), "volume"),
        names(&volumes)
    );
    let advice = format!(
        "run `{}`; if the access is intended, confirm it by adding the grant again (see `{}`)",
        command!("grant remove {} --client {}", volume, client),
        command!("grant list {}", volume)
    );
    Some(
        Problem::new(HealthCode::GRANT_CROSSES_TENANTS, Severity::Warning, "grants", message, advice)
            .about(ObjectKind::Volume, volumes),
    )
}
