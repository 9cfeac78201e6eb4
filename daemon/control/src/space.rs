//! Decides about writes that wait for space (docs/design/space.md, "Waiting for space"). The caller passes the current time.

use raft_meta::{MetaState, Pool};
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_cluster::budget::{Budget, Fit, Reclaim, SpaceBudget, Verdict};
use xsan_cluster::capacity::Room;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::Shortage;
use xsan_cluster::reserve::{self, Limit, Usage};
use xsan_env::Moment;
use xsan_types::PoolId;

/// The shortest interval between two requests to reclaim.
const RECLAIM_EVERY: Duration = Duration::from_millis(500);
/// The same while a recount cannot change the verdict. Refused guests may retry for days.
const RECLAIM_WHEN_FULL_EVERY: Duration = Duration::from_secs(10);
/// A write counts as waiting for this long after its host has asked.
const WAITING_FOR: Duration = Duration::from_secs(15);
/// No volume has reclaimed anything for this long before stand-ins are waived. It covers several attempts of each cleaner.
const WAIVED_AFTER: Duration = Duration::from_secs(6);
/// The same before a write is refused: if there is no garbage that could help, and if there is.
const REFUSED_AFTER: Duration = Duration::from_secs(12);
const REFUSED_BESIDE_GARBAGE_AFTER: Duration = Duration::from_secs(120);
/// All of these are longer by this time while volumes may be about to be opened.
const OPENED_WITHIN: Duration = Duration::from_secs(15);
/// Closed volumes are opened for cleaning when a device is this full, in percent. Pressure begins there (RFC 0078).
const PRESSURE_PERCENT: u64 = 90;

/// What one count has found about a pool.
#[derive(Clone, Copy, Debug, Default)]
struct Count {
    budget: Budget,
    /// An open volume is counting or cleaning.
    is_reclaiming: bool,
    /// A volume without an owner may have garbage.
    has_closed_work: bool,
    /// Any volume may have garbage that the pool's settings permit to reclaim.
    has_garbage: bool,
}

impl Count {
    fn of(view: &MetaState, known: &Known<'_>, usage: &Usage, pool: &Pool) -> Self {
        let (room, (least_bytes, most_bytes)) = (Room::of(view, known, pool), usage.needed_bounds(pool));
        let of_reserve =
            Limit::of(view, pool.id).map(|limit| Budget { limit_bytes: limit.limit_bytes, least_bytes, most_bytes });
        let budget = of_reserve.filter(|budget| budget.limit_bytes < room.usable_bytes).unwrap_or(room.budget);
        let mut count = Self { budget, ..Self::default() };
        for neighbor in view.pools.keys().filter(|other| view.share_devices(pool.id, **other)) {
            for volume in view.live_volumes().filter(|volume| volume.pool == *neighbor) {
                let account = known.account(volume);
                count.is_reclaiming |= known.is_served(volume) && account.is_some_and(|account| !account.is_stuck);
                if account.is_none_or(|account| account.has_work(Shortage::Waiting)) {
                    count.has_garbage = !room.keeps_garbage;
                    count.has_closed_work |= !known.is_served(volume);
                }
            }
        }
        count
    }
}

#[derive(Default)]
struct PoolSpace {
    count: Count,
    /// Since when no count has found a volume that reclaims.
    idle_since: Option<Moment>,
    /// When hosts were last asked to reclaim.
    asked_at: Option<Moment>,
}

/// What the leader knows about the space of all pools.
#[derive(Default)]
pub struct Spaces {
    pools: BTreeMap<PoolId, PoolSpace>,
    /// When the last count began.
    counted_at: Moment,
}

impl Spaces {
    /// Whether the last count can answer a request that arrived at a moment.
    #[must_use]
    pub fn is_current(&self, view: &MetaState, request: &SpaceBudget, arrived: Moment) -> bool {
        let is_awaited = request.new_bytes.is_some() || request.blocked_for.is_some();
        self.pools.get(&request.pool).is_some_and(|space| {
            self.counted_at > arrived
                || !is_awaited && arrived.since(self.counted_at) < space.count.budget.lifetime(view.nodes.len())
        })
    }

    /// When the last count began.
    #[must_use]
    pub fn counted_at(&self) -> Moment {
        self.counted_at
    }

    /// Takes in reports that were requested at `began`.
    pub fn count(&mut self, view: &MetaState, known: &Known<'_>, began: Moment) {
        let usage = Usage::of(view, known);
        self.counted_at = began;
        self.pools.retain(|id, _| view.pools.contains_key(id));
        for pool in view.pools.values() {
            let space = self.pools.entry(pool.id).or_default();
            space.count = Count::of(view, known, &usage, pool);
            space.idle_since = space.idle_since.or(Some(began)).filter(|_| !space.count.is_reclaiming);
        }
    }

