//! Two hosts and a witness (docs/design/hosts.md#the-witness): a guest continues through one failure, never reads old data, and loses data
//! with one disk only if it was written during an outage, the pool allows single copies, and the owner had reported them.
//!
//! One block is overwritten. Each segment also has other live data, so only the cleaner frees it. A set change and a takeover are
//! one step each, because the model `volume` covers their messages. A journal and a segment take one unit of space.

use crate::bits::Bits;
use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of the witness.
    WitnessRule {
        SecondMember = "second-member", "P3: the witness is the second member of a journal that has only one host";
        SecondCopy = "second-copy", "P6: the witness stores a stand-in of a segment that has only one copy";
        JournalReserve = "journal-reserve", "P6: stand-ins leave half of the witness to journals";
        CleansAlone = "cleans-alone", "P7: a host that is alone and short of space cleans its single copies";
        KeepsCopies = "keeps-copies", "P7: a single copy replaces no segment that has two";
        WaitsForNewest = "waits-for-newest", "P10.4: a listed segment is waited for, whatever older data the host has";
        BestLinkedLeads = "best-linked-leads", "the voter with the most links leads";
    }
}

const WITNESS: u8 = 2;
const MACHINES: u8 = 3;
const SEGMENTS_MAX: usize = 8;
const WITNESS_UNITS: usize = 2;
/// A host with so many segments is full, except for the cleaner's reserve.
const HOST_UNITS: usize = 4;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Segment {
    version: u8,
    holders: Bits,
    is_listed: bool,
    /// The owner reports that it has only one copy.
    is_reported: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Budget {
    writes: u8,
    cleanings: u8,
    outages: u8,
    cuts: u8,
    losses: u8,
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    offline: Bits,
    /// The ends of the broken link.
    cut: Bits,
    leader: u8,
    owner: u8,
    /// The members of the registered set that still have it.
    set: Bits,
    /// The acknowledged version, and whether only the journal has it.
    version: u8,
    is_unsealed: bool,
    segments: [Segment; SEGMENTS_MAX],
    count: usize,
    left: Budget,
}

impl State {
    fn reached_by(&self, machine: u8) -> Bits {
        let hidden = if self.cut.has(machine) { self.cut - Bits::one(machine) } else { Bits::NONE };
        if self.offline.has(machine) { Bits::NONE } else { Bits::below(MACHINES) - self.offline - hidden }
    }

    fn has_metadata(&self, host: u8) -> bool {
        self.reached_by(self.leader).count() >= 2 && self.reached_by(self.leader).has(host)
    }

    fn used(&self, machine: u8) -> usize {
        self.segments.iter().filter(|segment| segment.holders.has(machine)).count()
    }

    fn listed(&self) -> impl Iterator<Item = &Segment> {
        self.segments.iter().filter(|segment| segment.is_listed)
    }

    fn is_readable(&self, segment: &Segment) -> bool {
        !(segment.holders & self.reached_by(self.owner)).is_empty()
    }

    fn hosts(&self) -> Bits {
        self.reached_by(self.owner) - Bits::one(WITNESS)
    }
}

/// The model with its bounds.
pub struct Witness {
    rules: Rules<WitnessRule>,
    budget: Budget,
    waits: bool,
}

impl Ruled for Witness {
    type Rule = WitnessRule;
    const NAME: &'static str = "witness";
    const WORDS: &'static str =
        "w (writes), clean, down (outages), cut (broken links), lost (one disk), wait (no unprotected writes)";
    const NEEDED: &'static [(WitnessRule, &'static str)] = &[
        (WitnessRule::SecondMember, "w=1 down=1 lost=1"),
        (WitnessRule::SecondCopy, "w=2 down=2 cut=1 lost=1"),
        (WitnessRule::JournalReserve, "w=3 clean=1 down=1"),
        (WitnessRule::CleansAlone, "w=4 clean=1 down=1 lost=1"),
        (WitnessRule::KeepsCopies, "w=3 clean=1 down=1 lost=1"),
        (WitnessRule::WaitsForNewest, "w=2 down=2"),
        (WitnessRule::BestLinkedLeads, "w=1 cut=1"),
    ];

    fn build(words: &[&str], rules: Rules<WitnessRule>) -> Result<Self, String> {
        let (mut budget, mut waits) = (Budget::default(), 0);
        read_words(words, |name, number| {
            *match name {
                "w" => &mut budget.writes,
                "clean" => &mut budget.cleanings,
                "down" => &mut budget.outages,
                "cut" => &mut budget.cuts,
                "lost" => &mut budget.losses,
                "wait" => &mut waits,
                _ => return None,
            } = number;
            Some(())
        })?;
        if usize::from(budget.writes) + usize::from(budget.cleanings) >= SEGMENTS_MAX || budget.losses > 1 {
            return Err(format!("w and clean are less than {SEGMENTS_MAX} together, and lost is at most 1"));
        }
        Ok(Self { rules, budget, waits: waits > 0 })
    }
}

