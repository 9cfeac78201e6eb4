//! Uneven devices (R8, docs/design/space.md#uneven-devices): moves end, and a write whose data fits finds a group without a full device.
//!
//! The first step chooses any placement. A segment has one shard on each device of its group, and no garbage. Volume v0
//! is open and writes. Volume v1 is closed, and moves only in the round of a stalled pool.
//!
//! Progress needs no fairness: the steps have no cycle, and no dead end while a write waits.

use crate::check::{Model, Steps};
use crate::fingerprint::{Fingerprint, fingerprint};
use crate::rules::{Ruled, Rules, read_words, rules};
use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeSet;

rules! {
    /// Rules of moves between groups.
    BalanceRule {
        Moves = "moves", "the cleaner also moves segments that have no garbage";
        PricedBelowFull = "priced-below-full", "a device has a price before it is full";
        MovesGain = "moves-gain", "a move must lower the price, not just keep it";
        SmallGainWhenFull = "small-gain-when-full", "a smaller gain suffices to leave a group with a full device";
        OwnEffect = "own-effect", "the gain of a move includes its own effect on the prices";
        MovesUseReserve = "moves-use-reserve", "a move may use the device reserve";
        TargetHasSpace = "target-has-space", "a group without space for copies is no target, however cheap";
        CopyChecksSpace = "copy-checks-space", "a copy checks the space again, because its plan may be outdated";
        FreeAfterCopy = "free-after-copy", "a source is freed only after its copy is complete";
        OneMover = "one-mover", "one volume of a host moves at a time";
        OpensToMove = "opens-to-move", "the round of a stalled pool opens closed volumes without garbage";
        OncePerRound = "once-per-round", "a round opens each volume once";
        RoundRepeats = "round-repeats", "a round is repeated if another volume has copied meanwhile";
        RefusedWhenIdle = "refused-when-idle", "a write is refused only while every open volume is stuck";
    }
}

const VOLUMES: usize = 2;
const DEVICES_MAX: usize = 6;
const GROUPS_MAX: usize = 5;
const HEADROOM_DIVISOR: u32 = 24;
const PRICED_FROM: f64 = 0.9;
const GAIN_WHEN_FULL: f64 = 0.0025;
const GAIN: f64 = 0.04;

/// Shards on each device.
type Levels = [u8; DEVICES_MAX];

struct Topology {
    word: &'static str,
    /// Of each device, in halves of the bound `full`.
    sizes: &'static [u8],
    groups: &'static [&'static [usize]],
}

const TWO_OF_THREE: &[&[usize]] = &[&[1, 2], &[0, 2], &[0, 1]];
const TOPOLOGIES: &[Topology] = &[
    Topology { word: "2of3", sizes: &[2; 3], groups: TWO_OF_THREE },
    Topology { word: "3of4", sizes: &[2; 4], groups: &[&[1, 2, 3], &[0, 2, 3], &[0, 1, 3], &[0, 1, 2]] },
    Topology { word: "unequal", sizes: &[2, 3, 4], groups: TWO_OF_THREE },
    // Host h has the disks 2h and 2h + 1.
    Topology { word: "disks", sizes: &[2; 6], groups: &[&[0, 2, 4], &[0, 3, 5], &[1, 2, 5], &[1, 3, 4]] },
    // The same without disk 5. Free space may be several moves away.
    Topology { word: "ring", sizes: &[2; 5], groups: &[&[0, 2], &[2, 4], &[4, 1], &[1, 3], &[3, 0]] },
];

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Move {
    from: u8,
    to: u8,
    is_copied: bool,
}

/// The round of the waiting write.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Round {
    #[default]
    Due,
    Running,
    Ended,
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    is_placed: bool,
    /// How many segments each volume has in each group.
    segments: [[u8; GROUPS_MAX]; VOLUMES],
    moves: [Option<Move>; VOLUMES],
    round: Round,
    /// Writes of one segment each. The first of them waits.
    writes: u8,
    failures: u8,
    /// Ordinary copies, which at worst gain nothing.
    copies: u8,
    broken: Option<&'static str>,
}

