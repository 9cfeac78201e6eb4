//! A volume that is used while its content is copied from a source (P14). The promises:
//! - A read returns what the block held at some moment of that read, so never zeroes for an unfetched block. A power loss may undo
//!   unflushed changes (R7).
//! - No fill replaces a write or a trim, and a partial write keeps the rest of its block.
//! - The source is released only when no crash can make the block unfetched, and no pin has it unfetched.
//! - From every state the copy can finish, once the source is reachable and nothing else happens.
//!
//! One block, which a guest writes, patches, trims and reads. Fills look it up, fetch it and join the log, with any delay between
//! these steps. A change passes through the backlog, an open batch and the batches in flight into the delta, and then into a
//! checkpoint, which does not remember when the block was changed. A released source has other content.
//!
//! Another owner may take over at any moment. The old one continues its read, and its report to the job may arrive late. It changes
//! neither the log nor the register, which the model `volume` shows.

use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of volumes with a source.
    SourceRule {
        FirstCheckpoint = "first-checkpoint", "P14: the checkpoint that marks blocks as unfetched is committed before any client is served";
        ReadsWait = "reads-wait", "P14: a read of an unfetched block waits for an unreachable source";
        ReadsLookAgain = "reads-look-again", "P14: what a read has fetched counts only if the block is still unfetched afterwards";
        ReadsConfirmLast = "reads-confirm-last", "P14, P8: a read is confirmed after that second lookup";
        EdgesFetched = "edges-fetched", "P14: a write to part of an unfetched block takes the rest from the source";
        EdgesCurrent = "edges-current", "P14: that rest counts only if the block is still unfetched when the write joins the log";
        HorizonFirst = "horizon-first", "P14: a fill notes the horizon no later than its lookup";
        HorizonChecked = "horizon-checked", "P14: a fill joins the log only if that horizon is still current";
        FrozenChecked = "frozen-checked", "P14: and if the frozen delta has no change of its block";
        DeltaChecked = "delta-checked", "P14: nor has the delta";
        InFlightChecked = "in-flight-checked", "P14: nor has a batch in flight";
        TimedOutChecked = "timed-out-checked", "P14: including the changes whose requests have timed out";
        BatchChecked = "batch-checked", "P14: nor has its own batch";
        BoundsByLookup = "bounds-by-lookup", "P14: the bounds are narrowed after a lookup, and not when a fill is sent";
        BoundsAtFreeze = "bounds-at-freeze", "P14: a checkpoint has the bounds as they were when its delta was frozen";
        CheckpointForBounds = "checkpoint-for-bounds", "P14: empty bounds get a checkpoint, even if no block has changed";
        ReleaseRegistered = "release-registered", "P14: the source is released when a registered checkpoint has empty bounds";
        PinRefused = "pin-refused", "P14: a pin is refused until the bounds are empty";
        PinCheckedFirst = "pin-checked-first", "P14: that is checked before the pin's checkpoint is cut";
    }
}

/// Changes that the log can hold.
const LOG_MAX: usize = 8;
/// Fills that can run at once: that of the copy, and that of a read.
const FILLS_MAX: usize = 2;

/// What the block holds: the whole of it in the upper bits, and in the lowest one whether a sector was written over that.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Content(u8);

impl Content {
    const ZEROES: Self = Self(0);
    const ORIGINAL: Self = Self(2);
    /// What a released source returns.
    const FOREIGN: Self = Self(4);

    fn written(number: u8) -> Self {
        Self(6 + 2 * number)
    }

    fn patched(self) -> Self {
        Self(self.0 | 1)
    }

    /// Its member in a set of contents.
    fn bit(self) -> u32 {
        1 << self.0
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Change {
    content: Content,
    has_timed_out: bool,
}

/// The changes of the block. Each length counts a prefix, and is at most the next one.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Log {
    changes: [Change; LOG_MAX],
    flushed: u8,
    acknowledged: u8,
    sent: u8,
    /// Including the open batch.
    joined: u8,
}

impl Log {
    /// The content after a prefix. `None` if that is empty.
    fn after(&self, length: u8) -> Option<Content> {
        self.changes[..usize::from(length)].last().map(|change| change.content)
    }