impl Witness {
    fn hold(&self, rule: WitnessRule) -> bool {
        self.rules.hold(rule)
    }

    fn wanted_set(&self, state: &State) -> Option<Bits> {
        let (hosts, reached) = (state.hosts(), state.reached_by(state.owner));
        let is_enough = hosts.count() == 2 || !self.hold(WitnessRule::SecondMember);
        if is_enough { Some(hosts) } else { (reached.count() == 2).then_some(reached) }
    }

    /// Stores a new segment, unless that has to wait.
    fn store(&self, state: &State, version: u8, allows_one: bool) -> Option<State> {
        let mut segment = Segment { version, holders: state.hosts(), is_listed: true, is_reported: false };
        if segment.holders.count() < 2 && self.hold(WitnessRule::SecondCopy) {
            let units = if self.hold(WitnessRule::JournalReserve) { WITNESS_UNITS / 2 } else { WITNESS_UNITS };
            segment.is_reported = state.used(WITNESS) >= units;
            if !state.reached_by(state.owner).has(WITNESS) || segment.is_reported && !allows_one {
                return None;
            }
            if !segment.is_reported {
                segment.holders.add(WITNESS);
            }
        }
        let mut next = *state;
        *next.segments.get_mut(state.count)? = segment;
        next.count += 1;
        Some(next)
    }

    /// What the guest and the cluster can do by themselves.
    fn work(&self, state: &State) -> Vec<(State, &'static str)> {
        let (mut work, reached) = (Vec::new(), state.reached_by(state.owner));
        let links = |machine| state.reached_by(machine).count();
        for leader in (0..MACHINES).filter(|machine| links(*machine) > links(state.leader).max(1)) {
            if links(state.leader) < 2 || self.hold(WitnessRule::BestLinkedLeads) {
                work.push((State { leader, ..*state }, "another voter leads"));
            }
        }
        let Some(set) = self.wanted_set(state).filter(|_| !(state.set & reached).is_empty()) else { return work };
        if set != state.set {
            work.extend(
                state.has_metadata(state.owner).then_some((State { set, ..*state }, "the journal set changes")),
            );
            return work;
        }
        let is_full = state.used(state.owner) >= HOST_UNITS;
        if state.is_unsealed {
            let sealed = self.store(state, state.version, !self.waits);
            work.extend(sealed.map(|next| (State { is_unsealed: false, ..next }, "the journal is sealed")));
        } else if state.left.writes > 0 && !is_full && (!set.has(WITNESS) || state.used(WITNESS) < WITNESS_UNITS) {
            let left = Budget { writes: state.left.writes - 1, ..state.left };
            work.push((State { version: state.version + 1, is_unsealed: true, left, ..*state }, "the guest writes"));
        }
        work.extend(self.clean(state).filter(|_| is_full).map(|next| (next, "the cleaner copies all segments")));
        for (number, segment) in state.segments.iter().enumerate().filter(|(_, it)| state.is_readable(it)) {
            let (holders, what) = match (segment.is_listed, (Bits::below(WITNESS) - segment.holders).is_empty()) {
                (false, _) => (segment.holders - reached, "garbage is deleted"),
                (true, false) => (segment.holders | state.hosts(), "a host gets a segment that it has missed"),
                (true, true) => (segment.holders - (reached - state.hosts()), "a stand-in is freed"),
            };
            let mut next = *state;
            next.segments[number] =
                Segment { holders, is_reported: segment.is_reported && holders.count() < 2, ..*segment };
            work.extend((next != *state).then_some((next, what)));
        }
        work
    }

