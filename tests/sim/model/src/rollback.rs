//! The rollback of a guest in place (docs/design/guests.md#rollbacks): no guest starts and no point is cut with parts of two instants,
//! nothing that the guest has written is overwritten before a point has it, and a repeated or undoing command completes.
//!
//! The guest has two volumes and two files, which stand for its definition too. Each part holds the number of an instant. A command's
//! process and its daemon can die separately. The guest writes all its parts when it starts, and the hypervisor does not let it start
//! while it is being defined.

use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};
use std::ops::Range;

rules! {
    /// Rules of a rollback.
    RollbackRule {
        KeepsFirst = "keeps-first", "a point from before is cut before the volumes are marked";
        KeepsAll = "keeps-all", "the rollback is refused unless that point has the volumes and the state";
        NoClient = "no-client", "the marks fail if the volumes have a client, or have had one since that point began";
        MarksAll = "marks-all", "all volumes of that point are marked, also those that the target lacks";
        MarksRefuse = "marks-refuse", "no guest opens a marked volume";
        KeepsMarks = "keeps-marks", "a repetition takes the marks over, and keeps the point from before";
        StepsGuarded = "steps-guarded", "a volume is rolled back only while it has the command's token";
        OneProcess = "one-process", "a process holds a lock of the guest from before it begins until it has finished";
        FinishesLast = "finishes-last", "the marks are removed after the files were installed";
        PinsUnmarked = "pins-unmarked", "the owner of a marked volume does not pin it for a point";
        FilesCompared = "files-compared", "a point gets the state only if the files are the same after its snapshots";
    }
}

use RollbackRule as R;

const VOLUMES: Range<usize> = 0..2;
const FILES: Range<usize> = 2..4;
/// The first instant that no point has. The two before it are the targets.
const PRESENT: u8 = 2;
const ABSENT: u8 = u8::MAX;

/// The instant of each volume and file.
type Parts = [u8; 4];

fn is_one_instant(parts: &[u8]) -> bool {
    let present = || parts.iter().filter(|it| **it != ABSENT);
    present().min() == present().max()
}

/// A point that is being cut.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Cut {
    /// The number of steps that are done: read, select, pin, name and confirm.
    done: u8,
    parts: Parts,
    was_running: bool,
}

impl Cut {
    const SELECTED: u8 = 2;
    const DONE: u8 = 5;
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Ended,
    Begin,
    Keep(Cut),
    /// Replaces the marks that have this token.
    TakeOver(u8),
    /// Sets this part.
    Set(usize),
    Finish,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Command {
    phase: Phase,
    /// Without its process, only the daemon's steps remain.
    has_process: bool,
    token: u8,
    target: Parts,
    volumes: [bool; 2],
    admissions: u8,
}

/// Everything.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    parts: Parts,
    /// The token of each volume's mark, or 0.
    marks: [u8; 2],
    is_running: bool,
    /// It is also the admission counter.
    starts: u8,
    /// The points from before, oldest first.
    kept: Vec<Parts>,
    commands: [Command; 2],
    tokens: u8,
    /// That of the last command which has marked the volumes.
    last_target: Parts,
    plan: Cut,
    cuts: u8,
    broken: Option<&'static str>,
}

/// The model with its bounds.
#[derive(Clone, Copy)]
pub struct Rollback {
    rules: Rules<RollbackRule>,
    commands: u8,
    starts: u8,
    cuts: u8,
    may_undo: bool,
    has_added_disk: bool,
    is_full: bool,
}

impl Ruled for Rollback {
    type Rule = RollbackRule;
    const NAME: &'static str = "rollback";
    const WORDS: &'static str = "back (commands, two at once), start (of the guest), cut (points of plans), undo (a command may \
        choose the point from before), added (the targets lack the second disk, which suffices for a start), full (storing the state may fail)";
    const NEEDED: &'static [(RollbackRule, &'static str)] = &[
        (R::KeepsFirst, "back=1"),
        (R::KeepsAll, "back=1 full"),
        (R::NoClient, "back=1 start=1"),
        (R::MarksAll, "back=1 start=1 added"),
        (R::MarksRefuse, "back=1 start=1"),
        (R::KeepsMarks, "back=1"),
        (R::StepsGuarded, "back=2 start=1"),
        (R::OneProcess, "back=2 start=1"),
        (R::FinishesLast, "back=1 start=1"),
        (R::PinsUnmarked, "back=1 start=1 cut=1"),
        (R::FilesCompared, "back=1 start=1 cut=1"),
    ];

    fn build(words: &[&str], rules: Rules<RollbackRule>) -> Result<Self, String> {
        let mut model =
            Self { rules, commands: 1, starts: 0, cuts: 0, may_undo: false, has_added_disk: false, is_full: false };
        read_words(words, |name, number| {
            match name {
                "back" => model.commands = number,
                "start" => model.starts = number,
                "cut" => model.cuts = number,
                "undo" => model.may_undo = number > 0,
                "added" => model.has_added_disk = number > 0,
                "full" => model.is_full = number > 0,
                _ => return None,
            }
            Some(())
        })?;
        Ok(model)
    }
}

