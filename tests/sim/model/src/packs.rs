//! Packs (docs/design/space.md#packs):
//! every block that a volume, a snapshot or a clone needs stays readable while the cleaner packs its segment.
//!
//! A volume has two blocks, which begin in one segment. The owner writes, registers checkpoints, pins and releases them, and packs
//! any data segment. It may crash or be replaced at any moment, and the previous owner keeps deleting. A reader with an outdated
//! list stands for both a snapshot's reader and a clone, which differ only in that a clone keeps its pin.
//!
//! A scan (docs/design/space.md#scans) reads one block per slice. A survey may use its result in place of the registered checkpoint.
//! A pin never changes, so scanning it is the same as asking it.
//!
//! [`crate::pins`] shows that a line stays listed while a pin needs it. Here it is dropped as soon as none does.

use crate::bits::Bits;
use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of packs.
    PackRule {
        BelowBorder = "below-border", "a victim lies below the border of the registered checkpoint";
        AllPins = "all-pins", "a block is needed if any pin refers to it, not only the newest";
        RegisteredOnly = "registered-only", "a survey ignores changes since the registered checkpoint";
        OneInstant = "one-instant", "a survey takes the registered checkpoint and the pins at one instant";
        AskEachGeneration = "ask-each-generation", "a checkpoint answers only for later ones of its own generation";
        AskAboveBorder = "ask-above-border", "a checkpoint answers for later ones only below its border";
        RollbackTakesGeneration = "rollback-takes-generation", "no checkpoint before a rollback has its generation";
        BorderAwaitsPack = "border-awaits-pack", "no checkpoint decides the name of a pack in flight";
        ForwardBeforeDelete = "forward-before-delete", "a source is deleted after its forwarding is registered";
        PackWhileMember = "pack-while-member", "a pack stays while it has a member, even without live blocks";
        RollbackKeepsForwarding = "rollback-keeps-forwarding", "a rollback keeps the current locations of segments";
        DeleteAwaitsReads = "delete-awaits-reads", "a source is deleted after the owner's running reads";
        LookupRepeats = "lookup-repeats", "the owner repeats a lookup whose block is not in the pack";
        ReaderRelocates = "reader-relocates", "after a failed read, a reader asks the registered list";
        RegisterAfterFailure = "register-after-failure", "it reads the current register, after the failure";
        RegisterAgain = "register-again", "it reads the register again if that list has been deleted";
        RelocateRepeats = "relocate-repeats", "it repeats the read as often as the location changes";
        ScanBelowBorder = "scan-below-border", "a scan covers only segments below the border at its start";
        ScanRegisteredOnly = "scan-registered-only", "a slice ignores changes since the registered checkpoint";
        ScanComplete = "scan-complete", "a scan counts only when it has read every address";
        ScanSameOwner = "scan-same-owner", "a scan does not outlive its owner, and therefore no rollback";
        ScanAsksPins = "scan-asks-pins", "a scan answers for no pin that is older than its last slice";
        DeleteUnsentOnly = "delete-unsent-only", "a build is deleted at once only if it was never sent to the register";
        DeletedStaysOut = "deleted-stays-out", "a pack that was deleted at once is not entered when its seal succeeds late";
    }
}

const BLOCKS: usize = 2;
const PINS: usize = 2;
const NUMBERS: usize = 15;

/// The logical segment of each block.
type Blocks = [u8; BLOCKS];

/// A set of index entries: for each block, the logical segments that hold a version of it.
type Entries = [Bits; BLOCKS];

/// The pack of each logical segment that is a member of one.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Forwarding([Option<u8>; NUMBERS]);

impl Forwarding {
    /// The name under which a logical segment is stored.
    fn locate(&self, number: u8) -> u8 {
        self.0[usize::from(number)].unwrap_or(number)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Checkpoint {
    generation: u8,
    /// Smaller numbers are decided.
    border: u8,
    /// The segment with its root and its live list.
    root: u8,
    blocks: Blocks,
    /// The stored names that it lists.
    names: Bits,
    forwarding: Forwarding,
}

type Pins = [Option<Checkpoint>; PINS];

/// The progress of the next checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Stage {
    Idle,
    Cut { border: u8, blocks: Blocks },
    Built(Checkpoint),
}

/// The progress of the cleaner.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Pass {
    Idle,
    /// The survey has taken the pins, and not yet the checkpoint.
    HasPins(Pins),
    Surveyed {
        members: Bits,
        needed: Entries,
    },
    Written {
        members: Bits,
        pack: u8,
    },
}

