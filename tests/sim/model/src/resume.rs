//! A backfill that trusts its target's listing, while devices free shards under older maps
//! (docs/design/placement.md#resuming-a-backfill, docs/design/placement.md#freeing-moved-shards).
//!
//! One position with one shard, on three nodes. Unlike in `holders`, a free has several steps, and the answer to a listing takes time.
//! Other shards appear only as a call that fences a target.

use crate::bits::Bits;
use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of freeing, and of trusting a listing.
    ResumeRule {
        NewerMapStopsFree = "newer-map-stops-free", "condition 3: a device frees nothing under an older map than that of a put or a hold";
        CallsAwaitFree = "calls-await-free", "condition 3: a put or a hold waits for a free in progress";
        FenceFirst = "fence-first", "a listing counts only if the target has confirmed a shard for this process";
        FencePerMap = "fence-per-map", "that confirmation was given under the current map";
        FenceBeforeQuestion = "fence-before-question", "and before the listing was requested";
        UnconfirmedVerified = "unconfirmed-verified", "a listing does not count for a shard whose put was not confirmed, under any map";
    }
}

const NODES: u8 = 3;
/// The first map, three plans, and their ends.
const MAPS: usize = 7;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Map {
    target: u8,
    /// The other holders.
    former: Bits,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Shard {
    #[default]
    Absent,
    Intact,
    /// A rebuilt index lists it, but it was not written completely.
    Torn,
}

/// The backfill of a former holder, under the map that its node knows.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Backfill {
    #[default]
    Idle,
    /// The target has listed the shard, and its answer is on the way.
    Listed {
        was_fenced: bool,
    },
    Copied,
}

/// Freeing a shard that belongs elsewhere. It outlasts a new map: the call may be waiting in the device.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Free {
    #[default]
    Idle,
    /// The read barrier has returned this map.
    Begun(u8),
    /// The target of that map has verified its copy.
    Confirmed(u8),
    /// It has passed condition 3 for freeing a moved shard. The index still lists the shard.
    Deleting,
}

/// A node. Only `shard` survives a restart.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Node {
    shard: Shard,
    /// The newest map of a put or a hold that it has admitted.
    admitted: u8,
    known: u8,
    /// Targets that have confirmed a shard under that map.
    fenced: Bits,
    /// Targets that have not confirmed a put of the shard.
    unconfirmed: Bits,
    backfill: Backfill,
    free: Free,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Budget {
    plans: u8,
    restarts: u8,
    tears: u8,
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    maps: [Map; MAPS],
    newest: u8,
    emptied: Bits,
    nodes: [Node; NODES as usize],
    left: Budget,
}

impl State {
    fn map(&self, number: u8) -> Map {
        self.maps[usize::from(number)]
    }

    fn node(&self, number: u8) -> Node {
        self.nodes[usize::from(number)]
    }

    fn with(mut self, number: u8, change: impl FnOnce(&mut Node)) -> Self {
        change(&mut self.nodes[usize::from(number)]);
        self
    }

    fn commit(mut self, map: Map) -> Self {
        self.newest += 1;
        self.maps[usize::from(self.newest)] = map;
        Self { emptied: Bits::NONE, ..self }
    }

    /// A node that starts does nothing before it has the newest map (`holders` checks that rule).
    fn restart(self, number: u8) -> Self {
        self.with(number, |node| *node = Node { shard: node.shard, known: self.newest, ..Node::default() })
    }
}

/// The model with its bounds.
pub struct Resume {
    rules: Rules<ResumeRule>,
    nodes: u8,
    budget: Budget,
}

