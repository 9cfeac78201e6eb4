//! Decides about writes that wait for space (docs/design/space.md#waiting-for-space). The caller passes the current time.

use crate::trash::may_go_early;
use crate::what_if::space::{FITS_PERCENT, WithStandIns, with_stand_ins};
use raft_meta::{MetaState, Pool, Volume};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_cluster::budget::{Budget, Fit, Reclaim, SpaceBudget, Unsealed, Verdict};
use xsan_cluster::capacity::PoolCapacity;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::Shortage;
use xsan_cluster::reserve::{self, Limit, Usage};
use xsan_env::Moment;
use xsan_types::{Epoch, PoolId, VolumeId};

/// The shortest interval between two requests to reclaim.
const RECLAIM_EVERY: Duration = Duration::from_millis(500);
/// The same while a recount cannot change the verdict. Refused guests may retry for days.
const RECLAIM_WHEN_FULL_EVERY: Duration = Duration::from_secs(10);
/// A write counts as waiting for this long after its host has asked.
const WAITING_FOR: Duration = Duration::from_secs(15);
/// A pool is idle for this long before another round begins. It covers a second attempt of each cleaner.
const STALLED_AFTER: Duration = Duration::from_secs(4);
/// The same before a write is refused: if there is no garbage that could help, and if there is.
const REFUSED_AFTER: Duration = Duration::from_secs(8);
const REFUSED_BESIDE_GARBAGE_AFTER: Duration = Duration::from_secs(120);
/// How long a write waits for busy cleaners if the data cannot fit with stand-ins.
const WAIVED_AFTER: Duration = Duration::from_secs(1);
/// The same if a recount may yet show that it fits. Guests commonly time out after 30 s.
const WAIVED_UNCOUNTED_AFTER: Duration = Duration::from_secs(10);
/// A waiver ends when the data with stand-ins takes at most this much of the online devices, in percent.
const RESTORED_AT_PERCENT: u64 = 85;
/// A write that has waited this long during an outage is reported.
const REPORTED_AFTER: Duration = Duration::from_secs(5);
/// A write that would be refused waits this much longer for the trash to be purged.
const PURGED_WITHIN: Duration = Duration::from_secs(15);
/// Bounds that differ by less than this fraction of the limit hide no garbage that is worth a long wait.
const UNCOUNTED_DIVISOR: u64 = 32;
/// Closed volumes are opened for cleaning when a device is this full, in percent. Pressure begins there (docs/design/space.md#pressure).
const PRESSURE_PERCENT: u64 = 92;

/// What one count has found about a pool.
#[derive(Clone, Copy, Debug, Default)]
struct Count {
    budget: Budget,
    unsealed: Unsealed,
    /// An open volume is counting or cleaning.
    is_reclaiming: bool,
    /// The round has yet to try a closed volume.
    has_closed_work: bool,
    /// The figures of some volume are unknown.
    is_partial: bool,
    are_devices_online: bool,
    with_stand_ins: Option<WithStandIns>,
    /// Positions are offline or missing, or segments are not repaired yet. Only the end of that may make space.
    is_degraded: bool,
    /// Garbage is kept for a missing host.
    frees_nothing: bool,
    /// Any volume may have garbage.
    has_garbage: bool,
    /// Its trash has a volume that may be purged.
    has_trash: bool,
}

impl Count {
    fn fits_with_stand_ins(&self) -> bool {
        !self.is_partial && self.with_stand_ins.is_some_and(|it| it.percent <= RESTORED_AT_PERCENT)
    }

    /// Cleaners may stay busy, without a gain, for as long as the scan of a large index takes.
    fn is_hopeless(&self, waited: Duration) -> bool {
        self.with_stand_ins.is_some_and(|it| {
            it.least_percent > 100 && waited >= WAIVED_AFTER || it.percent > 100 && waited >= WAIVED_UNCOUNTED_AFTER
        })
    }