/// The entries that were visible in successive registered checkpoints.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Scan {
    /// The registered border at its start.
    border: u8,
    /// `None`: the slice of this block is not read yet.
    seen: [Option<u8>; BLOCKS],
}

/// A guest's read.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Read {
    Idle,
    LookedUp { block: usize, number: u8 },
    Located { name: u8 },
}

/// What an owner has in memory.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Owner {
    stage: Stage,
    pass: Pass,
    /// Forwarding that the next checkpoint will list.
    entered: Forwarding,
    read: Read,
    scan: Option<Scan>,
}

impl Owner {
    const NEW: Self = Self {
        stage: Stage::Idle,
        pass: Pass::Idle,
        entered: Forwarding([None; NUMBERS]),
        read: Read::Idle,
        scan: None,
    };
}

/// A read of one block of a pinned checkpoint, on any host.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Reader {
    pin: usize,
    block: usize,
    number: u8,
    /// Where it believes the segment to be.
    name: u8,
    has_relocated: bool,
    step: ReaderStep,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum ReaderStep {
    Reading,
    Failed,
    /// It has the register, and opens the list in `root`, which has this location.
    Opening {
        root: u8,
        name: u8,
    },
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Budget {
    writes: u8,
    rewrites: u8,
    checkpoints: u8,
    packs: u8,
    snapshots: u8,
    drops: u8,
    rollbacks: u8,
    takes: u8,
    reads: u8,
    readers: u8,
    scans: u8,
    failures: u8,
}

/// Everything.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct State {
    generation: u8,
    registered: Checkpoint,
    pins: Pins,
    /// What a guest reads.
    newest: Blocks,
    next_number: u8,
    /// Names whose shards exist.
    stored: Bits,
    /// The blocks in each of them.
    contents: [Entries; NUMBERS],
    owner: Owner,
    /// The last checkpoint that the previous owner knows.
    previous: Option<Checkpoint>,
    reader: Option<Reader>,
    has_read_failed: bool,
    left: Budget,
}

/// The model with its bounds.
pub struct Packs {
    rules: Rules<PackRule>,
    budget: Budget,
}

impl Ruled for Packs {
    type Rule = PackRule;
    const NAME: &'static str = "packs";
    const WORDS: &'static str = "w writes, again (a block is rewritten behind a cut), ck (checkpoints), pack, snap \
                                 (snapshots), drop (of snapshots), back (to a snapshot), take (or crash), read (by a \
                                 guest), reader (of a snapshot or clone), scan, fail (a pack or a build, which is \
                                 deleted at once)";
    const NEEDED: &'static [(PackRule, &'static str)] = &[
        (PackRule::BelowBorder, "w=1 ck=1 pack=1"),
        (PackRule::AllPins, "w=1 ck=2 pack=1 snap=2"),
        (PackRule::RegisteredOnly, "w=1 ck=1 pack=1 snap=1 take=1"),
        (PackRule::OneInstant, "w=1 ck=2 pack=1 snap=1"),
        (PackRule::AskEachGeneration, "w=1 ck=2 pack=1 snap=2 back=1 drop=1"),
        (PackRule::AskAboveBorder, "w=1 again=1 ck=3 pack=1 snap=1"),
        (PackRule::RollbackTakesGeneration, "w=1 ck=2 pack=1 snap=2 back=1 drop=1"),
        (PackRule::BorderAwaitsPack, "ck=2 pack=1"),
        (PackRule::ForwardBeforeDelete, "ck=1 pack=1 take=1"),
        (PackRule::PackWhileMember, "w=2 ck=1 pack=1 snap=1"),
        (PackRule::RollbackKeepsForwarding, "ck=1 pack=1 snap=1 back=1"),
        (PackRule::DeleteAwaitsReads, "ck=1 pack=1 read=1"),
        (PackRule::LookupRepeats, "w=1 ck=2 pack=1 read=1"),
        (PackRule::ReaderRelocates, "ck=1 pack=1 snap=1 reader=1 take=1"),
        (PackRule::RegisterAfterFailure, "ck=2 pack=2 snap=1 reader=1"),
        (PackRule::RegisterAgain, "ck=2 pack=1 snap=1 reader=1 back=1"),
        (PackRule::RelocateRepeats, "ck=2 pack=2 snap=1 reader=1 drop=1"),
        (PackRule::ScanBelowBorder, "w=1 ck=2 pack=1 scan=1"),
        (PackRule::ScanRegisteredOnly, "w=1 ck=1 pack=1 scan=1 snap=1"),
        (PackRule::ScanComplete, "ck=1 pack=1 scan=1"),
        (PackRule::ScanSameOwner, "w=1 ck=2 pack=1 scan=1 snap=1 back=1 drop=1"),
        (PackRule::ScanAsksPins, "w=1 ck=2 pack=1 scan=1 snap=1"),
        (PackRule::DeleteUnsentOnly, "w=1 ck=2 pack=1 fail=1 take=1"),
        (PackRule::DeletedStaysOut, "ck=2 pack=2 fail=2"),
    ];

    fn build(words: &[&str], rules: Rules<PackRule>) -> Result<Self, String> {
        let mut budget = Budget::default();
        read_words(words, |name, number| {
            let place = match name {
                "w" => &mut budget.writes,
                "again" => &mut budget.rewrites,
                "ck" => &mut budget.checkpoints,
                "pack" => &mut budget.packs,
                "snap" => &mut budget.snapshots,
                "drop" => &mut budget.drops,
                "back" => &mut budget.rollbacks,
                "take" => &mut budget.takes,
                "read" => &mut budget.reads,
                "reader" => &mut budget.readers,
                "scan" => &mut budget.scans,
                "fail" => &mut budget.failures,
                _ => return None,
            };
            *place = number;
            Some(())
        })?;
        Ok(Self { rules, budget })
    }
}

