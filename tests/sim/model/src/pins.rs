//! Snapshots, clones and deletes (P7, R5): a segment goes only when no checkpoint that anybody may read lists it.
//!
//! A volume of two blocks. Each write is a segment, and so is each root with its pages of the index. Owners write
//! checkpoints, move blocks, pin the registered checkpoint (a snapshot), let pins go, and go back to one. A second owner
//! may take the volume at any moment; the first one goes on with what it knows. A clone reads a snapshot until it has
//! copied all of it.

use crate::bits::Bits;
use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of snapshots and clones.
    PinRule {
        PinsHold = "pins-hold", "P7, R5: a segment that died stays listed while a pin holds it";
        UpToRoot = "up-to-root", "P7: a pin holds segments up to its root, not only up to its border";
        PinBeforeNext = "pin-before-next", "P7: the registered checkpoint is pinned before the next one is built";
        VersionChecked = "version-checked", "P2: a register write names the version of the register";
        PinsAreRead = "pins-are-read", "P2: a taker knows the pins, too";
        CloneHoldsPin = "clone-holds-pin", "P2, P7: a pin stays while a clone reads it";
        OwnNamesOnly = "own-names-only", "P7: a clone never deletes names that are not its own";
        ReleaseAwaitsReads = "release-awaits-reads", "R5: a clone lets its pin go when its reads of it are over";
        RollbackAwaitsCopies = "rollback-awaits-copies", "P7: a volume goes back when no copy is in flight";
        RetireRefused = "retire-refused", "P2: a volume is not retired while it has pins";
        DeleteAfterCheckpoint = "delete-after-checkpoint", "P7: only the registered checkpoint decides what may go";
    }
}

const BLOCKS: usize = 2;
const PINS: usize = 2;
const NUMBERS_MAX: u8 = 15;

/// A block that was written.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Data {
    version: u8,
    /// The segment that it lies in.
    at: u8,
}

type Blocks = [Option<Data>; BLOCKS];

/// Segments that the blocks lie in.
fn segments_of(blocks: Blocks) -> Bits {
    blocks.into_iter().flatten().map(|data| data.at).collect()
}

/// What a checkpoint needs.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Root {
    /// Smaller numbers are decided.
    border: u8,
    /// The segment that it lies in.
    number: u8,
    blocks: Blocks,
    /// Index segments with pages of it, its own among them.
    pages: Bits,
}

impl Root {
    fn needs(&self) -> Bits {
        segments_of(self.blocks) | self.pages
    }
}

/// A root, and the lines of its live list that it does not need itself: each with the root of the last pin that has it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Checkpoint {
    root: Root,
    held: [Option<u8>; NUMBERS_MAX as usize],
}

impl Checkpoint {
    fn lists(&self, number: u8) -> bool {
        self.root.needs().has(number) || self.held[usize::from(number)].is_some()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Register {
    version: u8,
    checkpoint: Checkpoint,
    pins: [Option<Root>; PINS],
    is_retired: bool,
}

/// How far the next checkpoint is.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Stage {
    Idle,
    /// The log is cut: later writes belong to the one after it.
    Cut {
        border: u8,
        blocks: Blocks,
    },
    Built(Checkpoint),
}

/// A copy of a block by the cleaner.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Copying {
    block: u8,
    data: Data,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Owner {
    known: Register,
    stage: Stage,
    copying: Option<Copying>,
}

impl Owner {
    fn new(known: Register) -> Self {
        Self { known, stage: Stage::Idle, copying: None }
    }
}

/// A volume that reads a snapshot of this one.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct CloneOf {
    pin: u8,
    /// What it has no copy of.
    needs: Bits,
    /// A read has looked up that its data is here.
    reads: Option<u8>,
    /// The pin stays for it.
    holds: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Budget {
    writes: u8,
    checkpoints: u8,
    moves: u8,
    snapshots: u8,
    drops: u8,
    rollbacks: u8,
    takes: u8,
    clones: u8,
    reads: u8,
    retires: u8,
}

/// Everything.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct State {
    register: Register,
    /// What a guest reads.
    newest: Blocks,
    next_number: u8,
    /// Segments whose shards exist.
    stored: Bits,
    /// The one that serves, and the one before it, which has not heard of that.
    owner: Owner,
    before: Option<Owner>,
    cloned: Option<CloneOf>,
    left: Budget,
}

