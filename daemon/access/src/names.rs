//! Shows grants with the names of their clients.

use crate::records::{Client, Grant, Grantee, Grants};
use raft_meta::MetaState;
use std::collections::BTreeMap;
use xsan_api::{self as api, VolumeAccess};
use xsan_cluster::ClusterError;

/// The name of each client and whether it has a valid certificate, by ID.
pub(crate) struct Names<'a>(BTreeMap<u64, (&'a str, bool)>);

impl<'a> Names<'a> {
    pub(crate) fn of(view: &'a MetaState) -> Result<Self, ClusterError> {
        let names = view
            .records::<Client>(None)
            .map(|(name, client)| client.map(|client| (client.id, (name, client.valid(view).next().is_some()))));
        Ok(Self(names.collect::<Result<_, _>>()?))
    }

    pub(crate) fn name(&self, id: u64) -> Option<&'a str> {
        self.0.get(&id).map(|(name, _)| *name)
    }

    /// `None` for the grant of a deleted client.
    pub(crate) fn show(&self, grant: &Grant) -> Option<api::Grant> {
        let grantee = match &grant.grantee {
            Grantee::Client(id) => api::Grantee::Client { name: self.0.get(id)?.0.to_owned() },
            Grantee::Network(network) => api::Grantee::Network { network: network.to_string() },
            Grantee::Local => api::Grantee::Local,
            Grantee::Socket(user) => api::Grantee::Socket { user: user.to_string() },
        };
        Some(api::Grant { grantee, read_only: grant.read_only })
    }

    pub(crate) fn describe(&self, volume: &str, grants: Option<&Grants>, inherits_local: bool) -> VolumeAccess {
        let shown = grants.iter().flat_map(|grants| &grants.0).filter_map(|grant| self.show(grant)).collect();
        let clients = grants.iter().flat_map(|grants| &grants.0).filter_map(|grant| match &grant.grantee {
            Grantee::Client(id) => self.0.get(id),
            _ => None,
        });
        let inactive_clients =
            clients.filter(|(_, is_active)| !is_active).map(|(name, _)| (*name).to_owned()).collect();
        let inherited_local = inherits_local && grants.is_some_and(|grants| grants.0.contains(&Grant::LOCAL));
        let (volume, restricted) = (volume.to_owned(), grants.is_some());
        VolumeAccess { volume, restricted, grants: shown, inactive_clients, inherited_local }
    }
}
