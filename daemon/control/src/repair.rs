//! Decides which idle volumes the leader opens for repair, and in which order (docs/design/placement.md#idle-volumes).

use crate::space::Spaces;
use raft_meta::{MetaState, Node, NodeState, Served, Volume};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_cluster::redundancy::{Known, likely_survives};
use xsan_cluster::report::{Reports, Shortage};
use xsan_env::Moment;
use xsan_types::{Epoch, Generation, NodeId, VolumeId};

/// How many volumes may be open at a time in any cluster, and for any work.
const CONCURRENT_MIN: usize = 4;

/// For repairs, one volume may be open per this many devices: opening and closing small volumes takes longer than repairing them.
const DEVICES_PER_VOLUME: usize = 2;

/// They are all open on one host.
const CONCURRENT_MAX: usize = 64;

/// How long a volume must be idle before the leader opens it: guests that restart on another host take priority.
const IDLE_FOR: Duration = Duration::from_secs(5);

/// How long a node that is marked down keeps its volumes if no host reaches it: a restart ends sooner. A node that is up keeps
/// them indefinitely, because only the request for its report has failed.
const SILENT_FOR: Duration = Duration::from_secs(60);

/// The same for a volume that a write awaits, because only its owner can free its garbage.
const SILENT_IF_AWAITED_FOR: Duration = Duration::from_secs(1);

/// The delay before a volume that is still degraded is opened again. It doubles each time.
const BACKOFF: Duration = Duration::from_secs(30);

const BACKOFF_MAX: Duration = Duration::from_secs(960);

/// How long more urgent volumes may overtake a volume, per failure that it still tolerates. It is bounded because those
/// volumes may be beyond repair.
const OVERTAKEN_FOR: Duration = Duration::from_secs(300);

/// The shortest interval of checks: owners write to the metadata all the time.
pub const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The interval of checks while volumes are served or queued: an owner may restart before it is marked down.
pub const BUSY_INTERVAL: Duration = Duration::from_secs(10);

/// A check visits all volumes, so each one adds this much to the time between checks, up to [`BUSY_INTERVAL`].
const INTERVAL_PER_VOLUME: Duration = Duration::from_millis(2);

/// The shortest time between two evaluations of all reports. It keeps their cost per second independent of the number of volumes.
pub fn check_spacing(view: &MetaState) -> Duration {
    INTERVAL_PER_VOLUME.saturating_mul(u32::try_from(view.volumes.len()).unwrap_or(u32::MAX)).min(BUSY_INTERVAL)
}

/// Whether a change of a volume cannot give the leader work: it has never been opened, and has no policy to apply.
pub fn is_unused(view: &MetaState, id: VolumeId) -> bool {
    let is_new = |it: &Volume| it.register().generation == Generation::default() && it.register().checkpoint.is_none();
    view.volume(id).is_some_and(is_new) && view.policy_of(id).is_none() && !view.is_clone(id)
}

/// How long a repair may make no progress before the volume is closed.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The queue of idle volumes that need an owner. The caller passes the current time.
#[derive(Default)]
pub struct RepairQueue {
    waiting: BTreeMap<VolumeId, Entry>,
    /// Volumes that are being repaired, and the map that was known when each repair began.
    running: BTreeMap<VolumeId, Epoch>,
    /// See [`Self::only_reclaims`].
    reclaiming: BTreeSet<VolumeId>,
    epoch: Epoch,
    devices: usize,
}

/// An idle volume that needs an owner.
#[derive(Clone, Copy, Default)]
pub struct Candidate {
    seen: Ownership,
    /// How many more failures it tolerates.
    survives: usize,
    /// It has to be checked or repaired. Other work passes through its owner, and gains nothing from more devices.
    needs_repair: bool,
    /// A write waits until it was tried.
    pub is_awaited: bool,
}

/// A queued volume.
#[derive(Clone, Copy)]
struct Entry {
    due: Moment,
    pause: Duration,
    need: Candidate,
    /// The highest generation that its last repair can have left.
    left_at: Option<Generation>,
}