/// The model with its bounds.
pub struct Pins {
    rules: Rules<PinRule>,
    budget: Budget,
}

impl Ruled for Pins {
    type Rule = PinRule;
    const NAME: &'static str = "pins";
    const WORDS: &'static str = "w writes, ck (checkpoints), move (of blocks), snap (snapshots), drop (of snapshots), \
                                 back (to a snapshot), take, clone, read (by the clone), retire";
    const NEEDED: &'static [(PinRule, &'static str)] = &[
        (PinRule::PinsHold, "w=2 ck=2 snap=1"),
        (PinRule::UpToRoot, "w=2 ck=2 move=1 snap=1"),
        (PinRule::PinBeforeNext, "w=2 ck=2 snap=1"),
        (PinRule::VersionChecked, "w=2 ck=2 snap=1 take=1"),
        (PinRule::PinsAreRead, "w=2 ck=2 snap=1 take=1"),
        (PinRule::CloneHoldsPin, "w=2 ck=3 snap=1 clone=1 drop=1"),
        (PinRule::OwnNamesOnly, "w=1 ck=1 snap=1 clone=1"),
        (PinRule::ReleaseAwaitsReads, "w=1 ck=2 snap=1 clone=1 read=1 drop=1"),
        (PinRule::RollbackAwaitsCopies, "w=1 ck=1 move=1 snap=1 back=1"),
        (PinRule::RetireRefused, "w=1 ck=1 snap=1 retire=1"),
        (PinRule::DeleteAfterCheckpoint, "w=2 ck=2"),
    ];

    fn build(words: &[&str], rules: Rules<PinRule>) -> Result<Self, String> {
        let mut budget = Budget::default();
        read_words(words, |name, number| {
            let place = match name {
                "w" => &mut budget.writes,
                "ck" => &mut budget.checkpoints,
                "move" => &mut budget.moves,
                "snap" => &mut budget.snapshots,
                "drop" => &mut budget.drops,
                "back" => &mut budget.rollbacks,
                "take" => &mut budget.takes,
                "clone" => &mut budget.clones,
                "read" => &mut budget.reads,
                "retire" => &mut budget.retires,
                _ => return None,
            };
            *place = number;
            Some(())
        })?;
        Ok(Self { rules, budget })
    }
}

impl State {
    fn new_segment(&mut self) -> Option<u8> {
        let number = self.next_number;
        (number < NUMBERS_MAX).then(|| {
            self.next_number += 1;
            self.stored.add(number);
            number
        })
    }

    /// A root with the next number, on the pages that it shares with an older one.
    fn new_root(&mut self, border: u8, blocks: Blocks, shared: Bits) -> Option<Root> {
        let number = self.new_segment()?;
        Some(Root { border, number, blocks, pages: shared | Bits::one(number) })
    }

    /// Every segment that somebody may read.
    fn needed(&self) -> Bits {
        let pins = self.register.pins.iter().flatten().map(Root::needs);
        let clone = self.cloned.iter().map(|clone| clone.needs | clone.reads.into_iter().collect());
        let others = pins.chain(clone).fold(Bits::NONE, |all, one| all | one);
        if self.register.is_retired {
            return others;
        }
        others | self.register.checkpoint.root.needs() | segments_of(self.newest)
    }
}

impl Pins {
    fn hold(&self, rule: PinRule) -> bool {
        self.rules.hold(rule)
    }