/// Steps of the system: the next state, the volume that acts, and what it does.
type Work = Vec<(State, usize, &'static str)>;

/// The model with its bounds.
pub struct Balance {
    rules: Rules<BalanceRule>,
    groups: &'static [&'static [usize]],
    /// The shards with which each device is full.
    full: Vec<u8>,
    /// The part of the device reserve that copies may use.
    reserve: u8,
    /// How much of that the first placement may take.
    overdrawn: u8,
    /// The most segments of v1.
    second_max: u8,
    are_both_open: bool,
    has_two_hosts: bool,
    /// A cycle counts only while a write waits.
    allows_churn: bool,
    initial: State,
    /// States from which the steps are known to reach no cycle.
    acyclic: RefCell<BTreeSet<Fingerprint>>,
}

impl Ruled for Balance {
    type Rule = BalanceRule;
    const NAME: &'static str = "balance";
    const WORDS: &'static str = "2of3 (default), 3of4, unequal, disks or ring (topology), full (shards on a full device: \
                                 4), reserve (for copies: 2), overdrawn (of that, at the start), second (most segments \
                                 of v1: any), open (v1 stays open), apart (v1 is on another host), w (writes: 1), fail \
                                 (moves), copy (for garbage), churn (moves need not end unless a write waits)";
    const NEEDED: &'static [(BalanceRule, &'static str)] = &[
        (BalanceRule::Moves, "3of4"),
        (BalanceRule::PricedBelowFull, "2of3"),
        (BalanceRule::MovesGain, "2of3"),
        (BalanceRule::SmallGainWhenFull, "2of3"),
        (BalanceRule::OwnEffect, "2of3"),
        (BalanceRule::MovesUseReserve, "2of3"),
        (BalanceRule::TargetHasSpace, "reserve=1 overdrawn=1"),
        (BalanceRule::CopyChecksSpace, "reserve=1 apart churn"),
        (BalanceRule::FreeAfterCopy, "fail=1"),
        (BalanceRule::OneMover, "open"),
        (BalanceRule::OpensToMove, "3of4"),
        (BalanceRule::OncePerRound, "2of3"),
        (BalanceRule::RoundRepeats, "3of4 copy=1 reserve=1"),
        (BalanceRule::RefusedWhenIdle, "2of3"),
    ];

    fn build(words: &[&str], rules: Rules<BalanceRule>) -> Result<Self, String> {
        let (mut topology, mut initial) = (&TOPOLOGIES[0], State { writes: 1, ..State::default() });
        let (mut full, mut reserve, mut overdrawn, mut second_max) = (4, 2, 0, u8::MAX);
        let (mut open, mut apart, mut churn) = (0, 0, 0);
        read_words(words, |name, number| {
            match name {
                "full" => full = number,
                "reserve" => reserve = number,
                "overdrawn" => overdrawn = number,
                "second" => second_max = number,
                "open" => open = number,
                "apart" => apart = number,
                "churn" => churn = number,
                "w" => initial.writes = number,
                "fail" => initial.failures = number,
                "copy" => initial.copies = number,
                _ => topology = TOPOLOGIES.iter().find(|topology| topology.word == name)?,
            }
            // Sums must fit into a byte.
            (number <= 48).then_some(())
        })?;
        if full == 0 || overdrawn > reserve {
            return Err("full is at least 1, and overdrawn at most the reserve".to_owned());
        }
        Ok(Self {
            rules,
            groups: topology.groups,
            full: topology.sizes.iter().map(|halves| full * halves / 2).collect(),
            reserve,
            overdrawn,
            second_max,
            are_both_open: open > 0,
            has_two_hosts: apart > 0,
            allows_churn: churn > 0,
            initial,
            acyclic: RefCell::default(),
        })
    }
}

impl Balance {
    fn hold(&self, rule: BalanceRule) -> bool {
        self.rules.hold(rule)
    }

