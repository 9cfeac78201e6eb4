//! Stand-ins (docs/design/writes.md#stand-ins): data that is sealed during an outage survives the loss of m disks, and is not called lost
//! while it exists.
//!
//! One segment. Host i holds position i; further hosts are spare. The source is on m + 1 hosts until the seal succeeds. Hosts go
//! offline and return at any time, disks are replaced by blank ones, deletes arrive late, and a reader takes one step at a time.
//!
//! With `copy`, the segment is the cleaner's. Its source survives m losses as well, and may be kept for any time.

use crate::bits::Bits;
use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of stand-ins.
    StandInRule {
        StandInsFirst = "stand-ins-first", "P6: a seal stores stand-ins for its holes before the source is freed";
        EnoughHolders = "enough-holders", "P6: without a spare domain, m + 1 domains hold each stand-in";
        ExposedWaits = "exposed-waits", "P6: a seal that would survive no further failure is repeated";
        CopyComplete = "copy-complete", "P7: a copy counts only if it survives m losses with its stand-ins";
        FreedWhenFilled = "freed-when-filled", "P6: stand-ins are freed when their position has stored the shard";
        ReadsAgain = "reads-again", "P6: a reader that finds no stand-in asks the positions again";
        OfflineMayHold = "offline-may-hold", "P6: nothing is called lost while a device that may hold a stand-in is offline";
    }
}

const HOSTS_MAX: usize = 5;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Seal {
    #[default]
    Open,
    /// The positions have answered. The owner goes by answers, whatever has become of the disks since.
    Placing {
        holes: Bits,
        answered: [Bits; HOSTS_MAX],
    },
    Done,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Reader {
    #[default]
    Idle,
    /// The positions do not have k shards.
    Failed,
    /// It has listed stand-ins of these positions.
    Listed {
        found: Bits,
        has_asked_all: bool,
    },
    CallsItLost,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Budget {
    outages: u8,
    losses: u8,
    reads: u8,
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    offline: Bits,
    /// Hosts with the journal.
    source: Bits,
    /// Positions that hold their shards.
    shards: Bits,
    /// By position, the hosts that hold a stand-in.
    stand_ins: [Bits; HOSTS_MAX],
    /// Positions whose stand-ins may be deleted at any time.
    deletes: Bits,
    seal: Seal,
    reader: Reader,
    left: Budget,
}

/// The model with its bounds.
pub struct StandIns {
    rules: Rules<StandInRule>,
    k: u8,
    m: u8,
    spare: u8,
    is_copy: bool,
    budget: Budget,
}

impl Ruled for StandIns {
    type Rule = StandInRule;
    const NAME: &'static str = "stand-ins";
    const WORDS: &'static str = "k, m (2 and 1 if left out), spare (hosts without a position), down (outages), lost (disks), read, copy (by the cleaner)";
    const NEEDED: &'static [(StandInRule, &'static str)] = &[
        (StandInRule::StandInsFirst, "down=1 lost=1"),
        (StandInRule::StandInsFirst, "k=1 spare=1 down=2 lost=1 read=1"),
        (StandInRule::StandInsFirst, "spare=1 down=2 lost=1 read=1"),
        (StandInRule::EnoughHolders, "down=1 lost=1"),
        (StandInRule::EnoughHolders, "m=2 down=1 lost=2 read=1"),
        (StandInRule::ExposedWaits, "down=2 lost=1"),
        (StandInRule::StandInsFirst, "copy down=2 lost=1 read=1"),
        (StandInRule::CopyComplete, "copy m=2 down=2 lost=2"),
        (StandInRule::CopyComplete, "copy k=1 m=2 down=1 lost=2"),
        (StandInRule::FreedWhenFilled, "down=1 lost=1"),
        (StandInRule::ReadsAgain, "down=1 lost=1 read=1"),
        (StandInRule::OfflineMayHold, "down=3 lost=1 read=1"),
    ];

    fn build(words: &[&str], rules: Rules<StandInRule>) -> Result<Self, String> {
        let mut model = Self { rules, k: 2, m: 1, spare: 0, is_copy: false, budget: Budget::default() };
        let mut copy = 0;
        read_words(words, |name, number| {
            let place = match name {
                "k" => &mut model.k,
                "m" => &mut model.m,
                "spare" => &mut model.spare,
                "copy" => &mut copy,
                "down" => &mut model.budget.outages,
                "lost" => &mut model.budget.losses,
                "read" => &mut model.budget.reads,
                _ => return None,
            };
            *place = number;
            Some(())
        })?;
        let hosts = usize::from(model.k) + usize::from(model.m) + usize::from(model.spare);
        if model.k == 0 || model.m == 0 || hosts > HOSTS_MAX {
            return Err(format!("k and m are at least 1, and there are at most {HOSTS_MAX} hosts"));
        }
        Ok(Self { is_copy: copy > 0, ..model })
    }
}

