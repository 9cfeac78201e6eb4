//! Plans on top of each other (RFC 0009): a pool remembers all the places that its positions had, until everything is
//! where it belongs.
//!
//! One group of two copies on up to four nodes, and one segment, which may begin as acknowledged rows. Positions move at
//! any time, to any node that does not have the other copy. Nodes and owners learn of it late; a node that starts again
//! may know an older map than before. One disk is lost for good, and a node that no map names may be unplugged.

use crate::bits::Bits;
use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of plans on top of each other.
    PlanRule {
        OldWritesRefused = "old-writes-refused", "rule 1: a node refuses a shard that is another one's, unless the writer's map is newer";
        BroughtBeforeMark = "brought-before-mark", "rule 2: a past place is done when it has brought what it holds";
        RowsBeforeMark = "rows-before-mark", "rule 2: a past place is not done while it has open rows that are not sealed at their place";
        MarkLapses = "mark-lapses", "rule 2: what was seen before the last plan says nothing";
        ReadersAskPast = "readers-ask-past", "rule 3: readers ask the past places as well";
        NewerMapTold = "newer-map-told", "rule 3: nobody who knows a newer map says that there is nothing";
        StartsWithNewest = "starts-with-newest", "rule 3: a node that starts takes nothing, and says of nothing that it is not there, before it has the newest map";
        FreesWhatIsSeen = "frees-what-is-seen", "rule 4: a node frees what the place has, under the newest map";
        OnePositionEach = "one-position-each", "rule 6: a node gets no position of a group while it is a past place of another one";
        RebuiltBeforeMark = "rebuilt-before-mark", "rule 5: what a lost past place held is rebuilt before it is done";
    }
}

/// Most nodes.
const NODES: u8 = 4;
const POSITIONS: [usize; 2] = [0, 1];
/// Most maps of a run: the first, `moving`, three plans, and their ends.
const MAPS: usize = 10;

/// Where the positions are, and where they were.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Map {
    place: [u8; 2],
    past: [Bits; 2],
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Segment {
    #[default]
    Open,
    Sealing,
    Sealed,
}

/// A shard on its way to a node, under a map.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Sent {
    node: u8,
    map: u8,
}

/// A past place that has looked at what it holds.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Carry {
    map: u8,
    /// Positions whose shard it still has to bring.
    holds: Bits,
}

/// Somebody who looks for the segment, one position after the other.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Reader {
    map: u8,
    position: u8,
    /// Places, past ones included, that were not asked yet.
    left: Bits,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Budget {
    plans: u8,
    lost: u8,
    unplugged: u8,
    restarts: u8,
    reads: u8,
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    maps: [Map; MAPS],
    /// The newest map.
    newest: u8,
    /// The map in which a position got another place last.
    planned: u8,
    /// Past places that are done.
    done: Bits,
    /// What each node knows, and the owner.
    known: [u8; NODES as usize],
    known_to_owner: u8,
    segment: Segment,
    sent: [Option<Sent>; 2],
    answered: Bits,
    /// Nodes with a shard, by position.
    holders: [Bits; 2],
    /// Nodes with open rows, by position.
    open: [Bits; 2],
    carries: [Option<Carry>; NODES as usize],
    reader: Option<Reader>,
    /// Nodes whose disk is lost, or that were unplugged.
    gone: Bits,
    /// Nodes that have started and not heard of a map since.
    unsure: Bits,
    has_misread: bool,
    left: Budget,
}

/// The model with its bounds.
pub struct Plans {
    rules: Rules<PlanRule>,
    nodes: u8,
    /// It begins with the segment sealed, or as rows that were acknowledged; and with both positions on their way.
    sealed: bool,
    rows: bool,
    moving: bool,
    /// Another segment of the volume is lost, so a lost disk is done without a rebuild (RFC 0031).
    hopeless: bool,
    budget: Budget,
}