    fn groups(&self) -> impl Iterator<Item = u8> {
        (0..).take(self.groups.len())
    }

    fn devices(&self, group: u8) -> impl Iterator<Item = usize> {
        self.groups[usize::from(group)].iter().copied()
    }

    /// In segments, as `fitting_bytes` in daemon/cluster/src/capacity.rs computes it, less the headroom.
    fn usable(&self) -> u8 {
        const SHARD_BYTES: u32 = 1 << 16;
        let mut left: Vec<u32> = self.full.iter().map(|full| u32::from(*full) * SHARD_BYTES).collect();
        let (mut open, mut bytes) = (self.groups.to_vec(), 0);
        while !open.is_empty() {
            let mut shards = [0; DEVICES_MAX];
            open.iter().copied().flatten().for_each(|&device| shards[device] += 1);
            let each = left.iter().zip(shards).filter_map(|(left, shards)| left.checked_div(shards)).min().unwrap_or(0);
            left.iter_mut().zip(shards).for_each(|(left, shards)| *left -= each * shards);
            bytes += open.iter().map(|_| each).sum::<u32>();
            open.retain(|group| group.iter().all(|&device| left[device] >= shards[device]));
        }
        u8::try_from((bytes - bytes / HEADROOM_DIVISOR) / SHARD_BYTES).unwrap_or(u8::MAX)
    }

    fn levels(&self, state: &State) -> Levels {
        let mut levels = Levels::default();
        for (group, count) in state.segments.iter().flat_map(|counts| self.groups().zip(counts)) {
            self.devices(group).for_each(|device| levels[device] += count);
        }
        for step in state.moves.iter().flatten() {
            self.devices(step.to).for_each(|device| levels[device] += u8::from(step.is_copied));
            self.devices(step.from)
                .for_each(|device| levels[device] -= u8::from(!self.hold(BalanceRule::FreeAfterCopy)));
        }
        levels
    }

    /// Whether a group takes a segment that may use so much of the reserve.
    fn fits(&self, levels: Levels, group: u8, reserve: u8) -> bool {
        self.devices(group).all(|device| levels[device] < self.full[device] + reserve)
    }

    fn copy_fits(&self, levels: Levels, group: u8) -> bool {
        self.fits(levels, group, if self.hold(BalanceRule::MovesUseReserve) { self.reserve } else { 0 })
    }

    fn device_price(&self, levels: Levels, device: usize) -> f64 {
        let priced_from = if self.hold(BalanceRule::PricedBelowFull) { PRICED_FROM } else { 1.0 };
        (f64::from(levels[device]) / f64::from(self.full[device]) - priced_from).max(0.0)
    }

    fn price(&self, levels: Levels, group: u8) -> f64 {
        self.devices(group).map(|device| self.device_price(levels, device)).sum()
    }

    /// The integral of the prices over all shards.
    fn cost(&self, levels: Levels) -> f64 {
        let cost = |(device, full): (usize, &u8)| self.device_price(levels, device).powi(2) * f64::from(*full) / 2.0;
        self.full.iter().enumerate().map(cost).sum()
    }

    fn gains(&self, levels: Levels, from: u8, to: u8) -> bool {
        let mut after = levels;
        self.devices(to).for_each(|device| after[device] += 1);
        self.devices(from).for_each(|device| after[device] -= 1);
        let gain = match self.hold(BalanceRule::OwnEffect) {
            true => self.cost(levels) - self.cost(after),
            false => self.price(levels, from) - self.price(levels, to),
        };
        let is_urgent = !self.fits(levels, from, 0) && self.hold(BalanceRule::SmallGainWhenFull);
        gain > if is_urgent { GAIN_WHEN_FULL } else { GAIN } || gain >= 0.0 && !self.hold(BalanceRule::MovesGain)
    }