/// The owner of a volume according to the metadata. If it changes while the volume is queued, another process has opened it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ownership {
    server: Option<Served>,
    generation: Generation,
}

impl Ownership {
    /// The present ownership.
    pub fn of(view: &MetaState, volume: &Volume) -> Self {
        Self { server: view.hosts.served.get(&volume.id).copied(), generation: volume.register().generation }
    }
}

impl RepairQueue {
    /// Sets the number of devices in the cluster, which limits how many volumes are repaired at a time.
    pub fn set_devices(&mut self, devices: usize) {
        self.devices = devices;
    }

    /// Replaces the set of queued volumes, as seen in map `epoch`.
    pub fn learn(&mut self, now: Moment, epoch: Epoch, candidates: &BTreeMap<VolumeId, Candidate>) {
        self.waiting.retain(|id, _| candidates.contains_key(id) || self.running.contains_key(id));
        // A device that has returned may make the repair possible.
        let is_changed = std::mem::replace(&mut self.epoch, epoch) != epoch;
        let soon = now.after(IDLE_FOR);
        for (id, &need) in candidates {
            let first = Entry { due: soon, pause: BACKOFF, need, left_at: None };
            let entry = self.waiting.entry(*id).or_insert(first);
            // Another process has owned it since, so the backoff of earlier attempts does not apply.
            if entry.left_at.is_some_and(|left_at| need.seen.generation > left_at) && !self.running.contains_key(id) {
                *entry = first;
            }
            // Reports lag behind the metadata, so a volume that has just been opened still seems to be unserved.
            if entry.need.seen != need.seen {
                entry.due = entry.due.max(soon);
            }
            entry.need = need;
            if is_changed || need.is_awaited {
                entry.due = entry.due.min(soon);
            }
        }
    }

    /// The next volume to repair, if one is due: least redundancy first, unless others have waited long.
    pub fn next(&mut self, now: Moment) -> Option<(VolumeId, Ownership)> {
        let repairs_max = (self.devices / DEVICES_PER_VOLUME).clamp(CONCURRENT_MIN, CONCURRENT_MAX);
        let ordinary = self.running.len() - self.reclaiming.len();
        let has_place = |need: &Candidate| ordinary < if need.needs_repair { repairs_max } else { CONCURRENT_MIN };
        let fits = |need: &Candidate| has_place(need) || need.is_awaited && self.reclaiming.len() < CONCURRENT_MIN;
        let due = self.waiting.iter_mut().filter(|(id, entry)| entry.due <= now && !self.running.contains_key(id));
        let due = due.filter(|(_, entry)| fits(&entry.need));
        let (&id, entry) = due.min_by_key(|(_, entry)| entry.due.after(OVERTAKEN_FOR * entry.need.survives as u32))?;
        self.running.insert(id, self.epoch);
        self.reclaiming.extend((!has_place(&entry.need)).then_some(id));
        entry.left_at = Some(entry.need.seen.generation.next());
        Some((id, entry.need.seen))
    }

    /// Whether a running volume has one of the places that are kept for waiting writes. It must leave other work, which can take hours.
    pub fn only_reclaims(&self, id: VolumeId) -> bool {
        self.reclaiming.contains(&id)
    }

    /// Ends a repair. A volume that stays queued backs off, unless the repair `made_progress` or the map has changed meanwhile.
    pub fn ended(&mut self, now: Moment, id: VolumeId, made_progress: bool) {
        let has_left_work = self.reclaiming.remove(&id);
        let is_outdated = self.running.remove(&id) != Some(self.epoch) || has_left_work;
        if let Some(entry) = self.waiting.get_mut(&id) {
            entry.pause = if made_progress { BACKOFF } else { entry.pause };
            if is_outdated {
                entry.due = now.after(IDLE_FOR);
            } else {
                (entry.due, entry.pause) = (now.after(entry.pause), (entry.pause * 2).min(BACKOFF_MAX));
            }
        }
    }

