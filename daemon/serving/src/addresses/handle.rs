//! The public interface of service addresses.

use super::{AddressSettings, Leases};
use crate::ownership::Ownership;
use crate::protocol::Reply;
use raft_meta::ServiceAddress;
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_cluster::ClusterError;
use xsan_cluster::report::AddressReport;
use xsan_types::VolumeId;

/// The service addresses of a host. The default value belongs to no host: it has no addresses, and accepts none.
#[derive(Default)]
pub struct ServiceAddresses(Option<Arc<Leases>>);

impl ServiceAddresses {
    pub(crate) fn new(ownership: &Arc<Ownership>, settings: AddressSettings) -> Arc<Self> {
        Arc::new(Self(Some(Leases::new(ownership, settings))))
    }

    /// Reconciles the addresses with the served volumes soon.
    pub fn reconcile_soon(&self) {
        if let Some(leases) = &self.0 {
            leases.reconcile_soon();
        }
    }

    /// The state of each address that this host has, or has tried to configure.
    pub fn reports(&self) -> BTreeMap<VolumeId, AddressReport> {
        self.0.as_deref().map(Leases::reports).unwrap_or_default()
    }

    pub(crate) fn report_of(&self, volume: VolumeId) -> Option<AddressReport> {
        self.0.as_ref()?.report_of(volume)
    }

    /// Checks that a volume may have an address, as far as this host can see.
    ///
    /// # Errors
    /// The address is in use, or cannot be configured here.
    pub async fn check(&self, name: &str, place: ServiceAddress) -> Result<(), ClusterError> {
        self.0.as_ref().ok_or(ClusterError::Closing)?.check(name, place).await
    }

    pub(crate) async fn drain(&self, id: VolumeId) {
        if let Some(leases) = &self.0 {
            leases.drain(id).await;
        }
    }

    /// Releases all addresses and their volumes before the gateway stops, so that clients find them on another host.
    pub async fn release_all(&self) {
        if let Some(leases) = &self.0 {
            leases.release_all().await;
        }
    }

    /// Handles [`crate::protocol::Serve`]: takes over a volume with an address whose owner is missing or draining. Responds as
    /// soon as it is clear that this node will try.
    pub async fn serve(self: &Arc<Self>, id: VolumeId) -> Reply {
        match &self.0 {
            Some(leases) => leases.serve(id).await,
            None => Reply::of(Err(ClusterError::Closing)),
        }
    }
}

/// Keeps the addresses of this host up to date, until it is aborted.
pub async fn maintain(addresses: Arc<ServiceAddresses>) {
    if let Some(leases) = addresses.0.clone() {
        super::maintain_leases(leases).await;
    }
}

/// While this node leads, chooses owners for the volumes with an address whose owner is missing or draining. Only the leader
/// decides, so that two nodes never compete.
pub async fn assign_owners(addresses: Arc<ServiceAddresses>) {
    if let Some(leases) = addresses.0.clone() {
        super::choose_owners(leases).await;
    }
}
