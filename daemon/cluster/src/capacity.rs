//! The used and free space of pools, computed from the reports of nodes. No I/O.

use crate::budget::Budget;
use crate::redundancy::{Condition, Known};
use crate::report::Space;
use crate::usage::{Usage, without_overhead};
use raft_meta::{MetaState, Pool, UnprotectedWrites};
use std::collections::{BTreeMap, BTreeSet};
use xsan_types::DeviceId;
use xsan_wire::node::available_bytes;

/// A pool is nearly full from this percentage. One with 80 % live data stays below it, with its index and the garbage that is
/// never cleaned.
pub const NEARFULL_PERCENT: u64 = 85;
/// This fraction of a pool takes no new data, so that a full pool has garbage to clean for overwrites (docs/design/space.md).
const HEADROOM_DIVISOR: u64 = 24;

/// The space of one pool. Unless they are raw, the figures are guest bytes, without redundancy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolCapacity {
    /// The raw capacity of its devices.
    pub raw_bytes: u64,
    /// The part of that which guest data never fills: the device reserves (docs/design/space.md#the-device-reserve), the pool's headroom, and the
    /// overhead of its data.
    pub reserved_bytes: u64,
    /// What fits into the empty pool.
    pub usable_bytes: u64,
    /// What still fits, including the garbage that can be cleaned. A device that does not respond counts as empty, because others
    /// are usually full before it.
    pub free_bytes: u64,
    /// Cleaning may free no space now: devices are offline and copies wait for space for their stand-ins, or devices free nothing.
    pub keeps_garbage: bool,
    /// All its devices respond.
    pub all_answer: bool,
    /// What its volumes use; `None` if that is unknown for some of them.
    pub volumes: Option<Space>,
    /// Its needed data against the limit, which is the usable bytes with their overhead.
    pub budget: Budget,
    /// Every placement group has a full device.
    pub are_devices_full: bool,
}

impl PoolCapacity {
    /// Computes it from the reports.
    pub fn of(view: &MetaState, known: &Known<'_>, pool: &Pool) -> Self {
        let mut devices = BTreeMap::new();
        let mut all_answer = true;
        for device in pool.places().positions.iter().flatten().flatten().filter(|device| !view.is_given_up(**device)) {
            devices.entry(*device).or_insert_with(|| {
                let reported = known.device(*device);
                all_answer &= reported.is_some();
                let record = view.devices.get(device).map_or(0, |record| record.capacity);
                reported.map_or((record, 0), |reported| (reported.capacity, reported.used))
            });
        }
        let raw_bytes = devices.values().map(|(capacity, _)| capacity).sum();
        let fillable: u64 = devices.values().map(|(capacity, _)| available_bytes(*capacity, 0)).sum();
        let fits = |is_empty: bool| {
            let available =
                |(capacity, used): &(u64, u64)| available_bytes(*capacity, if is_empty { 0 } else { *used });
            fitting_bytes(pool, &devices.iter().map(|(device, fill)| (*device, available(fill))).collect())
        };
        let (total, left, usage) = (fits(true), fits(false), Usage::of(view, known));
        let limit_bytes = total - total / HEADROOM_DIVISOR;
        let usable_bytes = without_overhead(limit_bytes);
        let keeps_garbage =
            !all_answer && view.unprotected_writes(pool.id) == UnprotectedWrites::Wait || known.frees_nothing();
        let ((least, most), unfilled) = (usage.needed_bounds(pool), usage.unfilled_bytes(pool));
        let garbage = usage.stored_bytes(pool).saturating_add(unfilled).saturating_sub(most);
        // Devices can be filled into their reserve, which cleaning must restore before new data fits.
        let overdrawn = devices.values().map(|(capacity, used)| used.saturating_sub(available_bytes(*capacity, 0)));
        let overdrawn = overdrawn.sum::<u64>() / pool.scheme.width() as u64 * pool.scheme.k() as u64;
        let taken = (total.saturating_sub(left) + overdrawn).saturating_add(unfilled);
        let unexplained = taken.saturating_sub(garbage).saturating_sub(most);
        let (least, most) = match usage.is_complete {
            false => (least, most + unexplained),
            // Data in a former pool counts in the sums of the new one, whose scheme or disks differ.
            true if !view.leaving.is_empty() && all_answer && pool.next.is_none() => {
                (least + unexplained, most + unexplained)
            }
            true => (least, most),
        };
        // The sums assume that other pools are spread like this one. Devices know better, unless data is moving.
        let most_bytes = if all_answer && pool.next.is_none() { most.min(taken) } else { most };
        let budget = Budget { limit_bytes, least_bytes: least.min(most_bytes), most_bytes };
        let lasting = taken.saturating_sub(if keeps_garbage { 0 } else { garbage });
        // After an outage, devices hold stand-ins and deleted shards until the volumes are checked and repaired.
        let is_repairing = || {
            let mut volumes = view.live_volumes().filter(|volume| view.share_devices(pool.id, volume.pool));
            devices.keys().all(|device| known.is_present(*device))
                && pool.next.is_none()
                && volumes.any(|volume| matches!(known.condition(volume), Condition::Unchecked | Condition::Lacks(_)))
        };
        let lasting = if lasting > most_bytes && !is_repairing() { lasting } else { most_bytes };
        Self {
            raw_bytes,
            reserved_bytes: raw_bytes - fillable
                + (total - usable_bytes) / pool.scheme.k() as u64 * pool.scheme.width() as u64,
            usable_bytes,
            free_bytes: usable_bytes.saturating_sub(lasting),
            keeps_garbage,
            all_answer,
            volumes: known.pool_space(pool),
            budget,
            are_devices_full: left == 0,
        }
    }