impl Rollback {
    fn target(&self, instant: u8) -> Parts {
        [instant, if self.has_added_disk { ABSENT } else { instant }, instant, instant]
    }

    /// The parts that the guest's definition names.
    fn used(&self, state: &State) -> Parts {
        let mut parts = state.parts;
        if self.has_added_disk && parts[FILES.end - 1] < PRESENT {
            parts[1] = ABSENT;
        }
        parts
    }

    /// Performs the next step of a cut; `None` if that fails.
    fn cut(&self, state: &mut State, mut cut: Cut) -> Option<Cut> {
        let is_marked = VOLUMES.into_iter().any(|at| cut.parts[at] != ABSENT && state.marks[at] != 0);
        match cut.done {
            0 => {
                cut.parts[FILES].copy_from_slice(&state.parts[FILES]);
                cut.was_running = state.is_running;
            }
            1 => VOLUMES.filter(|at| state.marks[*at] != 0).for_each(|at| cut.parts[at] = ABSENT),
            2 if is_marked && self.rules.hold(R::PinsUnmarked) => return None,
            2 => VOLUMES.for_each(|at| {
                if cut.parts[at] != ABSENT {
                    cut.parts[at] = self.used(state)[at];
                }
            }),
            3 if is_marked => return None,
            3 => {}
            _ => {
                let is_compared = self.rules.hold(R::FilesCompared) && !(cut.was_running && state.is_running);
                if is_compared && cut.parts[FILES] != state.parts[FILES] {
                    cut.parts[FILES].fill(ABSENT);
                }
                // A point without a volume is deleted.
                if cut.parts[VOLUMES] != [ABSENT; 2] && !is_one_instant(&cut.parts) {
                    state.broken = Some("a point has parts of two instants");
                }
            }
        }
        Some(Cut { done: cut.done + 1, ..cut })
    }

    fn command(&self, state: &mut State, target: Parts) -> Command {
        state.tokens += 1;
        Command { phase: Phase::Begin, has_process: true, token: state.tokens, target, ..Command::default() }
    }

    fn mark(state: &mut State, command: &Command) -> Phase {
        VOLUMES.filter(|at| command.volumes[*at]).for_each(|at| state.marks[at] = command.token);
        state.last_target = command.target;
        Phase::Set(0)
    }

    fn begin(&self, state: &State, command: &mut Command) -> Option<Phase> {
        let token = state.marks[0];
        if token == 0 || !self.rules.hold(R::KeepsMarks) {
            command.volumes = [0, 1].map(|at| command.target[at] != ABSENT);
            let done = if self.rules.hold(R::KeepsFirst) { 0 } else { Cut::DONE };
            return Some(Phase::Keep(Cut { done, ..Cut::default() }));
        }
        command.volumes = state.marks.map(|mark| mark != 0);
        let has_all = VOLUMES.into_iter().all(|at| command.target[at] == ABSENT || command.volumes[at]);
        (has_all || state.kept.last() == Some(&command.target)).then_some(Phase::TakeOver(token))
    }

    fn keep(&self, state: &mut State, command: &mut Command, cut: Cut) -> Option<Phase> {
        if cut.done == Cut::SELECTED {
            (!cut.was_running && !state.is_running && state.marks == [0; 2]).then_some(())?;
            command.admissions = state.starts;
        }
        if cut.done < Cut::DONE {
            let cut = self.cut(state, cut)?;
            if cut.done == Cut::DONE {
                let is_needed = |at: usize| FILES.contains(&at) || at == 0 || !self.has_added_disk;
                let lacks = (0..FILES.end).any(|at| is_needed(at) && cut.parts[at] == ABSENT);
                (!lacks || !self.rules.hold(R::KeepsAll)).then_some(())?;
                state.kept.push(cut.parts);
                command.volumes[1] |= self.rules.hold(R::MarksAll) && cut.parts[1] != ABSENT;
            }
            return Some(Phase::Keep(cut));
        }
        let is_unused = !state.is_running && state.starts == command.admissions;
        (state.marks == [0; 2] && (is_unused || !self.rules.hold(R::NoClient))).then(|| Self::mark(state, command))
    }

    fn set(&self, state: &mut State, command: &Command, at: usize) -> Option<Phase> {
        if FILES.contains(&at) {
            command.has_process.then_some(())?;
            if !self.rules.hold(R::FinishesLast) {
                state.marks = [0; 2];
            }
        } else if command.volumes[at] && self.rules.hold(R::StepsGuarded) && state.marks[at] != command.token {
            return None;
        }
        if command.target[at] != ABSENT {
            let old = std::mem::replace(&mut state.parts[at], command.target[at]);
            if old >= PRESENT && !state.kept.contains(&[old; 4]) {
                state.broken = Some("what the guest has written is lost");
            }
        }
        Some(if at + 1 < FILES.end { Phase::Set(at + 1) } else { Phase::Finish })
    }