    /// The root of the last pin that lists a segment which no newer checkpoint needs.
    fn holder(&self, pins: &[Option<Root>; PINS], number: u8) -> Option<u8> {
        let lists = |pin: &&Root| match self.hold(PinRule::UpToRoot) {
            true => number <= pin.number,
            false => number < pin.border || pin.pages.has(number),
        };
        pins.iter().flatten().filter(lists).map(|pin| pin.number).max()
    }

    /// The live list that goes with a root, after the one that is known.
    fn listed(&self, known: &Register, root: Root) -> Checkpoint {
        let before = &known.checkpoint;
        let mut held = [None; NUMBERS_MAX as usize];
        for number in (0..root.border).filter(|number| !root.needs().has(*number) && before.lists(*number)) {
            let is_held = |last: &u8| known.pins.iter().flatten().any(|pin| (number..=*last).contains(&pin.number));
            let last = before.held[usize::from(number)].or_else(|| self.holder(&known.pins, number));
            held[usize::from(number)] = last.filter(is_held).filter(|_| self.hold(PinRule::PinsHold));
        }
        Checkpoint { root, held }
    }

    /// A conditional write by somebody who knows `known`: `None` if it is refused.
    fn write(&self, state: &State, known: &Register, change: impl FnOnce(&mut Register)) -> Option<State> {
        let is_same = known.version == state.register.version || !self.hold(PinRule::VersionChecked);
        if !is_same || state.register.is_retired {
            return None;
        }
        let mut next = *state;
        change(&mut next.register);
        next.register.version += 1;
        Some(next)
    }

    fn checkpoint_steps(&self, state: &State, steps: &mut Steps<State>) {
        let Owner { known, stage, copying } = state.owner;
        match stage {
            Stage::Idle if state.left.checkpoints > 0 => {
                let mut next = *state;
                next.left.checkpoints -= 1;
                next.owner.stage = Stage::Cut { border: state.next_number, blocks: state.newest };
                steps.add(next, || format!("the owner begins a checkpoint with border {}", state.next_number));
            }
            // No checkpoint decides the name of a copy in flight.
            Stage::Cut { border, blocks } if copying.is_none() => {
                // Pages of the old root are used again, or written anew.
                for shared in [known.checkpoint.root.pages, Bits::NONE] {
                    let mut next = *state;
                    let Some(root) = next.new_root(border, blocks, shared) else { continue };
                    next.owner.stage = Stage::Built(self.listed(&known, root));
                    steps.add(next, || format!("the owner writes root s{} with pages {}", root.number, root.pages));
                }
            }
            Stage::Built(built) => {
                if let Some(mut next) = self.write(state, &known, |register| register.checkpoint = built) {
                    next.owner = Owner { known: next.register, stage: Stage::Idle, copying };
                    steps.add(next, || format!("the register takes root s{}", built.root.number));
                }
            }
            Stage::Idle | Stage::Cut { .. } => {}
        }
    }

    /// A block gets another place: a segment that could not be sealed is written again, and the cleaner copies.
    fn move_steps(&self, state: &State, steps: &mut Steps<State>) {
        if let Some(copying) = state.owner.copying {
            let mut next = *state;
            next.owner.copying = None;
            enter(&mut next, copying);
            steps.add(next, || format!("the copy in s{} is entered", copying.data.at));
        }
        for (block, data) in (0..).zip(&state.newest).filter_map(|(block, data)| Some((block, (*data)?))) {
            let mut next = *state;
            let Some(at) = next.new_segment().filter(|_| state.left.moves > 0) else { continue };
            next.left.moves -= 1;
            let copying = Copying { block, data: Data { at, ..data } };
            match state.owner.stage {
                Stage::Idle if state.owner.copying.is_none() => {
                    next.owner.copying = Some(copying);
                    steps.add(next, || format!("block {block} is copied to s{at}"));
                }
                Stage::Cut { blocks, .. } if blocks[usize::from(block)] == Some(data) => {
                    enter(&mut next, copying);
                    steps.add(next, || format!("block {block} is written again behind the cut: s{at}"));
                }
                _ => {}
            }
        }
    }