    /// What fits, garbage included, before its devices are full.
    #[must_use]
    pub fn with_headroom(&self) -> u64 {
        self.budget.limit_bytes + self.budget.limit_bytes / (HEADROOM_DIVISOR - 1)
    }

    /// The used part of the usable bytes.
    #[must_use]
    pub fn taken_bytes(&self) -> u64 {
        self.usable_bytes.saturating_sub(self.free_bytes)
    }

    /// The same, in percent.
    #[must_use]
    pub fn taken_percent(&self) -> u64 {
        self.taken_bytes().saturating_mul(100).checked_div(self.usable_bytes).unwrap_or(0)
    }
}

/// What fits, garbage included, before the devices of a pool that are not `offline` are full. It grows when only they get disks.
pub fn online_bytes(view: &MetaState, known: &Known<'_>, pool: &Pool, offline: &BTreeSet<DeviceId>) -> u64 {
    let capacity = |id| known.device(id).map(|it| it.capacity).or_else(|| Some(view.devices.get(&id)?.capacity));
    let devices = pool.places().positions.iter().flatten().flatten().filter(|id| !view.is_given_up(**id));
    let mut available = BTreeMap::from_iter(devices.map(|id| (*id, available_bytes(capacity(*id).unwrap_or(0), 0))));
    let unlimited = available.values().sum();
    available.iter_mut().filter(|(id, _)| offline.contains(id)).for_each(|(_, available)| *available = unlimited);
    fitting_bytes(pool, &available)
}

/// How much fits if each device takes what `available` says. Segments go to all placement groups alike, and to none that has a full device.
pub(crate) fn fitting_bytes(pool: &Pool, available: &BTreeMap<DeviceId, u64>) -> u64 {
    let devices: Vec<DeviceId> = available.keys().copied().collect();
    let mut left: Vec<u64> = available.values().copied().collect();
    let groups = pool.places().positions.iter();
    let groups = groups.map(|group| group.iter().flatten().filter_map(|device| devices.binary_search(device).ok()));
    // A group with fewer than k devices stores nothing.
    let mut open: Vec<Vec<usize>> = groups.map(Iterator::collect).collect();
    open.retain(|group| group.len() >= pool.scheme.k());
    let mut bytes = 0;
    while !open.is_empty() {
        let mut shards = vec![0; left.len()];
        open.iter().flatten().for_each(|&at| shards[at] += 1);
        // Until the next device is full.
        let used = left.iter().zip(&shards).filter(|(_, shards)| **shards > 0);
        let each = used.map(|(left, shards)| left / shards).min().unwrap_or(0);
        left.iter_mut().zip(&shards).for_each(|(left, shards)| *left -= each * shards);
        bytes += each * open.len() as u64 * pool.scheme.k() as u64;
        open.retain(|group| group.iter().all(|&at| left[at] >= shards[at]));
    }
    bytes
}

/// What a pool has in its bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// The bytes of all segments there.
    pub bytes: u64,
    /// The live data in them.
    pub live_bytes: u64,
    /// The names of the volumes whose cold data is unknown.
    pub unknown: Vec<String>,
}

impl Held {
    /// Computes it from the reports.
    pub fn of(view: &MetaState, known: &Known<'_>, pool: &Pool) -> Self {
        let mut held = Self::default();
        let own = view.volumes_in(pool.id);
        for volume in own.filter(|volume| volume.register().checkpoint.is_some()) {
            match known.space(volume) {
                Some(space) => {
                    let (bytes, live_bytes) = space.cold_in(pool.id);
                    held.bytes += bytes;
                    held.live_bytes += live_bytes;
                }
                None => held.unknown.push(volume.name.to_string()),
            }
        }
        held
    }