    /// What a guest must read after a prefix.
    fn expected(&self, length: u8) -> Content {
        self.after(length).unwrap_or(Content::ORIGINAL)
    }

    fn in_flight(&mut self) -> &mut [Change] {
        &mut self.changes[usize::from(self.acknowledged)..usize::from(self.sent)]
    }

    fn join(&mut self, content: Content) -> Option<()> {
        self.changes.get_mut(usize::from(self.joined))?.content = content;
        self.joined += 1;
        Some(())
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Root {
    /// The prefix of the log that its trees have.
    horizon: u8,
    has_empty_bounds: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Stage {
    Frozen,
    Built,
    Registered,
}

/// The checkpoint in progress.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Checkpoint {
    root: Root,
    stage: Stage,
    is_for_pin: bool,
}

/// A guest's request in the backlog.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Request {
    /// A write or a trim.
    Whole(Content),
    /// A write of one sector, and what it has fetched from the source.
    Patch(Option<Content>),
}

/// A fill that has found the block unfetched.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Fill {
    horizon: u8,
    fetched: Option<Content>,
}

/// What the owner has in memory.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Owner {
    installed: Root,
    checkpoint: Option<Checkpoint>,
    has_empty_bounds: bool,
    is_pin_waiting: bool,
    backlog: Option<Request>,
    fills: [Option<Fill>; FILLS_MAX],
}