impl StandIns {
    fn hold(&self, rule: StandInRule) -> bool {
        self.rules.hold(rule)
    }

    fn positions(&self) -> Bits {
        (0..self.k + self.m).collect()
    }

    fn hosts(&self) -> Bits {
        (0..self.k + self.m + self.spare).collect()
    }

    /// Whether these positions and stand-ins give k shards without the hosts `gone`.
    fn has_k(&self, shards: Bits, stand_ins: &[Bits; HOSTS_MAX], gone: Bits) -> bool {
        let exists = |index: &u8| (shards - gone).has(*index) || (stand_ins[usize::from(*index)] - gone).count() > 0;
        self.positions().iter().filter(exists).count() >= usize::from(self.k)
    }

    /// Whether they still do after the loss of any `losses` further hosts.
    fn survives(&self, shards: Bits, stand_ins: &[Bits; HOSTS_MAX], gone: Bits, losses: u8) -> bool {
        if losses == 0 {
            return self.has_k(shards, stand_ins, gone);
        }
        (self.hosts() - gone).iter().all(|host| self.survives(shards, stand_ins, gone | Bits::one(host), losses - 1))
    }

    fn begin_seal(&self, state: &State, steps: &mut Steps<State>) {
        let online = self.positions() - state.offline;
        if online.count() >= u32::from(self.k) {
            let mut next = *state;
            online.iter().for_each(|index| next.shards.add(index));
            next.seal = Seal::Placing { holes: self.positions() - online, answered: Default::default() };
            steps.add(next, || format!("positions {online} store their shards"));
        }
    }

    /// The hosts of which the owner would send a stand-in to one next.
    fn targets(&self, state: &State, holes: Bits, answered: &[Bits; HOSTS_MAX], hole: u8) -> Bits {
        let (holders, spare) = (answered[usize::from(hole)], self.hosts() - self.positions());
        let wanted = if self.hold(StandInRule::EnoughHolders) { u32::from(self.m) + 1 } else { 1 };
        let is_done = holders.count() >= wanted || !(holders & spare).is_empty();
        if is_done || !self.hold(StandInRule::StandInsFirst) {
            return Bits::NONE;
        }
        let unused = answered.iter().fold(spare - state.offline, |unused, holders| unused - *holders);
        match (unused.count(), self.k) {
            (0, 2..) => self.positions() - holes - holders - state.offline,
            _ => unused,
        }
    }

    fn place(&self, state: &State, holes: Bits, answered: [Bits; HOSTS_MAX], steps: &mut Steps<State>) {
        let mut is_done = true;
        for hole in holes.iter() {
            for host in self.targets(state, holes, &answered, hole).iter() {
                let (mut next, mut answered) = (*state, answered);
                next.stand_ins[usize::from(hole)].add(host);
                answered[usize::from(hole)].add(host);
                (next.seal, is_done) = (Seal::Placing { holes, answered }, false);
                steps.add(next, || format!("h{host} stores a stand-in for position {hole}"));
            }
        }
        if !is_done {
            return;
        }
        let losses = if self.is_copy && self.hold(StandInRule::CopyComplete) { self.m } else { 1 };
        let survives = self.survives(self.positions() - holes, &answered, Bits::NONE, losses);
        let is_judged = [StandInRule::ExposedWaits, StandInRule::StandInsFirst, StandInRule::EnoughHolders];
        let mut next = *state;
        if survives || !is_judged.into_iter().all(|rule| self.hold(rule)) {
            (next.seal, next.source) = (Seal::Done, Bits::NONE);
            steps.add(next, || "the seal succeeds, and the source is freed".to_owned());
        } else {
            next.seal = Seal::Open;
            if self.is_copy {
                // It is deleted at once. The next attempt has another name, which a late delete cannot reach.
                (next.shards, next.stand_ins) = Default::default();
            }
            steps.add(next, || "the seal fails".to_owned());
        }
    }

