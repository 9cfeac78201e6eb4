//! Looks after volumes that nobody serves: takes them over a few at a time, has missing parts found and filled, and hands them over again.
//! The process that leads the metadata does it. Nothing is done while everything is known to be whole.

use crate::error::ClusterError;
use crate::events::Watch;
use crate::keeper::{Keeper, Reports};
use crate::moves;
use crate::repair::absence;
use crate::repair::condition::{Finding, Known};
use crate::repair::what_if::likely_survives;
use crate::report::space;
use crate::serving::volumes::{Attached, VolumeManager};
use lsm_block::SegmentStore;
use raft_meta::raft::Status;
use raft_meta::{Consensus, MetaState, Node, NodeState, ReplicaId, Served, Volume};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::{Epoch, Generation, NodeId, VolumeId};

/// Volumes that are looked after at once.
const AT_ONCE: usize = 4;
/// How long a volume has nobody before it is taken over unasked: guests that start again elsewhere come first.
const IDLE_FOR: Duration = Duration::from_secs(5);
/// How long a node that is down may be silent before what it served is taken over: a restart or a broken link ends sooner. One that is up is
/// waited for: only the question did not reach it.
const SILENT_FOR: Duration = Duration::from_secs(60);
/// Pause before a volume is taken over again that is still not whole; doubles each time.
const AGAIN_AFTER: Duration = Duration::from_secs(30);
const AGAIN_AFTER_MAX: Duration = Duration::from_secs(960);
/// How long a volume lets others go first, for each loss that it survives. Not for ever: those others may never become whole.
const YIELDS_FOR: Duration = Duration::from_secs(300);
/// Nodes are not asked more often than this: owners write to the metadata all the time.
const LOOK_AFTER: Duration = Duration::from_secs(1);
/// How often they are asked while volumes are served, or need somebody: a server may end and start again before anybody calls it down.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// How often they are asked though nothing happens: what was known of idle volumes grows old.
const LOOK_RARELY: Duration = Duration::from_secs(3600);
/// How often it is looked whether a volume is whole that is looked after.
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// How long nothing more may be filled before a volume is let go as it is.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long devices may take to say what they hold of a volume.
const ASKED_WITHIN: Duration = Duration::from_secs(600);

/// Whose turn it is. Pure: time is told.
#[derive(Default)]
pub struct Turns {
    waiting: BTreeMap<VolumeId, Turn>,
    /// Being looked after.
    running: BTreeSet<VolumeId>,
    epoch: Epoch,
}

/// What is known of a volume that needs somebody.
#[derive(Clone, Copy, Default)]
pub struct Need {
    seen: Seen,
    /// How many more losses it survives.
    survives: usize,
}

/// A volume that waits.
#[derive(Clone, Copy)]
struct Turn {
    due: Moment,
    pause: Duration,
    need: Need,
    /// The generation that it has after its last turn, at most.
    left_at: Option<Generation>,
}

/// What the metadata says of who has a volume. If it says something else by the time of its turn, somebody has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    server: Option<Served>,
    generation: Generation,
}

impl Seen {
    fn of(view: &MetaState, volume: &Volume) -> Self {
        Self { server: view.hosts.served.get(&volume.id).copied(), generation: volume.register().generation }
    }
}

impl Turns {
    /// These volumes need somebody now, under this map, and no others.
    pub fn learn(&mut self, now: Moment, epoch: Epoch, needy: &BTreeMap<VolumeId, Need>) {
        self.waiting.retain(|id, _| needy.contains_key(id) || self.running.contains(id));
        // Whoever has come back may be what was missing.
        let is_changed = std::mem::replace(&mut self.epoch, epoch) != epoch;
        let soon = now.after(IDLE_FOR);
        for (id, &need) in needy {
            let first = Turn { due: soon, pause: AGAIN_AFTER, need, left_at: None };
            let turn = self.waiting.entry(*id).or_insert(first);
            // Somebody else has had it since: what it needs now is not what was tried in vain.
            if turn.left_at.is_some_and(|left_at| need.seen.generation > left_at) && !self.running.contains(id) {
                *turn = first;
            }
            turn.need = need;
            if is_changed {
                turn.due = turn.due.min(soon);
            }
        }
    }

