//! Space (R8, docs/design/space.md): a write is refused only if its data does not fit, and waits for an offline host only if nothing
//! can be freed without weakening data.
//!
//! Two volumes share one device, and each begins with a full segment. Blocks are counted, not named: [`crate::packs`]
//! shows that a survey keeps the right ones. During an outage, all that has stand-ins takes twice the space.
//!
//! Progress needs no fairness: while a write waits, the system's own steps have neither a dead end nor a cycle.

use crate::check::{Model, Steps};
use crate::fingerprint::{Fingerprint, fingerprint};
use crate::rules::{Ruled, Rules, read_words, rules};
use std::cell::RefCell;
use std::collections::BTreeSet;

rules! {
    /// Rules of admission and reclaiming.
    SpaceRule {
        Headroom = "headroom", "the limit for new data lies below the level at which devices are full";
        BudgetsCounted = "budgets-counted", "new data counts from its admission, before it is stored";
        GraceBounded = "grace-bounded", "all that is admitted during recounts is less than the headroom";
        RecountFirst = "recount-first", "new data is refused by the lower bound, not by the upper one";
        FreshCount = "fresh-count", "a write is refused only by a count that began after it arrived";
        HostCounts = "host-counts", "without the leader, a host admits only what certainly fits";
        UnknownWaits = "unknown-waits", "other new data then waits, because an upper bound justifies no refusal";
        OverwritesExempt = "overwrites-exempt", "an overwrite needs no budget";
        ReservationsCounted = "reservations-counted", "a volume counts with at least its reservation";
        ReservedExempt = "reserved-exempt", "a write within a reservation needs no budget";
        ReservedRecounts = "reserved-recounts", "a volume that may be within its reservation recounts before a refusal";
        WritesLeaveReserve = "writes-leave-reserve", "an admitted write waits while the devices are full";
        CopiesUseReserve = "copies-use-reserve", "copies may use the device reserve";
        CopiesLeaveSpace = "copies-leave-space", "copies leave space for a checkpoint";
        SpaceForStandIns = "space-for-stand-ins", "that space includes its stand-ins, even before an outage";
        FreeAfterCheckpoint = "free-after-checkpoint", "a victim is freed when a registered checkpoint lists its copy";
        FailedWorkDeleted = "failed-work-deleted", "a failed copy or index build is deleted at once";
        TakeoverDeletesFirst = "takeover-deletes-first", "a new owner deletes unregistered work before it needs space";
        OpensAfterCrash = "opens-after-crash", "a volume whose owner crashed is opened, whatever its figures say";
        OpensToClean = "opens-to-clean", "the leader opens closed volumes for a write that waits for space";
        OpensToRecount = "opens-to-recount", "the leader opens closed volumes for a write that waits for admission";
        MergesWhenFull = "merges-when-full", "a root without a place for a run is merged even in a full pool";
        VictimsGain = "victims-gain", "a victim is larger than its copy";
        CleansInOutage = "cleans-in-outage", "cleaning continues during an outage";
        WeightedVictims = "weighted-victims", "victims and copies are compared with their stand-ins";
        CopiesKeepRedundancy = "copies-keep-redundancy", "a copy lacks stand-ins only if its source does";
        IndexKeepsRedundancy = "index-keeps-redundancy", "a checkpoint never lacks them";
        WaitsInOutage = "waits-in-outage", "an admitted write is not refused during an outage";
        WaivesWhenExhausted = "waives-when-exhausted", "stand-ins that fit by the upper bound are waived only in an exhausted pool";
        WaiverEnds = "waiver-ends", "a waiver ends when a count shows that they fit";
        OpensToEndWaiver = "opens-to-end-waiver", "the round of a waiver recounts closed volumes";
        FailureIsRetried = "failure-is-retried", "one failed attempt does not make a volume count as stuck";
    }
}

const VOLUMES: usize = 2;
const SEGMENTS_MAX: usize = 8;
const SEGMENT_BLOCKS: u8 = 3;
/// How far admissions during a recount may exceed the limit.
const GRACE: u8 = 1;
const HEADROOM: u8 = GRACE + 1;
/// The space of a block with its stand-ins, as with 2+1 on three hosts.
const OUTAGE_WEIGHT: u8 = 2;

