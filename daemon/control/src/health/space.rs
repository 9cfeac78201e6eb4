//! Pools and volumes that have no space for new data, or for a rebuild.

use super::placement::add_device;
use super::{Seen, is_drained, serves};
use raft_meta::MetaState;
use xsan_api::text::{in_words, names};
use xsan_api::{
    FailureDomain, HealthCode, NodeStatus, ObjectKind, PoolStatus, Problem, Severity, VolumeInfo, command,
    unusable_capacity,
};
use xsan_cluster::capacity::NEARFULL_PERCENT;
use xsan_cluster::report::{Facts, Growth, is_full};
use xsan_types::{VolumeId, format_bytes};

/// A volume is reported from this percentage of its quota.
const QUOTA_PERCENT: u64 = 95;

/// How full a pool is.
#[derive(Default)]
pub(crate) struct Filling<'a> {
    /// Its name.
    pub pool: &'a str,
    /// The usable bytes that are taken, without temporary garbage.
    pub taken_bytes: u64,
    /// The data that fits.
    pub usable_bytes: u64,
    /// How quickly it fills, if that has been measured.
    pub growth: Option<Growth>,
    /// It has volumes.
    pub is_used: bool,
    /// It has no space for new data.
    pub is_full: bool,
    /// The figures refer to the limit that its rebuild reserve sets.
    pub excludes_reserve: bool,
    /// It has volumes in the trash.
    pub has_trash: bool,
    /// Devices are offline, and garbage is kept for them, or reclaimed only if the copies fit with their stand-ins.
    pub keeps_garbage: bool,
}

impl Filling<'_> {
    fn percent(&self) -> u64 {
        self.taken_bytes.saturating_mul(100).checked_div(self.usable_bytes).unwrap_or(0)
    }

    pub(super) fn is_nearly_full(&self) -> bool {
        self.is_used && self.percent() >= NEARFULL_PERCENT
    }
}

/// Added to the advice for a pool whose trash takes space.
const TRASH: &str = "; volumes in the trash also use space: see `xsan volume trash`";

/// What helps these pools.
pub(super) fn more_space<'a>(view: &MetaState, pools: impl IntoIterator<Item = &'a Filling<'a>>) -> String {
    let pools = Vec::from_iter(pools);
    let add = add_device(view, if let [only] = pools[..] { only.pool } else { "" });
    let trash = if pools.iter().any(|pool| pool.has_trash) { TRASH } else { "" };
    format!("add devices (`{add}`), delete volumes or snapshots, or run fstrim in the guests{trash}")
}

/// One problem for all full devices: in a full pool, that is every device.
fn full_devices(seen: &Seen<'_>) -> Option<Problem> {
    let devices = seen.nodes.iter().flat_map(|node| node.devices.iter().map(|device| (node.name.as_str(), device)));
    let full = devices.filter(|(_, device)| is_full(device.capacity, device.used));
    let (mut nodes, devices): (Vec<&str>, Vec<&String>) = full.map(|(node, device)| (node, &device.id)).unzip();
    nodes.dedup();
    let (who, subject) = match nodes[..] {
        [] => return None,
        [only] => (format!("a device of node {only} is full"), only),
        _ => (format!("devices of {} nodes ({}) are full", nodes.len(), names(&nodes)), "devices"),
    };
    let text = format!("{who}: new writes go to other devices or wait");
    let problem = HealthCode::DEVICE_FULL.problem(subject, text, more_space(seen.view, seen.filling));
    Some(problem.about(ObjectKind::Node, nodes).about(ObjectKind::Device, devices))
}

/// Space that exists and is not used. A host that replaces a drained one is drained too.
fn drained(node: &NodeStatus) -> Option<Problem> {
    let name = &node.name;
    let text = format!("node {name} is drained and stores no data, although free space is low");
    let advice = format!("to use the node again, run `{}`", command!("node drain {} --cancel", name));
    let is_spare = serves(node) && node.state == "draining" && is_drained(node);
    is_spare.then(|| HealthCode::NODE_DRAINED.problem(name, text, advice))
}

