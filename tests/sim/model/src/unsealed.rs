//! Turns (R8, docs/design/space.md#unsealed-data): any number of volumes leaves the device reserve with space for a seal.
//!
//! One host writes to one device, and each volume sends one request. Space is counted in halves of an open segment. A seal takes one
//! before it frees the segment, and keeps it if the request was a write. Each request makes one half garbage.

use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of turns.
    TurnRule {
        WritesTakeTurns = "writes-take-turns", "one volume writes at a time";
        TrimsTakeTurns = "trims-take-turns", "one volume trims at a time";
        SealsInTurn = "seals-in-turn", "in a full pool, a turn lasts until its segment is sealed";
        KeptWhenFull = "kept-when-full", "a write keeps its turn while it waits for space";
        OwnTrimTurns = "own-trim-turns", "trims do not wait for the turns of writes";
        TurnsExpire = "turns-expire", "a stalled volume loses its turn";
    }
}

const VOLUMES_MAX: usize = 8;
const SEGMENT: u8 = 2;
/// What the cleaner needs for a copy.
const COPY: u8 = 1;
/// The segments of both turns and of a stalled volume, and a seal.
const RESERVE: u8 = 3 * SEGMENT + 2;

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Stage {
    #[default]
    Done,
    Idle,
    Queued,
    /// The engine has the request, and sets a write aside while the pool is full.
    Submitted,
    /// Its record is on the way to the device.
    Accepted,
    Open,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Volume {
    stage: Stage,
    is_trim: bool,
    has_turn: bool,
    is_stalled: bool,
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// Sorted.
    volumes: [Volume; VOLUMES_MAX],
    /// With the reserve.
    free: u8,
    garbage: u8,
    /// The host learns it from an append that needed the reserve.
    is_full: bool,
    stalls: u8,
}

impl State {
    fn with(mut self, at: usize, volume: Volume) -> Self {
        self.volumes[at] = volume;
        self.volumes.sort_unstable();
        self
    }
}

/// The model with its bounds.
pub struct Unsealed {
    rules: Rules<TurnRule>,
    initial: State,
}

impl Ruled for Unsealed {
    type Rule = TurnRule;
    const NAME: &'static str = "unsealed";
    const WORDS: &'static str = "volumes (6), free (beside the reserve: 2), stall (volumes that stop for good)";
    const NEEDED: &'static [(TurnRule, &'static str)] = &[
        (TurnRule::WritesTakeTurns, "volumes=6"),
        (TurnRule::TrimsTakeTurns, "volumes=6"),
        (TurnRule::SealsInTurn, "volumes=6"),
        (TurnRule::KeptWhenFull, "volumes=7"),
        (TurnRule::OwnTrimTurns, "volumes=3 free=0 stall=1"),
        (TurnRule::TurnsExpire, "volumes=6 stall=1"),
    ];

    fn build(words: &[&str], rules: Rules<TurnRule>) -> Result<Self, String> {
        let (mut initial, mut volumes, mut free) = (State::default(), 6, SEGMENT);
        read_words(words, |name, number| {
            match name {
                "volumes" => volumes = number,
                "free" => free = number,
                "stall" => initial.stalls = number,
                _ => return None,
            }
            (usize::from(number) <= VOLUMES_MAX).then_some(())
        })?;
        initial.free = RESERVE + free;
        initial.volumes.iter_mut().rev().take(volumes.into()).for_each(|volume| volume.stage = Stage::Idle);
        Ok(Self { rules, initial })
    }
}

impl Unsealed {
    fn hold(&self, rule: TurnRule) -> bool {
        self.rules.hold(rule)
    }

    fn may_begin(&self, state: &State, is_trim: bool) -> bool {
        let competes = |other: &Volume| other.is_trim == is_trim || !self.hold(TurnRule::OwnTrimTurns);
        !self.hold(if is_trim { TurnRule::TrimsTakeTurns } else { TurnRule::WritesTakeTurns })
            || !state.volumes.iter().any(|other| other.has_turn && competes(other))
    }