    /// Whether nothing in the bucket is needed.
    pub fn is_nothing(&self) -> bool {
        self.bytes == 0 && self.unknown.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{DeviceReport, NodeReport};
    use crate::usage::with_overhead;
    use raft_meta::{AckPolicy, Command, NodeState, Outcome};
    use xsan_api::{DeviceIo, EngineStatus};
    use xsan_types::{ClusterId, NodeId, Scheme};

    const GIB: u64 = 1 << 30;

    /// A node for each of these capacities in GiB, with a pool over them.
    fn cluster(scheme: Scheme, capacities: &[u64]) -> MetaState {
        let mut state = MetaState::new(ClusterId(1), true);
        for (number, capacity) in (1..).zip(capacities) {
            let [name, host] = [format!("n{number}"), "h".into()].map(|text: String| text.parse().expect("a name"));
            state.apply(&Command::AddNode { name, host, rack: None, zone: None }).expect("added");
            let (device, node, capacity) = (DeviceId(u128::from(number)), NodeId(number), capacity * GIB);
            state.apply(&Command::AddDevice { device, node, capacity }).expect("added");
            state.apply(&Command::SetNodeState { node, state: NodeState::Up }).expect("up");
        }
        let (name, ack) = ("p".parse().expect("a name"), AckPolicy::Replicated);
        let pool = Command::CreatePool { name, scheme, failure_domain: None, pg_count: Some(128), ack };
        state.apply(&pool).expect("a pool");
        state
    }

    fn report(state: &MetaState, number: u128, used: u64) -> NodeReport {
        let capacity = state.devices[&DeviceId(number)].capacity;
        let (id, used) = (DeviceId(number), used * GIB);
        let device = DeviceReport {
            id,
            capacity,
            used,
            shards: 0,
            members: 0,
            failed: false,
            lacks_room: false,
            write_through: None,
            io: DeviceIo::default(),
        };
        NodeReport { devices: vec![device], ..NodeReport::default() }
    }

    fn measured(state: &MetaState, reports: &[NodeReport]) -> PoolCapacity {
        PoolCapacity::of(state, &Known::new(state, reports), state.pools.values().next().expect("a pool"))
    }

    #[track_caller]
    fn assert_about(bytes: u64, gib: u64) {
        assert!(bytes.abs_diff(gib * GIB) <= gib * GIB / 20, "{bytes} bytes are not about {gib} GiB");
    }

    #[test]
    fn usable_is_what_redundancy_and_the_reserve_leave() {
        let state = cluster(Scheme::rs(2, 1).expect("a scheme"), &[100, 100, 100]);
        let reports: Vec<_> =
            [10, 40, 10].iter().zip(1..).map(|(used, number)| report(&state, number, *used)).collect();
        let measured = measured(&state, &reports);
        assert_eq!(measured.raw_bytes, 300 * GIB);
        assert!(measured.reserved_bytes > 23 * GIB && measured.reserved_bytes < 25 * GIB, "{measured:?}");
        assert_about(measured.usable_bytes, 184);
        assert_about(measured.free_bytes, 104);
        assert!(measured.budget.limit_bytes.abs_diff(with_overhead(measured.usable_bytes)) <= 1, "{measured:?}");
        assert!(measured.all_answer);
    }

    #[test]
    fn a_pool_with_fewer_devices_than_data_shards_has_no_free_space() {
        let mut state = cluster(Scheme::rs(2, 1).expect("a scheme"), &[100, 100, 100]);
        for (device, usable_gib) in [(3, 184), (2, 0)] {
            state.apply(&Command::LoseDevice { device: DeviceId(device) }).expect("given up");
            assert_about(measured(&state, &[]).free_bytes, usable_gib);
        }
    }

    #[test]
    fn garbage_that_snapshots_keep_is_no_space() {
        let space = Space { live_bytes: 32 * GIB, stored_bytes: 42 * GIB, ..Space::default() };
        assert_eq!(space.cleanable_bytes(), 9 * GIB);
        assert_eq!(Space { pinned_garbage_bytes: 8 * GIB, ..space }.cleanable_bytes(), 2 * GIB);
    }

    #[test]
    fn garbage_is_free_space_only_after_the_reserve_is_restored() {
        let mut state = cluster(Scheme::rs(2, 1).expect("a scheme"), &[8, 8, 8]);
        let pool = *state.pools.keys().next().expect("a pool");
        let create = Command::CreateVolume { name: "v".parse().expect("a name"), pool, size: GIB, ack: None };
        let Ok(Outcome::Volume(id)) = state.apply(&create) else { panic!("a volume") };
        let free = |used| {
            let mut reports: Vec<_> = (1..=3).map(|number| report(&state, number, used)).collect();
            let space = Space { live_bytes: 12 * GIB, stored_bytes: 2 * used * GIB, ..Space::default() };
            let volume = serde_json::json!({
                "state": "serving", "size": GIB, "clients": 0, "space": space, "engine": EngineStatus::default(),
            });
            reports[0].volumes.insert(id, serde_json::from_value(volume).expect("a report"));
            measured(&state, &reports).free_bytes
        };
        assert_about(free(7), 2);
        assert_about(free(8), 2);
    }

    #[test]
    fn a_pool_is_not_full_before_every_group_has_a_full_device() {
        let state = cluster(Scheme::replica(2).expect("a scheme"), &[100, 100, 100, 100]);
        let measured = measured(&state, &[report(&state, 1, 99)]);
        // Two copies on the three others.
        assert!(measured.free_bytes > 106 * GIB && measured.free_bytes < 149 * GIB, "{measured:?}");
        assert!(!measured.all_answer, "nobody has said how full those are");
    }
}
