//! Empties the trash. The process that leads the metadata does it: when the time of a volume is over, and earlier while its
//! pool is short of room, because guests' writes come before what somebody may want back.
//!
//! Time is what has passed on the steady clock of whoever leads. No wall clock that jumps empties the trash, and what is
//! not counted when another process takes the lead only makes volumes stay longer.

use crate::error::ClusterError;
use crate::keeper::{Keeper, Reports};
use crate::repair::condition::Known;
use crate::storage::room::Room;
use lsm_block::StoreError;
use raft_meta::{Consensus, MetaState, Pool, TrashCommand, Trashed, Volume};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::PoolId;

/// Time is told to the metadata in steps of this.
pub const PASS_SECONDS: u32 = 600;
/// A pool that is fuller is short of room, in percent.
pub const SHORT_PERCENT: u64 = 85;
/// A pool that is fuller is looked at more often, in percent.
const NEARLY_PERCENT: u64 = 70;
const LOOK_EVERY: Duration = Duration::from_secs(10);
const LOOK_OFTEN: Duration = Duration::from_secs(1);

/// Counts the time that this process leads. Pure: time is told.
#[derive(Default)]
struct Count(Option<(u64, Moment)>);

impl Count {
    /// This process leads in `term`, and did so at `now`. Answers whether a step more has passed since it began to.
    fn has_passed(&mut self, term: u64, now: Moment) -> bool {
        let (counted, since) = self.0.unwrap_or((term, now));
        let has_passed = counted == term && now.since(since) >= Duration::from_secs(PASS_SECONDS.into());
        // Of a longer time one step is told: the rest is a present.
        self.0 = Some((term, if has_passed || counted != term { now } else { since }));
        has_passed
    }
}

/// The volume that is to go for good now, if one is. `taken`: how much of the pools is taken, in percent.
fn next<'a>(view: &'a MetaState, taken: &BTreeMap<PoolId, u64>, now_millis: u64) -> Option<&'a Volume> {
    let is_short = |pool: &PoolId| taken.get(pool).is_some_and(|percent| *percent >= SHORT_PERCENT);
    let may_go = |(volume, trashed): &(&Volume, &Trashed)| {
        let locked_until = view.locked_until(volume.id);
        let was_locked = locked_until > trashed.deleted_millis;
        let is_due = trashed.left_seconds == 0 || is_short(&volume.pool) && !was_locked;
        trashed.is_given_up || is_due && locked_until <= now_millis && view.readers_of(volume.id).is_empty()
    };
    let age = |(volume, trashed): &(&Volume, &Trashed)| (trashed.left_seconds, trashed.deleted_millis, volume.id);
    view.trashed().filter(may_go).min_by_key(age).map(|(volume, _)| volume)
}

/// How much of a pool is taken, in percent. One whose writes find no room is full, whatever its devices say.
fn taken_percent(view: &MetaState, known: &Known<'_>, reports: &Reports, pool: &Pool) -> u64 {
    let no_room = StoreError::NoSpace.to_string();
    let is_own = |id| view.volume(id).is_some_and(|volume| volume.pool == pool.id);
    let mut served = reports.all().flat_map(|report| &report.volumes);
    if served.any(|(id, told)| told.reason.as_ref() == Some(&no_room) && is_own(*id)) {
        return 100;
    }
    Room::of(view, known, pool).taken_percent()
}

/// Completes when this process leads and something is in the trash; answers the term. `None`: the metadata ends.
async fn duty(keeper: &dyn Keeper, count: &mut Count) -> Option<u64> {
    let (mut status, mut applied) = (keeper.group().status(), keeper.group().subscribe());
    loop {
        applied.borrow_and_update();
        let term = {
            let status = status.borrow_and_update();
            (status.leader == Some(keeper.group().replica())).then_some(status.term)
        };
        if !keeper.group().view().trash.is_empty()
            && let Some(term) = term
        {
            return Some(term);
        }
        *count = Count::default();
        let changed = tokio::select! {
            biased;
            changed = status.changed() => changed,
            changed = applied.changed() => changed,
        };
        changed.ok()?;
    }
}

/// Empties the trash until it is aborted, while this process leads.
pub async fn run(keeper: Arc<dyn Keeper>) {
    let mut count = Count::default();
    while let Some(term) = duty(&*keeper, &mut count).await {
        let pause = match look(&*keeper, &mut count, term).await {
            Ok(pause) => pause,
            Err(error) => {
                tracing::warn!(%error, "cannot empty the trash; will retry");
                LOOK_EVERY
            }
        };
        keeper.env().sleep(pause).await;
    }
}

/// Counts time, and deletes one volume if one is due. Answers when to look again.
async fn look(keeper: &dyn Keeper, count: &mut Count, term: u64) -> Result<Duration, ClusterError> {
    let now = keeper.env().now();
    // A majority follows this process still: nobody else counts the same time.
    keeper.group().read_barrier().await?;
    if keeper.group().status().borrow().term != term {
        return Ok(LOOK_OFTEN);
    }
    if count.has_passed(term, now) {
        keeper.propose(TrashCommand::Pass { seconds: PASS_SECONDS }.into()).await?;
    }
    let view = keeper.group().view();
    let reports = keeper.reports(Arc::clone(&view)).await;
    let known = Known::new(&view, reports.all());
    let has_trash = |pool: &&Pool| view.trashed().any(|(volume, _)| volume.pool == pool.id);
    let pools = view.pools.values().filter(has_trash);
    let taken = pools.map(|pool| (pool.id, taken_percent(&view, &known, &reports, pool))).collect();
    let Some(volume) = next(&view, &taken, keeper.env().wall_millis()) else {
        let is_nearly_short = taken.values().any(|percent| *percent >= NEARLY_PERCENT);
        return Ok(if is_nearly_short { LOOK_OFTEN } else { LOOK_EVERY });
    };
    let (name, percent) = (volume.name.as_str(), taken.get(&volume.pool));
    tracing::info!(volume = name, percent, "permanently deleted a volume from the trash");
    let now_millis = keeper.env().wall_millis();
    keeper.propose(TrashCommand::GiveUp { volume: volume.id, now_millis }.into()).await?;
    keeper.volumes().delete(volume.id).await?;
    // Whether that was enough is seen then.
    Ok(LOOK_OFTEN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::{AckPolicy, Command, NodeState};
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
    fn a_volume_goes_when_its_time_is_over_or_its_pool_is_short_of_room_the_oldest_first() {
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
        let mut count = Count::default();
        let told = (0..=6100).step_by(10).filter(|second| count.has_passed(1, at(*second))).count();
        assert_eq!(told, 10);
        assert!(!count.has_passed(2, at(9000)), "another process may have led meanwhile");
        assert!(!count.has_passed(2, at(9599)) && count.has_passed(2, at(9600)));
        assert!(count.has_passed(2, at(90_000)), "after a long sleep one step is told");
        assert!(!count.has_passed(2, at(90_010)));
    }
}
