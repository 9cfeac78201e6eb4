//! Decides which idle volumes the leader opens for repair, and in which order (RFC 0012).

use raft_meta::{MetaState, Node, NodeState, Served, Volume};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_cluster::redundancy::{Known, likely_survives};
use xsan_cluster::report::Reports;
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
pub const LOOK_AFTER: Duration = Duration::from_secs(1);

/// How often they are asked while volumes are served, or need somebody: a server may end and start again before anybody calls it down.
pub const LOOK_EVERY: Duration = Duration::from_secs(10);

/// How long nothing more may be filled before a volume is let go as it is.
pub const PATIENCE: Duration = Duration::from_secs(30);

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
    /// What the metadata says now.
    #[must_use]
    pub fn of(view: &MetaState, volume: &Volume) -> Self {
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

/// Nodes that do not answer, and may run.
#[must_use]
pub fn silent(view: &MetaState, reports: &Reports) -> BTreeSet<NodeId> {
    let may_run = |node: &&Node| !matches!(node.state, NodeState::Joining | NodeState::Removed);
    let silent = view.nodes.values().filter(|node| may_run(node) && !reports.nodes.contains_key(&node.id));
    silent.map(|node| node.id).collect()
}

/// Whether only an owner can do what somebody has asked for: snapshots are let go, or a clone is flattened.
#[must_use]
pub fn wants_owner(view: &MetaState, id: VolumeId) -> bool {
    view.flattening.contains(&id) || !view.unneeded_pins(id).is_empty()
}

/// The idle volumes that need an owner: to check or repair them, or for work that only an owner can do.
#[must_use]
pub fn candidates(
    view: &MetaState,
    known: &Known<'_>,
    reports: &Reports,
    silence: &Silence,
    now: Moment,
    now_millis: u64,
) -> BTreeMap<VolumeId, Need> {
    let volumes = || view.volumes.values().filter(|volume| !volume.is_deleted());
    let may_have_one = |volume: &Volume| {
        let server = view.hosts.served.get(&volume.id).and_then(|served| view.node(served.node));
        server.is_some_and(|node| silence.may_serve(now, node))
            || reports.all().any(|report| report.taking.contains(&volume.id))
    };

    let is_to_cool =
        |volume: &Volume| view.tiers.get(&volume.pool).is_some_and(|tier| known.cools(volume, tier, now_millis));
    let has_work = |volume: &Volume| wants_owner(view, volume.id) || is_to_cool(volume) || known.changes_pool(volume);
    let wants_one = |volume: &Volume| !known.is_served(volume) && has_work(volume);
    let needs_one = |volume: &Volume| known.needs_owner(volume) || wants_one(volume);
    let needy = volumes().filter(|volume| needs_one(volume) && !may_have_one(volume) && !view.is_held(volume.id));
    let need = |volume| Need { seen: Seen::of(view, volume), survives: likely_survives(view, known, volume) };
    needy.map(|volume| (volume.id, need(volume))).collect()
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
