//! Pools and volumes that have no space for new data.

use super::{Filling, Seen, more_space};
use xsan_api::{ObjectKind, Problem, VolumeInfo};
use xsan_cluster::report::Facts;
use xsan_types::{VolumeId, format_bytes};

/// A volume is reported from this percentage of its quota.
const QUOTA_PERCENT: u64 = 95;

/// An error for each pool that is full, whether or not a write has just failed.
pub(super) fn full_pools<'a>(seen: &'a Seen<'_>) -> impl Iterator<Item = Problem> + 'a {
    seen.filling.iter().filter(|filling| filling.is_full).filter_map(move |filling: &Filling<'_>| {
        let pool = filling.pool;
        let volumes: Vec<&str> = seen.volumes.iter().filter(|it| it.pool == pool).map(|it| it.name.as_str()).collect();
        let message = format!("pool {pool} is full: writes to its volumes fail or wait; reads and trims continue");
        let problem = Problem::new("POOL_FULL", "error", pool, message, more_space([filling]));
        (!volumes.is_empty()).then(|| problem.about(ObjectKind::Volume, volumes))
    })
}

/// A warning for a volume near its quota, or an error if it is known to reject new data.
pub(super) fn quota(facts: &Facts, volume: &VolumeInfo) -> Option<Problem> {
    let (quota, live, name) = (volume.quota_bytes?, volume.live_bytes?, &volume.name);
    let percent = live.saturating_mul(100).checked_div(quota).unwrap_or(100);
    // Live data is an upper bound that includes recent overwrites, so only a rejected write is proof.
    let has_rejected = facts.volume(VolumeId(volume.id)).is_some_and(|owner| owner.exceeds_quota);
    if percent < QUOTA_PERCENT && !has_rejected {
        return None;
    }
    let quota = format_bytes(quota);
    let (severity, message) = if has_rejected && percent >= QUOTA_PERCENT {
        ("error", format!("volume {name} has reached its {quota} quota: writes of new data are rejected"))
    } else {
        (
            "warning",
            format!("volume {name} uses {percent} % of its {quota} quota: writes that would exceed it are rejected"),
        )
    };
    let advice = format!("run fstrim in the guest, or raise the quota with `xsan volume set {name} --quota SIZE`");
    Some(Problem::new("QUOTA_REACHED", severity, name, message, advice).about(ObjectKind::Volume, [name]))
}