impl Ruled for Plans {
    type Rule = PlanRule;
    const NAME: &'static str = "plans";
    const WORDS: &'static str = "\
nodes (3 or 4), plan (times a position gets another place, up to 3), lost (a disk for good), restart (a node, which forgets maps), \
unplug (a node that no map names), read; flags: sealed (the segment is there from the beginning), rows (it is there as rows), \
moving (both positions have just got other places; after nodes=4), hopeless (another segment of the volume is lost)";
    const NEEDED: &'static [(PlanRule, &'static str)] = &[
        (PlanRule::OldWritesRefused, "plan=2 lost=1 unplug=1"),
        (PlanRule::BroughtBeforeMark, "sealed plan=1"),
        (PlanRule::RowsBeforeMark, "rows plan=2 lost=1 unplug=1"),
        (PlanRule::MarkLapses, "sealed plan=3"),
        (PlanRule::ReadersAskPast, "nodes=4 sealed moving read=1"),
        (PlanRule::NewerMapTold, "nodes=4 sealed moving read=1"),
        (PlanRule::StartsWithNewest, "sealed plan=1 lost=1 restart=1 read=1"),
        (PlanRule::FreesWhatIsSeen, "sealed plan=1"),
        (PlanRule::OnePositionEach, "plan=2 lost=1 unplug=1"),
        (PlanRule::RebuiltBeforeMark, "sealed plan=1 lost=1"),
        // RFC 0031: without that rebuild, the other rules still keep the last copy.
        (PlanRule::BroughtBeforeMark, "hopeless sealed plan=2 lost=1 unplug=1 read=1"),
        (PlanRule::RowsBeforeMark, "hopeless rows plan=2 lost=1 unplug=1"),
    ];

    fn build(words: &[&str], rules: Rules<PlanRule>) -> Result<Self, String> {
        let mut model = Self {
            rules,
            nodes: 3,
            sealed: false,
            rows: false,
            moving: false,
            hopeless: false,
            budget: Budget::default(),
        };
        read_words(words, |name, number| {
            match name {
                "nodes" if (2..=NODES).contains(&number) => model.nodes = number,
                "sealed" => model.sealed = number != 0,
                "hopeless" => model.hopeless = number != 0,
                "rows" => model.rows = number != 0,
                "moving" if model.nodes == NODES => model.moving = number != 0,
                "plan" if number <= 3 => model.budget.plans = number,
                "lost" if number <= 1 => model.budget.lost = number,
                "unplug" => model.budget.unplugged = number,
                "restart" => model.budget.restarts = number,
                "read" => model.budget.reads = number,
                _ => return None,
            }
            Some(())
        })?;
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

    /// Positions that a node had once, by a map.
    fn left_by(&self, node: u8, map: u8) -> impl Iterator<Item = usize> {
        let Map { past, .. } = *self.map(map);
        POSITIONS.into_iter().filter(move |position| past[*position].has(node))
    }

    /// The maps that somebody knows or names.
    fn used_maps(&mut self) -> Vec<&mut u8> {
        let mut used = vec![&mut self.newest, &mut self.known_to_owner, &mut self.planned];
        used.extend(&mut self.known);
        used.extend(self.sent.iter_mut().flatten().map(|sent| &mut sent.map));
        used.extend(self.carries.iter_mut().flatten().map(|carry| &mut carry.map));
        used.extend(self.reader.as_mut().map(|reader| &mut reader.map));
        used
    }
}

impl Plans {
    fn hold(&self, rule: PlanRule) -> bool {
        self.rules.hold(rule)
    }

    /// Whether a node takes a shard that was sent under a map.
    fn takes(&self, state: &State, node: u8, position: usize, map: u8) -> bool {
        let known = state.known[usize::from(node)];
        state.is_there(node)
            && !state.unsure.has(node)
            && (map > known || state.map(known).place[position] == node || !self.hold(PlanRule::OldWritesRefused))
    }

    fn owner_steps(&self, state: &State, steps: &mut Steps<State>) {
        if state.reader.is_some() && state.segment != Segment::Sealed {
            // Whoever looks for rows has stopped the owner before.
            return;
        }
        if state.known_to_owner < state.newest {
            steps
                .add(State { known_to_owner: state.newest, ..*state }, || "the owner learns the newest map".to_owned());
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
            // Rows are sealed where they are, or at their place.
            let place = state.map(state.known_to_owner).place[position];
            for node in (state.open[position] | Bits::one(place)).iter() {
                let mut next = *state;
                next.sent[position] = Some(Sent { node, map: state.known_to_owner });
                steps.add(next, || format!("the owner sends shard {position} to n{node}"));
            }
        }
    }

    fn write_steps(&self, state: &State, steps: &mut Steps<State>) {
        for position in POSITIONS {
            let Some(Sent { node, map }) = state.sent[position] else { continue };
            let mut next = *state;
            next.sent[position] = None;
            if state.open[position].has(node) || self.takes(state, node, position, map) {
                next.open[position].remove(node);
                next.holders[position].add(node);
                next.answered.add(position as u8);
                steps.add(next, || format!("n{node} stores shard {position}, answers"));
            } else {
                next.known_to_owner = state.newest;
                steps.add(next, || format!("n{node} refuses shard {position}, or is gone: the owner looks at the map"));
            }
        }
    }

    fn learn_steps(&self, state: &State, steps: &mut Steps<State>) {
        let is_old = |node: &u8| state.known[usize::from(*node)] < state.newest || state.unsure.has(*node);
        for node in (0..NODES).filter(|node| state.is_there(*node)).filter(is_old) {
            let mut next = *state;
            next.unsure.remove(node);
            next.known[usize::from(node)] = state.newest;
            next.carries[usize::from(node)] = None;
            steps.add(next, || format!("n{node} learns the newest map"));
        }
    }

