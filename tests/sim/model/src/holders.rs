//! The rule for data movement (docs/design/placement.md#moves): a position has a target, and a set of holders that may have its shards.
//!
//! One group of two copies on up to four nodes, and one segment, which may begin as acknowledged rows. The planner is
//! arbitrary: at any time it gives one position or both any target that the rule allows. Nodes and owners learn of it
//! late, and a restarted node may know an older map than before. One disk is lost, and a node that holds no position
//! may be unplugged. A disk that is given up (docs/design/disks.md#giving-up) counts as lost, but learns nothing of that, and goes on
//! answering those who have an older map.

use crate::bits::Bits;
use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// The conditions of the rule, numbered as in the design.
    HolderRule {
        OldTargetStays = "old-target-stays", "rule 1: the target that a plan replaces stays a holder";
        OnePositionEach = "one-position-each", "rule 2: a node gets no position while it holds another one of the group and is not emptied";
        ReplacedTargetCounts = "replaced-target-counts", "rule 2: a target that the same plan replaces counts as a holder";
        OldWritesRefused = "old-writes-refused", "rule 3: only the target accepts a shard, unless the writer's map is newer";
        ReadersAskHolders = "readers-ask-holders", "rule 3: readers ask all holders";
        NewerMapReported = "newer-map-reported", "rule 3: a node with a newer map than the reader's reports no shard as absent";
        StartsWithNewest = "starts-with-newest", "rule 3: a restarted node accepts nothing, and reports nothing as absent, before it has the newest map";
        BackfilledBeforeMark = "backfilled-before-mark", "rule 4: a holder is emptied when it has backfilled its shards";
        RebuiltBeforeMark = "rebuilt-before-mark", "rule 4: a lost holder is emptied when its shards are rebuilt";
        RowsBeforeMark = "rows-before-mark", "rule 4: a holder is not emptied while it has open rows that are not sealed at the target";
        DecidedRowsIgnored = "decided-rows-ignored", "rule 4: open rows do not block a move once the register has decided their name";
        PlanClearsMarks = "plan-clears-marks", "rule 4: what a holder observed before the latest plan does not count";
        FreesWhatIsSeen = "frees-what-is-seen", "rule 5: a node frees only what the target has, under the newest map";
        WaitsAtLimit = "waits-at-limit", "rule 6: a position with the most holders moves only to one of them, unless its target is lost";
        LateSealsChecked = "late-seals-checked", "P7: a segment that was being sealed when the map changed is checked under the new map";
    }
}

/// Most nodes.
const NODES: u8 = 4;
const POSITIONS: [usize; 2] = [0, 1];
/// Most maps of a run: the first, `moving`, three plans, and their ends.
const MAPS: usize = 10;

/// The target of each position, and its other holders.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Map {
    target: [u8; 2],
    former: [Bits; 2],
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Segment {
    #[default]
    Open,
    Sealing,
    Sealed,
    /// A registered checkpoint decides the name and does not list it: the data is in another segment.
    Dropped,
}

/// A shard on its way to a node, under a map.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Sent {
    node: u8,
    map: u8,
}

/// A former holder that has looked at what it holds.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Backfill {
    map: u8,
    /// Positions whose shard it still has to bring.
    holds: Bits,
}

/// Somebody who looks for the segment, one position after the other.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Reader {
    map: u8,
    position: u8,
    /// Places, former ones included, that were not asked yet.
    left: Bits,
}

/// A disk that was given up while it works.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct GivenUp {
    node: u8,
    /// The first map that omits it.
    map: u8,
    /// Positions of which it has a shard or rows. They do not count as copies.
    holds: Bits,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Budget {
    plans: u8,
    lost: u8,
    given_up: u8,
    unplugged: u8,
    restarts: u8,
    reads: u8,
    drops: u8,
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    maps: [Map; MAPS],
    /// The newest map.
    newest: u8,
    /// The map in which a position got another target last.
    planned: u8,
    /// Former holders that are emptied.
    emptied: Bits,
    /// What each node knows, and the owner.
    known: [u8; NODES as usize],
    known_to_owner: u8,
    segment: Segment,
    sent: [Option<Sent>; 2],
    answered: Bits,
    /// Nodes with a shard, by position.
    shards: [Bits; 2],
    /// Nodes with open rows, by position.
    open: [Bits; 2],
    backfills: [Option<Backfill>; NODES as usize],
    reader: Option<Reader>,
    /// Nodes whose disk is lost, or that were unplugged.
    gone: Bits,
    /// Nodes that have started and not heard of a map since.
    unsure: Bits,
    given_up: Option<GivenUp>,
    /// The owner will check the segment again. Only tracked once a disk was given up.
    is_check_due: bool,
    has_misread: bool,
    left: Budget,
}