    fn clean(&self, state: &State) -> Option<State> {
        let is_alone = state.hosts().count() < 2;
        let is_victim = |it: &Segment| {
            it.is_listed && (!is_alone || it.holders.count() < 2 || !self.hold(WitnessRule::KeepsCopies))
        };
        let victims = || state.listed().filter(|it| is_victim(it));
        let mut next = self.store(state, victims().map(|segment| segment.version).max()?, !self.waits)?;
        // No report excuses the loss of data that has had two copies.
        next.segments[state.count].is_reported &= victims().all(|it| it.is_reported);
        next.left.cleanings = state.left.cleanings.checked_sub(1)?;
        next.segments[..state.count].iter_mut().for_each(|segment| segment.is_listed &= !is_victim(segment));
        let may_copy = !is_alone || self.hold(WitnessRule::CleansAlone);
        (may_copy && state.has_metadata(state.owner) && state.listed().all(|it| state.is_readable(it))).then_some(next)
    }

    fn fail(state: &State, machine: u8, steps: &mut Steps<State>) {
        let (one, left) = (Bits::one(machine), state.left);
        if state.offline.has(machine) {
            steps.add(State { offline: state.offline - one, ..*state }, || format!("m{machine} returns"));
        } else if let Some(outages) = left.outages.checked_sub(1) {
            let next = State { offline: state.offline | one, left: Budget { outages, ..left }, ..*state };
            steps.add_failure(next, || format!("m{machine} stops"));
        }
        let cut = Bits::below(MACHINES) - one;
        if state.cut == cut {
            steps.add(State { cut: Bits::NONE, ..*state }, || "the link is repaired".to_owned());
        } else if let Some(cuts) = left.cuts.checked_sub(1) {
            steps.add_failure(State { cut, left: Budget { cuts, ..left }, ..*state }, || {
                format!("the link {cut} breaks")
            });
        }
        if let Some(losses) = left.losses.checked_sub(1) {
            let mut next = State { set: state.set - one, left: Budget { losses, ..left }, ..*state };
            next.segments.iter_mut().for_each(|segment| segment.holders.remove(machine));
            steps.add_failure(next, || format!("the disk of m{machine} is replaced by a blank one"));
        }
    }

    /// The version that a read of the sealed segments returns; `None` if it waits.
    fn read(&self, state: &State) -> Option<u8> {
        match self.hold(WitnessRule::WaitsForNewest) {
            true => state.listed().max_by_key(|segment| segment.version).filter(|segment| state.is_readable(segment)),
            false => state.segments.iter().rfind(|segment| state.is_readable(segment)),
        }
        .map(|segment| segment.version)
    }
}

impl Model for Witness {
    type State = State;

    fn initial(&self) -> State {
        let mut state = State { set: Bits::below(WITNESS), count: 1, left: self.budget, ..State::default() };
        state.segments[0] = Segment { holders: state.set, is_listed: true, ..Segment::default() };
        state
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        for (next, what) in self.work(state) {
            steps.add(next, || what.to_owned());
        }
        let owner = 1 - state.owner;
        if state.has_metadata(owner) && !(state.set & state.reached_by(owner)).is_empty() {
            steps.add(State { owner, ..*state }, || format!("m{owner} takes the volume over"));
        }
        (0..MACHINES).for_each(|machine| Self::fail(state, machine, steps));
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let is_lost = |segment: &Segment| segment.holders.is_empty() && (self.waits || !segment.is_reported);
        if state.set.is_empty() || state.listed().any(is_lost) {
            return Some("data is lost with one disk, and was not reported as a permitted single copy (R1)");
        }
        if !state.is_unsealed && self.read(state).is_some_and(|version| version != state.version) {
            return Some("a read returns old data (R7)");
        }
        let has_one_failure =
            state.offline.count() + state.cut.count() / 2 <= 1 && state.left.losses == self.budget.losses;
        // A host that is alone waits once it is full of data that has a second copy.
        let may_gain = state.hosts().count() == 2 || state.listed().filter(|it| it.holders.count() < 2).count() > 1;
        let has_budget =
            state.left.writes > 0 && (state.left.cleanings > 0 && may_gain || state.used(state.owner) < HOST_UNITS);
        let must_continue =
            has_one_failure && has_budget && !self.waits && state.listed().all(|it| state.is_readable(it));
        (must_continue && self.work(state).is_empty()).then_some("the guest is blocked by a single failure")
    }
}