    fn of(view: &MetaState, known: &Known<'_>, usage: &Usage, pool: &Pool) -> Self {
        let (space, (least_bytes, most_bytes)) = (PoolCapacity::of(view, known, pool), usage.needed_bounds(pool));
        let of_reserve =
            Limit::of(view, pool.id).map(|limit| Budget { limit_bytes: limit.limit_bytes, least_bytes, most_bytes });
        let budget = of_reserve.filter(|budget| budget.limit_bytes < space.budget.limit_bytes).unwrap_or(space.budget);
        let mut count =
            Self { budget, is_partial: !usage.is_complete, are_devices_online: space.all_answer, ..Self::default() };
        count.with_stand_ins = with_stand_ins(view, known, usage, pool);
        (count.is_degraded, count.frees_nothing) =
            (!space.all_answer || count.with_stand_ins.is_some(), known.frees_nothing());
        count.has_trash = view.trashed().any(|(volume, it)| volume.pool == pool.id && may_go_early(view, volume, it));
        let (mut open, mut own) = (0, 0);
        for neighbor in view.pools.keys().filter(|other| view.share_devices(pool.id, **other)) {
            for volume in view.live_volumes().filter(|volume| volume.pool == *neighbor) {
                let account = known.account(volume);
                let is_open = known.is_served(volume) || volume.register().set.is_some();
                open += u64::from(is_open);
                own += u64::from(is_open && volume.pool == pool.id);
                count.is_reclaiming |= is_reclaiming(known, volume);
                count.has_garbage |= account.is_none_or(|account| account.has_work(Shortage::Waiting));
                let protection = known.finding(volume).map(|finding| finding.protection).unwrap_or_default();
                count.is_degraded |= protection.stand_in_bytes > 0 || protection.unprotected > 0;
            }
        }
        Self { unsealed: Unsealed { volumes: own, ..Unsealed::of(view, known, pool, open) }, ..count }
    }
}

fn is_reclaiming(known: &Known<'_>, volume: &Volume) -> bool {
    known.is_served(volume) && known.account(volume).is_some_and(|account| !account.is_stuck)
}

/// The leader opens each closed volume once that may help a waiting write.
#[derive(Clone, Copy)]
struct Round {
    shortage: Shortage,
    began: Moment,
    /// When a write last depended on it.
    needed_at: Moment,
    /// Another volume has reclaimed meanwhile, and may have held the space that a closed one needed for its copies.
    is_disturbed: bool,
}

#[derive(Default)]
struct PoolSpace {
    count: Count,
    /// Since when no volume has reclaimed, or waited to be opened.
    idle_since: Option<Moment>,
    /// Since when figures are unknown although all devices respond.
    partial_since: Option<Moment>,
    /// When hosts were last asked to reclaim.
    asked_at: Option<Moment>,
    round: Option<Round>,
    /// See [`Verdict::waives_stand_ins`].
    is_waived: bool,
    /// The round has ended in a refusal, and nothing was reclaimed since. It then answers retries for a while.
    is_exhausted: bool,
}

impl PoolSpace {
    fn round(&self, now: Moment) -> Option<Round> {
        self.round.filter(|round| now.since(round.needed_at) < WAITING_FOR)
    }

    /// Stand-ins are never taken back, so a waiver must begin before they have used up the space in which guests could continue.
    fn update_waiver(&mut self, now: Moment) -> bool {
        let is_stalled = self.round(now).is_some_and(|round| round.shortage == Shortage::Stalled);
        let is_due = |it: WithStandIns| self.is_waived || it.least_percent > FITS_PERCENT && it.has_taken_share;
        self.is_waived = is_stalled && self.count.is_degraded
            || self.count.with_stand_ins.is_some_and(is_due) && !self.count.fits_with_stand_ins();
        self.is_waived
    }