/// The model with its bounds.
pub struct Holders {
    rules: Rules<HolderRule>,
    nodes: u8,
    /// Most holders of a position.
    limit: u8,
    /// It begins with the segment sealed, or as rows that were acknowledged; and with both positions on their way.
    sealed: bool,
    rows: bool,
    moving: bool,
    /// Another segment of the volume is lost, so a lost disk is emptied without a rebuild (docs/design/placement.md#rebuild).
    hopeless: bool,
    /// Only position 0 moves.
    single: bool,
    budget: Budget,
}

impl Ruled for Holders {
    type Rule = HolderRule;
    const NAME: &'static str = "holders";
    const WORDS: &'static str = "\
nodes (3 or 4), plan (times a position gets another target, up to 3), limit (holders of a position), \
drop (the segment, whose rows are left over), lost (a disk for good), give-up (a disk that still works, in place of lost), restart (a node, which forgets maps), \
unplug (a node that no map names), read; flags: sealed (the segment is there from the beginning), rows (it is there as rows), \
moving (both positions have just got other places; after nodes=4), hopeless (another segment of the volume is lost), \
single (only one position moves)";
    const NEEDED: &'static [(HolderRule, &'static str)] = &[
        (HolderRule::OldTargetStays, "single plan=2"),
        (HolderRule::OnePositionEach, "rows plan=2 lost=1 unplug=1"),
        (HolderRule::ReplacedTargetCounts, "rows plan=2 lost=1"),
        (HolderRule::OldWritesRefused, "plan=1"),
        (HolderRule::ReadersAskHolders, "nodes=4 sealed moving read=1"),
        (HolderRule::NewerMapReported, "nodes=4 sealed moving read=1"),
        (HolderRule::StartsWithNewest, "sealed plan=1 lost=1 restart=1 read=1"),
        (HolderRule::BackfilledBeforeMark, "sealed plan=1"),
        (HolderRule::RebuiltBeforeMark, "sealed plan=1 lost=1"),
        (HolderRule::RowsBeforeMark, "rows single plan=2 lost=1 unplug=1"),
        (HolderRule::DecidedRowsIgnored, "rows plan=1 lost=1 drop=1"),
        (HolderRule::PlanClearsMarks, "sealed single plan=3"),
        (HolderRule::FreesWhatIsSeen, "sealed plan=1"),
        (HolderRule::WaitsAtLimit, "nodes=4 sealed single plan=2 limit=2"),
        (HolderRule::LateSealsChecked, "single plan=1 give-up=1"),
        // Without that rebuild, the other rules still keep the last copy.
        (HolderRule::BackfilledBeforeMark, "hopeless sealed single plan=2 lost=1 unplug=1 read=1"),
        (HolderRule::RowsBeforeMark, "hopeless rows single plan=2 lost=1 unplug=1"),
    ];

    fn build(words: &[&str], rules: Rules<HolderRule>) -> Result<Self, String> {
        let mut model = Self {
            rules,
            nodes: 3,
            limit: NODES,
            sealed: false,
            rows: false,
            moving: false,
            hopeless: false,
            single: false,
            budget: Budget::default(),
        };
        read_words(words, |name, number| {
            match name {
                "nodes" if (2..=NODES).contains(&number) => model.nodes = number,
                "limit" if number >= 2 => model.limit = number,
                "drop" => model.budget.drops = number,
                "single" => model.single = number != 0,
                "sealed" => model.sealed = number != 0,
                "hopeless" => model.hopeless = number != 0,
                "rows" => model.rows = number != 0,
                "moving" if model.nodes == NODES => model.moving = number != 0,
                "plan" if number <= 3 => model.budget.plans = number,
                "lost" if number <= 1 => model.budget.lost = number,
                "give-up" if number <= 1 => model.budget.given_up = number,
                "unplug" => model.budget.unplugged = number,
                "restart" => model.budget.restarts = number,
                "read" => model.budget.reads = number,
                _ => return None,
            }
            Some(())
        })?;
        if model.budget.lost + model.budget.given_up > 1 {
            return Err("two copies survive one failure: give lost or give-up, not both".to_owned());
        }
        Ok(model)
    }
}