fn nearly_full(view: &MetaState, filling: &Filling<'_>) -> Problem {
    let Filling { pool, taken_bytes, usable_bytes, growth, .. } = *filling;
    let forecast = growth.filter(|_| usable_bytes > taken_bytes).map_or_else(String::new, |growth| {
        let left = in_words(growth.seconds_for(usable_bytes.saturating_sub(taken_bytes)));
        format!("; at the growth rate of the last {} it will be full in {left}", in_words(growth.seconds))
    });
    let (add, trash) = (add_device(view, pool), if filling.has_trash { TRASH } else { "" });
    let (garbage, advice) = match filling.keeps_garbage {
        true => (
            "; while disks are offline, garbage may not be reclaimed",
            format!("bring the offline hosts back, add devices (`{add}`), or delete volumes{trash}"),
        ),
        false => ("", more_space(view, [filling])),
    };
    let percent = filling.percent();
    let reserve = if filling.excludes_reserve { ", not counting its rebuild reserve" } else { "" };
    let message = format!("pool {pool} is {percent} % full{reserve}{forecast}{garbage}");
    HealthCode::NEARFULL.problem(pool, message, advice)
}

/// Explains why a pool is nearly full although some of its devices are not.
fn uneven_domains(view: &MetaState, pool: &PoolStatus) -> Option<Problem> {
    let (text, add) = (unusable_capacity(pool)?, add_device(view, &pool.name));
    let advice = format!("add devices to the smaller {}s with `{add}`", pool.failure_domain);
    Some(HealthCode::CAPACITY_UNUSABLE.problem(&pool.name, text, advice))
}

/// Pools that are running out of space.
pub(super) fn low(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    let pools = || seen.pools.iter().zip(seen.filling).filter(|(_, filling)| filling.is_nearly_full());
    // While cleaning can free space, a full device is no problem.
    if pools().next().is_some() {
        found.extend(full_devices(seen));
        found.extend(seen.nodes.iter().filter_map(drained));
    }
    found.extend(pools().map(|(_, filling)| nearly_full(seen.view, filling)));
    found.extend(pools().filter_map(|(pool, _)| uneven_domains(seen.view, pool)));
}

/// An error for each pool that is full, whether or not a write has just failed.
pub(super) fn full_pools(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    for (pool, filling) in seen.pools.iter().zip(seen.filling).filter(|(pool, it)| it.is_full && pool.volumes > 0) {
        let (name, mut advice) = (&pool.name, more_space(seen.view, [filling]));
        let except = if filling.excludes_reserve { " except for its rebuild reserve" } else { "" };
        let message =
            format!("pool {name} is full{except}: writes that need more space fail or wait; reads and trims continue");
        if filling.excludes_reserve {
            let command = command!("pool set {} --no-rebuild-reserve", name);
            advice += &format!("; to let guests use the reserve, run `{command}`");
        }
        // Reservations take space that no volume shows as data.
        if let Some(size) = pool.space.space_reservation_bytes.filter(|bytes| *bytes > 0).map(format_bytes) {
            advice +=
                &format!("; reservations take {size}, which `xsan volume set NAME --space-reservation PERCENT` lowers");
        }
        let volumes = seen.volumes.iter().filter(|volume| volume.pool == *name).map(|volume| &volume.name);
        found.push(HealthCode::POOL_FULL.problem(name, message, advice).about(ObjectKind::Volume, volumes));
    }
}