    /// Continues the round for a write that has `waited`, or begins one. Returns for how long the write has seen the pool idle.
    fn wait(&mut self, waited: Duration, are_devices_full: bool, now: Moment) -> Duration {
        let idle_for = self.idle_since.map_or(Duration::ZERO, |since| now.since(since)).min(waited);
        let reused_for = if self.is_exhausted { REFUSED_BESIDE_GARBAGE_AFTER } else { Duration::ZERO };
        let is_enough = |round: Round| {
            (round.shortage == Shortage::Stalled && !round.is_disturbed || !are_devices_full)
                && now.since(round.began) <= waited.saturating_add(reused_for)
        };
        let is_hopeless = are_devices_full && self.count.is_hopeless(waited);
        let shortage = match self.round(now) {
            Some(Round { shortage: Shortage::Waiting, .. }) if is_hopeless => Shortage::Stalled,
            Some(round) if idle_for < STALLED_AFTER || is_enough(round) => {
                // Refused guests may retry for days, which must not keep stand-ins waived.
                if are_devices_full || round.shortage == Shortage::Waiting {
                    self.round = Some(Round { needed_at: now, ..round });
                }
                return idle_for;
            }
            Some(_) if are_devices_full => Shortage::Stalled,
            Some(round) => round.shortage,
            None => Shortage::Waiting,
        };
        (self.round, self.idle_since, self.is_exhausted) =
            (Some(Round { shortage, began: now, needed_at: now, is_disturbed: false }), None, false);
        Duration::ZERO
    }
}

/// What follows from a request for a budget.
pub struct Decision {
    /// The response.
    pub verdict: Verdict,
    /// For all hosts.
    pub reclaim: Option<Reclaim>,
    /// The write will be refused unless a volume is purged from the pool's trash.
    pub needs_trash: bool,
}

/// What the leader knows about the space of all pools.
#[derive(Default)]
pub struct Spaces {
    pools: BTreeMap<PoolId, PoolSpace>,
    /// When the last count began.
    counted_at: Moment,
    epoch: Epoch,
    under_pressure: Vec<PoolId>,
    /// The closed volumes that are queued for a round, and when they were chosen.
    queued: (Vec<VolumeId>, Moment),
    /// When the last attempt to work on each closed volume has ended.
    tried_at: BTreeMap<VolumeId, Moment>,
    /// When that attempt began.
    opened_at: BTreeMap<VolumeId, Moment>,
    /// Those whose first attempt has failed.
    failed: BTreeSet<VolumeId>,
}

impl Spaces {
    /// Whether the last count can answer a request that arrived at a moment.
    pub fn is_current(&self, view: &MetaState, request: &SpaceBudget, arrived: Moment) -> bool {
        let is_awaited = request.new_bytes.is_some() || request.blocked_for.is_some();
        self.pools.get(&request.pool).is_some_and(|space| {
            let (Count { budget, unsealed, .. }, hosts) = (space.count, view.nodes.len());
            self.counted_at > arrived
                || !is_awaited && arrived.since(self.counted_at) < budget.lifetime(hosts).min(unsealed.lifetime(hosts))
        })
    }

    /// When the last count began.
    pub fn counted_at(&self) -> Moment {
        self.counted_at
    }

    /// Takes in reports that were requested at `began`.
    pub fn count(&mut self, view: &MetaState, known: &Known<'_>, began: Moment) {
        let usage = Usage::of(view, known);
        self.counted_at = began;
        self.pools.retain(|id, _| view.pools.contains_key(id));
        // What was tried says nothing about another outage.
        if std::mem::replace(&mut self.epoch, view.epoch) != view.epoch {
            self.pools.values_mut().for_each(|space| space.round = None);
        }
        for pool in view.pools.values() {
            let has_closed_work = self.has_closed_work(view, pool.id, began);
            let count = Count { has_closed_work, ..Count::of(view, known, &usage, pool) };
            let is_idle = !count.is_reclaiming && !has_closed_work;
            let is_disturbed =
                self.round_began(pool.id, began).is_some_and(|since| self.is_disturbed(view, known, pool.id, since));
            let space = self.pools.entry(pool.id).or_default();
            space.round.iter_mut().for_each(|round| round.is_disturbed |= is_disturbed);
            space.count = count;
            space.is_exhausted &= is_idle;
            space.idle_since = space.idle_since.or(Some(began)).filter(|_| is_idle);
            space.partial_since =
                space.partial_since.or(Some(began)).filter(|_| count.is_partial && count.are_devices_online);
        }
    }