impl State {
    fn map(&self, number: u8) -> &Map {
        &self.maps[usize::from(number)]
    }

    fn now(&self) -> &Map {
        self.map(self.newest)
    }

    /// A newer map; everybody learns of it later.
    fn commit(&mut self, map: Map) {
        self.newest += 1;
        self.maps[usize::from(self.newest)] = map;
    }

    fn is_there(&self, node: u8) -> bool {
        !self.gone.has(node)
    }

    /// The disk that was given up, if it is that of `node` and `map` still names it.
    fn still_asked(&mut self, node: u8, map: u8) -> Option<&mut GivenUp> {
        self.given_up.as_mut().filter(|disk| disk.node == node && map < disk.map)
    }

    /// Positions that a node had once, by a map.
    fn left_by(&self, node: u8, map: u8) -> impl Iterator<Item = usize> {
        let Map { former, .. } = *self.map(map);
        POSITIONS.into_iter().filter(move |position| former[*position].has(node))
    }

    /// The maps that somebody knows or names.
    fn used_maps(&mut self) -> Vec<&mut u8> {
        let mut used = vec![&mut self.newest, &mut self.known_to_owner, &mut self.planned];
        used.extend(&mut self.known);
        used.extend(self.sent.iter_mut().flatten().map(|sent| &mut sent.map));
        used.extend(self.backfills.iter_mut().flatten().map(|backfill| &mut backfill.map));
        used.extend(self.given_up.as_mut().map(|disk| &mut disk.map));
        used.extend(self.reader.as_mut().map(|reader| &mut reader.map));
        used
    }
}

impl Holders {
    fn hold(&self, rule: HolderRule) -> bool {
        self.rules.hold(rule)
    }

    /// The state after a node has stored a shard that was sent under a map; `None` if it refuses, or is gone.
    /// A node that `has_rows` seals them in place under any map.
    fn store(&self, state: &State, node: u8, position: usize, map: u8, has_rows: bool) -> Option<State> {
        let (known, mut next) = (state.known[usize::from(node)], *state);
        let is_admitted = !state.unsure.has(node)
            && (map > known || state.map(known).target[position] == node || !self.hold(HolderRule::OldWritesRefused));
        if let Some(disk) = next.still_asked(node, map) {
            disk.holds.add(position as u8);
        } else if state.is_there(node) {
            next.shards[position].add(node);
        } else {
            return None;
        }
        (has_rows || is_admitted).then_some(next)
    }

    /// The state once the owner has the newest map.
    fn informed(&self, state: &State) -> State {
        let is_covered = match state.segment {
            Segment::Sealed => true,
            Segment::Sealing => self.hold(HolderRule::LateSealsChecked),
            Segment::Open | Segment::Dropped => false,
        };
        let is_news = state.given_up.is_some() && state.known_to_owner < state.newest;
        State { known_to_owner: state.newest, is_check_due: state.is_check_due || is_news && is_covered, ..*state }
    }