    /// When the next queued volume is due.
    fn next_due(&self) -> Option<Moment> {
        let waiting = self.waiting.iter().filter(|(id, _)| !self.running.contains_key(id));
        waiting.map(|(_, entry)| entry.due).min()
    }

    /// When to check again; `None` if the queue is empty. A running repair counts, because its failure does not change the metadata.
    pub fn next_look(&self, now: Moment) -> Option<Duration> {
        let due = self.next_due().map(|due| due.since(now).clamp(INTERVAL_MIN, BUSY_INTERVAL));
        due.or((!self.running.is_empty()).then_some(BUSY_INTERVAL))
    }
}

/// Observes the repair of an open volume.
#[derive(Default)]
pub struct RepairProgress {
    was_checked: bool,
    degraded: usize,
    has_repaired: bool,
}

impl RepairProgress {
    /// Whether the devices have answered for the first time, or fewer segments are `degraded` than at the last call. That number
    /// rises when the devices have answered, so its minimum says nothing.
    pub fn advances(&mut self, is_checked: bool, degraded: usize) -> bool {
        let advances = (is_checked && !self.was_checked) || degraded < self.degraded;
        self.has_repaired |= self.was_checked && degraded < self.degraded;
        (self.was_checked, self.degraded) = (self.was_checked || is_checked, degraded);
        advances
    }

    /// Whether any segment was repaired. Such a volume may have stalled only because others were ahead of it on busy disks.
    pub fn has_repaired(&self) -> bool {
        self.has_repaired
    }
}

/// Nodes that do not respond. They may still serve volumes, if only this process cannot reach them.
#[derive(Default)]
pub struct SilentNodes {
    since: BTreeMap<NodeId, Moment>,
    /// A write waits for space in some pool.
    pub is_awaited: bool,
}

impl SilentNodes {
    /// Replaces the set of silent nodes.
    pub fn learn(&mut self, now: Moment, silent: &BTreeSet<NodeId>) {
        self.since.retain(|node, _| silent.contains(node));
        for node in silent {
            self.since.entry(*node).or_insert(now);
        }
    }

    /// Whether a silent node is about to lose volumes. [`Self::hear`] must come first.
    pub fn gives_up_a_server(&self, now: Moment, view: &MetaState) -> bool {
        let silent = view.hosts.served.values().filter(|served| self.since.contains_key(&served.node));
        silent.filter_map(|served| view.node(served.node)).any(|node| !self.keeps_volume(now, node, true))
    }

    /// Restarts the time of the nodes that other hosts still reach. The reports must be new.
    pub fn hear(&mut self, now: Moment, reports: &Reports) {
        let is_reached = |node: NodeId| reports.all().any(|report| report.links.reaches(node));
        self.since.iter_mut().filter(|(node, _)| is_reached(**node)).for_each(|(_, since)| *since = now);
    }

    /// Whether a silent node may still serve a volume.
    fn keeps_volume(&self, now: Moment, node: &Node, is_awaited: bool) -> bool {
        let is_up = matches!(node.state, NodeState::Up | NodeState::Suspect);
        let limit = if is_awaited && self.is_awaited { SILENT_IF_AWAITED_FOR } else { SILENT_FOR };
        self.since.get(&node.id).is_some_and(|since| is_up || now.since(*since) < limit)
    }
}

/// Nodes that sent no report and may be running.
pub fn silent(view: &MetaState, reports: &Reports) -> BTreeSet<NodeId> {
    let may_run = |node: &&Node| !matches!(node.state, NodeState::Joining | NodeState::Removed);
    let silent = view.nodes.values().filter(|node| may_run(node) && !reports.nodes.contains_key(&node.id));
    silent.map(|node| node.id).collect()
}

/// Whether a requested operation needs an owner: releasing snapshots, or flattening a clone.
pub fn wants_owner(view: &MetaState, id: VolumeId) -> bool {
    view.flattening.contains(&id) || !view.unneeded_pins(id).is_empty()
}