/// A read that has found the block unfetched.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Read {
    /// The contents that the block has had since the read began.
    allowed: u32,
    fetched: Option<Content>,
    /// If its owner was replaced, the prefix of the log that this owner knows.
    stale: Option<u8>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Budget {
    writes: u8,
    patches: u8,
    trims: u8,
    reads: u8,
    timeouts: u8,
    outages: u8,
    takeovers: u8,
    power_losses: u8,
    pins: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Broken {
    Read,
    Fill,
    Patch,
    Pin,
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    log: Log,
    registered: Root,
    owner: Owner,
    read: Option<Read>,
    is_unreachable: bool,
    /// Some owner has told the job that the copy is complete.
    is_reported: bool,
    is_released: bool,
    broken: Option<Broken>,
    left: Budget,
}

impl State {
    /// The source's answer, if it can be reached.
    fn fetch(&self) -> Option<Content> {
        (!self.is_unreachable).then_some(if self.is_released { Content::FOREIGN } else { Content::ORIGINAL })
    }

    fn require(&mut self, holds: bool, promise: Broken) {
        if !holds {
            self.broken = Some(promise);
        }
    }

    fn acknowledge(&mut self, length: u8) {
        self.log.acknowledged = length;
        self.log.changes[..usize::from(length)].iter_mut().for_each(|change| change.has_timed_out = false);
        if let Some(read) = &mut self.read {
            read.allowed |= self.log.expected(length).bit();
        }
    }
}

/// Changes a state, or returns `None` if it cannot happen there.
type Action = fn(&Sources, &mut State) -> Option<()>;

fn only_if(condition: bool) -> Option<()> {
    condition.then_some(())
}

fn spend(left: &mut u8) -> Option<()> {
    *left = left.checked_sub(1)?;
    Some(())
}

/// What the copy needs. It finishes by always taking the first of these steps that is possible.
const COPY: &[(Action, &str)] = &[
    (|_, state| only_if(std::mem::take(&mut state.is_unreachable)), "the source is reachable again"),
    (Sources::release, "the job releases the source"),
    (Sources::report, "the owner reports the copy as complete"),
    (Sources::send, "the batch is sent"),
    (Sources::acknowledge, "the oldest change in flight is acknowledged"),
    (Sources::build, "the checkpoint is built"),
    (Sources::register, "the checkpoint is registered"),
    (Sources::install, "the checkpoint is installed"),
    (Sources::narrow, "a lookup finds nothing unfetched, and the bounds become empty"),
    (Sources::join_fill::<0>, "fill 0 joins the batch, or is refused"),
    (Sources::fetch_fill::<0>, "fill 0 fetches the block"),
    (Sources::begin_fill::<0>, "fill 0 finds the block unfetched"),
    (Sources::freeze_when_due, "the delta is frozen"),
];

const OTHERS: &[(Action, &str)] = &[
    (Sources::join_fill::<1>, "fill 1 joins the batch, or is refused"),
    (Sources::fetch_fill::<1>, "fill 1 fetches the block"),
    (Sources::begin_fill::<1>, "fill 1 finds the block unfetched"),
    (Sources::write, "the guest sends a write"),
    (Sources::trim, "the guest sends a trim"),
    (Sources::patch, "the guest sends a write of one sector"),
    (Sources::fetch_edge, "the rest of that block is fetched"),
    (Sources::join_request, "the guest's request joins the batch"),
    (Sources::flush, "the log is flushed"),
    (Sources::begin_read, "a read looks the block up"),
    (Sources::fetch_read, "the read asks the source"),
    (Sources::end_read, "the read ends"),
    (Sources::freeze, "the delta is frozen for another reason"),
    (Sources::request_pin, "a snapshot is requested"),
];

const FAILURES: &[(Action, &str)] = &[
    (Sources::cut_off, "the source becomes unreachable"),
    (Sources::time_out_queued, "the request in the backlog times out"),
    (Sources::time_out_in_flight, "the requests in flight time out"),
    (Sources::abandon, "the checkpoint fails"),
];

/// The model with its bounds.
pub struct Sources {
    rules: Rules<SourceRule>,
    budget: Budget,
    fills: u8,
}

impl Ruled for Sources {
    type Rule = SourceRule;
    const NAME: &'static str = "sources";
    const WORDS: &'static str = "w, patch (writes of one sector), trim, read, fills (at once: 1 or 2), late (timeouts), \
                                 cut (outages of the source), take, power (takeovers after a power loss), snap";
    const NEEDED: &'static [(SourceRule, &'static str)] = &[
        (SourceRule::FirstCheckpoint, "read=1 cut=1"),
        (SourceRule::ReadsWait, "read=1 cut=1"),
        (SourceRule::ReadsLookAgain, "read=1 cut=1"),
        (SourceRule::ReadsConfirmLast, "read=1 take=1"),
        (SourceRule::EdgesFetched, "w=1 patch=1"),
        (SourceRule::EdgesCurrent, "w=1 patch=1"),
        (SourceRule::HorizonFirst, "trim=1"),
        (SourceRule::HorizonChecked, "trim=1"),
        (SourceRule::FrozenChecked, "trim=1"),
        (SourceRule::DeltaChecked, "trim=1"),
        (SourceRule::InFlightChecked, "trim=1"),
        (SourceRule::TimedOutChecked, "w=1 late=1"),
        (SourceRule::BatchChecked, "trim=1"),
        (SourceRule::BoundsByLookup, "power=1"),
        (SourceRule::BoundsAtFreeze, "power=1"),
        (SourceRule::CheckpointForBounds, "power=1"),
        (SourceRule::ReleaseRegistered, "power=1"),
        (SourceRule::PinRefused, "snap=1"),
        (SourceRule::PinCheckedFirst, "snap=1"),
    ];

    fn build(words: &[&str], rules: Rules<SourceRule>) -> Result<Self, String> {
        let (mut budget, mut fills) = (Budget::default(), 1);
        read_words(words, |name, number| {
            let place = match name {
                "w" if number <= 3 => &mut budget.writes,
                "patch" if number <= 1 => &mut budget.patches,
                "trim" if number <= 3 => &mut budget.trims,
                "read" => &mut budget.reads,
                "fills" if (1..=FILLS_MAX).contains(&usize::from(number)) => &mut fills,
                "late" => &mut budget.timeouts,
                "cut" => &mut budget.outages,
                "take" => &mut budget.takeovers,
                "power" => &mut budget.power_losses,
                "snap" => &mut budget.pins,
                _ => return None,
            };
            *place = number;
            Some(())
        })?;
        Ok(Self { rules, budget, fills })
    }
}

// The guest and the log.
impl Sources {
    fn hold(&self, rule: SourceRule) -> bool {
        self.rules.hold(rule)
    }