/// Stored blocks.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Extent {
    blocks: u8,
    has_stand_ins: bool,
    /// It was written during an outage without them.
    is_bare: bool,
}

impl Extent {
    fn space(self) -> u8 {
        self.blocks * if self.has_stand_ins { OUTAGE_WEIGHT } else { 1 }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Segment {
    stored: Extent,
    live: u8,
    /// The live blocks, and those that have died since the last recount.
    counted: u8,
    is_open: bool,
    /// Replaces `stored` with the next checkpoint.
    copy: Option<Extent>,
}

/// A write of one block that has no answer yet.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Write {
    is_new: bool,
    is_admitted: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Volume {
    /// Sorted, with the unused places first.
    segments: [Segment; SEGMENTS_MAX],
    write: Option<Write>,
    /// Writes and trims since the last recount. Each may have made a block garbage.
    uncounted: u8,
    /// The space of an unregistered checkpoint. Registering it frees as much of its predecessor.
    built: u8,
    /// The space of work that will never be registered.
    orphans: u8,
    runs: u8,
    is_closed: bool,
    is_stuck: bool,
}

impl Volume {
    fn sum(&self, of: impl Fn(&Segment) -> u8) -> u8 {
        self.segments.iter().map(of).sum()
    }

    fn copied(&self) -> u8 {
        self.sum(|segment| segment.copy.map_or(0, Extent::space))
    }

    fn used(&self) -> u8 {
        self.sum(|segment| segment.stored.space()) + self.copied() + self.built + self.orphans
    }

    fn admitted(&self) -> u8 {
        u8::from(self.write.is_some_and(|write| write.is_new && write.is_admitted))
    }

    /// The exact figure, which only the promises may use.
    fn needed(&self) -> u8 {
        self.sum(|segment| segment.live)
    }

    fn upper_bound(&self) -> u8 {
        self.sum(|segment| segment.counted)
    }

    fn lower_bound(&self) -> u8 {
        self.upper_bound().saturating_sub(self.uncounted)
    }

    fn needs_checkpoint(&self) -> bool {
        self.uncounted + self.copied() + self.built + self.orphans > 0
    }

    /// Each way to lose one live block.
    fn without_a_block(self) -> impl Iterator<Item = Self> {
        (0..SEGMENTS_MAX).filter(move |&at| self.segments[at].live > 0).map(move |at| {
            let mut next = self;
            next.segments[at].live -= 1;
            next
        })
    }

    /// Appends one block, which is stored like `kind`.
    fn append(&mut self, kind: Extent) {
        let takes = |segment: &Segment| segment.is_open && Extent { blocks: kind.blocks, ..segment.stored } == kind;
        let at = self.segments.iter().position(takes).unwrap_or(0);
        let segment = &mut self.segments[at];
        segment.stored = Extent { blocks: segment.stored.blocks + 1, ..kind };
        segment.live += 1;
        segment.counted += 1;
        segment.is_open = segment.stored.blocks < SEGMENT_BLOCKS;
        self.uncounted += 1;
    }

    fn register(&mut self) {
        for segment in &mut self.segments {
            let (stored, live) = (segment.copy.unwrap_or(segment.stored), segment.live);
            let stored = if live > 0 { stored } else { Extent::default() };
            *segment = Segment { stored, live, counted: live, ..Segment::default() };
        }
        (self.uncounted, self.built, self.orphans, self.is_stuck) = (0, 0, 0, false);
    }

    /// Returns the space that the copy took.
    fn abandon_copy(&mut self) -> u8 {
        self.segments.iter_mut().filter_map(|segment| segment.copy.take()).map(Extent::space).sum()
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Outage {
    #[default]
    None,
    Protected,
    Waived,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Budget {
    writes: u8,
    overwrites: u8,
    trims: u8,
    closes: u8,
    crashes: u8,
    failures: u8,
    outages: u8,
    silences: u8,
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    volumes: [Volume; VOLUMES],
    outage: Outage,
    /// Hosts count by themselves, and know only the figures of their own volume.
    is_leader_silent: bool,
    /// A refusal that hosts reuse, without `fresh-count`.
    was_refused: bool,
    /// No cleaner could make space for a block with stand-ins. Cleaning does not update this, so it cannot justify
    /// a wait by wasting space.
    is_overfull: bool,
    broken: Option<&'static str>,
    left: Budget,
}

impl State {
    fn used(&self) -> u8 {
        self.volumes.iter().map(Volume::used).sum()
    }

    /// So many blocks, if they are written now. `may_lack`: a waiver applies to them.
    fn extent(&self, blocks: u8, may_lack: bool) -> Extent {
        let is_bare = may_lack && self.outage == Outage::Waived;
        Extent { blocks, has_stand_ins: self.outage != Outage::None && !is_bare, is_bare }
    }

    fn fits(&self, extent: Extent, level: u8) -> bool {
        self.used() + extent.space() <= level
    }

    fn writes(&self) -> impl Iterator<Item = Write> {
        self.volumes.iter().filter_map(|volume| volume.write)
    }

    fn with(mut self, at: usize, change: impl FnOnce(&mut Volume)) -> Self {
        change(&mut self.volumes[at]);
        self.volumes[at].segments.sort_unstable();
        self
    }

    fn repaired(mut self) -> Self {
        let repair = |extent: Extent| Extent { blocks: extent.blocks, ..Extent::default() };
        for volume in &mut self.volumes {
            for segment in &mut volume.segments {
                (segment.stored, segment.copy) = (repair(segment.stored), segment.copy.map(repair));
            }
            volume.segments.sort_unstable();
        }
        Self { outage: Outage::None, is_overfull: false, ..self }
    }
}

/// Steps of the system: the next state, the volume that acts, and what it does.
type Work = Vec<(State, usize, &'static str)>;

/// The model with its bounds.
pub struct Space {
    rules: Rules<SpaceRule>,
    /// Where the device reserve begins.
    full: u8,
    reserve: u8,
    reservations: [u8; VOLUMES],
    /// Places for runs in a root. 0: each checkpoint writes into the base.
    runs_max: u8,
    /// `unprotected_writes = wait`.
    waits: bool,
    budget: Budget,
    /// States from which the system's steps are known to reach no cycle.
    acyclic: RefCell<BTreeSet<Fingerprint>>,
}

impl Ruled for Space {
    type Rule = SpaceRule;
    const NAME: &'static str = "space";
    const WORDS: &'static str = "w (writes of new data), over (overwrites), trim, close, crash, fail (copies or \
                                 builds), down (outages), wait (no unprotected writes), full (blocks outside the \
                                 reserve: 8), reserve (3, or 6 with outages), reserved (for v0), runs (places in a \
                                 root), silent (times that the leader does not answer)";
    const NEEDED: &'static [(SpaceRule, &'static str)] = &[
        (SpaceRule::Headroom, "w=2 over=1"),
        (SpaceRule::BudgetsCounted, "full=9 w=3 over=1"),
        (SpaceRule::GraceBounded, "full=9 w=3 over=1"),
        (SpaceRule::RecountFirst, "w=1 trim=1"),
        (SpaceRule::FreshCount, "w=2 trim=1"),
        (SpaceRule::HostCounts, "w=2 over=1 silent=1"),
        (SpaceRule::UnknownWaits, "w=1 trim=1 silent=1"),
        (SpaceRule::OverwritesExempt, "over=1"),
        (SpaceRule::ReservationsCounted, "full=9 reserved=4 w=3 over=1"),
        (SpaceRule::ReservedExempt, "full=9 reserved=4 w=1"),
        (SpaceRule::ReservedRecounts, "reserved=3 w=1 trim=1"),
        (SpaceRule::WritesLeaveReserve, "over=6"),
        (SpaceRule::CopiesUseReserve, "over=3"),
        (SpaceRule::CopiesLeaveSpace, "reserve=4 over=3"),
        (SpaceRule::SpaceForStandIns, "reserve=5 over=3 down=1 wait"),
        (SpaceRule::FreeAfterCheckpoint, "over=2 crash=1"),
        (SpaceRule::FailedWorkDeleted, "over=3 fail=1"),
        (SpaceRule::TakeoverDeletesFirst, "over=3 crash=1"),
        (SpaceRule::OpensAfterCrash, "full=9 reserved=4 w=2 over=2 crash=1"),
        (SpaceRule::OpensToClean, "over=3 close=1"),
        (SpaceRule::OpensToRecount, "w=2 trim=1 close=1"),
        (SpaceRule::MergesWhenFull, "over=3 runs=1"),
        (SpaceRule::VictimsGain, "over=3"),
        (SpaceRule::CleansInOutage, "wait over=2 trim=1 down=1"),
        (SpaceRule::WeightedVictims, "wait over=1 trim=2 down=1"),
        (SpaceRule::CopiesKeepRedundancy, "over=3 down=1"),
        (SpaceRule::IndexKeepsRedundancy, "over=3 down=1"),
        (SpaceRule::WaitsInOutage, "wait over=2 down=1"),
        (SpaceRule::WaivesWhenExhausted, "full=10 over=2 trim=2 down=1"),
        (SpaceRule::WaiverEnds, "full=10 over=2 trim=2 down=1"),
        (SpaceRule::OpensToEndWaiver, "full=10 over=2 trim=2 close=1 down=1"),
        (SpaceRule::FailureIsRetried, "full=10 over=2 trim=2 down=1 fail=1"),
    ];

    fn build(words: &[&str], rules: Rules<SpaceRule>) -> Result<Self, String> {
        let mut budget = Budget::default();
        let (mut full, mut reserve, mut reserved, mut runs_max, mut waits) = (8, None, 0, 0, 0);
        read_words(words, |name, number| {
            let place = match name {
                "w" => &mut budget.writes,
                "over" => &mut budget.overwrites,
                "trim" => &mut budget.trims,
                "close" => &mut budget.closes,
                "crash" => &mut budget.crashes,
                "fail" => &mut budget.failures,
                "down" => &mut budget.outages,
                "silent" => &mut budget.silences,
                "wait" => &mut waits,
                "full" => &mut full,
                "reserve" => reserve.insert(0),
                "reserved" => &mut reserved,
                "runs" => &mut runs_max,
                _ => return None,
            };
            *place = number;
            // Sums must fit into a byte.
            (number <= 32).then_some(())
        })?;
        if usize::from(budget.writes + budget.overwrites) >= SEGMENTS_MAX {
            return Err(format!("w and over are less than {SEGMENTS_MAX} together"));
        }
        let least = reserved.max(SEGMENT_BLOCKS) + SEGMENT_BLOCKS + HEADROOM;
        if full < least {
            return Err(format!("full is at least {least}, for the initial data, the reservation and the headroom"));
        }
        Ok(Self {
            rules,
            full,
            // The largest copy that gains, and a checkpoint.
            reserve: reserve.unwrap_or(SEGMENT_BLOCKS * if budget.outages > 0 { OUTAGE_WEIGHT } else { 1 }),
            reservations: [reserved, 0],
            runs_max,
            waits: waits > 0,
            budget,
            acyclic: RefCell::default(),
        })
    }
}

impl Space {
    fn hold(&self, rule: SpaceRule) -> bool {
        self.rules.hold(rule)
    }

    fn limit(&self) -> u8 {
        self.full - if self.hold(SpaceRule::Headroom) { HEADROOM } else { 0 }
    }

    fn capacity(&self) -> u8 {
        self.full + self.reserve
    }

    fn is_full(&self, state: &State) -> bool {
        !state.fits(
            state.extent(1, true),
            if self.hold(SpaceRule::WritesLeaveReserve) { self.full } else { self.capacity() },
        )
    }

    fn copy_of(&self, state: &State, segment: &Segment) -> Extent {
        state.extent(segment.counted, segment.stored.is_bare || !self.hold(SpaceRule::CopiesKeepRedundancy))
    }

    fn copy_fits(&self, state: &State, copy: Extent) -> bool {
        let level = if self.hold(SpaceRule::CopiesUseReserve) { self.capacity() } else { self.full };
        let mut checkpoint = state.extent(u8::from(self.hold(SpaceRule::CopiesLeaveSpace)), false);
        checkpoint.has_stand_ins |= self.budget.outages > 0 && self.hold(SpaceRule::SpaceForStandIns);
        state.fits(copy, level - checkpoint.space())
    }

    /// The leader's sum of a figure.
    fn total(&self, state: &State, figure: fn(&Volume) -> u8) -> u8 {
        let counted = |(volume, reservation): (&Volume, u8)| {
            let admitted = if self.hold(SpaceRule::BudgetsCounted) { volume.admitted() } else { 0 };
            (figure(volume) + admitted).max(if self.hold(SpaceRule::ReservationsCounted) { reservation } else { 0 })
        };
        state.volumes.iter().zip(self.reservations).map(counted).sum()
    }

    /// The upper bound of a host that counts by itself. It does not see what the other host has only admitted.
    fn own_count(&self, state: &State, at: usize) -> u8 {
        let figure = |of: usize| if of == at { state.volumes[of].upper_bound() } else { state.volumes[of].used() };
        (0..VOLUMES).map(|of| figure(of).max(self.reservations[of])).sum()
    }

    /// Updates [`State::is_overfull`]. At best, each segment is either kept or reduced to its live blocks.
    fn judged(&self, state: State) -> State {
        let least = |segment: &Segment| segment.stored.space().min(segment.live * OUTAGE_WEIGHT);
        let least: u8 = state.volumes.iter().map(|volume| volume.sum(least)).sum();
        State { is_overfull: state.outage != Outage::None && least + OUTAGE_WEIGHT > self.full, ..state }
    }

    /// Answers ENOSPC, and checks that against the exact figures.
    fn refuse(&self, state: &State, at: usize, write: Write) -> State {
        let mut next = state.with(at, |volume| volume.write = None);
        let needed = |(volume, reservation): (&Volume, u8)| (volume.needed() + volume.admitted()).max(reservation);
        let needed: u8 = next.volumes.iter().zip(self.reservations).map(needed).sum();
        next.broken = if !write.is_new {
            Some("an overwrite is refused (R8)")
        } else if state.volumes[at].needed() < self.reservations[at] {
            Some("a write within a reservation is refused (R8)")
        } else {
            (needed < self.limit()).then_some("a write is refused although its data fits (R8)")
        };
        next
    }

    /// Adds no step if the write must wait for a recount.
    fn admit(&self, state: &State, at: usize, write: Write, work: &mut Work) {
        let (volume, reservation) = (&state.volumes[at], self.reservations[at]);
        let is_exempt = !write.is_new && self.hold(SpaceRule::OverwritesExempt)
            || volume.upper_bound() < reservation && self.hold(SpaceRule::ReservedExempt);
        let upper = self.total(state, Volume::upper_bound);
        let lower = if self.hold(SpaceRule::RecountFirst) { self.total(state, Volume::lower_bound) } else { upper };
        let may_fit = lower < self.limit() && !state.was_refused;
        let has_budget = may_fit && (upper < self.limit() + GRACE || !self.hold(SpaceRule::GraceBounded));
        let (has_budget, may_fit) = if state.is_leader_silent {
            let fits = self.own_count(state, at) < self.limit();
            (fits || !self.hold(SpaceRule::HostCounts), self.hold(SpaceRule::UnknownWaits))
        } else {
            (has_budget, may_fit)
        };
        let may_be_reserved = volume.lower_bound() < reservation && self.hold(SpaceRule::ReservedRecounts);
        if is_exempt || has_budget {
            let write = Some(Write { is_admitted: true, ..write });
            work.push((state.with(at, |volume| volume.write = write), at, "admits its write"));
        } else if !may_fit && !may_be_reserved {
            let next = State { was_refused: !self.hold(SpaceRule::FreshCount), ..self.refuse(state, at, write) };
            work.push((next, at, "refuses its write: the limit is reached"));
        }
    }

    fn store(&self, state: &State, at: usize, write: Write, work: &mut Work) {
        let volume = Volume { write: None, ..state.volumes[at] };
        let mut append = |mut volume: Volume| {
            volume.append(state.extent(1, true));
            work.push((self.judged(state.with(at, |it| *it = volume)), at, "stores its write"));
        };
        if write.is_new { append(volume) } else { volume.without_a_block().for_each(append) }
    }

    fn wait_for_space(&self, state: &State, at: usize, write: Write, work: &mut Work) {
        if state.is_leader_silent {
            return;
        }
        let is_exhausted = state.volumes.iter().all(|volume| volume.is_stuck || !self.may_gain(state, volume));
        if state.outage == Outage::Protected && !self.waits {
            let is_estimated = !self.fits_with_stand_ins(state, Volume::upper_bound);
            if is_exhausted || is_estimated || !self.hold(SpaceRule::WaivesWhenExhausted) {
                let broken =
                    (!state.is_overfull && !is_estimated).then_some("stand-ins are waived although they fit (R1)");
                work.push((State { broken, outage: Outage::Waived, ..*state }, at, "has stand-ins waived"));
            }
        // The delay before a refusal outlasts any retry, so `is_stuck` does not count here.
        } else if !state.volumes.iter().any(|volume| self.may_gain(state, volume))
            && (state.outage == Outage::None || !self.hold(SpaceRule::WaitsInOutage))
        {
            work.push((self.refuse(state, at, write), at, "refuses its write: the pool is exhausted"));
        }
    }

    /// Whether all data, and one more block, would fit with stand-ins.
    fn fits_with_stand_ins(&self, state: &State, figure: fn(&Volume) -> u8) -> bool {
        (state.volumes.iter().map(figure).sum::<u8>() + 1) * OUTAGE_WEIGHT <= self.full
    }

    fn is_victim(&self, state: &State, segment: &Segment) -> bool {
        let gains = match self.hold(SpaceRule::WeightedVictims) {
            true => self.copy_of(state, segment).space() < segment.stored.space(),
            false => segment.counted < segment.stored.blocks,
        };
        segment.counted > 0
            && !segment.is_open
            && (gains || !self.hold(SpaceRule::VictimsGain))
            && (state.outage == Outage::None || self.hold(SpaceRule::CleansInOutage))
            && self.copy_fits(state, self.copy_of(state, segment))
    }

    fn may_gain(&self, state: &State, volume: &Volume) -> bool {
        volume.needs_checkpoint() || volume.segments.iter().any(|segment| self.is_victim(state, segment))
    }

    fn open(&self, state: &State, at: usize, work: &mut Work) {
        if state.is_leader_silent {
            return;
        }
        let volume = &state.volumes[at];
        let helps = |write: Write| match write.is_admitted {
            true => self.hold(SpaceRule::OpensToClean) && self.is_full(state) && self.may_gain(state, volume),
            false => self.hold(SpaceRule::OpensToRecount) && write.is_new && volume.uncounted > 0,
        };
        // No figure shows orphans, and they may hold the space that another volume needs to recount.
        let has_orphans = volume.orphans > 0 && self.hold(SpaceRule::OpensAfterCrash);
        let may_end_waiver =
            state.outage == Outage::Waived && volume.uncounted > 0 && self.hold(SpaceRule::OpensToEndWaiver);
        if state.writes().any(helps) || has_orphans || may_end_waiver {
            let orphans = if self.hold(SpaceRule::TakeoverDeletesFirst) { 0 } else { volume.orphans };
            work.push((state.with(at, |it| (it.is_closed, it.orphans) = (false, orphans)), at, "is opened"));
        }
    }

    fn checkpoint(&self, state: &State, at: usize, work: &mut Work) {
        let volume = &state.volumes[at];
        let adds_run = self.runs_max > 0 && volume.uncounted > 0;
        let index = state.extent(1, !self.hold(SpaceRule::IndexKeepsRedundancy));
        if volume.built > 0 {
            let mut next = state.with(at, Volume::register);
            next.volumes[at].runs = (volume.runs + u8::from(adds_run)).min(self.runs_max);
            work.push((next, at, "registers its checkpoint, recounts, and frees what it does not list"));
        } else if adds_run && volume.runs == self.runs_max {
            // With the space of a checkpoint: a copy that waits for this merge may hold all the rest.
            if state.fits(index, if self.hold(SpaceRule::MergesWhenFull) { self.capacity() } else { self.full }) {
                work.push((state.with(at, |volume| volume.runs -= 1), at, "merges a run"));
            }
        } else if volume.needs_checkpoint() && state.fits(index, self.capacity()) {
            let broken = index.is_bare.then_some("old data depends on an index without redundancy (R1)");
            let next = State { broken, ..state.with(at, |volume| volume.built = index.space()) };
            work.push((next, at, "builds a checkpoint"));
        }
    }

    fn clean(&self, state: &State, at: usize, work: &mut Work) {
        let volume = &state.volumes[at];
        if volume.built + volume.copied() > 0 || !self.is_full(state) {
            return;
        }
        for victim in (0..SEGMENTS_MAX).filter(|&victim| self.is_victim(state, &volume.segments[victim])) {
            let next = state.with(at, |volume| {
                let segment = &mut volume.segments[victim];
                segment.copy = Some(self.copy_of(state, segment));
                if !self.hold(SpaceRule::FreeAfterCheckpoint) {
                    segment.stored = Extent::default();
                }
            });
            work.push((next, at, "copies a victim"));
        }
    }

    /// What the system does without guests, failures, or the end of an outage.
    fn work(&self, state: &State) -> Work {
        let mut work = Work::new();
        // Progress assumes a quorum, so the silence ends.
        if state.is_leader_silent {
            work.push((State { is_leader_silent: false, ..*state }, 0, "and v1 reach the leader again"));
        }
        if state.outage == Outage::Waived
            && !state.is_leader_silent
            && state.writes().next().is_none()
            && self.fits_with_stand_ins(state, Volume::upper_bound)
            && self.hold(SpaceRule::WaiverEnds)
        {
            work.push((self.judged(State { outage: Outage::Protected, ..*state }), 0, "and v1 write stand-ins again"));
        }
        for (at, volume) in state.volumes.iter().enumerate() {
            if volume.is_closed {
                self.open(state, at, &mut work);
                continue;
            }
            match volume.write {
                Some(write) if !write.is_admitted => self.admit(state, at, write, &mut work),
                Some(write) if self.is_full(state) => self.wait_for_space(state, at, write, &mut work),
                Some(write) => self.store(state, at, write, &mut work),
                None => {}
            }
            self.checkpoint(state, at, &mut work);
            self.clean(state, at, &mut work);
        }
        work
    }

    /// Whether the system can work without end while a write waits.
    fn cycles(&self, state: &State, path: &mut Vec<Fingerprint>) -> bool {
        let print = fingerprint(state);
        if state.writes().next().is_none() || self.acyclic.borrow().contains(&print) {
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

    fn guest_steps(&self, state: &State, at: usize, steps: &mut Steps<State>) {
        let volume = &state.volumes[at];
        let request = |is_new| state.with(at, |volume| volume.write = Some(Write { is_new, is_admitted: false }));
        if state.left.writes > 0 {
            let mut next = request(true);
            next.left.writes -= 1;
            steps.add(next, || format!("the guest of v{at} writes new data"));
        }
        if state.left.overwrites > 0 && volume.needed() > 0 {
            let mut next = request(false);
            next.left.overwrites -= 1;
            steps.add(next, || format!("the guest of v{at} overwrites a block"));
        }
        for trimmed in volume.without_a_block().filter(|_| state.left.trims > 0) {
            let mut next = state.with(at, |volume| *volume = trimmed);
            next.volumes[at].uncounted += 1;
            next.left.trims -= 1;
            steps.add(self.judged(next), || format!("the guest of v{at} trims a block"));
        }
        // A handover does not scan, so changes may stay uncounted.
        if state.left.closes > 0 && volume.built + volume.copied() == 0 {
            let mut next = state.with(at, |volume| volume.is_closed = true);
            next.left.closes -= 1;
            steps.add(next, || format!("v{at} is closed"));
        }
    }

    fn failure_steps(&self, state: &State, at: usize, steps: &mut Steps<State>) {
        let volume = &state.volumes[at];
        if state.left.failures > 0 && volume.built + volume.copied() > 0 {
            let mut next = state.with(at, |volume| {
                let space = match std::mem::take(&mut volume.built) {
                    0 => volume.abandon_copy(),
                    built => built,
                };
                volume.orphans += if self.hold(SpaceRule::FailedWorkDeleted) { 0 } else { space };
                volume.is_stuck = !self.hold(SpaceRule::FailureIsRetried);
            });
            next.left.failures -= 1;
            steps.add_failure(next, || {
                format!("the {} of v{at} fails", if volume.built > 0 { "build" } else { "copy" })
            });
        }
        if state.left.crashes > 0 {
            let mut next = state.with(at, |volume| {
                volume.orphans += volume.abandon_copy() + std::mem::take(&mut volume.built);
                (volume.is_closed, volume.write) = (true, None);
            });
            next.left.crashes -= 1;
            steps.add_failure(next, || format!("the owner of v{at} crashes"));
        }
    }
}

impl Model for Space {
    type State = State;

    fn initial(&self) -> State {
        let mut volume = Volume::default();
        (0..SEGMENT_BLOCKS).for_each(|_| volume.append(Extent::default()));
        volume.register();
        volume.segments.sort_unstable();
        State { volumes: [volume; VOLUMES], left: self.budget, ..State::default() }
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        for (next, at, words) in self.work(state) {
            steps.add(next, || format!("v{at} {words} ({} of {} used)", next.used(), self.capacity()));
        }
        for (at, volume) in state.volumes.iter().enumerate().filter(|(_, volume)| !volume.is_closed) {
            if volume.write.is_none() {
                self.guest_steps(state, at, steps);
            }
            self.failure_steps(state, at, steps);
        }
        if !state.is_leader_silent && state.left.silences > 0 {
            let mut next = State { is_leader_silent: true, ..*state };
            next.left.silences -= 1;
            steps.add_failure(next, || "the leader stops answering".to_owned());
        }
        if state.outage != Outage::None {
            steps.add(state.repaired(), || "the host returns, and is repaired".to_owned());
        } else if state.left.outages > 0 {
            let mut next = State { outage: Outage::Protected, ..*state };
            next.left.outages -= 1;
            steps.add_failure(self.judged(next), || "a host goes offline".to_owned());
        }
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let is_lost = |segment: &Segment| segment.copy.unwrap_or(segment.stored).blocks < segment.live;
        if state.volumes.iter().flat_map(|volume| &volume.segments).any(is_lost) {
            return Some("a needed block is freed (R5)");
        }
        let is_weakened = |segment: &Segment| segment.copy.is_some_and(|copy| copy.is_bare) && !segment.stored.is_bare;
        if state.volumes.iter().flat_map(|volume| &volume.segments).any(is_weakened) {
            return Some("a copy is weaker than its source (R1)");
        }
        if state.outage == Outage::Waived
            && self.fits_with_stand_ins(state, Volume::needed)
            && state.writes().next().is_none()
            && self.work(state).is_empty()
        {
            return Some("stand-ins stay waived although they fit (R1)");
        }
        if state.broken.is_some() || state.writes().next().is_none() {
            return state.broken;
        }
        if self.work(state).is_empty() {
            let is_justified = state.is_overfull && state.volumes.iter().all(|volume| volume.copied() == 0);
            return (!is_justified).then_some("a write waits, and the system can do nothing (R8)");
        }
        self.cycles(state, &mut Vec::new()).then_some("a write waits while the system works without gain (R8)")
    }
}