impl State {
    fn new_segment(&mut self, content: Entries) -> Option<u8> {
        let number = self.next_number;
        *self.contents.get_mut(usize::from(number))? = content;
        self.next_number += 1;
        self.stored.add(number);
        Some(number)
    }

    /// Stores a new version of a block in a segment of its own.
    fn write(&mut self, block: usize) -> Option<u8> {
        let mut content = Entries::default();
        content[block] = Bits::one(self.next_number);
        self.newest[block] = self.new_segment(content)?;
        Some(self.newest[block])
    }

    fn has(&self, name: u8, block: usize, number: u8) -> bool {
        self.contents[usize::from(name)][block].has(number)
    }

    /// The logical segments that are stored under a name, according to the registered checkpoint.
    fn members(&self, name: u8) -> Bits {
        let [first, second] = self.contents[usize::from(name)];
        (first | second).iter().filter(|number| self.registered.forwarding.locate(*number) == name).collect()
    }

    /// Another process takes the volume. The previous one is not told.
    fn change_owner(&mut self) {
        (self.previous, self.owner) = (Some(self.registered), Owner::NEW);
    }
}

impl Packs {
    fn hold(&self, rule: PackRule) -> bool {
        self.rules.hold(rule)
    }

    /// Writes the root and the live list for these blocks.
    fn write_root(&self, state: &mut State, border: u8, blocks: Blocks, known: Forwarding) -> Option<Checkpoint> {
        let root = state.new_segment(Entries::default())?;
        let pins = || state.pins.iter().flatten();
        let (mut names, mut forwarding) = (pins().map(|pin| pin.root).collect::<Bits>(), Forwarding::default());
        names.add(root);
        for number in pins().flat_map(|pin| pin.blocks).chain(blocks) {
            let pack = state.owner.entered.0[usize::from(number)].or(known.0[usize::from(number)]);
            forwarding.0[usize::from(number)] = pack;
            if pack.is_none() || blocks.contains(&number) || self.hold(PackRule::PackWhileMember) {
                names.add(forwarding.locate(number));
            }
        }
        state.owner.entered = Forwarding::default();
        Some(Checkpoint { generation: state.generation, border, root, blocks, names, forwarding })
    }

