//! Whether a pool's data fits on the remaining devices once it is rewritten with stand-ins (docs/design/space.md#outages).

use raft_meta::{DeviceRecord, MetaState, NodeState, Pool, UnprotectedWrites};
use std::collections::BTreeSet;
use xsan_cluster::capacity::Room;
use xsan_cluster::maps::domain;
use xsan_cluster::redundancy::Known;
use xsan_cluster::reserve::Usage;
use xsan_types::{DeviceId, format_bytes};

/// The shards of one new segment in each placement group.
#[derive(Default)]
struct Shards {
    online: usize,
    missing: usize,
    stand_ins: usize,
}

impl Shards {
    fn of(view: &MetaState, pool: &Pool, offline: &BTreeSet<DeviceId>) -> Self {
        let domain_of = |id: &DeviceId| Some(domain(view.node(view.devices.get(id)?.node)?, *id, pool.failure_domain));
        let is_online = |id: &&DeviceId| !offline.contains(id) && !view.is_given_up(**id);
        let devices: BTreeSet<&DeviceId> = pool.places().positions.iter().flatten().flatten().collect();
        let domains = devices.into_iter().filter(is_online).filter_map(domain_of).collect::<BTreeSet<_>>().len();
        // Without a spare domain, a further replica would protect nothing.
        let copies = if pool.scheme.k() == 1 { 0 } else { domains.min(pool.scheme.tolerates() + 1) };
        let mut sum = Self::default();
        for group in pool.places().positions.iter() {
            let online = group.iter().flatten().filter(is_online).count();
            let missing = pool.scheme.width().saturating_sub(online);
            let in_spare_domains = missing.min(domains.saturating_sub(online));
            sum.online += online;
            sum.missing += missing;
            sum.stand_ins += in_spare_domains + (missing - in_spare_domains) * copies;
        }
        sum
    }

    /// The data that fits into `bytes` of usable space if each segment takes `shards` instead of its online ones.
    fn fitting(&self, bytes: u64, shards: usize) -> u64 {
        u64::try_from(u128::from(bytes) * self.online as u128 / shards.max(1) as u128).unwrap_or(u64::MAX)
    }

    fn with_stand_ins(&self, bytes: u64) -> u64 {
        self.fitting(bytes, self.online + self.stand_ins)
    }
}

/// How much all needed data of a pool, with stand-ins, would take of what the online devices have for it, in percent. Other pools
/// count without stand-ins.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WithStandIns {
    /// By the lower bound, which says little about a large index until it is scanned.
    pub least_percent: u64,
    /// By the same estimate as in the prediction.
    pub percent: u64,
}

/// `None`: the pool needs no stand-ins.
pub(crate) fn with_stand_ins(
    view: &MetaState,
    known: &Known<'_>,
    usage: &Usage,
    pool: &Pool,
    room: &Room,
) -> Option<WithStandIns> {
    // One missing report is no outage.
    let is_late = |it: &DeviceRecord| {
        known.device(it.id).is_none() && view.node(it.node).is_some_and(|node| node.state == NodeState::Up)
    };
    let offline: BTreeSet<_> =
        view.devices.values().filter(|it| !known.is_present(it.id) && !is_late(it)).map(|it| it.id).collect();
    let shards = (!offline.is_empty()).then(|| Shards::of(view, pool, &offline)).filter(|shards| shards.stand_ins > 0);
    shards.map(|shards| {
        let own = Usage::of_volumes(view, known, view.live_volumes().filter(|it| it.pool == pool.id));
        let percent = |needed: fn(&Usage, &Pool) -> u64| {
            let [own, all] = [&own, usage].map(|usage| needed(usage, pool).saturating_sub(usage.unfilled_bytes(pool)));
            let fitting = shards.fitting(room.with_headroom().saturating_sub(all), shards.stand_ins);
            own.saturating_mul(100).div_ceil(fitting.max(1))
        };
        let least_percent = percent(|usage, pool| usage.needed_bounds(pool).0);
        WithStandIns { least_percent, percent: percent(Usage::needed_bytes) }
    })
}

/// What overwrites lead to while devices are offline; `None` if the pool does not use them.
pub(super) fn during_outage(
    view: &MetaState,
    known: &Known<'_>,
    usage: &Usage,
    pool: &Pool,
    offline: &BTreeSet<DeviceId>,
) -> Option<String> {
    let shards = Some(Shards::of(view, pool, offline)).filter(|shards| shards.missing > 0)?;
    let (usable, stored) = (Room::of(view, known, pool).usable_bytes, usage.stored_bytes(pool));
    // Reservations that are not filled need no stand-ins.
    let (needed, fitting) = (usage.needed_bytes(pool).min(stored), shards.with_stand_ins(usable));
    let [data, space] = [needed, fitting].map(format_bytes);
    let text = if shards.stand_ins == 0 {
        format!("new data would have fewer replicas, because there is no spare {}", pool.failure_domain)
    } else if needed > fitting {
        // At worst no segment gains from being cleaned. At best all garbage is in segments that need no copy.
        let least = format_bytes(shards.with_stand_ins(usable.saturating_sub(stored)));
        let most = format_bytes(shards.fitting(usable.saturating_sub(needed), shards.stand_ins));
        let amount = if least == most { least } else { format!("{least} to {most}") };
        let when = if needed >= usable { "at once".to_owned() } else { format!("after about {amount} of overwrites") };
        let setting = view.unprotected_writes(pool.id);
        let effect = match setting {
            UnprotectedWrites::Allow => {
                "writes would pause for some seconds, and then new data, and old data that the cleaner moves, would lose redundancy"
            }
            UnprotectedWrites::Wait => "writes would fail with ENOSPC or wait",
        };
        format!(
            "its data would not fit on the remaining disks with extra shards ({data} of {space}): {when}, \
             {effect} (unprotected-writes={setting})"
        )
    } else if usage.is_complete {
        format!(
            "its data would fit on the remaining disks with extra shards ({data} of {space}), so overwrites stay protected"
        )
    } else {
        format!("{space} would fit on the remaining disks with extra shards, but the usage of some volumes is unknown")
    };
    Some(format!("pool {}: {text}", pool.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::survival::tests::Cluster;

    #[test]
    fn stand_ins_reduce_the_usable_space_by_their_weight() {
        for (hosts, scheme, percent) in [(3, "2+1", 50), (4, "2+1", 75), (6, "4+2", 62), (11, "8+3", 71), (2, "2", 100)]
        {
            let view = Cluster::new(hosts, scheme).state;
            let shards = Shards::of(&view, view.pools.values().next().expect("a pool"), &[DeviceId(2)].into());
            assert!(shards.with_stand_ins(100).abs_diff(percent) <= 1, "{scheme} on {hosts} hosts");
        }
    }
}