    /// What an index with a prefix of the log says of the block. `None`: unfetched.
    fn lookup(&self, log: &Log, length: u8) -> Option<Content> {
        log.after(length).or((!self.hold(SourceRule::FirstCheckpoint)).then_some(Content::ZEROES))
    }

    fn is_unfetched(&self, state: &State) -> bool {
        self.lookup(&state.log, state.log.acknowledged).is_none()
    }

    fn write(&self, state: &mut State) -> Option<()> {
        spend(&mut state.left.writes)?;
        only_if(state.owner.backlog.replace(Request::Whole(Content::written(state.left.writes))).is_none())
    }

    fn trim(&self, state: &mut State) -> Option<()> {
        spend(&mut state.left.trims)?;
        only_if(state.owner.backlog.replace(Request::Whole(Content::ZEROES)).is_none())
    }

    fn patch(&self, state: &mut State) -> Option<()> {
        spend(&mut state.left.patches)?;
        only_if(state.owner.backlog.replace(Request::Patch(None)).is_none())
    }

    fn fetch_edge(&self, state: &mut State) -> Option<()> {
        only_if(state.owner.backlog == Some(Request::Patch(None)) && self.is_unfetched(state))?;
        state.owner.backlog = Some(Request::Patch(Some(state.fetch()?)));
        Some(())
    }

    fn join_request(&self, state: &mut State) -> Option<()> {
        let fetched = match state.owner.backlog.take()? {
            Request::Whole(content) => return state.log.join(content),
            Request::Patch(fetched) => fetched,
        };
        let newest = self.lookup(&state.log, state.log.joined);
        let old = if self.hold(SourceRule::EdgesCurrent) { newest.or(fetched) } else { fetched.or(newest) };
        let old = old.or((!self.hold(SourceRule::EdgesFetched)).then_some(Content::ZEROES))?;
        state.require(old == state.log.expected(state.log.joined), Broken::Patch);
        state.log.join(old.patched())
    }

    fn send(&self, state: &mut State) -> Option<()> {
        only_if(std::mem::replace(&mut state.log.sent, state.log.joined) < state.log.joined)
    }

    fn acknowledge(&self, state: &mut State) -> Option<()> {
        only_if(state.log.acknowledged < state.log.sent)?;
        state.acknowledge(state.log.acknowledged + 1);
        Some(())
    }

    fn flush(&self, state: &mut State) -> Option<()> {
        only_if(std::mem::replace(&mut state.log.flushed, state.log.acknowledged) < state.log.acknowledged)
    }

    fn begin_read(&self, state: &mut State) -> Option<()> {
        spend(&mut state.left.reads)?;
        only_if(state.read.is_none())?;
        let expected = state.log.expected(state.log.acknowledged);
        match self.lookup(&state.log, state.log.acknowledged) {
            Some(content) => state.require(content == expected, Broken::Read),
            None => state.read = Some(Read { allowed: expected.bit(), fetched: None, stale: None }),
        }
        Some(())
    }

    fn fetch_read(&self, state: &mut State) -> Option<()> {
        let answer = state.fetch().or((!self.hold(SourceRule::ReadsWait)).then_some(Content::ZEROES))?;
        only_if(state.read.as_mut()?.fetched.replace(answer).is_none())
    }

    fn end_read(&self, state: &mut State) -> Option<()> {
        let Read { allowed, fetched, stale } = state.read.take()?;
        let found = self.lookup(&state.log, stale.unwrap_or(state.log.acknowledged));
        let answer = found.filter(|_| self.hold(SourceRule::ReadsLookAgain)).or(fetched)?;
        let is_fenced = stale.is_some() && self.hold(SourceRule::ReadsConfirmLast);
        state.require(is_fenced || allowed & answer.bit() != 0, Broken::Read);
        Some(())
    }
}

// Fills.
impl Sources {
    fn begin_fill<const N: usize>(&self, state: &mut State) -> Option<()> {
        only_if(N < usize::from(self.fills) && self.is_unfetched(state))?;
        let fill = Fill { horizon: state.owner.installed.horizon, fetched: None };
        only_if(state.owner.fills[N].replace(fill).is_none())
    }