    fn repair(&self, state: &State, steps: &mut Steps<State>) {
        for index in (self.positions() - state.offline).iter() {
            let mut next = *state;
            if !state.shards.has(index) && self.has_k(state.shards, &state.stand_ins, state.offline) {
                next.shards.add(index);
                steps.add(next, || format!("position {index} is filled"));
            }
            let may_free = state.shards.has(index) || !self.hold(StandInRule::FreedWhenFilled);
            if may_free && !state.deletes.has(index) && state.stand_ins[usize::from(index)].count() > 0 {
                let mut next = *state;
                next.deletes.add(index);
                steps.add(next, || format!("the owner deletes the stand-ins of position {index}"));
            }
        }
        for index in state.deletes.iter() {
            for host in state.stand_ins[usize::from(index)].iter() {
                let mut next = *state;
                next.stand_ins[usize::from(index)].remove(host);
                steps.add(next, || format!("h{host} frees its stand-in for position {index}"));
            }
        }
    }

    /// Whether the answers prove that the positions, with stand-ins in place of those `found`, do not have k shards.
    fn is_missing(&self, state: &State, found: Bits) -> bool {
        let may_exist = |index: &u8| match found.has(*index) {
            true => state.stand_ins[usize::from(*index)].count() > 0,
            false => state.shards.has(*index) || state.offline.has(*index),
        };
        self.positions().iter().filter(may_exist).count() < usize::from(self.k)
    }

    fn read(&self, state: &State, steps: &mut Steps<State>) {
        let mut next = *state;
        match state.reader {
            Reader::Idle if state.left.reads > 0 && self.is_missing(state, Bits::NONE) => {
                next.left.reads -= 1;
                next.reader = Reader::Failed;
                steps.add(next, || "a reader finds fewer than k shards".to_owned());
            }
            Reader::Failed => {
                let is_listed = |index: &u8| (state.stand_ins[usize::from(*index)] - state.offline).count() > 0;
                let found: Bits = self.positions().iter().filter(is_listed).collect();
                next.reader = Reader::Listed { found, has_asked_all: state.offline.is_empty() };
                steps.add(next, || format!("the reader finds stand-ins for {found}"));
            }
            Reader::Listed { found, has_asked_all } => {
                let is_skipped = found.is_empty() && !self.hold(StandInRule::ReadsAgain);
                next.reader = match (is_skipped || self.is_missing(state, found), found.count()) {
                    (true, 0) if has_asked_all || !self.hold(StandInRule::OfflineMayHold) => Reader::CallsItLost,
                    (true, 1..) => Reader::Failed,
                    _ => Reader::Idle,
                };
                steps.add(next, || "the reader concludes".to_owned());
            }
            Reader::Idle | Reader::CallsItLost => {}
        }
    }

    fn fail(&self, state: &State, steps: &mut Steps<State>) {
        for host in self.hosts().iter() {
            let mut next = *state;
            if state.offline.has(host) {
                next.offline.remove(host);
                steps.add(next, || format!("h{host} returns"));
            } else if state.left.outages > 0 {
                next.left.outages -= 1;
                next.offline.add(host);
                steps.add_failure(next, || format!("h{host} goes offline"));
            }
            if state.left.losses > 0 {
                let mut next = *state;
                next.left.losses -= 1;
                next.source.remove(host);
                next.shards.remove(host);
                next.stand_ins.iter_mut().for_each(|holders| holders.remove(host));
                steps.add_failure(next, || format!("the disk of h{host} is replaced by a blank one"));
            }
        }
    }
}

impl Model for StandIns {
    type State = State;

    fn initial(&self) -> State {
        State { source: (0..=self.m).collect(), left: self.budget, ..State::default() }
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        match state.seal {
            Seal::Open => self.begin_seal(state, steps),
            Seal::Placing { holes, answered } => self.place(state, holes, answered, steps),
            Seal::Done => {
                self.repair(state, steps);
                self.read(state, steps);
            }
        }
        self.fail(state, steps);
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        if state.source.is_empty() && !self.has_k(state.shards, &state.stand_ins, Bits::NONE) {
            return Some("flushed data is lost with no more than m disks (R1)");
        }
        (state.reader == Reader::CallsItLost).then_some("data that exists is called lost")
    }
}