    /// The volume that is to be looked after next, if one may be now: least redundancy first, unless others have waited long.
    pub fn next(&mut self, now: Moment) -> Option<(VolumeId, Seen)> {
        let due = self.waiting.iter_mut().filter(|(id, turn)| turn.due <= now && !self.running.contains(id));
        let first = due.min_by_key(|(_, turn)| turn.due.after(YIELDS_FOR * turn.need.survives as u32));
        let (&id, turn) = first.filter(|_| self.running.len() < AT_ONCE)?;
        self.running.insert(id);
        turn.left_at = Some(turn.need.seen.generation.next());
        Some((id, turn.need.seen))
    }

    /// A volume was looked after: if it still needs somebody it pauses, and the longer the less it `got_on`.
    pub fn ended(&mut self, now: Moment, id: VolumeId, got_on: bool) {
        self.running.remove(&id);
        if let Some(turn) = self.waiting.get_mut(&id) {
            turn.pause = if got_on { AGAIN_AFTER } else { turn.pause };
            turn.due = now.after(turn.pause);
            turn.pause = (turn.pause * 2).min(AGAIN_AFTER_MAX);
        }
    }

    /// When the next one is due that waits.
    fn next_due(&self) -> Option<Moment> {
        let waiting = self.waiting.iter().filter(|(id, _)| !self.running.contains(id));
        waiting.map(|(_, turn)| turn.due).min()
    }

    /// How soon it has to be looked again; `None`: no volume needs anybody.
    /// A turn that runs counts: if it fails, the metadata does not change.
    #[must_use]
    pub fn next_look(&self, now: Moment) -> Option<Duration> {
        let due = self.next_due().map(|due| due.since(now).clamp(LOOK_AFTER, LOOK_EVERY));
        due.or((!self.running.is_empty()).then_some(LOOK_EVERY))
    }
}

/// Nodes that do not answer. They may serve volumes all the same: perhaps only this one does not reach them. Pure: time is told.
#[derive(Default)]
pub struct Silence {
    since: BTreeMap<NodeId, Moment>,
}

impl Silence {
    /// These nodes do not answer, and no others.
    pub fn learn(&mut self, now: Moment, silent: &BTreeSet<NodeId>) {
        self.since.retain(|node, _| silent.contains(node));
        for node in silent {
            self.since.entry(*node).or_insert(now);
        }
    }

    /// Whether a node may still serve what it served, though nothing is heard of it.
    #[must_use]
    pub fn may_serve(&self, now: Moment, node: &Node) -> bool {
        let is_up = matches!(node.state, NodeState::Up | NodeState::Suspect);
        self.since.get(&node.id).is_some_and(|since| is_up || now.since(*since) < SILENT_FOR)
    }
}

/// Who leads, once it is this process's duty to look after volumes. Who stands in for an older leader changes with the map. `None`: the
/// metadata ends.
async fn duty(keeper: &dyn Keeper) -> Option<ReplicaId> {
    let (mut status, mut applied) = (keeper.group().status(), keeper.group().subscribe());
    loop {
        let epoch = keeper.group().view().epoch;
        let leader = status.borrow_and_update().leader;
        if let Some(leader) = leader
            && (leader == keeper.group().replica() || keeper.stands_in(leader).await)
        {
            return Some(leader);
        }
        let is_same = |status: &Status| status.leader == leader && keeper.group().view().epoch == epoch;
        while is_same(&status.borrow_and_update()) {
            let changed = tokio::select! {
                biased;
                changed = status.changed() => changed,
                changed = applied.changed() => changed,
            };
            changed.ok()?;
        }
    }
}

/// Looks after volumes until it is aborted, while that is this process's duty.
pub async fn run(keeper: Arc<dyn Keeper>) {
    let mut applied = keeper.group().subscribe();
    let turns = Arc::new(Mutex::new(Turns::default()));
    let (mut watch, mut silence) = (Watch::default(), Silence::default());
    while let Some(leader) = duty(&*keeper).await {
        applied.borrow_and_update();
        let look_soon = look(&*keeper, &turns, &mut watch, &mut silence).await;
        let now = keeper.env().now();
        while let Some(turn) = next(&turns, now) {
            let work = work(Arc::clone(&keeper), Arc::clone(&turns), turn, leader);
            drop(keeper.env().spawn("care", work));
        }
        let due = lock(&turns).next_look(now);
        let pause = due.unwrap_or(if look_soon { LOOK_EVERY } else { LOOK_RARELY });
        if keeper.env().timeout(pause, applied.changed()).await.is_some() {
            keeper.env().sleep(LOOK_AFTER).await;
        }
    }
}