impl Ruled for Resume {
    type Rule = ResumeRule;
    const NAME: &'static str = "resume";
    const WORDS: &'static str = "\
nodes (2 or 3), plan (times the position gets another target, up to 3), restart (a node), \
tear (a target crashes during a put and loses its index)";
    const NEEDED: &'static [(ResumeRule, &'static str)] = &[
        (ResumeRule::NewerMapStopsFree, "nodes=2 plan=2"),
        (ResumeRule::CallsAwaitFree, "nodes=2 plan=2"),
        (ResumeRule::FenceFirst, "nodes=2 plan=2 restart=1"),
        (ResumeRule::FencePerMap, "nodes=2 plan=2"),
        (ResumeRule::FenceBeforeQuestion, "nodes=2 plan=2"),
        (ResumeRule::UnconfirmedVerified, "plan=2 tear=1"),
    ];

    fn build(words: &[&str], rules: Rules<ResumeRule>) -> Result<Self, String> {
        let mut model = Self { rules, nodes: NODES, budget: Budget::default() };
        read_words(words, |name, number| {
            match name {
                "nodes" if (2..=NODES).contains(&number) => model.nodes = number,
                "plan" if number <= 3 => model.budget.plans = number,
                "restart" => model.budget.restarts = number,
                "tear" if number <= 1 => model.budget.tears = number,
                _ => return None,
            }
            Some(())
        })?;
        Ok(model)
    }
}

impl Resume {
    fn hold(&self, rule: ResumeRule) -> bool {
        self.rules.hold(rule)
    }

    /// The state after `target` has executed a put or a hold of any shard; `None` while that waits.
    fn admit(&self, state: &State, target: u8, map: u8) -> Option<State> {
        let waits = state.node(target).free == Free::Deleting && self.hold(ResumeRule::CallsAwaitFree);
        (!waits).then(|| state.with(target, |node| node.admitted = node.admitted.max(map)))
    }

    /// The same for the shard itself, which a node refuses if its own map is as new and names another target.
    fn call(&self, state: &State, map: u8) -> Option<State> {
        let target = state.map(map).target;
        let known = state.node(target).known;
        self.admit(state, target, map).filter(|_| map > known || state.map(known).target == target)
    }

    /// Other positions and pools can fence any node at any time.
    fn fence_steps(&self, state: &State, source: u8, steps: &mut Steps<State>) {
        for target in (0..self.nodes).filter(|target| *target != source) {
            if let Some(next) = self.admit(state, target, state.node(source).known) {
                let next = next.with(source, |node| node.fenced.add(target));
                steps.add(next, || format!("n{target} confirms another shard for n{source}"));
            }
        }
    }

    fn backfill_steps(&self, state: &State, source: u8, steps: &mut Steps<State>) {
        let node = state.node(source);
        let Map { target, former } = state.map(node.known);
        if !former.has(source) {
            return;
        }
        let is_fenced = node.fenced.has(target) || !self.hold(ResumeRule::FenceFirst);
        let at = |state: &State, backfill| state.with(source, |node| node.backfill = backfill);
        match node.backfill {
            Backfill::Idle if node.shard != Shard::Intact => {
                steps.add(at(state, Backfill::Copied), || format!("n{source} has nothing to copy"));
            }
            Backfill::Idle => {
                if state.node(target).shard != Shard::Absent {
                    let next = at(state, Backfill::Listed { was_fenced: is_fenced });
                    steps.add(next, || format!("n{target} lists the shard for n{source}"));
                }
                let Some(called) = self.call(state, node.known) else { return };
                let next = at(&called, Backfill::Copied).with(target, |node| node.shard = Shard::Intact);
                let next = next.with(source, |node| node.unconfirmed.remove(target));
                steps.add(next, || format!("n{target} verifies or stores the shard for n{source}"));
                if state.left.tears > 0 && state.node(target).shard == Shard::Absent {
                    let next = state.restart(target).with(target, |node| node.shard = Shard::Torn);
                    let mut next = next.with(source, |node| node.unconfirmed.add(target));
                    next.left.tears -= 1;
                    steps.add_failure(next, || format!("n{target} crashes in a put of n{source}, and loses its index"));
                }
            }
            Backfill::Listed { was_fenced } => {
                let is_trusted = if self.hold(ResumeRule::FenceBeforeQuestion) { was_fenced } else { is_fenced }
                    && !(node.unconfirmed.has(target) && self.hold(ResumeRule::UnconfirmedVerified));
                let next = at(state, if is_trusted { Backfill::Copied } else { Backfill::Idle });
                steps.add(next, || format!("n{source} gets the listing, and trusts it: {is_trusted}"));
            }
            Backfill::Copied if node.known == state.newest => {
                let next = State { emptied: state.emptied | Bits::one(source), ..*state };
                steps.add(next, || format!("n{source} is emptied"));
            }
            Backfill::Copied => {}
        }
    }

