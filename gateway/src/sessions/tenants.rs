//! Divides the connections and the request memory of a gateway among tenants (docs/design/security.md#shares).

use super::Guard;
use crate::admission::Admission;
use crate::export::OpenError;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use xsan_env::{Mutex, descriptors};
use xsan_types::share;

/// One tenant may use this fraction of the request memory.
const MEMORY_DIVISOR: u64 = 8;

/// Names the tenant that owns the export with this name.
pub type OwnerOf = Box<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// A tenant that has connections. Each of them holds it.
pub(super) struct Tenant {
    memory: Admission,
}

pub(crate) struct Tenants {
    owner_of: OwnerOf,
    /// What all tenants together may use.
    memory: Admission,
    bytes_each: u64,
    by_name: Mutex<BTreeMap<String, Weak<Tenant>>>,
}

impl Tenants {
    pub(crate) fn new(owner_of: OwnerOf, gateway: &Admission, bytes: u64) -> Self {
        let memory = gateway.share(share::of_all_tenants(bytes));
        Self { owner_of, memory, bytes_each: bytes / MEMORY_DIVISOR, by_name: Mutex::default() }
    }
}

impl Guard {
    /// Counts the connection for the tenant of an export. One that `is_limited` is refused beyond that tenant's share.
    pub(super) fn join_tenant(&self, export: &str, is_limited: bool) -> Result<(), OpenError> {
        let Some(tenants) = self.sessions.tenants.get() else { return Ok(()) };
        let mut own = self.session.access.tenant.lock();
        *own = None;
        let Some(name) = (tenants.owner_of)(export) else { return Ok(()) };
        let mut by_name = tenants.by_name.lock();
        by_name.retain(|_, tenant| tenant.strong_count() > 0);
        let count = by_name.get(&name).map_or(0, Weak::strong_count);
        if is_limited && !share::admits(count, by_name.values().map(Weak::strong_count).sum(), self.sessions.capacity())
        {
            let reason = format!("too many connections: tenant {name} has {count}, which is its share of this host");
            descriptors::CLIENTS.record(&reason);
            return Err(OpenError::Unavailable(reason));
        }
        let tenant = by_name.get(&name).and_then(Weak::upgrade);
        let tenant = tenant.unwrap_or_else(|| Arc::new(Tenant { memory: tenants.memory.share(tenants.bytes_each) }));
        by_name.insert(name, Arc::downgrade(&tenant));
        *own = Some(tenant);
        Ok(())
    }

    /// The budget of its requests: that of its tenant, or else the gateway's.
    pub(crate) fn budget(&self, gateway: &Admission) -> Admission {
        self.session.access.tenant.lock().as_ref().map_or(gateway, |tenant| &tenant.memory).clone()
    }
}