/// The idle volumes that need an owner: to check or repair them, to free space, or for other work that only an owner can do.
pub fn candidates_in(
    spaces: &Spaces,
    view: &MetaState,
    known: &Known<'_>,
    reports: &Reports,
    silence: &SilentNodes,
    now: Moment,
    now_millis: u64,
) -> BTreeMap<VolumeId, Candidate> {
    let shortage_of = |volume: &Volume| {
        spaces.shortage(view, volume, now).filter(|shortage| {
            // A host that has died has taken its figures along.
            let is_uncounted =
                *shortage == Shortage::Stalled || *shortage == Shortage::Waiting && spaces.lacks_figures(volume.pool);
            !known.is_lost(volume) && known.account(volume).map_or(is_uncounted, |account| account.has_work(*shortage))
        })
    };
    let volumes = || view.live_volumes();
    let may_have_one = |volume: &Volume| {
        let server = view.hosts.served.get(&volume.id).and_then(|served| view.node(served.node));
        server.is_some_and(|node| silence.keeps_volume(now, node, shortage_of(volume) >= Some(Shortage::Waiting)))
            || reports.all().any(|report| report.taking.contains(&volume.id))
    };

    let is_to_cool = |volume: &Volume| {
        xsan_cluster::cold_readers::tier_in_force(view, volume.pool)
            .is_some_and(|tier| known.cools(volume, &tier, now_millis))
    };
    let has_work = |volume: &Volume| {
        let rewrites = known.changes_pool(volume) || known.needs_encryption(volume) || known.needs_cleaning(volume);
        let protects = known.may_gain_stand_ins(volume)
            || known.lacks_stand_ins(volume) && spaces.fits_with_stand_ins(volume.pool);
        wants_owner(view, volume.id) || is_to_cool(volume) || rewrites || protects
    };
    let wants_one = |volume: &Volume| !known.is_served(volume) && (has_work(volume) || shortage_of(volume).is_some());
    let needs_one = |volume: &Volume| known.needs_owner(volume) || wants_one(volume);
    let candidates = volumes().filter(|volume| needs_one(volume) && !may_have_one(volume) && !view.is_held(volume.id));
    let need = |volume| Candidate {
        seen: Ownership::of(view, volume),
        survives: likely_survives(view, known, volume),
        needs_repair: known.needs_owner(volume),
        is_awaited: shortage_of(volume) >= Some(Shortage::Waiting),
    };
    candidates.map(|volume| (volume.id, need(volume))).collect()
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
        let mut queue = RepairQueue::default();
        let mut candidates: BTreeMap<VolumeId, Candidate> =
            (1..=30).map(|id| (VolumeId(id), Candidate::default())).collect();
        queue.learn(at(0), Epoch(1), &candidates);
        assert_eq!(queue.next(at(1)), None, "guests that start again come first");
        let mut running = Vec::new();
        while let Some((id, _)) = queue.next(at(5)) {
            running.push(id);
        }
        assert_eq!(running.len(), CONCURRENT_MIN);
        while let Some(id) = running.pop() {
            queue.ended(at(6), id, false);
            candidates.remove(&id);
            queue.learn(at(6), Epoch(1), &candidates);
            running.extend(queue.next(at(6)).map(|(id, _)| id));
        }
        assert_eq!((candidates.len(), queue.next_due()), (0, None), "each had its entry, and nobody waits");
    }

    #[test]
    fn more_devices_repair_more_volumes_at_a_time() {
        let opened = |(devices, needs_repair)| {
            let mut queue = RepairQueue::default();
            let need = |id| (VolumeId(id), Candidate { needs_repair, ..Candidate::default() });
            queue.set_devices(devices);
            queue.learn(at(0), Epoch(1), &(0..100).map(need).collect());
            std::iter::from_fn(|| queue.next(at(5))).count()
        };
        assert_eq!([(3, true), (36, true), (72, true), (1000, true), (72, false)].map(opened), [4, 18, 36, 64, 4]);
    }

    #[test]
    fn a_repair_makes_progress_though_its_missing_shards_are_found_only_after_it_began() {
        let mut progress = RepairProgress::default();
        let samples = [(false, 0), (false, 0), (true, 900), (true, 900), (true, 899), (true, 950), (true, 949)];
        let seen =
            samples.map(|(is_checked, degraded)| (progress.advances(is_checked, degraded), progress.has_repaired()));
        assert_eq!(seen.map(|(advances, _)| advances), [false, false, true, false, true, false, true]);
        assert_eq!(seen.iter().position(|(_, has_repaired)| *has_repaired), Some(4));
    }

    #[test]
    fn volumes_with_the_least_redundancy_have_their_turn_first() {
        let need = |id, survives| (VolumeId(id), Candidate { survives, ..Candidate::default() });
        let mut queue = RepairQueue::default();
        queue.learn(at(0), Epoch(1), &BTreeMap::from([need(1, 2), need(2, 1)]));
        queue.learn(at(1), Epoch(1), &BTreeMap::from([need(1, 2), need(2, 1), need(3, 0)]));
        let order: Vec<_> = std::iter::from_fn(|| queue.next(at(6))).map(|(id, _)| id.0).collect();
        assert_eq!(order, [3, 2, 1]);
    }

    #[test]
    fn many_volumes_that_cannot_be_repaired_keep_no_other_from_its_turn() {
        let need = |id| (VolumeId(id), Candidate { survives: if id == 0 { 2 } else { 0 }, ..Candidate::default() });
        let (mut queue, candidates) = (RepairQueue::default(), (0..=200).map(need).collect());
        let has_its_turn = |second| {
            queue.running.clone().into_keys().for_each(|id| queue.ended(at(second), id, false));
            queue.learn(at(second), Epoch(1), &candidates);
            std::iter::from_fn(|| queue.next(at(second))).any(|(id, _)| id == VolumeId(0))
        };
        assert!((0..3600).step_by(STALL_TIMEOUT.as_secs() as usize).any(has_its_turn));
    }

    #[test]
    fn a_volume_that_cannot_be_repaired_is_tried_ever_more_rarely_and_at_once_when_a_host_returns() {
        let (mut queue, candidates) = (RepairQueue::default(), BTreeMap::from([(VolumeId(1), Candidate::default())]));
        let mut due = Vec::new();
        for second in 0..600 {
            queue.learn(at(second), Epoch(1), &candidates);
            if let Some((id, _)) = queue.next(at(second)) {
                queue.ended(at(second), id, false);
                due.push(second);
            }
        }
        assert_eq!(due, [5, 35, 95, 215, 455]);
        queue.learn(at(600), Epoch(2), &candidates);
        assert_eq!(queue.next(at(605)), Some((VolumeId(1), Ownership::default())));
    }

    #[test]
    fn a_map_that_changes_during_a_repair_ends_the_backoff() {
        let (mut queue, candidates) = (RepairQueue::default(), BTreeMap::from([(VolumeId(1), Candidate::default())]));
        queue.learn(at(0), Epoch(1), &candidates);
        let (id, _) = queue.next(at(5)).expect("it is due");
        queue.learn(at(6), Epoch(2), &candidates);
        queue.ended(at(7), id, false);
        assert_eq!(queue.next_due(), Some(at(7).after(IDLE_FOR)));
        let (id, _) = queue.next(at(12)).expect("it is due");
        queue.ended(at(12), id, false);
        assert_eq!(queue.next_due(), Some(at(12).after(BACKOFF)), "only that attempt has failed");
    }

    #[test]
    fn a_turn_that_fails_is_noticed_though_nothing_else_happens() {
        let mut queue = RepairQueue::default();
        queue.learn(at(0), Epoch(1), &BTreeMap::from([(VolumeId(1), Candidate::default())]));
        let (id, _) = queue.next(at(5)).expect("its entry");
        assert_eq!(queue.next_look(at(5)), Some(BUSY_INTERVAL));
        queue.ended(at(6), id, true);
        queue.learn(at(15), Epoch(1), &BTreeMap::new());
        assert_eq!(queue.next_look(at(15)), None, "nothing polls when all is whole");
    }

    /// The pause grows for one need that cannot be met, not for new ones.
    #[test]
    fn a_volume_that_somebody_else_has_had_meanwhile_is_not_kept_waiting() {
        let seen = |generation| Ownership { server: None, generation: Generation(generation) };
        let candidates =
            |generation| BTreeMap::from([(VolumeId(1), Candidate { seen: seen(generation), ..Candidate::default() })]);
        let mut queue = RepairQueue::default();
        queue.learn(at(0), Epoch(1), &candidates(3));
        let (id, _) = queue.next(at(5)).expect("its entry");
        queue.ended(at(5), id, false);
        queue.learn(at(6), Epoch(1), &candidates(4));
        assert_eq!(queue.next_due(), Some(at(35)), "that was its own take-over");
        queue.learn(at(7), Epoch(1), &candidates(5));
        assert_eq!(queue.next_due(), Some(at(12)));
    }

    #[test]
    fn a_volume_that_is_opened_just_before_it_is_due_is_left_alone_until_reports_show_its_owner() {
        let candidates = |generation| {
            let seen = Ownership { server: None, generation: Generation(generation) };
            BTreeMap::from([(VolumeId(1), Candidate { seen, ..Candidate::default() })])
        };
        let mut queue = RepairQueue::default();
        queue.learn(at(0), Epoch(1), &candidates(3));
        queue.learn(at(5), Epoch(2), &candidates(4));
        assert_eq!((queue.next(at(5)), queue.next_due()), (None, Some(at(5).after(IDLE_FOR))));
    }

    #[test]
    fn a_server_that_this_node_does_not_reach_keeps_its_volumes() {
        let mut state = MetaState::new(ClusterId(1), true);
        let [name, host] = ["n1", "h1"].map(|text| text.parse().expect("a name"));
        state.apply(&Command::AddNode { name, host, rack: None, zone: None }).expect("added");
        let mut node = state.nodes.values().next().expect("a node").clone();
        let (mut silence, silent) = (SilentNodes { is_awaited: true, ..Default::default() }, BTreeSet::from([node.id]));
        for second in 0..100 {
            silence.learn(at(second), &silent);
            node.state = NodeState::Up;
            assert!(silence.keeps_volume(at(second), &node, false), "its beats come");
            node.state = NodeState::Down;
            assert_eq!(silence.keeps_volume(at(second), &node, false), second < 60, "after {second} s");
            assert_eq!(silence.keeps_volume(at(second), &node, true), second < 1, "a write waits for {second} s");
        }
        let mut reports = Reports::default();
        reports.nodes.entry(NodeId(9)).or_default().links.running.insert(node.id);
        silence.hear(at(100), &reports);
        assert!(
            silence.keeps_volume(at(159), &node, false) && silence.keeps_volume(at(100), &node, true),
            "a host reaches it"
        );
        silence.learn(at(100), &BTreeSet::new());
        assert!(!silence.keeps_volume(at(100), &node, false), "it answers, and says what it serves");
    }

    #[test]
    fn long_repairs_never_take_the_places_of_volumes_that_a_write_awaits() {
        let (mut queue, due) = (RepairQueue::default(), Moment(0).after(IDLE_FOR));
        let need = Candidate { is_awaited: true, needs_repair: true, ..Candidate::default() };
        queue.learn(Moment(0), Epoch(1), &(0..9).map(|id| (VolumeId(id), need)).collect());
        let opened: Vec<VolumeId> = std::iter::from_fn(|| queue.next(due)).map(|(id, _)| id).collect();
        assert_eq!(
            opened.iter().map(|id| queue.only_reclaims(*id)).collect::<Vec<_>>(),
            [[false; 4], [true; 4]].concat()
        );
        queue.ended(due, opened[7], false);
        assert_eq!(queue.next(due).map(|(id, _)| id), Some(VolumeId(8)));
    }
}
