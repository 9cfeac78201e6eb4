//! How tenants share a limit (docs/design/security.md#shares).

/// The part of a limit that tenants may use together. The rest is for the cluster's own guests and admins.
pub fn of_all_tenants(limit: u64) -> u64 {
    limit - limit / 4
}

/// Whether a tenant that has `own` units may take another, while all tenants together have `all`.
///
/// It must leave twice what it has. One tenant therefore gets a quarter of the limit, and each further one a third of what is left.
#[must_use]
pub fn admits(own: usize, all: usize, limit: usize) -> bool {
    2 * own < (of_all_tenants(limit as u64) as usize).saturating_sub(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_tenants_leave_room_for_further_ones_and_never_touch_the_reserve() {
        let mut all = 0;
        let shares = [(); 25].map(|()| {
            let own = (0..).find(|own| !admits(*own, all + own, 4096)).expect("a limit");
            all += own;
            own
        });
        assert_eq!((&shares[..3], all), (&[1024, 683, 455][..], 3072));
        assert!(shares[..12].iter().all(|own| *own >= 10), "{shares:?}");
    }
}
