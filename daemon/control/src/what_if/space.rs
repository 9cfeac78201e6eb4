//! Whether a pool's data fits on the remaining devices once it is rewritten with stand-ins (docs/design/space.md#outages).

use raft_meta::{DeviceRecord, MetaState, NodeState, Pool, UnprotectedWrites};
use std::collections::BTreeSet;
use xsan_cluster::capacity::online_bytes;
use xsan_cluster::maps::domain;
use xsan_cluster::redundancy::Known;
use xsan_cluster::reserve::Usage;
use xsan_types::{DeviceId, format_bytes};

/// Data fits with stand-ins up to this much of the online devices, in percent. The rest lets guests continue without them.
pub(crate) const FITS_PERCENT: u64 = 90;
/// If the data does not fit with stand-ins, they get this fraction of the space that it leaves. That covers most short outages.
const SHARE_DIVISOR: u64 = 8;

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
    /// Stand-ins take [their share](SHARE_DIVISOR) already.
    pub has_taken_share: bool,
}

/// `None`: the pool needs no stand-ins.
pub(crate) fn with_stand_ins(view: &MetaState, known: &Known<'_>, usage: &Usage, pool: &Pool) -> Option<WithStandIns> {
    // One missing report is no outage.
    let is_late = |it: &DeviceRecord| {
        known.device(it.id).is_none() && view.node(it.node).is_some_and(|node| node.state == NodeState::Up)
    };
    let offline: BTreeSet<_> =
        view.devices.values().filter(|it| !known.is_present(it.id) && !is_late(it)).map(|it| it.id).collect();
    let shards = Some(Shards::of(view, pool, &offline)).filter(|shards| shards.stand_ins > 0);
    shards.map(|shards| {
        let capacity = online_bytes(view, known, pool, &offline);
        let own = Usage::of_volumes(view, known, view.live_volumes().filter(|it| it.pool == pool.id));
        let percent = |needed: fn(&Usage, &Pool) -> u64| {
            let [own, all] = [&own, usage].map(|usage| needed(usage, pool).saturating_sub(usage.unfilled_bytes(pool)));
            let fitting = shards.fitting(capacity.saturating_sub(all), shards.stand_ins);
            own.saturating_mul(100).div_ceil(fitting.max(1))
        };
        let least_percent = percent(|usage, pool| usage.needed_bounds(pool).0);
        let findings = view.volumes_in(pool.id).filter_map(|volume| known.finding(volume));
        let taken: u64 = findings.map(|finding| finding.protection.stand_in_bytes).sum();
        let has_taken_share = taken >= capacity.saturating_sub(usage.needed_bytes(pool)) / SHARE_DIVISOR;
        WithStandIns { least_percent, percent: percent(Usage::needed_bytes), has_taken_share }
    })
}

/// What overwrites lead to while devices are offline.
pub(super) struct Prediction {
    pub text: String,
    /// From this amount on, they may have filled the remaining devices, so that guests wait.
    pub filling_bytes: Option<u64>,
}

/// `None`: the pool does not use these devices. `relies_on_witness`: only the witness can take stand-ins.
pub(super) fn during_outage(
    view: &MetaState,
    known: &Known<'_>,
    usage: &Usage,
    pool: &Pool,
    offline: &BTreeSet<DeviceId>,
    relies_on_witness: bool,
) -> Option<Prediction> {
    let shards = Some(Shards::of(view, pool, offline)).filter(|shards| shards.missing > 0)?;
    let (capacity, stored) = (online_bytes(view, known, pool, offline), usage.stored_bytes(pool));
    let usable = capacity / 100 * FITS_PERCENT;
    // Reservations that are not filled need no stand-ins.
    let (needed, fitting) = (usage.needed_bytes(pool).min(stored), shards.with_stand_ins(usable));
    let [data, space] = [needed, fitting].map(format_bytes);
    let allows = view.unprotected_writes(pool.id) == UnprotectedWrites::Allow;
    // Old segments gain from being cleaned only when so much of them is overwritten that the rest fits with stand-ins.
    let waiting = if shards.stand_ins == 0 { stored } else { stored - shards.with_stand_ins(stored) };
    let left = capacity.saturating_sub(needed);
    let (text, may_fill) = if relies_on_witness {
        let effect = if allows { "have one copy" } else { "stop" };
        (format!("writes would wait for the witness, and {effect} once half of its disk is used"), waiting > left)
    } else if shards.stand_ins == 0 {
        (
            format!("new data would have fewer replicas, because there is no spare {}", pool.failure_domain),
            waiting > left,
        )
    } else if needed > fitting {
        let text = format!("its data would not fit on the remaining disks with extra shards ({data} of {space})");
        let protected = format_bytes(shards.fitting(left / SHARE_DIVISOR, shards.stand_ins));
        match allows {
            true => (
                format!("{text}: after about {protected} of writes, new data would have less redundancy"),
                waiting > left - left / SHARE_DIVISOR,
            ),
            false => (text, true),
        }
    } else if usage.is_complete {
        let text = "its data would fit on the remaining disks with extra shards";
        let growth = format!("if it grows by more than {}, guests may wait", format_bytes(fitting - needed));
        (format!("{text} ({data} of {space}), so overwrites stay protected; {growth}"), false)
    } else {
        let text = "would fit on the remaining disks with extra shards, but the usage of some volumes is unknown";
        (format!("{space} {text}"), false)
    };
    // At worst no segment gains from being cleaned, and guests outrun the waiver. At best all garbage is in segments that need no copy.
    let most = if allows { left - left / SHARE_DIVISOR } else { shards.with_stand_ins(left) };
    let bounds = [shards.with_stand_ins(capacity.saturating_sub(stored)).min(most), most];
    let [least, most] = bounds.map(format_bytes);
    let amount = if least == most { least } else { format!("{least} to {most}") };
    let end =
        if may_fill { format!("; guests may have to wait after about {amount} of overwrites") } else { String::new() };
    Some(Prediction { text: format!("pool {}: {text}{end}", pool.name), filling_bytes: may_fill.then_some(bounds[0]) })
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