    fn fetch_fill<const N: usize>(&self, state: &mut State) -> Option<()> {
        let answer = state.fetch()?;
        let fill = state.owner.fills[N].as_mut()?;
        if !self.hold(SourceRule::HorizonFirst) {
            fill.horizon = state.owner.installed.horizon;
        }
        only_if(fill.fetched.replace(answer).is_none())
    }

    fn join_fill<const N: usize>(&self, state: &mut State) -> Option<()> {
        let Fill { horizon, fetched } = state.owner.fills[N].take()?;
        let content = fetched?;
        let installed = state.owner.installed.horizon;
        let frozen = state.owner.checkpoint.map_or(installed, |checkpoint| checkpoint.root.horizon);
        let log = &mut state.log;
        let conflicts = [
            (SourceRule::HorizonChecked, horizon != installed),
            (SourceRule::FrozenChecked, installed < frozen),
            (SourceRule::DeltaChecked, frozen < log.acknowledged),
            (SourceRule::InFlightChecked, log.in_flight().iter().any(|change| !change.has_timed_out)),
            (SourceRule::TimedOutChecked, log.in_flight().iter().any(|change| change.has_timed_out)),
            (SourceRule::BatchChecked, log.sent < log.joined),
        ];
        if conflicts.into_iter().any(|(rule, conflicts)| conflicts && self.hold(rule)) {
            return Some(());
        }
        state.require(content == state.log.expected(state.log.joined), Broken::Fill);
        state.owner.has_empty_bounds |= !self.hold(SourceRule::BoundsByLookup);
        state.log.join(content)
    }

    fn narrow(&self, state: &mut State) -> Option<()> {
        only_if(!self.is_unfetched(state) && !std::mem::replace(&mut state.owner.has_empty_bounds, true))
    }
}

// Checkpoints, pins and the job.
impl Sources {
    /// Other blocks, merges and cleaning can cause a checkpoint at any time.
    fn freeze(&self, state: &mut State) -> Option<()> {
        let owner = &mut state.owner;
        let root = Root { horizon: state.log.acknowledged, has_empty_bounds: owner.has_empty_bounds };
        let is_for_pin = std::mem::take(&mut owner.is_pin_waiting);
        only_if(owner.checkpoint.replace(Checkpoint { root, stage: Stage::Frozen, is_for_pin }).is_none())
    }

    fn freeze_when_due(&self, state: &mut State) -> Option<()> {
        let Owner { installed, has_empty_bounds, .. } = state.owner;
        let has_new_bounds = has_empty_bounds != installed.has_empty_bounds;
        let has_changes = installed.horizon < state.log.acknowledged;
        only_if(has_changes || (has_new_bounds && self.hold(SourceRule::CheckpointForBounds)))?;
        self.freeze(state)
    }

    fn build(&self, state: &mut State) -> Option<()> {
        let checkpoint = state.owner.checkpoint.as_mut().filter(|checkpoint| checkpoint.stage == Stage::Frozen)?;
        checkpoint.stage = Stage::Built;
        if !self.hold(SourceRule::BoundsAtFreeze) {
            checkpoint.root.has_empty_bounds = state.owner.has_empty_bounds;
        }
        state.log.flushed = state.log.flushed.max(checkpoint.root.horizon);
        Some(())
    }

    fn register(&self, state: &mut State) -> Option<()> {
        let checkpoint = state.owner.checkpoint.as_mut().filter(|checkpoint| checkpoint.stage == Stage::Built)?;
        (checkpoint.stage, state.registered) = (Stage::Registered, checkpoint.root);
        Some(())
    }

    fn install(&self, state: &mut State) -> Option<()> {
        let Checkpoint { root, stage, is_for_pin } = state.owner.checkpoint.take()?;
        only_if(stage == Stage::Registered)?;
        state.owner.installed = root;
        if is_for_pin && (state.owner.has_empty_bounds || !self.hold(SourceRule::PinRefused)) {
            state.require(self.lookup(&state.log, root.horizon).is_some(), Broken::Pin);
        }
        Some(())
    }