    fn checkpoint_steps(&self, state: &State, steps: &mut Steps<State>) {
        let mut next = *state;
        match state.owner.stage {
            Stage::Idle if state.left.checkpoints > 0 => {
                next.left.checkpoints -= 1;
                next.owner.stage = Stage::Cut { border: state.next_number, blocks: state.newest };
                steps.add(next, || format!("the owner begins a checkpoint with border {}", state.next_number));
            }
            Stage::Idle => {}
            Stage::Cut { border, blocks } => {
                for block in
                    (0..BLOCKS).filter(|block| state.left.rewrites > 0 && blocks[*block] == state.newest[*block])
                {
                    let mut next = *state;
                    next.left.rewrites -= 1;
                    let Some(number) = next.write(block) else { continue };
                    let mut blocks = blocks;
                    blocks[block] = number;
                    next.owner.stage = Stage::Cut { border, blocks };
                    steps.add(next, || format!("block {block} is rewritten behind the cut: s{number}"));
                }
                let waits = matches!(state.owner.pass, Pass::Written { .. }) && self.hold(PackRule::BorderAwaitsPack);
                if !waits && let Some(built) = self.write_root(&mut next, border, blocks, state.registered.forwarding) {
                    next.owner.stage = Stage::Built(built);
                    steps.add(next, || format!("the owner writes root s{}, which lists {}", built.root, built.names));
                }
            }
            Stage::Built(built) => {
                (next.registered, next.owner.stage) = (built, Stage::Idle);
                steps.add(next, || format!("root s{} is registered", built.root));
            }
        }
    }

    fn scan_steps(&self, state: &State, steps: &mut Steps<State>) {
        if state.left.scans > 0 {
            let (mut next, border) = (*state, state.registered.border);
            next.left.scans -= 1;
            next.owner.scan = Some(Scan { border, seen: [None; BLOCKS] });
            steps.add(next, || format!("a scan begins at border {border}"));
        }
        if let Some(mut scan) = state.owner.scan
            && let Some(block) = scan.seen.iter().position(Option::is_none)
        {
            let blocks = if self.hold(PackRule::ScanRegisteredOnly) { state.registered.blocks } else { state.newest };
            let mut next = *state;
            scan.seen[block] = Some(blocks[block]);
            next.owner.scan = Some(scan);
            steps.add(next, || format!("the scan finds block {block} in s{}", blocks[block]));
        }
    }

    /// Failed work is deleted before any checkpoint decides its name.
    fn failure_steps(&self, state: &State, steps: &mut Steps<State>) {
        let Some(failures) = state.left.failures.checked_sub(1) else { return };
        let without = |name: u8| {
            let mut next = *state;
            next.left.failures = failures;
            next.stored.remove(name);
            next.contents[usize::from(name)] = Entries::default();
            next
        };
        if let Pass::Written { pack, .. } = state.owner.pass {
            let mut next = without(pack);
            if self.hold(PackRule::DeletedStaysOut) {
                next.owner.pass = Pass::Idle;
            }
            steps.add_failure(next, || format!("pack s{pack} is abandoned and deleted"));
        }
        if let Stage::Built(built) = state.owner.stage {
            let mut next = without(built.root);
            if !self.hold(PackRule::DeleteUnsentOnly) {
                steps
                    .add_failure(next, || format!("the register does not answer, and root s{} is deleted", built.root));
            }
            next.owner.stage = Stage::Idle;
            // Its packs stay entered for the next attempt.
            for (number, entered) in next.owner.entered.0.iter_mut().enumerate() {
                let pack = built.forwarding.0[number];
                *entered = entered.or(pack.filter(|_| pack != state.registered.forwarding.0[number]));
            }
            steps.add_failure(next, || format!("the build fails, and root s{} is deleted", built.root));
        }
    }

    /// The entries of `members` that the asked checkpoints refer to. `scan` answers for the segments that it covers.
    fn survey(&self, state: &State, pins: &Pins, members: Bits, scan: Option<Scan>) -> Entries {
        let mut registered = state.registered;
        if !self.hold(PackRule::RegisteredOnly) {
            registered.blocks = state.newest;
        }
        let newest_pin = pins.iter().flatten().map(|pin| pin.root).max();
        let counts = |pin: &&Checkpoint| self.hold(PackRule::AllPins) || Some(pin.root) == newest_pin;
        let all = || pins.iter().flatten().filter(counts).chain([&registered]);
        let answers_for = |earlier: &Checkpoint, later: &Checkpoint, number: u8| {
            earlier.root < later.root
                && (earlier.generation == later.generation || !self.hold(PackRule::AskEachGeneration))
                && number < if self.hold(PackRule::AskAboveBorder) { earlier.border } else { earlier.root }
        };
        let mut needed = Entries::default();
        for checkpoint in all() {
            let is_replaced = |scan: &Scan| {
                checkpoint.root == registered.root
                    || checkpoint.border >= scan.border && !self.hold(PackRule::ScanAsksPins)
            };
            let scan = scan.filter(is_replaced);
            let is_covered =
                |number: u8| scan.is_some_and(|scan| number < scan.border || !self.hold(PackRule::ScanBelowBorder));
            let looked_up = checkpoint.blocks.into_iter().enumerate().filter(|(_, number)| !is_covered(*number));
            let seen = (0..BLOCKS).filter_map(|block| Some((block, scan?.seen[block]?)));
            for (block, number) in looked_up.chain(seen.filter(|(_, number)| is_covered(*number))) {
                if members.has(number) && !all().any(|earlier| answers_for(earlier, checkpoint, number)) {
                    needed[block].add(number);
                }
            }
        }
        needed
    }

