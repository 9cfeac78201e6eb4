//! Decides when a volume in the trash is deleted permanently: when its retention has expired, or earlier while its pool is
//! short of space, because guests' writes take priority.
//!
//! Retention counts time on the leader's monotonic clock. A jump of the wall clock cannot empty the trash, and time that is
//! lost when the leader changes only extends the retention.

use raft_meta::{MetaState, Pool, Trashed, Volume};
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_cluster::capacity::PoolCapacity;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::{Reports, WaitCause};
use xsan_cluster::reserve::{Usage, limits_in_use};
use xsan_env::Moment;
use xsan_types::PoolId;

/// The retention clock advances in steps of so many seconds.
pub const PASS_SECONDS: u32 = 600;

/// A pool that is fuller than this percentage is short of space.
pub const SHORT_PERCENT: u64 = 85;

/// Counts the time for which this process has been the leader.
#[derive(Default)]
pub struct RetentionClock(Option<(u64, Moment)>);

impl RetentionClock {
    /// Records that this process leads in `term` at `now`. Returns whether another step has passed.
    pub fn has_passed(&mut self, term: u64, now: Moment) -> bool {
        let (counted, since) = self.0.unwrap_or((term, now));
        let has_passed = counted == term && now.since(since) >= Duration::from_secs(PASS_SECONDS.into());
        // A longer interval counts as one step, which only extends the retention.
        self.0 = Some((term, if has_passed || counted != term { now } else { since }));
        has_passed
    }
}

/// Whether a volume gives way to guests' writes.
pub(crate) fn may_go_early(view: &MetaState, volume: &Volume, trashed: &Trashed) -> bool {
    view.locked_until(volume.id) <= trashed.deleted_millis && view.readers_of(volume.id).is_empty()
}

/// The volume to delete permanently now, if any. `taken`: the usage of each pool, in percent.
pub fn next<'a>(view: &'a MetaState, taken: &BTreeMap<PoolId, u64>, now_millis: u64) -> Option<&'a Volume> {
    let is_short = |pool: &PoolId| taken.get(pool).is_some_and(|percent| *percent >= SHORT_PERCENT);
    let may_go = |(volume, trashed): &(&Volume, &Trashed)| {
        let locked_until = view.locked_until(volume.id);
        let is_due = trashed.left_seconds == 0 || is_short(&volume.pool) && may_go_early(view, volume, trashed);
        trashed.is_given_up || is_due && locked_until <= now_millis && view.readers_of(volume.id).is_empty()
    };
    let age = |(volume, trashed): &(&Volume, &Trashed)| (trashed.left_seconds, trashed.deleted_millis, volume.id);
    view.trashed().filter(may_go).min_by_key(age).map(|(volume, _)| volume)
}

