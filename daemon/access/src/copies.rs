//! Keeps a copy from being more open than its original (docs/design/security.md#grants).

use crate::grants::resolve;
use crate::names::Names;
use crate::records::{Grant, Grantee, Grants, SINGLE};
use raft_meta::{MetaState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use xsan_api as api;
use xsan_cluster::ClusterError;
use xsan_types::VolumeId;

const REMOTE_NAME: &str = "remote";

/// The primary of a replica admits clients over TCP (docs/format/access.md).
#[derive(Serialize, Deserialize)]
struct RemoteGuests;

impl Record for RemoteGuests {
    const TABLE: Table = Table::Grants;
}

fn has_remote_guests(view: &MetaState, replica: VolumeId) -> bool {
    matches!(view.record(Some(replica), REMOTE_NAME), Ok(Some(RemoteGuests)))
}

/// Remembers for health whether the guests of a replica's primary, which has these grants, write over TCP.
pub fn note_primary(view: &MetaState, changes: &mut Transaction, replica: VolumeId, grants: &[api::Grant]) {
    let is_remote = |it: &api::Grant| matches!(it.grantee, api::Grantee::Client { .. } | api::Grantee::Network { .. });
    match (has_remote_guests(view, replica), grants.iter().any(|grant| is_remote(grant) && !grant.read_only)) {
        (false, true) => changes.put(view, Some(replica), REMOTE_NAME, &RemoteGuests),
        (true, false) => changes.delete::<RemoteGuests>(view, Some(replica), REMOTE_NAME),
        _ => {}
    }
}

/// Whether a replica lets nobody write over TCP, although its primary does.
pub(crate) fn lacks_remote_grant(view: &MetaState, replica: VolumeId) -> bool {
    let admits = |it: &Grant| matches!(it.grantee, Grantee::Client(_) | Grantee::Network(_)) && !it.read_only;
    has_remote_guests(view, replica) && !Audience::of(view, replica).0.is_some_and(|all| all.iter().any(admits))
}

/// The grants of the original of a copy; `None` if that is not restricted.
#[derive(Clone, Debug)]
pub struct Audience(Option<Vec<Grant>>);

impl Audience {
    /// That of a volume of this cluster. A damaged record admits nobody.
    pub fn of(view: &MetaState, volume: VolumeId) -> Self {
        Self(Grants::in_force(view, volume).map_or(Some(Vec::new()), |grants| grants.map(|grants| grants.0)))
    }

    /// That of a backup's volume, if the cluster still has it. Otherwise only `was_restricted` is known.
    pub fn of_backup(view: &MetaState, volume: Option<VolumeId>, was_restricted: bool) -> Self {
        let volume = volume.filter(|volume| view.volume(*volume).is_some());
        volume.map_or_else(|| Self(was_restricted.then(Vec::new)), |volume| Self::of(view, volume))
    }

    /// That of a volume of another site, from its [`Audience::shown`]. A client stands for the one of the same name.
    pub fn of_other_site(view: &MetaState, grants: Option<&[api::Grant]>) -> Self {
        let here = |it: &api::Grant| Some(Grant { grantee: resolve(view, &it.grantee).ok()?, read_only: it.read_only });
        Self(grants.map(|grants| grants.iter().filter_map(here).collect()))
    }

    /// The grants with the names of their clients; `None` if the volume is not restricted.
    pub fn shown(self, view: &MetaState) -> Option<Vec<api::Grant>> {
        let (grants, names) = (self.0?, Names::of(view).ok());
        Some(grants.iter().filter_map(|grant| names.as_ref()?.show(grant)).collect())
    }

    /// As much of `grant` as the original gives to that grantee.
    fn allow(&self, grant: Grant) -> Option<Grant> {
        let Some(known) = &self.0 else {
            return matches!(grant.grantee, Grantee::Local | Grantee::Socket(_)).then_some(grant);
        };
        let covering = known.iter().filter(|known| match (&known.grantee, &grant.grantee) {
            (Grantee::Network(known), Grantee::Network(network)) => known.covers(*network),
            (known, grantee) => known == grantee,
        });
        let read_only = covering.map(|known| known.read_only).min()? || grant.read_only;
        Some(Grant { read_only, ..grant })
    }

    /// What remains of the grants that a copy would have; `None` stands for a volume that is not restricted.
    pub(crate) fn narrow(&self, grants: Option<Vec<Grant>>) -> Option<Vec<Grant>> {
        let grants = grants.or_else(|| self.0.as_ref().map(|_| vec![Grant::LOCAL]))?;
        Some(grants.into_iter().filter_map(|grant| self.allow(grant)).collect())
    }

    /// Whether `copy` is open to the shared sockets by default, although its original is restricted.
    pub fn is_exceeded_by_default(&self, view: &MetaState, copy: VolumeId) -> bool {
        self.0.is_some() && Grants::in_force(view, copy) == Ok(None)
    }

    /// Takes from an existing volume whatever the original does not give.
    pub fn limit(&self, view: &MetaState, changes: &mut Transaction, copy: VolumeId) -> Result<(), ClusterError> {
        if let Some(grants) = self.narrow(Grants::in_force(view, copy)?.map(|grants| grants.0)) {
            changes.put(view, Some(copy), SINGLE, &Grants(grants));
        }
        Ok(())
    }
}