    /// The victims are one stored segment, or all of them.
    fn survey_steps(&self, state: &State, pins: &Pins, steps: &mut Steps<State>) {
        let Checkpoint { border, names, .. } = state.registered;
        let is_victim = |name: &u8| if *name < border { names.has(*name) } else { !self.hold(PackRule::BelowBorder) };
        let is_entered = |members: &Bits| members.iter().any(|number| state.owner.entered.locate(number) != number);
        let victims = state.stored.iter().filter(is_victim).map(|name| state.members(name));
        let victims: Vec<Bits> = victims.filter(|members| !members.is_empty() && !is_entered(members)).collect();
        let together = victims.iter().fold(Bits::NONE, |all, members| all | *members);
        let scan = state.owner.scan.filter(|scan| !scan.seen.contains(&None) || !self.hold(PackRule::ScanComplete));
        for &members in victims.iter().chain((victims.len() > 1).then_some(&together)) {
            for scan in [None].into_iter().chain(scan.map(Some)) {
                let (mut next, needed) = (*state, self.survey(state, pins, members, scan));
                next.left.packs -= 1;
                next.owner.pass = Pass::Surveyed { members, needed };
                let how = if scan.is_some() { " uses the scan and" } else { "" };
                steps.add(next, || format!("the survey of {members}{how} keeps {needed:?}, by block"));
            }
        }
    }

    fn pack_steps(&self, state: &State, steps: &mut Steps<State>) {
        let mut next = *state;
        match state.owner.pass {
            Pass::Idle if state.left.packs > 0 => {
                self.survey_steps(state, &state.pins, steps);
                if !self.hold(PackRule::OneInstant) {
                    next.owner.pass = Pass::HasPins(state.pins);
                    steps.add(next, || "a survey takes the pins".to_owned());
                }
            }
            Pass::HasPins(pins) => self.survey_steps(state, &pins, steps),
            Pass::Surveyed { members, needed } if state.owner.stage == Stage::Idle => {
                // Blocks whose segment was deleted since the survey are left out.
                let is_stored =
                    |block, number: &u8| state.has(state.registered.forwarding.locate(*number), block, *number);
                let content =
                    [0, 1].map(|block| needed[block].iter().filter(|number| is_stored(block, number)).collect());
                if let Some(pack) = next.new_segment(content) {
                    next.owner.pass = Pass::Written { members, pack };
                    steps.add(next, || format!("pack s{pack} is written"));
                }
            }
            Pass::Written { members, pack } => {
                next.owner.pass = Pass::Idle;
                steps.add_failure(next, || format!("pack s{pack} is abandoned"));
                members.iter().for_each(|number| next.owner.entered.0[usize::from(number)] = Some(pack));
                steps.add(next, || format!("pack s{pack} is entered for {members}"));
            }
            Pass::Idle | Pass::Surveyed { .. } => {}
        }
    }