    /// Whether a round has opened any volume `since` it began, and another one is reclaiming.
    fn is_disturbed(&self, view: &MetaState, known: &Known<'_>, pool: PoolId, since: Moment) -> bool {
        let is_other =
            |volume: &&Volume| self.opened_at.get(&volume.id) < Some(&since) && view.share_devices(pool, volume.pool);
        self.opened_at.values().any(|at| *at >= since)
            && view.live_volumes().filter(is_other).any(|volume| is_reclaiming(known, volume))
    }

    /// Whether the round of a pool has yet to find or to try some closed volume.
    fn has_closed_work(&self, view: &MetaState, pool: PoolId, now: Moment) -> bool {
        let (queued, chosen_at) = &self.queued;
        let is_near = |id: &&VolumeId| view.volume(**id).is_some_and(|volume| view.share_devices(pool, volume.pool));
        self.round_began(pool, now).is_some_and(|began| {
            *chosen_at < began || queued.iter().filter(is_near).any(|id| self.tried_at.get(id) < Some(&began))
        })
    }

    /// Whether figures of some volume are unknown although all devices respond. A round then opens it.
    pub(crate) fn lacks_figures(&self, pool: PoolId) -> bool {
        self.pools.get(&pool).is_some_and(|space| space.partial_since.is_some())
    }

    /// Whether closed volumes should write the stand-ins that they lack.
    pub(crate) fn fits_with_stand_ins(&self, pool: PoolId) -> bool {
        self.pools.get(&pool).is_some_and(|space| space.count.fits_with_stand_ins())
    }

    /// When the running round of a pool began.
    pub fn round_began(&self, pool: PoolId, now: Moment) -> Option<Moment> {
        Some(self.pools.get(&pool)?.round(now)?.began)
    }

    /// These closed volumes will be opened for the rounds that have begun until `now`.
    pub fn note_queued(&mut self, view: &MetaState, volumes: Vec<VolumeId>, now: Moment) {
        self.queued = (volumes, now);
        self.tried_at.retain(|id, _| view.volume(*id).is_some());
        self.opened_at.retain(|id, _| view.volume(*id).is_some());
    }

    /// The work on a closed volume begins.
    pub fn note_opened(&mut self, volume: VolumeId, now: Moment) {
        self.opened_at.insert(volume, now);
    }

    /// A volume that was opened has reclaimed space, or moved segments. Until then, it held space that others may have needed.
    pub fn note_reclaimed(&mut self, view: &MetaState, volume: VolumeId) {
        let Some(volume) = view.volume(volume) else { return };
        let near = self.pools.iter_mut().filter(|(pool, _)| view.share_devices(volume.pool, **pool));
        near.flat_map(|(_, space)| &mut space.round).for_each(|round| round.is_disturbed = true);
    }

    /// The work on a closed volume has ended. After one failure it gets another attempt.
    pub fn note_tried(&mut self, volume: VolumeId, has_failed: bool, now: Moment) {
        if !(has_failed && self.failed.insert(volume)) {
            self.failed.remove(&volume);
            self.tried_at.insert(volume, now);
        }
    }