    fn owner_steps(&self, state: &State, steps: &mut Steps<State>) {
        if state.reader.is_some() && state.segment != Segment::Sealed {
            // Whoever looks for rows has stopped the owner before.
            return;
        }
        if state.known_to_owner < state.newest {
            steps.add(self.informed(state), || "the owner learns the newest map".to_owned());
        }
        let is_in_place = |position: usize| state.shards[position].has(state.now().target[position]);
        if state.is_check_due && state.segment == Segment::Sealed && POSITIONS.into_iter().all(is_in_place) {
            steps.add(State { is_check_due: false, ..*state }, || "the owner finds both copies in place".to_owned());
        }
        if state.left.drops > 0 && state.reader.is_none() {
            let mut next = State { segment: Segment::Dropped, sent: [None; 2], shards: [Bits::NONE; 2], ..*state };
            next.backfills = [None; NODES as usize];
            next.left = Budget { drops: 0, reads: 0, ..next.left };
            steps
                .add(next, || "a checkpoint without the segment is registered; its open rows are left over".to_owned());
        }
        if state.segment == Segment::Open {
            steps.add(State { segment: Segment::Sealing, ..*state }, || "the owner begins to seal".to_owned());
        }
        if state.segment != Segment::Sealing {
            return;
        }
        if state.answered == Bits::below(2) {
            let next = State { segment: Segment::Sealed, open: [Bits::NONE; 2], ..*state };
            steps.add(next, || "both have answered: sealed, the open rows go".to_owned());
        }
        for position in POSITIONS.into_iter().filter(|at| !state.answered.has(*at as u8) && state.sent[*at].is_none()) {
            // Rows are sealed where they are, or at their target.
            let target = state.map(state.known_to_owner).target[position];
            for node in (state.open[position] | Bits::one(target)).iter() {
                let mut next = *state;
                next.sent[position] = Some(Sent { node, map: state.known_to_owner });
                steps.add(next, || format!("the owner sends shard {position} to n{node}"));
            }
        }
    }

    fn write_steps(&self, state: &State, steps: &mut Steps<State>) {
        for position in POSITIONS {
            let Some(Sent { node, map }) = state.sent[position] else { continue };
            let mut before = *state;
            before.sent[position] = None;
            let is_kept = before.still_asked(node, map).is_some_and(|disk| disk.holds.has(position as u8));
            let stored = self.store(&before, node, position, map, is_kept || state.open[position].has(node));
            if let Some(mut next) = stored {
                next.open[position].remove(node);
                next.answered.add(position as u8);
                steps.add(next, || format!("n{node} stores shard {position}, answers"));
            }
            if stored.is_none() || !state.is_there(node) {
                steps.add(self.informed(&before), || {
                    format!("n{node} refuses shard {position}, or is gone: the owner looks at the map")
                });
            }
        }
    }

    fn learn_steps(&self, state: &State, steps: &mut Steps<State>) {
        let is_old = |node: &u8| state.known[usize::from(*node)] < state.newest || state.unsure.has(*node);
        for node in (0..NODES).filter(|node| state.is_there(*node)).filter(is_old) {
            let mut next = *state;
            next.unsure.remove(node);
            next.known[usize::from(node)] = state.newest;
            next.backfills[usize::from(node)] = None;
            steps.add(next, || format!("n{node} learns the newest map"));
        }
    }

    /// Former holders look at what they hold, bring it, and say that they are emptied.
    fn backfill_steps(&self, state: &State, steps: &mut Steps<State>) {
        for node in (0..NODES).filter(|node| state.is_there(*node)) {
            let at = usize::from(node);
            match state.backfills[at] {
                None => self.look(state, node, steps),
                Some(backfill) if backfill.holds.is_empty() || !self.hold(HolderRule::BackfilledBeforeMark) => {
                    let mut next = *state;
                    next.backfills[at] = None;
                    let is_late = backfill.map < state.planned && self.hold(HolderRule::PlanClearsMarks);
                    if !is_late && state.left_by(node, state.newest).next().is_some() {
                        next.emptied.add(node);
                    }
                    steps.add(next, || format!("n{node} says that it is emptied; too late: {is_late}"));
                }
                Some(backfill) => self.bring(state, node, backfill, steps),
            }
        }
    }

    /// Whether a former holder waits for an owner to seal its open rows.
    fn waits_for_rows(&self, state: &State, node: u8) -> bool {
        let map = state.known[usize::from(node)];
        let is_open = |position: usize| {
            state.open[position].has(node) && !state.shards[position].has(state.map(map).target[position])
        };
        let is_ignored = state.segment == Segment::Dropped && self.hold(HolderRule::DecidedRowsIgnored);
        state.left_by(node, map).any(is_open) && !is_ignored && self.hold(HolderRule::RowsBeforeMark)
    }