    /// Among the moves that gain, those to the cheapest target, and from the dearest source.
    fn plans(&self, state: &State, levels: Levels, at: usize) -> Vec<Move> {
        let is_source = |from: &u8| state.segments[at][usize::from(*from)] > 0 && self.hold(BalanceRule::Moves);
        let is_target = |to: &u8| self.copy_fits(levels, *to) || !self.hold(BalanceRule::TargetHasSpace);
        let moves = |from| self.groups().filter(is_target).map(move |to| Move { from, to, is_copied: false });
        let moves = self.groups().filter(is_source).flat_map(moves);
        let mut plans: Vec<Move> = moves.filter(|it| it.from != it.to && self.gains(levels, it.from, it.to)).collect();
        // Prices are not negative, so their bits have the same order.
        let rank = |it: &Move| (self.price(levels, it.to).to_bits(), Reverse(self.price(levels, it.from).to_bits()));
        let best = plans.iter().map(rank).min();
        plans.retain(|plan| Some(rank(plan)) == best);
        plans
    }

    fn abandon(&self, mut state: State, at: usize) -> State {
        state.moves[at] = None;
        State { broken: (!self.hold(BalanceRule::FreeAfterCopy)).then_some("a segment is lost (R5)"), ..state }
    }

    /// Returns whether the volume is stuck. One that waits for its turn is not.
    fn clean(&self, state: &State, levels: Levels, at: usize, work: &mut Work) -> bool {
        let mut next = *state;
        let Some(step) = state.moves[at] else {
            let plans = self.plans(state, levels, at);
            let has_turn = state.moves[1 - at].is_none() || self.has_two_hosts || !self.hold(BalanceRule::OneMover);
            for plan in plans.iter().filter(|_| has_turn) {
                next.moves[at] = Some(*plan);
                work.push((next, at, "plans a move"));
            }
            return plans.is_empty();
        };
        if step.is_copied {
            next.moves[at] = None;
            next.segments[at][usize::from(step.from)] -= 1;
            next.segments[at][usize::from(step.to)] += 1;
            if at == 0 && state.round == Round::Ended && self.hold(BalanceRule::RoundRepeats) {
                next.round = Round::Due;
            }
            work.push((next, at, "registers the copy and frees its source"));
        } else if self.copy_fits(levels, step.to) || !self.hold(BalanceRule::CopyChecksSpace) {
            next.moves[at] = Some(Move { is_copied: true, ..step });
            work.push((next, at, "copies the segment"));
        } else {
            work.push((self.abandon(next, at), at, "finds no space for its copy"));
        }
        false
    }

    fn write(&self, state: &State, levels: Levels, is_idle: bool, work: &mut Work) {
        let round = if state.round == Round::Ended { Round::Due } else { state.round };
        let answered = State { writes: state.writes - 1, round, ..*state };
        let mut is_full = true;
        // Any group, because the eight candidates need not include the emptiest.
        for group in self.groups().filter(|group| self.fits(levels, *group, 0)) {
            let mut next = answered;
            next.segments[0][usize::from(group)] += 1;
            work.push((next, 0, "stores its write"));
            is_full = false;
        }
        if !is_full || state.round == Round::Running || !is_idle && self.hold(BalanceRule::RefusedWhenIdle) {
            return;
        }
        if state.round == Round::Due && !self.are_both_open && self.hold(BalanceRule::OpensToMove) {
            work.push((State { round: Round::Running, ..*state }, 1, "is opened: the pool is stalled"));
        } else {
            let fits = state.segments.iter().flatten().sum::<u8>() < self.usable();
            let broken = fits.then_some("a write is refused although its data fits (R8)");
            work.push((State { broken, ..answered }, 0, "refuses its write: the pool is exhausted"));
        }
    }