/// Reports a pool that could not be rebuilt after the next loss. That is a warning only if the operator has asked for a reserve.
pub(super) fn rebuild_space(view: &MetaState, pool: &PoolStatus) -> Option<Problem> {
    let (name, space, domain) = (&pool.name, &pool.space, pool.failure_domain);
    if pool.volumes == 0 || pool.tolerates == 0 {
        return None;
    }
    let severity = if pool.rebuild_reserve { Severity::Warning } else { Severity::Info };
    let no_spare = format!("there is no spare {domain}");
    let add_domain = format!(
        "bring offline hosts back, or add a {domain}; the widest pool on these disks needs one more than it has shards"
    );
    let (severity, message, advice) = match (space.rebuildable_loss(), space.rebuild_shortfall_bytes) {
        (Some(unit), Some(bytes @ 1..)) => {
            let excess = format!("it holds {} more than it could store then", format_bytes(bytes));
            let add = add_device(view, name);
            let advice = format!("bring offline hosts back, add hosts or devices (`{add}`), or delete data");
            (severity, format!("could not be rebuilt after the next loss of a {unit}: {excess}"), advice)
        }
        _ if !pool.rebuild_reserve => return None,
        (None, _) => (severity, format!("could not be rebuilt after the next loss: {no_spare} or disk"), add_domain),
        _ if space.rebuild_covers == Some(FailureDomain::Device) => {
            let text = format!("could be rebuilt after the loss of a disk, but not of a {domain}: {no_spare}");
            (Severity::Info, text, add_domain)
        }
        _ => return None,
    };
    Some(Problem::new(HealthCode::REBUILD_SPACE_LOW, severity, name, format!("pool {name} {message}"), advice))
}

/// A warning for a pool whose space reservations no longer fit.
pub(super) fn overbooked(view: &MetaState, pool: &PoolStatus) -> Option<Problem> {
    let (name, bytes) = (&pool.name, pool.space.reservation_shortfall_bytes.filter(|bytes| *bytes > 0)?);
    let message =
        format!("pool {name} lacks {} for its space reservations: writes within them may fail", format_bytes(bytes));
    let advice = format!(
        "add devices (`{}`), delete data, or lower reservations (`xsan volume set NAME --space-reservation PERCENT`)",
        add_device(view, name)
    );
    Some(HealthCode::SPACE_OVERBOOKED.problem(name, message, advice))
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
    let (severity, message) = match has_rejected && percent >= QUOTA_PERCENT {
        true => {
            (Severity::Error, format!("volume {name} has reached its {quota} quota: writes of new data are rejected"))
        }
        false => (
            Severity::Warning,
            format!("volume {name} uses {percent} % of its {quota} quota: writes that would exceed it are rejected"),
        ),
    };
    let advice =
        format!("run fstrim in the guest, or raise the quota with `{}`", command!("volume set {} --quota SIZE", name));
    Some(Problem::new(HealthCode::QUOTA_REACHED, severity, name, message, advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn reported(taken: u64, growth: Option<Growth>) -> Vec<String> {
        let (taken_bytes, usable_bytes) = (taken * GIB, 100 * GIB);
        let filling = Filling { pool: "p", taken_bytes, usable_bytes, growth, is_used: true, ..Filling::default() };
        let view = MetaState::new(xsan_types::ClusterId(1), true);
        Vec::from_iter(filling.is_nearly_full().then(|| nearly_full(&view, &filling).message))
    }

    #[test]
    fn a_pool_that_is_nearly_full_says_when_it_will_be_if_it_fills() {
        let growth = |bytes: u64, hours: u64| Some(Growth { bytes: bytes * GIB, seconds: hours * 3600 });
        assert!(reported(84, growth(1, 1)).is_empty());
        assert_eq!(reported(85, None), ["pool p is 85 % full"]);
        let week = "pool p is 86 % full; at the growth rate of the last 7 days it will be full in 7 days";
        assert_eq!(reported(86, growth(14, 7 * 24)), [week]);
        let hours = "pool p is 99 % full; at the growth rate of the last 3 hours it will be full in 36 min";
        assert_eq!(reported(99, growth(5, 3)), [hours]);
    }
}