    fn pin_steps(&self, state: &State, steps: &mut Steps<State>) {
        let Owner { known, stage, copying } = state.owner;
        let mut put = |next: Option<State>, words: String| {
            if let Some(mut next) = next {
                next.owner.known = next.register;
                steps.add(next, || words);
            }
        };
        let root = known.checkpoint.root;
        let may_pin = stage == Stage::Idle || !self.hold(PinRule::PinBeforeNext);
        let is_pinned = known.pins.contains(&Some(root));
        let free = known.pins.iter().position(Option::is_none);
        if let Some(free) = free.filter(|_| state.left.snapshots > 0 && may_pin && !is_pinned) {
            let mut next = self.write(state, &known, |register| register.pins[free] = Some(root));
            next.iter_mut().for_each(|next| next.left.snapshots -= 1);
            put(next, format!("root s{} is pinned", root.number));
        }
        let may_go_back = stage == Stage::Idle && (copying.is_none() || !self.hold(PinRule::RollbackAwaitsCopies));
        for (at, pin) in known.pins.iter().enumerate().filter_map(|(at, pin)| Some((at, (*pin)?))) {
            let is_cloned = state.cloned.is_some_and(|clone| clone.holds && usize::from(clone.pin) == at);
            if state.left.drops > 0 && !(is_cloned && self.hold(PinRule::CloneHoldsPin)) {
                let mut next = self.write(state, &known, |register| register.pins[at] = None);
                next.iter_mut().for_each(|next| next.left.drops -= 1);
                put(next, format!("the pin of root s{} is dropped", pin.number));
            }
            if state.left.rollbacks > 0 && may_go_back {
                put(self.rollback(state, &known, pin), format!("the volume goes back to root s{}", pin.number));
            }
        }
    }

    /// A new root with the blocks and pages of a pinned one. No guest is there.
    fn rollback(&self, state: &State, known: &Register, pin: Root) -> Option<State> {
        let mut next = *state;
        next.left.rollbacks -= 1;
        next.newest = pin.blocks;
        let root = next.new_root(state.next_number, pin.blocks, pin.pages)?;
        let checkpoint = self.listed(known, root);
        self.write(&next, known, |register| register.checkpoint = checkpoint)
    }

    /// An owner deletes what the checkpoint that it knows decides and does not list.
    fn delete(&self, state: &State, owner: &Owner, steps: &mut Steps<State>) {
        let decided = match owner.stage {
            Stage::Built(built) if !self.hold(PinRule::DeleteAfterCheckpoint) => built,
            _ => owner.known.checkpoint,
        };
        for number in state.stored.iter().filter(|number| *number < decided.root.border && !decided.lists(*number)) {
            let mut next = *state;
            next.stored.remove(number);
            steps.add(next, || format!("s{number} is deleted by an owner that knows root s{}", decided.root.number));
        }
    }

    fn take(&self, state: &State, steps: &mut Steps<State>) {
        if state.left.takes == 0 {
            return;
        }
        let mut next = *state;
        next.left.takes -= 1;
        next.register.version += 1;
        next.before = Some(state.owner);
        next.owner = Owner::new(next.register);
        if !self.hold(PinRule::PinsAreRead) {
            next.owner.known.pins = [None; PINS];
        }
        steps.add(next, || "another owner takes the volume".to_owned());
    }

    /// The owner before goes on, and its last checkpoint may still reach the register.
    fn late_steps(&self, state: &State, steps: &mut Steps<State>) {
        let Some(before) = state.before else { return };
        self.delete(state, &before, steps);
        if let Stage::Built(built) = before.stage
            && let Some(mut next) = self.write(state, &before.known, |register| register.checkpoint = built)
        {
            next.before = Some(Owner::new(next.register));
            steps.add(next, || format!("the register takes root s{} of the owner before", built.root.number));
        }
    }