fn lock(turns: &Mutex<Turns>) -> MutexGuard<'_, Turns> {
    turns.lock().unwrap_or_else(PoisonError::into_inner)
}

fn next(turns: &Mutex<Turns>, now: Moment) -> Option<(VolumeId, Seen)> {
    lock(turns).next(now)
}

/// Nodes that do not answer, and may run.
fn silent(view: &MetaState, reports: &Reports) -> BTreeSet<NodeId> {
    let may_run = |node: &&Node| !matches!(node.state, NodeState::Joining | NodeState::Removed);
    let silent = view.nodes.values().filter(|node| may_run(node) && !reports.nodes.contains_key(&node.id));
    silent.map(|node| node.id).collect()
}

/// Learns who needs somebody. Answers whether it has to be looked again soon: something is served, or somebody is away.
async fn look(keeper: &dyn Keeper, turns: &Mutex<Turns>, watch: &mut Watch, silence: &mut Silence) -> bool {
    let view = keeper.group().view();
    let reports = keeper.reports(Arc::clone(&view)).await;
    absence::look(keeper, &view, &reports).await;
    for step in view.policy_steps() {
        if let Err(error) = keeper.propose(step.clone()).await {
            tracing::info!(?step, %error, "cannot apply a policy to a volume yet; will retry");
        }
    }
    let since = moves::rebuilt_since(keeper, &view, &reports);
    let now = keeper.env().now();
    silence.learn(now, &silent(&view, &reports));
    let words = reports.all().flat_map(|report| &report.findings).filter(|finding| finding.is_last);
    // Whoever said it may be started again, and have forgotten it.
    words.for_each(|word| keeper.volumes().findings().note(word.clone()));
    let mut known = Known::new(&view, reports.all());
    keeper.tell(watch.news(&view, &known, &reports));
    keeper.volumes().growths().look(now, &view, &known);
    since.into_iter().for_each(|(pool, epoch)| known.since(pool, epoch));
    // A device that returns has what was deleted meanwhile, and needs the room. Only owners know what that is.
    for pool in view.pools.values().filter(|pool| view.has_return(pool.id)) {
        known.since(pool.id, pool.map_epoch);
    }
    let volumes = || view.volumes.values().filter(|volume| !volume.is_deleted());
    let may_have_one = |volume: &Volume| {
        let server = view.hosts.served.get(&volume.id).and_then(|served| view.node(served.node));
        server.is_some_and(|node| silence.may_serve(now, node))
            || reports.all().any(|report| report.taking.contains(&volume.id))
    };
    let (tiers, now_millis) = (&view.tiers, keeper.env().wall_millis());
    let is_to_cool =
        |volume: &Volume| tiers.get(&volume.pool).is_some_and(|tier| known.cools(volume, tier, now_millis));
    let has_work = |volume: &Volume| wants_owner(&view, volume.id) || is_to_cool(volume) || known.changes_pool(volume);
    let wants_one = |volume: &Volume| !known.is_served(volume) && has_work(volume);
    let needs_one = |volume: &Volume| known.needs_owner(volume) || wants_one(volume);
    let needy = volumes().filter(|volume| needs_one(volume) && !may_have_one(volume) && !view.is_held(volume.id));
    let need = |volume| Need { seen: Seen::of(&view, volume), survives: likely_survives(&view, &known, volume) };
    let needy = needy.map(|volume| (volume.id, need(volume))).collect();
    lock(turns).learn(now, view.epoch, &needy);
    let any_away = keeper.memory().absences.lock().unwrap_or_else(PoisonError::into_inner).any();
    any_away || volumes().any(|volume| volume.register().set.is_some())
}

/// Whether only an owner can do what somebody has asked for: snapshots are let go, or a clone is flattened.
fn wants_owner(view: &MetaState, id: VolumeId) -> bool {
    view.flattening.contains(&id) || !view.unneeded_pins(id).is_empty()
}

/// Looks after one volume after the other, as long as some wait for their turn and the same process leads.
async fn work(keeper: Arc<dyn Keeper>, turns: Arc<Mutex<Turns>>, turn: (VolumeId, Seen), leader: ReplicaId) {
    let (mut id, mut seen) = turn;
    loop {
        let got_on = match look_after(&*keeper, id, seen).await {
            Ok(got_on) => got_on,
            Err(ClusterError::Closing) => false,
            Err(error) => {
                tracing::warn!(volume = %id, %error, "cannot check or repair an idle volume");
                false
            }
        };
        let now = keeper.env().now();
        lock(&turns).ended(now, id, got_on);
        let is_led_by_same = keeper.group().status().borrow().leader == Some(leader);
        let Some(another) = is_led_by_same.then(|| next(&turns, now)).flatten() else { return };
        (id, seen) = another;
    }
}