    fn look(&self, state: &State, node: u8, steps: &mut Steps<State>) {
        let (map, waits) = (state.known[usize::from(node)], self.waits_for_rows(state, node));
        if state.emptied.has(node) || waits || state.left_by(node, map).next().is_none() {
            return;
        }
        let holds = state.left_by(node, map).filter(|at| state.shards[*at].has(node)).map(|at| at as u8).collect();
        let mut next = *state;
        next.backfills[usize::from(node)] = Some(Backfill { map, holds });
        steps.add(next, || format!("n{node} looks for shards that belong elsewhere: {holds}"));
    }

    fn bring(&self, state: &State, node: u8, backfill: Backfill, steps: &mut Steps<State>) {
        for position in backfill.holds.iter().map(usize::from) {
            let target = state.map(backfill.map).target[position];
            let Some(mut next) = self.store(state, target, position, backfill.map, false) else { continue };
            next.backfills[usize::from(node)] =
                Some(Backfill { holds: backfill.holds - Bits::one(position as u8), ..backfill });
            steps.add(next, || format!("n{node} brings shard {position} to n{target}"));
        }
    }

    /// The owner makes good what is missing, and lost former holders are emptied.
    fn rebuild_steps(&self, state: &State, steps: &mut Steps<State>) {
        let now = state.now();
        for position in POSITIONS {
            let target = now.target[position];
            let is_missing = !state.shards[position].has(target) && state.is_there(target);
            let is_known = state.known_to_owner == state.newest && state.segment == Segment::Sealed;
            let readable = POSITIONS.into_iter().any(|other| {
                let asked = now.former[other] | Bits::one(now.target[other]);
                !(state.shards[other] & asked).is_empty()
            });
            if is_missing && is_known && readable {
                let mut next = *state;
                next.shards[position].add(target);
                steps.add(next, || format!("the owner rebuilds shard {position} on n{target}"));
            }
        }
        let is_blank = !self.rows && state.segment == Segment::Open || state.segment == Segment::Dropped;
        let is_intact = |position: usize| state.shards[position].has(now.target[position]) || is_blank;
        for node in
            (state.gone - state.emptied).iter().filter(|node| state.left_by(*node, state.newest).next().is_some())
        {
            if state.left_by(node, state.newest).all(is_intact)
                || self.hopeless
                || !self.hold(HolderRule::RebuiltBeforeMark)
            {
                let mut next = *state;
                next.emptied.add(node);
                steps.add(next, || format!("n{node} is lost, and counts as emptied"));
            }
        }
    }

    fn map_steps(&self, state: &State, steps: &mut Steps<State>) {
        let now = state.now();
        // A pool forgets them all at once, which is one of the orders here.
        for position in POSITIONS.into_iter().filter(|at| !now.former[*at].is_empty()) {
            if state.emptied.covers(now.former[position]) {
                let mut next = *state;
                let mut map = *now;
                map.former[position] = Bits::NONE;
                next.emptied = next.emptied & (map.former[0] | map.former[1]);
                next.commit(map);
                steps.add(next, || format!("position {position} forgets its former holders"));
            }
        }
        if state.left.plans > 0 {
            for targets in (0..NODES).flat_map(|first| (0..NODES).map(move |second| [first, second])) {
                if let Some(next) = self.plan(state, targets) {
                    steps.add(next, || format!("the targets become n{} and n{}", targets[0], targets[1]));
                }
            }
        }
    }

    /// The state after a plan with these targets, if the rule allows it.
    fn plan(&self, state: &State, targets: [u8; 2]) -> Option<State> {
        let (now, mut next) = (state.now(), *state);
        let stays = POSITIONS.map(|at| targets[at] == now.target[at]);
        if targets == now.target || targets[0] == targets[1] || self.single && !stays[1] {
            return None;
        }
        let mut map = Map { target: targets, ..*now };
        for position in POSITIONS.into_iter().filter(|at| !stays[*at]) {
            let (node, other) = (targets[position], 1 - position);
            let holds_other = (now.former[other] - state.emptied).has(node) && self.hold(HolderRule::OnePositionEach);
            let was_target = now.target[other] == node && self.hold(HolderRule::ReplacedTargetCounts);
            if holds_other || was_target || !state.is_there(node) {
                return None;
            }
            next.left.plans = next.left.plans.checked_sub(1)?;
            let former = &mut map.former[position];
            if former.is_empty() || self.hold(HolderRule::OldTargetStays) {
                former.add(now.target[position]);
            }
            former.remove(node);
            if former.count() >= u32::from(self.limit) && state.is_there(now.target[position]) {
                if self.hold(HolderRule::WaitsAtLimit) {
                    return None;
                }
                *former -= now.former[position].last();
            }
        }
        if self.hold(HolderRule::PlanClearsMarks) {
            next.emptied = Bits::NONE;
        }
        next.commit(map);
        next.planned = next.newest;
        Some(next)
    }