    /// Past places look at what they hold, bring it, and say that they are done.
    fn carry_steps(&self, state: &State, steps: &mut Steps<State>) {
        for node in (0..NODES).filter(|node| state.is_there(*node)) {
            let at = usize::from(node);
            match state.carries[at] {
                None => self.look(state, node, steps),
                Some(carry) if carry.holds.is_empty() || !self.hold(PlanRule::BroughtBeforeMark) => {
                    let mut next = *state;
                    next.carries[at] = None;
                    let is_late = carry.map < state.planned && self.hold(PlanRule::MarkLapses);
                    if !is_late && state.left_by(node, state.newest).next().is_some() {
                        next.done.add(node);
                    }
                    steps.add(next, || format!("n{node} says that it is done; too late: {is_late}"));
                }
                Some(carry) => self.bring(state, node, carry, steps),
            }
        }
    }

    fn look(&self, state: &State, node: u8, steps: &mut Steps<State>) {
        let map = state.known[usize::from(node)];
        let is_open = |position: usize| {
            let place = state.map(map).place[position];
            state.open[position].has(node) && !state.holders[position].has(place)
        };
        let waits = state.left_by(node, map).any(is_open) && self.hold(PlanRule::RowsBeforeMark);
        if state.done.has(node) || waits || state.left_by(node, map).next().is_none() {
            return;
        }
        let holds = state.left_by(node, map).filter(|at| state.holders[*at].has(node)).map(|at| at as u8).collect();
        let mut next = *state;
        next.carries[usize::from(node)] = Some(Carry { map, holds });
        steps.add(next, || format!("n{node} looks for shards that belong elsewhere: {holds}"));
    }

    fn bring(&self, state: &State, node: u8, carry: Carry, steps: &mut Steps<State>) {
        for position in carry.holds.iter().map(usize::from) {
            let place = state.map(carry.map).place[position];
            if self.takes(state, place, position, carry.map) {
                let mut next = *state;
                next.holders[position].add(place);
                next.carries[usize::from(node)] =
                    Some(Carry { holds: carry.holds - Bits::one(position as u8), ..carry });
                steps.add(next, || format!("n{node} brings shard {position} to n{place}"));
            }
        }
    }

    /// The owner makes good what is missing, and lost past places are done.
    fn rebuild_steps(&self, state: &State, steps: &mut Steps<State>) {
        let now = state.now();
        for position in POSITIONS {
            let place = now.place[position];
            let is_missing = !state.holders[position].has(place) && state.is_there(place);
            let is_known = state.known_to_owner == state.newest && state.segment == Segment::Sealed;
            let readable = POSITIONS.into_iter().any(|other| {
                let asked = now.past[other] | Bits::one(now.place[other]);
                !(state.holders[other] & asked).is_empty()
            });
            if is_missing && is_known && readable {
                let mut next = *state;
                next.holders[position].add(place);
                steps.add(next, || format!("the owner rebuilds shard {position} on n{place}"));
            }
        }
        let is_blank = !self.rows && state.segment == Segment::Open;
        let is_whole = |position: usize| state.holders[position].has(now.place[position]) || is_blank;
        for node in (state.gone - state.done).iter().filter(|node| state.left_by(*node, state.newest).next().is_some())
        {
            if state.left_by(node, state.newest).all(is_whole)
                || self.hopeless
                || !self.hold(PlanRule::RebuiltBeforeMark)
            {
                let mut next = *state;
                next.done.add(node);
                steps.add(next, || format!("n{node} is lost, and done without it"));
            }
        }
    }

    fn map_steps(&self, state: &State, steps: &mut Steps<State>) {
        let now = state.now();
        // A pool forgets them all at once, which is one of the orders here.
        for position in POSITIONS.into_iter().filter(|at| !now.past[*at].is_empty()) {
            if state.done.covers(now.past[position]) {
                let mut next = *state;
                let mut map = *now;
                map.past[position] = Bits::NONE;
                next.done = next.done & (map.past[0] | map.past[1]);
                next.commit(map);
                steps.add(next, || format!("position {position} forgets its past places"));
            }
        }
        for position in POSITIONS.into_iter().filter(|_| state.left.plans > 0) {
            let other = now.past[1 - position];
            let is_free = |node: &u8| !other.has(*node) || !self.hold(PlanRule::OnePositionEach);
            let free = (0..NODES).filter(|node| state.is_there(*node) && !now.place.contains(node)).filter(is_free);
            for node in free {
                let mut next = *state;
                next.left.plans -= 1;
                let mut map = *now;
                map.past[position].add(now.place[position]);
                map.past[position].remove(node);
                map.place[position] = node;
                if self.hold(PlanRule::MarkLapses) {
                    next.done = Bits::NONE;
                }
                next.commit(map);
                next.planned = next.newest;
                steps.add(next, || format!("position {position} gets n{node} as its place"));
            }
        }
    }