    /// Performs the next step of a command. One that is refused ends.
    fn advance(&self, state: &mut State, slot: usize) {
        let mut command = state.commands[slot];
        let next = match command.phase {
            Phase::Ended => None,
            Phase::Begin => self.begin(state, &mut command),
            Phase::Keep(cut) => self.keep(state, &mut command, cut),
            Phase::TakeOver(token) => (state.marks[0] == token).then(|| Self::mark(state, &command)),
            Phase::Set(at) => self.set(state, &command, at),
            Phase::Finish => {
                if state.marks[0] == command.token {
                    state.marks = [0; 2];
                }
                None
            }
        };
        state.commands[slot] = next.map_or_default(|phase| Command { phase, ..command });
    }

    /// Whether a command that meets no fault leaves the guest at `target`, and lets it start.
    fn completes(&self, state: &State, target: Parts) -> bool {
        let mut state = State { is_running: false, ..state.clone() };
        state.commands[0] = self.command(&mut state, target);
        while state.commands[0].phase != Phase::Ended {
            self.advance(&mut state, 0);
        }
        state.marks == [0; 2] && self.used(&state) == target
    }

    fn opens(&self, state: &State) -> bool {
        let needs_only_second = self.has_added_disk && self.used(state)[1] != ABSENT;
        state.marks[1] == 0 && (state.marks[0] == 0 || needs_only_second) || !self.rules.hold(R::MarksRefuse)
    }

    fn start(&self, state: &mut State) {
        if !is_one_instant(&self.used(state)) {
            state.broken = Some("the guest starts with parts of two instants");
        }
        (state.is_running, state.starts) = (true, state.starts + 1);
        state.parts = [PRESENT + state.starts; 4];
    }
}

impl Model for Rollback {
    type State = State;

    fn initial(&self) -> State {
        State { parts: [PRESENT; 4], last_target: self.target(0), ..State::default() }
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        let mut step = |words: &dyn Fn() -> String, change: &dyn Fn(&mut State)| {
            let mut next = state.clone();
            change(&mut next);
            steps.add(next, words);
        };
        let is_locked = self.rules.hold(R::OneProcess) && state.commands.iter().any(|it| it.has_process);
        let free = state.commands.iter().position(|it| it.phase == Phase::Ended);
        if let Some(slot) = free.filter(|_| state.tokens < self.commands && !is_locked) {
            let before = state.kept.last().copied().filter(|_| self.may_undo);
            for target in [self.target(0), self.target(1)].into_iter().chain(before) {
                step(&|| format!("command {} is to return to instant {}", state.tokens + 1, target[0]), &|state| {
                    state.commands[slot] = self.command(state, target);
                });
            }
        }
        for (slot, command) in state.commands.iter().enumerate().filter(|(_, it)| it.phase != Phase::Ended) {
            let token = command.token;
            step(&|| format!("command {token} {}", describe(command.phase)), &|state| self.advance(state, slot));
            step(&|| format!("command {token} dies"), &|state| state.commands[slot] = Command::default());
            step(&|| format!("the process of command {token} dies"), &|state| state.commands[slot].has_process = false);
            if let Phase::Keep(mut cut @ Cut { done: Cut::SELECTED, .. }) = command.phase
                && self.is_full
            {
                cut.parts[FILES].fill(ABSENT);
                step(&|| format!("command {token} cannot store the state"), &|state| {
                    state.commands[slot].phase = Phase::Keep(cut);
                });
            }
        }
        if state.plan.done > 0 || state.cuts < self.cuts {
            step(&|| format!("a plan {}", describe(Phase::Keep(state.plan))), &|state| {
                state.cuts += u8::from(state.plan.done == 0);
                state.plan = self.cut(state, state.plan).filter(|cut| cut.done < Cut::DONE).unwrap_or_default();
            });
        }
        if state.is_running {
            step(&|| "the guest stops".to_owned(), &|state| state.is_running = false);
        } else if state.starts < self.starts && self.opens(state) {
            step(&|| "the guest starts, and writes".to_owned(), &|state| self.start(state));
        }
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        if state.broken.is_some() {
            state.broken
        } else if !self.completes(state, state.last_target) {
            Some("a repeated command does not complete")
        } else if state.kept.last().is_some_and(|before| state.marks != [0; 2] && !self.completes(state, *before)) {
            Some("an interrupted rollback cannot be undone")
        } else {
            None
        }
    }
}

fn describe(phase: Phase) -> &'static str {
    const CUT: [&str; 6] = [
        "reads the guest",
        "selects the unmarked volumes",
        "pins them",
        "names the pins",
        "reads the guest again",
        "marks the volumes",
    ];
    const SET: [&str; 4] =
        ["rolls the first volume back", "rolls the second volume back", "installs a file", "installs the rest"];
    match phase {
        Phase::Ended | Phase::Begin => "looks for marks",
        Phase::Keep(cut) => CUT[usize::from(cut.done)],
        Phase::TakeOver(_) => "takes the marks over",
        Phase::Set(at) => SET[at],
        Phase::Finish => "removes its marks",
    }
}