    /// The next step of a volume that is not stalled.
    fn advance(&self, state: &State, at: usize) -> Option<(State, &'static str)> {
        let volume = state.volumes[at];
        match volume.stage {
            Stage::Queued if self.may_begin(state, volume.is_trim) => {
                Some((state.with(at, Volume { stage: Stage::Submitted, has_turn: true, ..volume }), "begins its turn"))
            }
            Stage::Submitted if volume.is_trim || !state.is_full => {
                Some((state.with(at, Volume { stage: Stage::Accepted, ..volume }), "sends its record"))
            }
            Stage::Submitted if volume.has_turn && !self.hold(TurnRule::KeptWhenFull) => {
                Some((state.with(at, Volume { has_turn: false, ..volume }), "loses its turn while it waits"))
            }
            Stage::Accepted if state.free >= SEGMENT => {
                let free = state.free - SEGMENT;
                let is_full = state.is_full || free < RESERVE;
                let has_turn = is_full && self.hold(TurnRule::SealsInTurn);
                let next = State { free, is_full, ..*state };
                Some((next.with(at, Volume { stage: Stage::Open, has_turn, ..volume }), "opens a segment"))
            }
            Stage::Open if state.free > 0 => {
                let free = state.free + SEGMENT - u8::from(!volume.is_trim);
                Some((State { free, garbage: state.garbage + 1, ..*state }.with(at, Volume::default()), "seals"))
            }
            _ => None,
        }
    }

    /// What the system does without guests and failures.
    fn work(&self, state: &State) -> Vec<(State, String)> {
        let mut work = Vec::new();
        for (at, volume) in state.volumes.iter().enumerate() {
            let expired = (volume.has_turn && self.hold(TurnRule::TurnsExpire))
                .then(|| (state.with(at, Volume { has_turn: false, ..*volume }), "is stalled, and loses its turn"));
            let step = if volume.is_stalled { expired } else { self.advance(state, at) };
            let kind = if volume.is_trim { "trim" } else { "write" };
            work.extend(step.map(|(next, words)| (next, format!("a {kind} {words} ({} free)", next.free))));
        }
        if state.garbage > 0 && state.free >= COPY {
            let next = State { free: state.free + 1, garbage: state.garbage - 1, ..*state };
            work.push((next, "the cleaner frees garbage".to_owned()));
        }
        if state.is_full && state.free >= RESERVE {
            work.push((State { is_full: false, ..*state }, "the host finds free space".to_owned()));
        }
        work
    }
}

impl Model for Unsealed {
    type State = State;

    fn initial(&self) -> State {
        self.initial
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        for (next, words) in self.work(state) {
            steps.add(next, || words);
        }
        for (at, &volume) in state.volumes.iter().enumerate() {
            for is_trim in [false, true].into_iter().filter(|_| volume.stage == Stage::Idle) {
                let next = state.with(at, Volume { stage: Stage::Queued, is_trim, ..volume });
                steps.add(next, || format!("a guest {}", if is_trim { "trims" } else { "writes" }));
            }
            if volume.has_turn && !volume.is_stalled && state.stalls > 0 {
                let next = State { stalls: state.stalls - 1, ..*state }.with(at, Volume { is_stalled: true, ..volume });
                steps.add_failure(next, || "a volume stalls in its turn".to_owned());
            }
        }
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let holds_space = |volume: &Volume| volume.is_stalled && volume.stage == Stage::Open;
        // Then no garbage is in the way of a write.
        let is_exhausted = state.is_full && state.garbage == 0 && state.volumes.iter().any(holds_space);
        let waits = |volume: &Volume| match volume.stage {
            Stage::Done | Stage::Idle => false,
            Stage::Queued | Stage::Submitted => volume.is_trim || !is_exhausted,
            Stage::Accepted | Stage::Open => true,
        };
        (state.volumes.iter().any(|volume| !volume.is_stalled && waits(volume)) && self.work(state).is_empty())
            .then_some("a request waits, and the system can do nothing (R8)")
    }
}