    fn pin_steps(&self, state: &State, steps: &mut Steps<State>) {
        let may_pin = state.left.snapshots > 0 && state.owner.stage == Stage::Idle;
        let free = state.pins.iter().position(Option::is_none);
        if let Some(free) = free.filter(|_| may_pin && !state.pins.contains(&Some(state.registered))) {
            let mut next = *state;
            next.left.snapshots -= 1;
            next.pins[free] = Some(state.registered);
            steps.add(next, || format!("root s{} is pinned", state.registered.root));
        }
        for (at, pin) in state.pins.iter().enumerate().filter_map(|(at, pin)| Some((at, (*pin)?))) {
            if state.left.drops > 0 {
                let mut next = *state;
                next.left.drops -= 1;
                next.pins[at] = None;
                // Reads of a deleted snapshot may fail.
                next.reader = state.reader.filter(|reader| reader.pin != at);
                steps.add(next, || format!("the pin of root s{} is released", pin.root));
            }
            if state.left.rollbacks > 0
                && let Some(next) = self.rollback(state, &pin)
            {
                steps.add(next, || format!("a new owner rolls back to root s{}", pin.root));
            }
            for block in (0..BLOCKS).filter(|_| state.left.readers > 0 && state.reader.is_none()) {
                let (mut next, number) = (*state, pin.blocks[block]);
                let name = pin.forwarding.locate(number);
                next.left.readers -= 1;
                next.reader =
                    Some(Reader { pin: at, block, number, name, has_relocated: false, step: ReaderStep::Reading });
                steps.add(next, || format!("a reader of root s{} looks for block {block} in s{name}", pin.root));
            }
        }
    }

    fn rollback(&self, state: &State, pin: &Checkpoint) -> Option<State> {
        let mut next = *state;
        next.left.rollbacks -= 1;
        next.change_owner();
        next.generation += u8::from(self.hold(PackRule::RollbackTakesGeneration));
        next.newest = pin.blocks;
        next.owner.scan = state.owner.scan.filter(|_| !self.hold(PackRule::ScanSameOwner));
        let list = if self.hold(PackRule::RollbackKeepsForwarding) { &state.registered } else { pin };
        next.registered = self.write_root(&mut next, state.next_number, pin.blocks, list.forwarding)?;
        Some(next)
    }

    /// An owner deletes all names that its checkpoint decides and does not list, except `in_use`.
    fn delete(state: &State, known: &Checkpoint, in_use: Bits, steps: &mut Steps<State>) {
        let dead = (state.stored & Bits::below(known.border)) - known.names - in_use;
        if !dead.is_empty() {
            let mut next = *state;
            next.stored -= dead;
            dead.iter().for_each(|name| next.contents[usize::from(name)] = Entries::default());
            steps.add(next, || format!("{dead} is deleted by an owner that knows root s{}", known.root));
        }
    }

    fn delete_steps(&self, state: &State, steps: &mut Steps<State>) {
        let in_use = match state.owner.read {
            Read::Located { name } if self.hold(PackRule::DeleteAwaitsReads) => Bits::one(name),
            _ => Bits::NONE,
        };
        Self::delete(state, &state.registered, in_use, steps);
        if let Some(previous) = &state.previous {
            Self::delete(state, previous, Bits::NONE, steps);
        }
        if let Stage::Built(built) = state.owner.stage
            && !self.hold(PackRule::ForwardBeforeDelete)
        {
            let is_source = |name: &u8| built.forwarding.locate(*name) != *name;
            Self::delete(state, &built, state.stored - state.stored.iter().filter(is_source).collect(), steps);
        }
    }

    /// A crash may lose the writes since the checkpoint, because none of them is flushed.
    fn take_steps(state: &State, steps: &mut Steps<State>) {
        for newest in [state.newest, state.registered.blocks].into_iter().filter(|_| state.left.takes > 0) {
            let mut next = State { newest, generation: state.generation + 1, ..*state };
            next.left.takes -= 1;
            next.change_owner();
            steps.add_failure(next, || format!("another owner takes the volume, and finds its blocks in {newest:?}"));
        }
    }

    fn read_steps(&self, state: &State, steps: &mut Steps<State>) {
        let mut next = *state;
        match state.owner.read {
            Read::Idle => {
                for (block, &number) in state.newest.iter().enumerate().filter(|_| state.left.reads > 0) {
                    (next.left.reads, next.owner.read) = (state.left.reads - 1, Read::LookedUp { block, number });
                    steps.add(next, || format!("a guest's read finds block {block} in s{number}"));
                }
            }
            Read::LookedUp { block, number } => {
                let name = state.registered.forwarding.locate(number);
                let is_listed = name >= state.registered.border || state.registered.names.has(name);
                if is_listed && state.has(name, block, number) {
                    next.owner.read = Read::Located { name };
                } else {
                    next.has_read_failed = is_listed && !self.hold(PackRule::LookupRepeats);
                    next.owner.read = Read::LookedUp { block, number: state.newest[block] };
                }
                steps.add(next, || format!("the read looks for s{number} in s{name}"));
            }
            Read::Located { name } => {
                (next.has_read_failed, next.owner.read) = (!state.stored.has(name), Read::Idle);
                steps.add(next, || format!("the guest reads s{name}"));
            }
        }
    }