/// The counted data of a pool, in percent of its usable space or of the limit that any rebuild reserve sets. Garbage never counts,
/// unless it cannot be reclaimed: a pool whose devices are full, and whose writes are refused, is full. It is 0 while a purge
/// would free nothing.
#[must_use]
pub fn taken_percent(view: &MetaState, known: &Known<'_>, reports: &Reports, pool: &Pool) -> u64 {
    if known.frees_nothing() {
        return 0;
    }
    let is_own = |id| view.volume(id).is_some_and(|volume| volume.pool == pool.id);
    let mut served = reports.all().flat_map(|report| &report.volumes);
    let space = PoolCapacity::of(view, known, pool);
    if space.are_devices_full && served.any(|(id, reported)| reported.waits_for(WaitCause::NoSpace) && is_own(*id)) {
        return 100;
    }
    let limits = limits_in_use(view).filter(|(other, _)| view.share_devices(pool.id, other.id));
    let of_limit = limits.map(|(pool, limit)| limit.percent(Usage::of(view, known).needed_bounds(pool).0));
    of_limit.fold(space.budget.least_percent(), u64::max)
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::{AckPolicy, Command, NodeState, TrashCommand};
    use xsan_types::{ClusterId, DeviceId, NodeId, Scheme, VolumeId};

    const POOL: PoolId = PoolId(1);

    fn apply(state: &mut MetaState, command: impl Into<Command>) {
        state.apply(&command.into()).expect("applied");
    }

    /// Two pools with two volumes each, which were deleted one after the other.
    fn with_trash() -> MetaState {
        let mut state = MetaState::new(ClusterId(1), true);
        let name = |text: &str| text.parse().expect("a name");
        apply(&mut state, Command::AddNode { name: name("n1"), host: name("h"), rack: None, zone: None });
        apply(&mut state, Command::AddDevice { device: DeviceId(1), node: NodeId(1), capacity: 1 << 40 });
        apply(&mut state, Command::SetNodeState { node: NodeId(1), state: NodeState::Up });
        for (pool, volumes) in [("p", ["a", "b"]), ("q", ["c", "d"])] {
            let (scheme, ack) = (Scheme::replica(1).expect("a scheme"), AckPolicy::Replicated);
            let command =
                Command::CreatePool { name: name(pool), scheme, failure_domain: None, pg_count: Some(1), ack };
            apply(&mut state, command);
            let pool = state.pool_named(pool).expect("a pool").id;
            for volume in volumes {
                apply(&mut state, Command::CreateVolume { name: name(volume), pool, size: 4096, ack: None });
            }
        }
        // The younger ones first by their number.
        for (id, now_millis) in [(4, 1), (3, 2), (2, 3), (1, 4)] {
            apply(&mut state, TrashCommand::Put { volume: VolumeId(id), now_millis, seconds: 3 * PASS_SECONDS });
            apply(&mut state, TrashCommand::Pass { seconds: 1 });
        }
        state
    }

    fn next_name(state: &MetaState, taken: [u64; 2]) -> Option<String> {
        let taken = BTreeMap::from([(POOL, taken[0]), (PoolId(2), taken[1])]);
        next(state, &taken, 1_000).map(|volume| volume.name.to_string())
    }

    #[test]
    fn a_volume_goes_when_its_time_is_over_or_its_pool_is_short_of_space_the_oldest_first() {
        let mut state = with_trash();
        assert_eq!(next_name(&state, [84, 84]), None, "it can still be had back");
        assert_eq!(next_name(&state, [85, 0]).as_deref(), Some("b"));
        assert_eq!(next_name(&state, [0, 100]).as_deref(), Some("d"));
        assert_eq!(next_name(&state, [100, 100]).as_deref(), Some("d"));
        apply(&mut state, TrashCommand::Restore { volume: VolumeId(4), name: "d".parse().expect("a name") });
        assert_eq!(next_name(&state, [0, 100]).as_deref(), Some("c"));
        for _ in 0..3 {
            assert_eq!(next_name(&state, [0, 0]), None);
            apply(&mut state, TrashCommand::Pass { seconds: PASS_SECONDS });
        }
        assert_eq!(next_name(&state, [0, 0]).as_deref(), Some("c"));
    }

    #[test]
    fn one_that_was_given_up_goes_whatever_time_it_has_left() {
        let mut state = with_trash();
        apply(&mut state, TrashCommand::GiveUp { volume: VolumeId(1), now_millis: 0 });
        assert_eq!(next_name(&state, [0, 0]).as_deref(), Some("a"));
    }

    #[test]
    fn only_time_counts_in_which_this_process_led() {
        let at = |seconds: u64| Moment(0).after(Duration::from_secs(seconds));
        let mut count = RetentionClock::default();
        let reported = (0..=6100).step_by(10).filter(|second| count.has_passed(1, at(*second))).count();
        assert_eq!(reported, 10);
        assert!(!count.has_passed(2, at(9000)), "another process may have led meanwhile");
        assert!(!count.has_passed(2, at(9599)) && count.has_passed(2, at(9600)));
        assert!(count.has_passed(2, at(90_000)), "after a long sleep one step is told");
        assert!(!count.has_passed(2, at(90_010)));
    }
}