    fn free_steps(&self, state: &State, steps: &mut Steps<State>) {
        for (node, position) in (0..NODES).flat_map(|node| POSITIONS.map(|position| (node, position))) {
            let known = state.known[usize::from(node)];
            let map = state.map(known);
            let is_others = map.target[position] != node && !map.former[position].has(node);
            let is_seen = known == state.newest && state.shards[position].has(map.target[position]);
            if state.shards[position].has(node) && is_others && (is_seen || !self.hold(HolderRule::FreesWhatIsSeen)) {
                let mut next = *state;
                next.shards[position].remove(node);
                steps.add(next, || format!("n{node} frees shard {position}"));
            }
        }
    }

    fn failure_steps(&self, state: &State, steps: &mut Steps<State>) {
        let now = state.now();
        for node in (0..NODES).filter(|node| state.is_there(*node)) {
            if state.left.restarts > 0 {
                let mut next = *state;
                next.left.restarts -= 1;
                next.backfills[usize::from(node)] = None;
                // The oldest one that anybody knows.
                next.known[usize::from(node)] = 0;
                if self.hold(HolderRule::StartsWithNewest) {
                    next.unsure.add(node);
                }
                steps.add_failure(next, || format!("n{node} starts again, and knows an old map"));
            }
            let mut next = *state;
            next.gone.add(node);
            next.backfills[usize::from(node)] = None;
            next.shards.iter_mut().chain(&mut next.open).for_each(|shards| shards.remove(node));
            let is_named = now.target.contains(&node) || now.former.iter().any(|former| former.has(node));
            if state.left.lost > 0 {
                next.left.lost -= 1;
                steps.add_failure(next, || format!("the disk of n{node} is lost"));
            } else if state.left.given_up > 0 {
                next.left.given_up -= 1;
                next.commit(*now);
                let held = POSITIONS.into_iter().filter(|at| (state.shards[*at] | state.open[*at]).has(node));
                next.given_up = Some(GivenUp { node, map: next.newest, holds: held.map(|at| at as u8).collect() });
                steps.add_failure(next, || format!("the disk of n{node} is given up"));
            } else if state.left.unplugged > 0 && !is_named {
                next.left.unplugged -= 1;
                steps.add(next, || format!("n{node}, which no map names, is unplugged"));
            }
        }
    }

    /// Somebody looks for the segment after it was sealed, with any map that the owner may have known.
    fn read_steps(&self, state: &State, steps: &mut Steps<State>) {
        let start = |map: u8, position: u8| {
            let Map { target, former } = state.map(map);
            let at = usize::from(position);
            let former = if self.hold(HolderRule::ReadersAskHolders) { former[at] } else { Bits::NONE };
            Reader { map, position, left: former | Bits::one(target[at]) }
        };
        let Some(reader) = state.reader else {
            if state.left.reads > 0 && (self.rows || state.segment == Segment::Sealed) {
                let mut next = State { reader: Some(start(state.known_to_owner, 0)), ..*state };
                next.left.reads -= 1;
                steps.add(next, || "somebody looks for the segment, by the map the owner knows".to_owned());
            }
            return;
        };
        for node in reader.left.iter().filter(|node| !state.unsure.has(*node)) {
            let (next, words) = self.ask(state, reader, node, start);
            steps.add(next, || words);
        }
    }