    /// Answers a request. Only a host that `leads` can have all volumes counted and cleaned.
    pub fn decide(&mut self, request: &SpaceBudget, leads: bool, now: Moment) -> Option<Decision> {
        let space = self.pools.get_mut(&request.pool)?;
        let Count { budget, unsealed, has_garbage, is_partial, has_closed_work, is_degraded, frees_nothing, .. } =
            space.count;
        let fit = request.new_bytes.map(|bytes| budget.fit(bytes));
        let revokes_budgets = fit.is_some_and(|fit| fit != Fit::Fits);
        let are_devices_full = fit.is_none() && request.blocked_for.is_some();
        let waits = revokes_budgets || are_devices_full;
        let idle_for = match waits && leads {
            true => space.wait(request.blocked_for.unwrap_or_default(), are_devices_full, now),
            false => Duration::ZERO,
        };
        let has_garbage = if are_devices_full {
            has_garbage
        } else {
            budget.most_bytes.saturating_sub(budget.least_bytes) > budget.limit_bytes / UNCOUNTED_DIVISOR
        };
        let limit = if has_garbage { REFUSED_BESIDE_GARBAGE_AFTER } else { REFUSED_AFTER };
        // Otherwise the write waits for the missing devices, and takes nothing from the trash.
        let is_final = !is_degraded && !frees_nothing;
        let needs_trash =
            is_final && are_devices_full && space.count.has_trash && (limit..limit + PURGED_WITHIN).contains(&idle_for);
        space.is_exhausted |= idle_for >= limit && !needs_trash;
        let is_exhausted = is_final && idle_for >= limit && !needs_trash;
        let stays_partial =
            leads && space.partial_since.is_some_and(|since| now.since(since) >= REFUSED_BESIDE_GARBAGE_AFTER);
        let verdict = Verdict {
            budget,
            unsealed,
            can_recount: !is_partial || leads && !stays_partial,
            is_exhausted: is_exhausted
                || revokes_budgets && stays_partial && !has_closed_work && request.blocked_for >= Some(REFUSED_AFTER),
            awaits_devices: is_degraded && !frees_nothing && request.blocked_for >= Some(REPORTED_AFTER),
            waives_stand_ins: leads.then(|| space.update_waiver(now)),
        };

        let is_refused = fit == Some(Fit::Full) && request.blocked_for.is_none();
        let interval = if is_refused { RECLAIM_WHEN_FULL_EVERY } else { RECLAIM_EVERY };
        let is_due = waits && space.asked_at.is_none_or(|at| now.since(at) >= interval);
        if is_due {
            space.asked_at = Some(now);
        }
        let reclaim = is_due.then_some(Reclaim { pool: request.pool, revokes_budgets, waives_stand_ins: false });
        Some(Decision { verdict, reclaim, needs_trash })
    }

    /// A volume was purged, so waiting writes may proceed without another.
    pub fn note_purged(&mut self, pool: PoolId) {
        self.pools.entry(pool).and_modify(|space| space.idle_since = None);
    }

    /// Why a closed volume should be open.
    pub fn shortage(&self, view: &MetaState, volume: &Volume, now: Moment) -> Option<Shortage> {
        let rounds = self
            .pools
            .iter()
            .filter_map(|(pool, space)| space.round(now).filter(|_| view.share_devices(volume.pool, *pool)));
        let untried = rounds.filter(|round| self.tried_at.get(&volume.id) < Some(&round.began));
        untried
            .map(|round| round.shortage)
            .max()
            .or(self.under_pressure.contains(&volume.pool).then_some(Shortage::Pressure))
    }