/// Takes a volume over, waits until nothing more can be done for it, and hands it over again, unless a client has come meanwhile. Nothing is
/// done if somebody has had it since it was `seen`. Answers whether data was moved for it.
async fn look_after(keeper: &dyn Keeper, id: VolumeId, seen: Seen) -> Result<bool, ClusterError> {
    keeper.group().read_barrier().await?;
    let view = keeper.group().view();
    if view.volume(id).is_none_or(|volume| Seen::of(&view, volume) != seen) {
        return Ok(false);
    }
    let (env, volumes) = (keeper.env(), keeper.volumes());
    let began = env.now();
    let attached = volumes.attach_for_care(id).await?;
    // Room that is given back counts from the next checkpoint on.
    let has_tier = view.volume(id).is_some_and(|volume| view.tiers.contains_key(&volume.pool));
    let mut copied = 0;
    let (mut least, mut since, mut filled) = (u64::MAX, began, has_tier || wants_owner(&view, id));
    while attached.is_in_care() && !attached.volume.status().health.is_final() {
        let status = attached.volume.status();
        let view = volumes.view();
        let is_held = |volume| space(&status).is_held_elsewhere(volume);
        let moves = view.leaving.contains_key(&id) && !view.volume(id).is_some_and(is_held);
        let has_wish = status.cooling_bytes > 0 || moves || wants_owner(&view, id);
        let left = status.borrowed_bytes + status.cooling_bytes + status.elsewhere.live_bytes;
        let wished = if has_wish { left } else { 0 };
        let missing = status.segments_with_holes as u64 + wished;
        let finding = volumes.findings().of(&attached, false);
        let patience = if finding.asked.is_some() { PATIENCE } else { ASKED_WITHIN };
        filled |= missing > 0;
        // What was copied counts only from the next checkpoint on.
        let now_copied = status.counters.copied_blocks;
        if missing < least || now_copied > copied {
            (least, copied, since) = (missing.min(least), now_copied, env.now());
        }
        if (is_done(volumes, &attached, &finding) && !has_wish) || env.now().since(since) > patience {
            // Else the next owner would look for them again.
            if filled && let Err(error) = attached.volume.prepare_close().await {
                tracing::info!(volume = attached.name(), %error, "cannot write a checkpoint after repairing an idle volume");
            }
            let took = env.now().since(began);
            if volumes.end_care(id).await? {
                tracing::info!(volume = attached.name(), ?took, filled, "finished background work on an idle volume");
            }
            return Ok(copied > 0);
        }
        env.sleep(CHECK_EVERY).await;
    }
    Ok(copied > 0)
}