    fn reader_steps(&self, state: &State, steps: &mut Steps<State>) {
        let Some(reader) = state.reader else { return };
        let with = |step| State { reader: Some(Reader { step, ..reader }), ..*state };
        let failed = State { has_read_failed: true, ..*state };
        let Checkpoint { root, forwarding, .. } = state.registered;
        let opening = with(ReaderStep::Opening { root, name: forwarding.locate(reader.number) });
        match reader.step {
            ReaderStep::Reading if state.has(reader.name, reader.block, reader.number) => {
                steps.add(State { reader: None, ..*state }, || format!("the reader reads s{}", reader.name));
                if !self.hold(PackRule::RegisterAfterFailure) {
                    steps.add(opening, || format!("the reader will rely on root s{root} if its read fails"));
                }
            }
            ReaderStep::Reading => {
                let rule = if reader.has_relocated { PackRule::RelocateRepeats } else { PackRule::ReaderRelocates };
                let next = if self.hold(rule) { with(ReaderStep::Failed) } else { failed };
                steps.add(next, || format!("the reader does not find its block in s{}", reader.name));
            }
            ReaderStep::Failed => steps.add(opening, || format!("the reader finds root s{root} in the register")),
            ReaderStep::Opening { root, .. } if !state.stored.has(root) => {
                let next = if self.hold(PackRule::RegisterAgain) { with(ReaderStep::Failed) } else { failed };
                steps.add(next, || format!("the reader does not find the list in s{root}"));
            }
            ReaderStep::Opening { name, .. } if name != reader.name => {
                let reader = Some(Reader { name, has_relocated: true, step: ReaderStep::Reading, ..reader });
                steps.add(State { reader, ..*state }, || format!("the list sends the reader to s{name}"));
            }
            ReaderStep::Opening { name, .. } if !state.has(name, reader.block, reader.number) => {
                steps.add(failed, || format!("the list still names s{name}, so the reader's error stands"));
            }
            ReaderStep::Opening { .. } => {}
        }
    }
}

impl Model for Packs {
    type State = State;

    fn initial(&self) -> State {
        let (blocks, names, forwarding) = ([0; BLOCKS], Bits::below(2), Forwarding::default());
        let mut contents = [Entries::default(); NUMBERS];
        contents[0] = [Bits::one(0); BLOCKS];
        State {
            generation: 0,
            registered: Checkpoint { generation: 0, border: 1, root: 1, blocks, names, forwarding },
            pins: [None; PINS],
            newest: blocks,
            next_number: 2,
            stored: names,
            contents,
            owner: Owner::NEW,
            previous: None,
            reader: None,
            has_read_failed: false,
            left: self.budget,
        }
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        for block in (0..BLOCKS).filter(|_| state.left.writes > 0) {
            let mut next = *state;
            next.left.writes -= 1;
            let Some(number) = next.write(block) else { continue };
            steps.add(next, || format!("block {block} is written: s{number}"));
        }
        self.checkpoint_steps(state, steps);
        self.pack_steps(state, steps);
        self.scan_steps(state, steps);
        self.failure_steps(state, steps);
        self.pin_steps(state, steps);
        self.delete_steps(state, steps);
        Self::take_steps(state, steps);
        self.read_steps(state, steps);
        self.reader_steps(state, steps);
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let is_readable = |blocks: &Blocks| {
            let mut entries = blocks.iter().enumerate();
            entries.all(|(block, &number)| state.has(state.registered.forwarding.locate(number), block, number))
        };
        let is_intact = |checkpoint: &Checkpoint| state.stored.has(checkpoint.root) && is_readable(&checkpoint.blocks);
        if !state.pins.iter().flatten().chain([&state.registered]).all(is_intact) || !is_readable(&state.newest) {
            return Some("a block is gone that the volume, a snapshot or a clone needs (R5)");
        }
        state.has_read_failed.then_some("a read fails although its block is stored")
    }
}