    fn free_steps(&self, state: &State, steps: &mut Steps<State>) {
        for (node, position) in (0..NODES).flat_map(|node| POSITIONS.map(|position| (node, position))) {
            let known = state.known[usize::from(node)];
            let map = state.map(known);
            let is_others = map.place[position] != node && !map.past[position].has(node);
            let is_seen = known == state.newest && state.holders[position].has(map.place[position]);
            if state.holders[position].has(node) && is_others && (is_seen || !self.hold(PlanRule::FreesWhatIsSeen)) {
                let mut next = *state;
                next.holders[position].remove(node);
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
                next.carries[usize::from(node)] = None;
                // The oldest one that anybody knows.
                next.known[usize::from(node)] = 0;
                if self.hold(PlanRule::StartsWithNewest) {
                    next.unsure.add(node);
                }
                steps.add_failure(next, || format!("n{node} starts again, and knows an old map"));
            }
            let mut next = *state;
            next.gone.add(node);
            next.carries[usize::from(node)] = None;
            next.holders.iter_mut().chain(&mut next.open).for_each(|holders| holders.remove(node));
            let is_named = now.place.contains(&node) || now.past.iter().any(|past| past.has(node));
            if state.left.lost > 0 {
                next.left.lost -= 1;
                steps.add_failure(next, || format!("the disk of n{node} is lost"));
            } else if state.left.unplugged > 0 && !is_named {
                next.left.unplugged -= 1;
                steps.add(next, || format!("n{node}, which no map names, is unplugged"));
            }
        }
    }

    /// Somebody looks for the segment after it was sealed, with any map that the owner may have known.
    fn read_steps(&self, state: &State, steps: &mut Steps<State>) {
        let start = |map: u8, position: u8| {
            let Map { place, past } = state.map(map);
            let at = usize::from(position);
            let past = if self.hold(PlanRule::ReadersAskPast) { past[at] } else { Bits::NONE };
            Reader { map, position, left: past | Bits::one(place[at]) }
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
        if (state.holders[position] | state.open[position]).has(node) {
            next.reader = None;
            return (next, format!("n{node} has shard {position}"));
        }
        // A newer map also says that a node is gone for good. Until the reader knows it, that node is away, and waited
        // for.
        let is_newer = state.known[usize::from(node)] > reader.map || !state.is_there(node);
        if state.newest > reader.map && is_newer && self.hold(PlanRule::NewerMapTold) {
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

impl Model for Plans {
    type State = State;

    fn initial(&self) -> State {
        let mut state = State { left: self.budget, ..State::default() };
        state.maps[0].place = [0, 1];
        state.gone = Bits::below(NODES) - Bits::below(self.nodes);
        if self.sealed {
            state.segment = Segment::Sealed;
            state.holders = [Bits::one(0), Bits::one(1)];
        }
        if self.rows {
            state.open = [Bits::one(0), Bits::one(1)];
        }
        if self.moving {
            state.commit(Map { place: [2, 3], past: [Bits::one(0), Bits::one(1)] });
            state.planned = 1;
        }
        state
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        self.map_steps(state, steps);
        self.owner_steps(state, steps);
        self.write_steps(state, steps);
        self.learn_steps(state, steps);
        self.carry_steps(state, steps);
        self.rebuild_steps(state, steps);
        self.free_steps(state, steps);
        self.read_steps(state, steps);
        self.failure_steps(state, steps);
    }

    /// Maps that nobody knows any more make no difference.
    fn forget(&self, state: &mut State) {
        // What a node knew that is gone makes no difference either.
        for node in state.gone.iter() {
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
        let is_held = state.holders.iter().chain(&state.open).any(|holders| !holders.is_empty());
        if (self.rows || state.segment == Segment::Sealed) && !is_held {
            return Some("what was acknowledged is gone, though one disk was lost at most");
        }
        let now = state.now();
        let rests = now.past.iter().all(|past| past.is_empty()) && now.place.iter().all(|place| state.is_there(*place));
        let placed = POSITIONS.into_iter().filter(|at| state.holders[*at].has(now.place[*at])).count();
        // Of a lost volume the owner may rebuild the second copy later.
        let is_missing = placed < if self.hopeless { 1 } else { POSITIONS.len() };
        // What a node took by an old map that it had started with is brought to its place later.
        if state.segment == Segment::Sealed && rests && is_missing && self.budget.restarts == 0 {
            return Some("nothing moves any more, and a copy is missing");
        }
        (state.has_misread && is_held).then_some("what was acknowledged is taken for something that never was")
    }
}