/// Whether all devices that answer have what they should have, but for segments that are lost.
fn is_done(volumes: &VolumeManager, attached: &Attached, finding: &Finding) -> bool {
    let present = volumes.pools().get(attached.pool()).map(|pool| pool.devices()).unwrap_or_default();
    let only_losses_are_left = finding.fault.is_some() && finding.has_filled_all;
    finding.asked.is_some() && (only_losses_are_left || !finding.lacks.iter().any(|device| present.contains(device)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::Command;
    use xsan_types::ClusterId;

    fn at(seconds: u64) -> Moment {
        Moment(0).after(Duration::from_secs(seconds))
    }

    #[test]
    fn many_volumes_have_their_turn_a_few_at_a_time() {
        let mut turns = Turns::default();
        let mut needy: BTreeMap<VolumeId, Need> = (1..=30).map(|id| (VolumeId(id), Need::default())).collect();
        turns.learn(at(0), Epoch(1), &needy);
        assert_eq!(turns.next(at(1)), None, "guests that start again come first");
        let mut running = Vec::new();
        while let Some((id, _)) = turns.next(at(5)) {
            running.push(id);
        }
        assert_eq!(running.len(), AT_ONCE);
        while let Some(id) = running.pop() {
            turns.ended(at(6), id, false);
            needy.remove(&id);
            turns.learn(at(6), Epoch(1), &needy);
            running.extend(turns.next(at(6)).map(|(id, _)| id));
        }
        assert_eq!((needy.len(), turns.next_due()), (0, None), "each had its turn, and nobody waits");
    }

    #[test]
    fn volumes_with_the_least_redundancy_have_their_turn_first() {
        let need = |id, survives| (VolumeId(id), Need { survives, ..Need::default() });
        let mut turns = Turns::default();
        turns.learn(at(0), Epoch(1), &BTreeMap::from([need(1, 2), need(2, 1)]));
        turns.learn(at(1), Epoch(1), &BTreeMap::from([need(1, 2), need(2, 1), need(3, 0)]));
        let order: Vec<_> = std::iter::from_fn(|| turns.next(at(6))).map(|(id, _)| id.0).collect();
        assert_eq!(order, [3, 2, 1]);
    }

    #[test]
    fn many_volumes_that_cannot_be_mended_keep_no_other_from_its_turn() {
        let need = |id| (VolumeId(id), Need { survives: if id == 0 { 2 } else { 0 }, ..Need::default() });
        let (mut turns, needy) = (Turns::default(), (0..=200).map(need).collect());
        let has_its_turn = |second| {
            turns.running.clone().into_iter().for_each(|id| turns.ended(at(second), id, false));
            turns.learn(at(second), Epoch(1), &needy);
            std::iter::from_fn(|| turns.next(at(second))).any(|(id, _)| id == VolumeId(0))
        };
        assert!((0..3600).step_by(PATIENCE.as_secs() as usize).any(has_its_turn));
    }

    #[test]
    fn a_volume_that_cannot_be_mended_is_tried_ever_more_rarely_and_at_once_when_a_host_returns() {
        let (mut turns, needy) = (Turns::default(), BTreeMap::from([(VolumeId(1), Need::default())]));
        let mut due = Vec::new();
        for second in 0..600 {
            turns.learn(at(second), Epoch(1), &needy);
            if let Some((id, _)) = turns.next(at(second)) {
                turns.ended(at(second), id, false);
                due.push(second);
            }
        }
        assert_eq!(due, [5, 35, 95, 215, 455]);
        turns.learn(at(600), Epoch(2), &needy);
        assert_eq!(turns.next(at(605)), Some((VolumeId(1), Seen::default())));
    }

    #[test]
    fn a_turn_that_fails_is_noticed_though_nothing_else_happens() {
        let mut turns = Turns::default();
        turns.learn(at(0), Epoch(1), &BTreeMap::from([(VolumeId(1), Need::default())]));
        let (id, _) = turns.next(at(5)).expect("its turn");
        assert_eq!(turns.next_look(at(5)), Some(LOOK_EVERY));
        turns.ended(at(6), id, true);
        turns.learn(at(15), Epoch(1), &BTreeMap::new());
        assert_eq!(turns.next_look(at(15)), None, "nothing polls when all is whole");
    }

    /// The pause grows for one need that cannot be met, not for new ones.
    #[test]
    fn a_volume_that_somebody_else_has_had_meanwhile_is_not_kept_waiting() {
        let seen = |generation| Seen { server: None, generation: Generation(generation) };
        let needy = |generation| BTreeMap::from([(VolumeId(1), Need { seen: seen(generation), survives: 0 })]);
        let mut turns = Turns::default();
        turns.learn(at(0), Epoch(1), &needy(3));
        let (id, _) = turns.next(at(5)).expect("its turn");
        turns.ended(at(5), id, false);
        turns.learn(at(6), Epoch(1), &needy(4));
        assert_eq!(turns.next_due(), Some(at(35)), "that was its own take-over");
        turns.learn(at(7), Epoch(1), &needy(5));
        assert_eq!(turns.next_due(), Some(at(12)));
    }

    #[test]
    fn a_server_that_this_node_does_not_reach_keeps_its_volumes() {
        let mut state = MetaState::new(ClusterId(1), true);
        let [name, host] = ["n1", "h1"].map(|text| text.parse().expect("a name"));
        state.apply(&Command::AddNode { name, host, rack: None, zone: None }).expect("added");
        let mut node = state.nodes.values().next().expect("a node").clone();
        let (mut silence, silent) = (Silence::default(), BTreeSet::from([node.id]));
        for second in 0..100 {
            silence.learn(at(second), &silent);
            node.state = NodeState::Up;
            assert!(silence.may_serve(at(second), &node), "its beats come");
            node.state = NodeState::Down;
            assert_eq!(silence.may_serve(at(second), &node), second < 60, "after {second} s");
        }
        silence.learn(at(100), &BTreeSet::new());
        assert!(!silence.may_serve(at(100), &node), "it answers, and says what it serves");
    }
}