    /// A reader asks a node; `start` begins with a position under a map.
    fn ask(&self, state: &State, reader: Reader, node: u8, start: impl Fn(u8, u8) -> Reader) -> (State, String) {
        let position = usize::from(reader.position);
        let mut next = *state;
        let given_up = next.still_asked(node, reader.map).copied();
        let is_kept = given_up.is_some_and(|disk| disk.holds.has(reader.position));
        if is_kept || (state.shards[position] | state.open[position]).has(node) {
            next.reader = None;
            return (next, format!("n{node} has shard {position}"));
        }
        // A newer map also says that a node is gone for good. Until the reader knows it, that node is offline, and waited
        // for.
        let is_newer = state.known[usize::from(node)] > reader.map || !state.is_there(node) && given_up.is_none();
        if state.newest > reader.map && is_newer && self.hold(HolderRule::NewerMapReported) {
            next.reader = Some(start(state.newest, 0));
            return (next, format!("n{node} knows a newer map: the reader begins again with it"));
        }
        let left = reader.left - Bits::one(node);
        next.reader = match (left.is_empty(), position) {
            (false, _) => Some(Reader { left, ..reader }),
            (true, 0) => Some(start(reader.map, 1)),
            (true, _) => {
                next.has_misread = true;
                None
            }
        };
        (next, format!("n{node} has no shard {position}"))
    }
}

impl Model for Holders {
    type State = State;

    fn initial(&self) -> State {
        let mut state = State { left: self.budget, ..State::default() };
        state.maps[0].target = [0, 1];
        state.gone = Bits::below(NODES) - Bits::below(self.nodes);
        if self.sealed {
            state.segment = Segment::Sealed;
            state.shards = [Bits::one(0), Bits::one(1)];
        }
        if self.rows {
            state.open = [Bits::one(0), Bits::one(1)];
        }
        if self.moving {
            state.commit(Map { target: [2, 3], former: [Bits::one(0), Bits::one(1)] });
            state.planned = 1;
        }
        state
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        self.map_steps(state, steps);
        self.owner_steps(state, steps);
        self.write_steps(state, steps);
        self.learn_steps(state, steps);
        self.backfill_steps(state, steps);
        self.rebuild_steps(state, steps);
        self.free_steps(state, steps);
        self.read_steps(state, steps);
        self.failure_steps(state, steps);
    }

    /// Maps that nobody knows any more make no difference.
    fn forget(&self, state: &mut State) {
        // What a node knew that is gone makes no difference either.
        let still_answers = state.given_up.map_or(Bits::NONE, |disk| Bits::one(disk.node));
        for node in (state.gone - still_answers).iter() {
            state.known[usize::from(node)] = state.newest;
        }
        let mut used: Vec<u8> = state.used_maps().into_iter().map(|map| *map).collect();
        used.sort_unstable();
        used.dedup();
        let mut maps = [Map::default(); MAPS];
        for (map, old) in maps.iter_mut().zip(&used) {
            *map = *state.map(*old);
        }
        for map in state.used_maps() {
            *map = used.partition_point(|other| other < map) as u8;
        }
        state.maps = maps;
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        if state.segment == Segment::Dropped {
            // No step seals or deletes these rows any more.
            let is_stuck =
                |node: u8| state.known[usize::from(node)] == state.newest && self.waits_for_rows(state, node);
            return (0..NODES).any(is_stuck).then_some("a move waits forever for rows that nobody needs");
        }
        let is_held = state.shards.iter().chain(&state.open).any(|shards| !shards.is_empty());
        if (self.rows || state.segment == Segment::Sealed) && !is_held {
            return Some("what was acknowledged is gone, though one disk was lost at most");
        }
        let now = state.now();
        let rests = now.former.iter().all(|former| former.is_empty())
            && now.target.iter().all(|target| state.is_there(*target));
        let placed = POSITIONS.into_iter().filter(|at| state.shards[*at].has(now.target[*at])).count();
        // Of a lost volume the owner may rebuild the second copy later.
        let is_missing = placed < if self.hopeless { 1 } else { POSITIONS.len() };
        // An owner with an old map can seal on a disk that was given up, also after that has been emptied.
        let is_noticed = state.is_check_due || state.given_up.is_some() && state.known_to_owner < state.newest;
        // What a node took by an old map that it had started with is brought to its target later.
        if state.segment == Segment::Sealed && rests && is_missing && !is_noticed && self.budget.restarts == 0 {
            return Some("nothing moves any more, and a copy is missing");
        }
        (state.has_misread && is_held).then_some("what was acknowledged is taken for something that never was")
    }
}
