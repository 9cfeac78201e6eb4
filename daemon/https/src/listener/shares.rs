//! Divides the requests in progress among tenants (docs/design/security.md#shares).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use xsan_env::Mutex;
use xsan_types::share;

pub(super) struct Shares {
    limit: usize,
    /// Each request holds the value of its tenant.
    by_name: Mutex<BTreeMap<String, Weak<()>>>,
}

impl Shares {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, by_name: Mutex::default() }
    }

    /// Counts a request until the result is dropped; `None` if the tenant has its share.
    pub(super) fn take(&self, tenant: String) -> Option<Arc<()>> {
        let mut by_name = self.by_name.lock();
        by_name.retain(|_, held| held.strong_count() > 0);
        let all = by_name.values().map(Weak::strong_count).sum();
        let own = by_name.entry(tenant).or_default();
        share::admits(own.strong_count(), all, self.limit).then(|| {
            let held = own.upgrade().unwrap_or_default();
            *own = Arc::downgrade(&held);
            held
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_with_all_its_requests_leaves_room_for_another() {
        let shares = Shares::new(192);
        let mut held = Vec::from_iter(std::iter::from_fn(|| shares.take("acme".to_owned())));
        assert!(held.len() == 48 && shares.take("beta".to_owned()).is_some());
        held.pop();
        assert!(shares.take("acme".to_owned()).is_some());
    }
}