    fn clone_steps(&self, state: &State, steps: &mut Steps<State>) {
        let Some(clone) = state.cloned else {
            for (at, pin) in (0..).zip(&state.register.pins).filter_map(|(at, pin)| Some((at, (*pin)?))) {
                if state.left.clones > 0 {
                    let mut next = *state;
                    next.left.clones -= 1;
                    next.cloned = Some(CloneOf { pin: at, needs: pin.needs(), reads: None, holds: true });
                    steps.add(next, || format!("a clone of root s{} is made", pin.number));
                }
            }
            return;
        };
        for number in clone.needs.iter() {
            let mut next = *state;
            next.cloned = Some(CloneOf { needs: clone.needs - Bits::one(number), ..clone });
            if !self.hold(PinRule::OwnNamesOnly) {
                next.stored.remove(number);
            }
            steps.add(next, || format!("the clone has its own copy of what it needs of s{number}"));
            if state.left.reads > 0 && clone.reads.is_none() {
                let mut next = *state;
                next.left.reads -= 1;
                next.cloned = Some(CloneOf { reads: Some(number), ..clone });
                steps.add(next, || format!("the clone begins to read s{number}"));
            }
        }
        if let Some(number) = clone.reads {
            let next = State { cloned: Some(CloneOf { reads: None, ..clone }), ..*state };
            steps.add(next, || format!("the clone has read s{number}"));
        }
        let reads = clone.reads.is_some() && self.hold(PinRule::ReleaseAwaitsReads);
        if clone.holds && clone.needs.is_empty() && !reads {
            let next = State { cloned: Some(CloneOf { holds: false, ..clone }), ..*state };
            steps.add(next, || "the clone lets its pin go".to_owned());
        }
    }

    fn retire(&self, state: &State, steps: &mut Steps<State>) {
        let is_pinned = state.register.pins.iter().any(Option::is_some);
        if state.left.retires == 0 || is_pinned && self.hold(PinRule::RetireRefused) {
            return;
        }
        let mut next = *state;
        next.left.retires -= 1;
        next.register.version += 1;
        next.register.is_retired = true;
        // Nodes free by the volume's number: all of it.
        next.stored = Bits::NONE;
        steps.add(next, || "the volume is retired".to_owned());
    }
}

/// A block's new place counts only while the block has exactly this version.
fn enter(state: &mut State, Copying { block, data }: Copying) {
    let put = |place: &mut Option<Data>| {
        if place.is_some_and(|known| known.version == data.version) {
            *place = Some(data);
        }
    };
    put(&mut state.newest[usize::from(block)]);
    if let Stage::Cut { blocks, .. } = &mut state.owner.stage {
        put(&mut blocks[usize::from(block)]);
    }
}

impl Model for Pins {
    type State = State;

    fn initial(&self) -> State {
        let root = Root { border: 0, number: 0, blocks: [None; BLOCKS], pages: Bits::one(0) };
        let checkpoint = Checkpoint { root, held: [None; NUMBERS_MAX as usize] };
        let register = Register { version: 0, checkpoint, pins: [None; PINS], is_retired: false };
        State {
            register,
            newest: [None; BLOCKS],
            next_number: 1,
            stored: Bits::one(0),
            owner: Owner::new(register),
            before: None,
            cloned: None,
            left: self.budget,
        }
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        self.clone_steps(state, steps);
        if state.register.is_retired {
            return;
        }
        for block in (0..BLOCKS).filter(|_| state.left.writes > 0) {
            let mut next = *state;
            next.left.writes -= 1;
            let Some(at) = next.new_segment() else { continue };
            next.newest[block] = Some(Data { version: at, at });
            steps.add(next, || format!("block {block} is written: s{at}"));
        }
        self.checkpoint_steps(state, steps);
        self.move_steps(state, steps);
        self.pin_steps(state, steps);
        self.delete(state, &state.owner, steps);
        self.take(state, steps);
        self.late_steps(state, steps);
        self.retire(state, steps);
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        (!state.stored.covers(state.needed()))
            .then_some("a segment is gone that a checkpoint, a snapshot or a clone needs (R5)")
    }
}
