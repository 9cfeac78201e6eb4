//! Which segments should move to emptier devices (docs/design/space.md#uneven-devices). Pure.

use std::collections::{BTreeMap, BTreeSet};
use xsan_types::DeviceId;
use xsan_wire::node::{DeviceStatus, available_bytes, reserve_bytes};

/// A device has a price above this fill level.
const PRICED_FROM: f64 = 0.9;
/// By how much a move must lower the price of its bytes: out of a group with a full device, and out of any other.
const GAIN_WHEN_FULL: f64 = 0.0025;
const GAIN: f64 = 0.04;
/// So many of the cheapest sets of devices are tried as the target.
const TARGETS: usize = 8;
/// So many of the dearest segments are considered.
const SEGMENTS: usize = 1024;

/// How full a device is.
#[derive(Clone, Copy)]
pub(crate) struct Level {
    used: u64,
    /// It is full above this.
    fillable: u64,
    for_copies: u64,
    /// So much of that is only for copies that free as much on this device.
    spared: u64,
}

impl Level {
    pub(crate) fn of(status: &DeviceStatus) -> Self {
        Self {
            used: status.used,
            fillable: available_bytes(status.capacity, 0).max(1),
            for_copies: status.for_copies(),
            spared: reserve_bytes(status.capacity) / 2,
        }
    }

    fn price(self) -> f64 {
        (self.used as f64 / self.fillable as f64 - PRICED_FROM).max(0.0)
    }

    /// The integral of the price over the used bytes.
    fn cost(self) -> f64 {
        self.price().powi(2) * self.fillable as f64 / 2.0
    }
}

/// The levels of the devices that respond.
pub(crate) type Levels = BTreeMap<DeviceId, Level>;

/// The devices of a pool.
pub(crate) struct Balance {
    pub levels: Levels,
    /// For each group, its devices among `levels`.
    pub groups: Vec<BTreeSet<DeviceId>>,
}

impl Balance {
    /// One of `targets`, and the positions in `segments` of at most `count_max` that should move there. Each segment is given by its
    /// group and the size of a shard. Every prefix of the result is worthwhile too.
    pub(crate) fn plan(
        &self,
        mut targets: Vec<usize>,
        segments: &[(usize, u64)],
        count_max: usize,
    ) -> Option<(usize, Vec<usize>)> {
        let levels = |group: usize| self.groups[group].iter().map(|device| self.levels[device]);
        let prices: Vec<f64> = (0..self.groups.len()).map(|group| levels(group).map(Level::price).sum()).collect();
        let smallest = segments.iter().map(|(_, bytes)| *bytes).min()?;
        targets.retain(|&group| levels(group).all(|level| level.for_copies >= smallest));
        targets.sort_by(|&a, &b| prices[a].total_cmp(&prices[b]).then_with(|| self.groups[a].cmp(&self.groups[b])));
        targets.dedup_by_key(|group| &self.groups[*group]);
        let (cheapest, price) = (prices[*targets.first()?], |at: &usize| prices[segments[*at].0]);
        let gain_min =
            |group: usize| if levels(group).any(|level| level.used > level.fillable) { GAIN_WHEN_FULL } else { GAIN };
        let gains: Vec<f64> = (0..self.groups.len()).map(gain_min).collect();
        let mut order: Vec<usize> =
            (0..segments.len()).filter(|at| price(at) > cheapest + gains[segments[*at].0]).collect();
        order.sort_by(|a, b| price(b).total_cmp(&price(a)));
        order.truncate(SEGMENTS);
        targets.into_iter().take(TARGETS).find_map(|target| {
            let mut levels = self.levels.clone();
            let moves = |at: &usize| {
                let (group, bytes) = segments[*at];
                try_move(&mut levels, &self.groups[group], &self.groups[target], bytes, gains[group])
            };
            let moved: Vec<usize> = order.iter().copied().filter(moves).take(count_max).collect();
            (!moved.is_empty()).then_some((target, moved))
        })
    }
}

/// Applies a move to `levels` if it fits and gains enough.
fn try_move(
    levels: &mut Levels,
    from: &BTreeSet<DeviceId>,
    to: &BTreeSet<DeviceId>,
    bytes: u64,
    gain_min: f64,
) -> bool {
    let after = |device: &DeviceId| {
        let [freed, taken] = [from, to].map(|group| if group.contains(device) { bytes } else { 0 });
        let level = levels[device];
        // Sources are freed only after all copies are written.
        let for_copies = level.for_copies.checked_sub(taken).filter(|left| freed > 0 || *left >= level.spared)?;
        Some((*device, Level { used: (level.used + taken).saturating_sub(freed), for_copies, ..level }))
    };
    let gains = |changed: &Levels| {
        changed.iter().map(|(device, level)| levels[device].cost() - level.cost()).sum::<f64>()
            > gain_min * bytes as f64
    };
    let changed = from.union(to).map(after).collect::<Option<Levels>>().filter(gains);
    changed.map(|changed| levels.extend(changed)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Four devices that hold 100 shards each. Group `n` leaves out device `n`, and has `counts[n]` segments.
    /// Returns the shards on each device when no move is left.
    fn settled(counts: [usize; 4]) -> Vec<u64> {
        let mut segments: Vec<(usize, u64)> = (0..4).flat_map(|group| vec![(group, 1); counts[group]]).collect();
        let groups: Vec<_> = (0..4).map(|group| (0..4).filter(|n| *n != group).map(DeviceId).collect()).collect();
        for _ in 0..100 {
            let used: Vec<u64> =
                (0..4).map(|n| segments.iter().filter(|(group, _)| *group != n).count() as u64).collect();
            let level = |&used: &u64| Level { used, fillable: 100, for_copies: 104 - used, spared: 2 };
            let balance =
                Balance { levels: (0..).map(DeviceId).zip(used.iter().map(level)).collect(), groups: groups.clone() };
            let Some((target, moved)) = balance.plan((0..4).collect(), &segments, 8) else { return used };
            moved.into_iter().for_each(|at| segments[at].0 = target);
        }
        panic!("moves do not end");
    }

    #[test]
    fn moves_end_with_no_full_device_if_the_data_fits() {
        for counts in [[0, 0, 101, 0], [29, 29, 43, 29], [34, 34, 0, 34], [29, 29, 36, 36]] {
            assert!(settled(counts).iter().all(|used| *used <= 100), "{counts:?}");
        }
    }

    #[test]
    fn nothing_moves_between_devices_that_have_space_or_are_equally_full() {
        assert_eq!(settled([0, 0, 90, 0]), [90, 90, 0, 90]);
        assert_eq!(settled([34, 34, 33, 34]), [101, 101, 102, 101]);
    }
}