    /// Finds the pools whose devices are nearly full.
    pub fn note_pressure(&mut self, view: &MetaState, known: &Known<'_>) {
        let is_under_pressure = |pool: &PoolId| {
            let percent = PRESSURE_PERCENT * u64::from(reserve::fill_percent(view, *pool)) / 100;
            let mut devices =
                view.devices.keys().filter(|id| view.is_in_for(*pool, **id)).filter_map(|id| known.device(*id));
            devices.any(|device| device.used > device.capacity / 100 * percent)
        };
        self.under_pressure = view.pools.keys().copied().filter(is_under_pressure).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POOL: PoolId = PoolId(1);

    /// After how many seconds a write has stand-ins waived, and is refused, if volumes reclaim until `busy_until`.
    fn outcome(count: Count, new_bytes: Option<u64>, leads: bool, busy_until: u64) -> [Option<u64>; 2] {
        let mut spaces =
            Spaces { pools: [(POOL, PoolSpace { count, ..PoolSpace::default() })].into(), ..Spaces::default() };
        let mut waived = None;
        let refused = (0..2000).find(|&seconds| {
            let waited = Duration::from_secs(seconds);
            let (now, space) = (Moment(0).after(waited), spaces.pools.entry(POOL).or_default());
            space.idle_since = space.idle_since.or(Some(now)).filter(|_| seconds >= busy_until);
            let request = SpaceBudget { pool: POOL, new_bytes, blocked_for: Some(waited) };
            let verdict = spaces.decide(&request, leads, now).expect("a known pool").verdict;
            waived = waived.or((verdict.waives_stand_ins == Some(true)).then_some(seconds));
            verdict.is_exhausted
        });
        [waived, refused]
    }

    #[test]
    fn a_blocked_write_waits_while_any_volume_reclaims() {
        assert_eq!(outcome(Count::default(), None, true, 900), [None, Some(913)]);
        assert_eq!(outcome(Count { has_garbage: true, ..Count::default() }, None, true, 1), [None, Some(126)]);
    }

    #[test]
    fn an_admitted_write_is_never_refused_during_an_outage_or_while_garbage_is_kept() {
        assert_eq!(outcome(Count { is_degraded: true, ..Count::default() }, None, true, 900), [Some(904), None]);
        assert_eq!(outcome(Count { frees_nothing: true, ..Count::default() }, None, true, 1), [None, None]);
    }

    #[test]
    fn busy_cleaners_do_not_delay_the_waiver_if_the_data_cannot_fit_with_stand_ins() {
        for (least_percent, waived) in [(100, 10), (101, 1)] {
            let with_stand_ins = Some(WithStandIns { least_percent, percent: 101, has_taken_share: false });
            let count = Count { with_stand_ins, is_degraded: true, ..Count::default() };
            assert_eq!(outcome(count, None, true, 900), [Some(waived), None]);
        }
    }

    #[test]
    fn a_waiver_lasts_from_when_stand_ins_have_taken_their_share_until_a_complete_count_shows_that_they_fit() {
        let mut space = PoolSpace::default();
        let mut is_waived = |percent, has_taken_share, is_partial| {
            let with_stand_ins = Some(WithStandIns { least_percent: percent, percent, has_taken_share });
            space.count = Count { with_stand_ins, is_partial, is_degraded: true, ..Count::default() };
            space.update_waiver(Moment(0))
        };
        assert_eq!([is_waived(130, false, false), is_waived(90, true, false)], [false; 2]);
        // Data that grows during the outage has not filled the devices by then.
        assert_eq!([is_waived(91, true, false), is_waived(86, false, false), is_waived(80, false, true)], [true; 3]);
        assert!(!is_waived(85, true, false));
    }

    #[test]
    fn a_write_that_waits_for_a_recount_ends_and_waives_nothing() {
        let budget = Budget { limit_bytes: 1000, least_bytes: 500, most_bytes: 1000 };
        assert_eq!(outcome(Count { budget, ..Count::default() }, Some(1), true, 900), [None, Some(1020)]);
    }

    #[test]
    fn an_exhausted_pool_answers_any_waiting_time_that_a_host_reports() {
        let (began, now) = (Moment(0), Moment(0).after(REFUSED_AFTER));
        let round = Some(Round { shortage: Shortage::Stalled, began, needed_at: now, is_disturbed: false });
        let mut space = PoolSpace { idle_since: Some(began), round, is_exhausted: true, ..PoolSpace::default() };
        assert_eq!(space.wait(Duration::MAX, true, now), REFUSED_AFTER);
    }

    #[test]
    fn a_disturbed_round_is_repeated_before_a_write_is_refused() {
        let (began, now) = (Moment(0), Moment(0).after(REFUSED_AFTER));
        let round = Some(Round { shortage: Shortage::Stalled, began, needed_at: now, is_disturbed: true });
        let mut space = PoolSpace { idle_since: Some(began), round, ..PoolSpace::default() };
        assert_eq!(space.wait(REFUSED_AFTER, true, now), Duration::ZERO);
    }

    #[test]
    fn a_write_waits_for_the_trash_before_it_is_refused() {
        assert_eq!(outcome(Count { has_trash: true, ..Count::default() }, None, true, 900), [None, Some(928)]);
    }

    #[test]
    fn a_host_that_counts_without_the_leader_neither_waives_nor_gives_up() {
        assert_eq!(outcome(Count::default(), None, false, 0), [None, None]);
    }
}
