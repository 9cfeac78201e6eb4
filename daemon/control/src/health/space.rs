//! Pools and volumes that have no space for new data, or for a rebuild.

use super::classes::add_device;
use super::{Filling, Seen, more_space};
use raft_meta::MetaState;
use xsan_api::{FailureDomain, HealthCode, ObjectKind, PoolStatus, Problem, Severity, VolumeInfo, command};
use xsan_cluster::report::Facts;
use xsan_types::{VolumeId, format_bytes};

/// A volume is reported from this percentage of its quota.
const QUOTA_PERCENT: u64 = 95;

/// An error for each pool that is full, whether or not a write has just failed.
pub(super) fn full_pools<'a>(seen: &'a Seen<'_>) -> impl Iterator<Item = Problem> + 'a {
    seen.filling.iter().filter(|filling| filling.is_full).filter_map(move |filling: &Filling<'_>| {
        let pool = filling.pool;
        let volumes: Vec<&str> = seen.volumes.iter().filter(|it| it.pool == pool).map(|it| it.name.as_str()).collect();
        let (message, advice) = match filling.excludes_reserve {
            true => (
                format!(
                    "pool {pool} is full except for its rebuild reserve: writes that need more space fail or wait; reads \
                     and trims continue"
                ),
                format!(
                    "{}; to let guests use the reserve, run `{}`", more_space(&seen.facts.view, [filling]), command!("pool set {} --no-rebuild-reserve", pool)),
            ),
            false => (
                format!("pool {pool} is full: writes that need more space fail or wait; reads and trims continue"),
                more_space(&seen.facts.view, [filling]),
            ),
        };
        let problem = Problem::new(HealthCode::POOL_FULL, Severity::Error, pool, message, advice + &reservation_advice(seen, pool));
        (!volumes.is_empty()).then(|| problem.about(ObjectKind::Volume, volumes))
    })
}

/// Reservations take space that no volume shows as data.
fn reservation_advice(seen: &Seen<'_>, pool: &str) -> String {
    let reserved = seen.pools.iter().find(|it| it.name == pool).and_then(|it| it.room.space_reservation_bytes);
    reserved.filter(|bytes| *bytes > 0).map(format_bytes).map_or_else(String::new, |size| {
        format!("; reservations take {size}, which `xsan volume set NAME --space-reservation PERCENT` lowers")
    })
}

/// Reports a pool that could not be rebuilt after the next loss. That is a warning only if the operator has asked for a reserve.
pub(super) fn rebuild_space(view: &MetaState, pool: &PoolStatus) -> Option<Problem> {
    let (name, room, domain) = (&pool.name, &pool.room, pool.failure_domain);
    if pool.volumes == 0 || pool.tolerates == 0 {
        return None;
    }
    let severity = if pool.rebuild_reserve { Severity::Warning } else { Severity::Info };
    let add_domain =
        || format!("bring offline hosts back, or add a {domain}; the widest pool needs one more than it has shards");
    let (severity, message, advice) = match (room.rebuildable_loss(), room.rebuild_shortfall_bytes) {
        (Some(unit), Some(bytes @ 1..)) => (
            severity,
            format!(
                "pool {name} could not be rebuilt after the next loss of a {unit}: it holds {} more than it could store then",
                format_bytes(bytes)
            ),
            format!("bring offline hosts back, add hosts or devices (`{}`), or delete data", add_device(view, name)),
        ),
        _ if !pool.rebuild_reserve => return None,
        (None, _) => (
            severity,
            format!("pool {name} could not be rebuilt after the next loss: there is no spare {domain} or disk"),
            add_domain(),
        ),
        _ if room.rebuild_covers == Some(FailureDomain::Device) => (
            Severity::Info,
            format!(
                "pool {name} could be rebuilt after the loss of a disk, but not of a {domain}: there is no spare {domain}"
            ),
            add_domain(),
        ),
        _ => return None,
    };
    Some(Problem::new(HealthCode::REBUILD_SPACE_LOW, severity, name, message, advice).about(ObjectKind::Pool, [name]))
}

/// A warning for a pool whose space reservations no longer fit.
pub(super) fn overbooked(view: &MetaState, pool: &PoolStatus) -> Option<Problem> {
    let (name, bytes) = (&pool.name, pool.room.reservation_shortfall_bytes.filter(|bytes| *bytes > 0)?);
    let message =
        format!("pool {name} lacks {} for its space reservations: writes within them may fail", format_bytes(bytes));
    let advice = format!(
        "add devices (`{}`), delete data, or lower reservations (`xsan volume set NAME --space-reservation PERCENT`)",
        add_device(view, name)
    );
    Some(
        Problem::new(HealthCode::SPACE_OVERBOOKED, Severity::Warning, name, message, advice)
            .about(ObjectKind::Pool, [name]),
    )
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
        (Severity::Error, format!("volume {name} has reached its {quota} quota: writes of new data are rejected"))
    } else {
        (
            Severity::Warning,
            format!("volume {name} uses {percent} % of its {quota} quota: writes that would exceed it are rejected"),
        )
    };
    let advice =
        format!("run fstrim in the guest, or raise the quota with `{}`", command!("volume set {} --quota SIZE", name));
    Some(Problem::new(HealthCode::QUOTA_REACHED, severity, name, message, advice).about(ObjectKind::Volume, [name]))
}