    /// What the system does without failures.
    fn work(&self, state: &State) -> Work {
        let (mut work, levels) = (Work::new(), self.levels(state));
        let mut is_idle = self.clean(state, levels, 0, &mut work);
        if self.are_both_open {
            is_idle &= self.clean(state, levels, 1, &mut work);
        } else if state.round == Round::Running && self.clean(state, levels, 1, &mut work) {
            let round = if self.hold(BalanceRule::OncePerRound) { Round::Ended } else { Round::Due };
            work.push((State { round, ..*state }, 1, "is stuck, and is closed"));
        }
        if state.writes > 0 {
            self.write(state, levels, is_idle, &mut work);
        }
        work
    }

    fn is_blocked(&self, state: &State) -> bool {
        let levels = self.levels(state);
        state.writes > 0 && !self.groups().any(|group| self.fits(levels, group, 0))
    }

    /// Whether the system can work without end.
    fn cycles(&self, state: &State, path: &mut Vec<Fingerprint>) -> bool {
        let print = fingerprint(state);
        if self.allows_churn && !self.is_blocked(state) || self.acyclic.borrow().contains(&print) {
            return false;
        }
        if path.contains(&print) {
            return true;
        }
        path.push(print);
        let cycles = self.work(state).iter().any(|(next, ..)| self.cycles(next, path));
        path.pop();
        if !cycles {
            self.acyclic.borrow_mut().insert(print);
        }
        cycles
    }

    fn placements(&self) -> Vec<State> {
        let mut states = vec![State { is_placed: true, ..self.initial }];
        for (at, group) in (0..VOLUMES).flat_map(|at| self.groups().map(move |group| (at, group))) {
            let one_more = |state: &State| {
                let mut next = *state;
                next.segments[at][usize::from(group)] += 1;
                let is_allowed = next.segments[1].iter().sum::<u8>() <= self.second_max;
                (is_allowed && self.fits(self.levels(state), group, self.overdrawn)).then_some(next)
            };
            states = states.into_iter().flat_map(|state| std::iter::successors(Some(state), one_more)).collect();
        }
        states
    }

    fn describe(&self, state: &State) -> String {
        let [v0, v1] = state.segments.each_ref().map(|counts| &counts[..self.groups.len()]);
        format!("segments {v0:?} and {v1:?}, devices {:?}", &self.levels(state)[..self.full.len()])
    }
}

impl Model for Balance {
    type State = State;

    fn initial(&self) -> State {
        self.initial
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        if !state.is_placed {
            for next in self.placements() {
                steps.add(next, || format!("{} segments are usable ({})", self.usable(), self.describe(&next)));
            }
            return;
        }
        for (next, at, words) in self.work(state) {
            steps.add(next, || format!("v{at} {words} ({})", self.describe(&next)));
        }
        let levels = self.levels(state);
        let left = |group: u8| self.devices(group).map(|at| i16::from(self.full[at]) - i16::from(levels[at])).min();
        let most = self.groups().filter_map(left).max();
        let may_copy =
            |from: &u8| state.copies > 0 && state.moves[0].is_none() && state.segments[0][usize::from(*from)] > 0;
        for from in self.groups().filter(may_copy) {
            for to in self.groups().filter(|to| self.fits(levels, *to, 0) || left(*to) == most) {
                let mut next = State { copies: state.copies - 1, ..*state };
                next.moves[0] = Some(Move { from, to, is_copied: false });
                steps.add(next, || format!("v0 chooses a victim in group {from}, and group {to} for its copy"));
            }
        }
        for at in (0..VOLUMES).filter(|at| state.failures > 0 && state.moves[*at].is_some()) {
            let next = State { failures: state.failures - 1, ..self.abandon(*state, at) };
            steps.add_failure(next, || format!("the move of v{at} fails"));
        }
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        if state.broken.is_some() || !state.is_placed {
            return state.broken;
        }
        if self.levels(state).iter().zip(&self.full).any(|(level, full)| *level > full + self.reserve) {
            return Some("a device holds more than its capacity for copies (R8)");
        }
        if state.writes > 0 && self.work(state).is_empty() {
            return Some("a write waits, and the system can do nothing (R8)");
        }
        self.cycles(state, &mut Vec::new()).then_some("moves or rounds do not end (R8)")
    }
}