    fn request_pin(&self, state: &mut State) -> Option<()> {
        spend(&mut state.left.pins)?;
        state.owner.is_pin_waiting = true;
        let is_checked = self.hold(SourceRule::PinRefused) && self.hold(SourceRule::PinCheckedFirst);
        only_if(state.owner.has_empty_bounds || !is_checked)
    }

    fn report(&self, state: &mut State) -> Option<()> {
        let is_complete = match self.hold(SourceRule::ReleaseRegistered) {
            true => state.registered.has_empty_bounds,
            false => state.owner.has_empty_bounds,
        };
        only_if(is_complete && !std::mem::replace(&mut state.is_reported, true))
    }

    fn release(&self, state: &mut State) -> Option<()> {
        only_if(state.is_reported && !std::mem::replace(&mut state.is_released, true))
    }

    fn can_finish(&self, mut state: State) -> bool {
        // Twice as many steps as a copy can need.
        for _ in 0..2 * (LOG_MAX + 2 * COPY.len()) {
            if state.is_released {
                return true;
            }
            let Some(next) = COPY.iter().find_map(|(action, _)| self.after(&state, *action)) else { return false };
            state = next;
        }
        false
    }

    fn after(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        action(self, &mut next).map(|()| next)
    }
}

// Failures.
impl Sources {
    fn cut_off(&self, state: &mut State) -> Option<()> {
        spend(&mut state.left.outages)?;
        only_if(!std::mem::replace(&mut state.is_unreachable, true))
    }

    fn time_out_queued(&self, state: &mut State) -> Option<()> {
        spend(&mut state.left.timeouts)?;
        only_if(state.owner.backlog.take().is_some())
    }

    fn time_out_in_flight(&self, state: &mut State) -> Option<()> {
        spend(&mut state.left.timeouts)?;
        state.log.in_flight().iter_mut().for_each(|change| change.has_timed_out = true);
        only_if(state.log.acknowledged < state.log.sent)
    }

    fn abandon(&self, state: &mut State) -> Option<()> {
        only_if(state.owner.checkpoint.take()?.stage != Stage::Registered)
    }

    /// The new owner finds `kept` changes, and commits them with the registered bounds.
    fn take_over(state: &State, kept: u8) -> Option<State> {
        let mut next = *state;
        spend(if kept < state.log.acknowledged { &mut next.left.power_losses } else { &mut next.left.takeovers })?;
        if let Some(read) = &mut next.read {
            read.stale.get_or_insert(state.log.acknowledged);
        }
        next.log.changes[usize::from(kept)..].fill(Change::default());
        (next.log.flushed, next.log.sent, next.log.joined) = (kept, kept, kept);
        next.acknowledge(kept);
        next.registered.horizon = kept;
        let installed = next.registered;
        next.owner = Owner { installed, has_empty_bounds: installed.has_empty_bounds, ..Owner::default() };
        Some(next)
    }
}

impl Model for Sources {
    type State = State;

    /// The first takeover has been committed.
    fn initial(&self) -> State {
        State { left: self.budget, ..State::default() }
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        for (action, words) in COPY.iter().chain(OTHERS) {
            if let Some(next) = self.after(state, *action) {
                steps.add(next, || (*words).to_owned());
            }
        }
        for (action, words) in FAILURES {
            if let Some(next) = self.after(state, *action) {
                steps.add_failure(next, || (*words).to_owned());
            }
        }
        let Log { flushed, acknowledged, sent, .. } = state.log;
        for kept in flushed..=sent {
            if let Some(next) = Self::take_over(state, kept) {
                let cause = if kept < acknowledged { "power is lost, and " } else { "" };
                steps.add_failure(next, || format!("{cause}another owner takes over with {kept} of {sent} changes"));
            }
        }
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        if let Some(broken) = state.broken {
            return Some(match broken {
                Broken::Read => "a read returns what the block did not hold during that read",
                Broken::Fill => "a fill replaces a write or a trim",
                Broken::Patch => "a write of one sector changes the rest of its block",
                Broken::Pin => "a pin has an unfetched block",
            });
        }
        if state.is_released && self.lookup(&state.log, state.log.flushed).is_none() {
            return Some("the source is released, although the block is unfetched after a power loss");
        }
        (!self.can_finish(*state)).then_some("the copy cannot finish")
    }
}