    fn free_steps(&self, state: &State, number: u8, steps: &mut Steps<State>) {
        let node = state.node(number);
        let at = |state: &State, free| state.with(number, |node| node.free = free);
        match node.free {
            Free::Idle => {
                let Map { target, former } = state.map(state.newest);
                if node.known == state.newest && former.is_empty() && target != number && node.shard != Shard::Absent {
                    steps.add(at(state, Free::Begun(node.known)), || format!("n{number} begins to free"));
                }
            }
            Free::Begun(map) => {
                let target = state.map(map).target;
                if let Some(next) = self.call(state, map).filter(|_| state.node(target).shard == Shard::Intact) {
                    steps
                        .add(at(&next, Free::Confirmed(map)), || format!("n{target} verifies the shard for n{number}"));
                }
                steps.add(at(state, Free::Idle), || format!("n{number} stops freeing"));
            }
            Free::Confirmed(map) => {
                let is_refused = node.admitted > map && self.hold(ResumeRule::NewerMapStopsFree);
                let next = at(state, if is_refused { Free::Idle } else { Free::Deleting });
                steps.add(next, || format!("n{number} asks its device to free the shard; refused: {is_refused}"));
            }
            Free::Deleting => {
                let next = at(state, Free::Idle).with(number, |node| node.shard = Shard::Absent);
                steps.add(next, || format!("n{number} has freed the shard"));
            }
        }
    }

    fn map_steps(&self, state: &State, steps: &mut Steps<State>) {
        let now = state.map(state.newest);
        if !now.former.is_empty() && state.emptied.covers(now.former) {
            steps.add(state.commit(Map { former: Bits::NONE, ..now }), || "the move ends".to_owned());
        }
        for target in (0..self.nodes).filter(|target| *target != now.target && state.left.plans > 0) {
            let mut next =
                state.commit(Map { target, former: (now.former | Bits::one(now.target)) - Bits::one(target) });
            next.left.plans -= 1;
            steps.add(next, || format!("the target becomes n{target}"));
        }
    }
}

impl Model for Resume {
    type State = State;

    fn initial(&self) -> State {
        State { left: self.budget, ..State::default() }.with(0, |node| node.shard = Shard::Intact)
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        self.map_steps(state, steps);
        for number in 0..self.nodes {
            self.fence_steps(state, number, steps);
            self.backfill_steps(state, number, steps);
            self.free_steps(state, number, steps);
            if state.node(number).known < state.newest {
                let next = state.with(number, |node| {
                    let fenced = if self.hold(ResumeRule::FencePerMap) { Bits::NONE } else { node.fenced };
                    *node = Node { known: state.newest, fenced, backfill: Backfill::Idle, ..*node };
                });
                steps.add(next, || format!("n{number} learns the newest map"));
            }
            if state.left.restarts > 0 {
                let mut next = state.restart(number);
                next.left.restarts -= 1;
                steps.add_failure(next, || format!("n{number} restarts"));
            }
        }
    }

    /// A later free has the newest map, and a fence matters only for the target of a backfill.
    fn forget(&self, state: &mut State) {
        for (number, node) in (0..).zip(&mut state.nodes) {
            if matches!(node.free, Free::Idle | Free::Deleting) {
                node.admitted = 0;
            }
            let Map { target, former } = state.maps[usize::from(node.known)];
            if self.hold(ResumeRule::FencePerMap) {
                node.fenced = if former.has(number) { node.fenced & Bits::one(target) } else { Bits::NONE };
            }
        }
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let Map { target, former } = state.map(state.newest);
        let needed = (former - state.emptied) | Bits::one(target);
        let is_held = needed.iter().any(|number| state.node(number).shard == Shard::Intact);
        (!is_held).then_some("neither the target nor a holder that is not emptied has the shard")
    }
}