    /// The response to a request, and what all hosts must be told.
    pub fn decide(&mut self, request: &SpaceBudget, now: Moment) -> Option<(Verdict, Option<Reclaim>)> {
        let space = self.pools.get_mut(&request.pool)?;
        let Count { budget, has_closed_work, has_garbage, .. } = space.count;
        let idle_for = space.idle_since.map(|since| now.since(since)).min(request.blocked_for).unwrap_or_default();
        let idle_for = idle_for.saturating_sub(if has_closed_work { OPENED_WITHIN } else { Duration::ZERO });
        let is_exhausted = idle_for >= if has_garbage { REFUSED_BESIDE_GARBAGE_AFTER } else { REFUSED_AFTER };
        let revokes_budgets = request.new_bytes.is_some_and(|bytes| budget.fit(bytes) != Fit::Fits);
        let is_refused = request.new_bytes.is_some_and(|bytes| budget.fit(bytes) == Fit::Full);
        let interval = if is_refused { RECLAIM_WHEN_FULL_EVERY } else { RECLAIM_EVERY };
        let is_due = (revokes_budgets || request.blocked_for.is_some())
            && space.asked_at.is_none_or(|at| now.since(at) >= interval);
        if is_due {
            space.asked_at = Some(now);
        }
        let reclaim = Reclaim { pool: request.pool, revokes_budgets, waives_stand_ins: idle_for >= WAIVED_AFTER };
        Some((Verdict { budget, is_exhausted }, is_due.then_some(reclaim)))
    }

    /// Whether a write waits for space on the disks of a pool.
    #[must_use]
    pub fn is_waiting(&self, view: &MetaState, pool: PoolId, now: Moment) -> bool {
        let waits = |space: &PoolSpace| space.asked_at.is_some_and(|at| now.since(at) < WAITING_FOR);
        self.pools.iter().any(|(other, space)| waits(space) && view.share_devices(pool, *other))
    }

    /// The pools whose closed volumes should give up their garbage.
    #[must_use]
    pub fn shortages(&self, view: &MetaState, known: &Known<'_>, now: Moment) -> BTreeMap<PoolId, Shortage> {
        let shortage = |pool: PoolId| {
            let percent = PRESSURE_PERCENT * u64::from(reserve::fill_percent(view, pool)) / 100;
            let mut devices =
                view.devices.keys().filter(|id| view.is_in_for(pool, **id)).filter_map(|id| known.device(*id));
            match self.is_waiting(view, pool, now) {
                true => Some(Shortage::Waiting),
                false => {
                    devices.any(|device| device.used > device.capacity / 100 * percent).then_some(Shortage::Pressure)
                }
            }
        };
        view.pools.keys().filter_map(|pool| Some((*pool, shortage(*pool)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether stand-ins are waived, and whether the write is refused.
    fn outcome(count: Count, idle: Option<u64>, blocked: u64) -> (bool, bool) {
        let (pool, at) = (PoolId(1), |seconds| Moment(0).after(Duration::from_secs(seconds)));
        let space = PoolSpace { count, idle_since: idle.map(|seconds| at(1000 - seconds)), asked_at: None };
        let mut spaces = Spaces { pools: [(pool, space)].into(), ..Spaces::default() };
        let request = SpaceBudget { pool, new_bytes: None, blocked_for: Some(Duration::from_secs(blocked)) };
        let (verdict, reclaim) = spaces.decide(&request, at(1000)).expect("a known pool");
        (reclaim.expect("hosts are asked").waives_stand_ins, verdict.is_exhausted)
    }

    #[test]
    fn a_blocked_write_keeps_its_redundancy_and_waits_while_any_volume_reclaims() {
        let with_garbage = Count { has_garbage: true, ..Count::default() };
        assert_eq!(outcome(with_garbage, None, 900), (false, false));
        assert_eq!(outcome(with_garbage, Some(900), 1), (false, false), "cleaners have not been asked yet");
        assert_eq!(outcome(Count { has_closed_work: true, ..with_garbage }, Some(15), 15), (false, false));
        assert_eq!(outcome(with_garbage, Some(15), 15), (true, false));
        assert_eq!(outcome(Count::default(), Some(15), 15), (true, true));
        assert_eq!(outcome(with_garbage, Some(120), 120), (true, true));
    }
}
