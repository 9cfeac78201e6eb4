//! A voter whose disk stalls, and its observer (docs/design/metadata.md#the-system-disk): its host sees only entries that a
//! majority has stored, each request has one effect and gets its own outcome, and all requests end although the disk never does.
//!
//! There is one leader, which has stored its whole log, and one other voter. Elections are left out, because an observer sends
//! nothing that takes part in them. Proposals may be lost, repeated and reordered.

use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of an observer.
    ObserverRule {
        Observes = "observes", "a replica that waits for its disk gets an observer, which fetches entries";
        NoAcks = "no-acks", "an observer acknowledges nothing";
        OnlyCommitted = "only-committed", "a leader sends an observer only committed entries";
        KeepsNumbers = "keeps-numbers", "an observer continues the replica's numbering of proposals";
        ReturnsFirst = "returns-first", "the replica takes its requests back before it applies anything";
        ViewAdvances = "view-advances", "the view stays while the replica catches up with its observer";
    }
}

const REQUESTS_MAX: usize = 3;

/// A request, and its number among the proposals of its host.
type Proposal = (u8, u8);

/// Everything. Positions are lengths of prefixes of the leader's log.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    log: Vec<Proposal>,
    committed: usize,
    /// What the other voter and this host's replica have stored.
    peer: usize,
    stored: usize,
    /// The write for which the replica waits, and the commit index that it will then apply.
    writing: Option<(usize, usize)>,
    applied: usize,
    observed: Option<usize>,
    view: usize,
    /// The current number of each request that waits.
    waiting: [Option<u8>; REQUESTS_MAX],
    requests: u8,
    last_number: u8,
    /// All proposals that were sent. Any of them may still arrive.
    sent: Vec<Proposal>,
    broken: Option<&'static str>,
}

impl State {
    /// Whether an entry takes effect: a number that is not the highest so far is skipped.
    fn is_effective(&self, at: usize) -> bool {
        self.log[..at].iter().all(|earlier| earlier.1 < self.log[at].1)
    }

    fn send(&mut self, request: usize) {
        self.last_number += 1;
        self.waiting[request] = Some(self.last_number);
        self.sent.push((request as u8, self.last_number));
    }

    /// Answers the request of each entry, and renumbers those that it has overtaken.
    fn notice(&mut self, entries: std::ops::Range<usize>) {
        for at in entries {
            let (proposer, number) = self.log[at];
            for request in 0..REQUESTS_MAX {
                match self.waiting[request].filter(|_| self.is_effective(at)) {
                    Some(own) if own == number && usize::from(proposer) != request => {
                        self.broken = Some("a request gets the outcome of another");
                    }
                    Some(own) if own == number => self.waiting[request] = None,
                    Some(own) if own < number => self.send(request),
                    _ => {}
                }
            }
        }
    }
}

/// The model with its bounds.
pub struct Observer {
    rules: Rules<ObserverRule>,
    requests: u8,
    entries: usize,
}

impl Ruled for Observer {
    type Rule = ObserverRule;
    const NAME: &'static str = "observer";
    const WORDS: &'static str = "w (requests, at most 3), entries (in the log, except in the check of progress)";
    const NEEDED: &'static [(ObserverRule, &'static str)] = &[
        (ObserverRule::Observes, "w=1 entries=1"),
        (ObserverRule::NoAcks, "w=1 entries=1"),
        (ObserverRule::OnlyCommitted, "w=1 entries=1"),
        (ObserverRule::KeepsNumbers, "w=2 entries=2"),
        (ObserverRule::ReturnsFirst, "w=2 entries=3"),
        (ObserverRule::ViewAdvances, "w=1 entries=1"),
    ];

    fn build(words: &[&str], rules: Rules<ObserverRule>) -> Result<Self, String> {
        let mut model = Self { rules, requests: 2, entries: 3 };
        read_words(words, |name, number| {
            match (name, number) {
                ("w", 0..=3) => model.requests = number,
                ("entries", _) => model.entries = number.into(),
                _ => return None,
            }
            Some(())
        })?;
        Ok(model)
    }
}

impl Observer {
    fn show(&self, state: &mut State, applied: usize) {
        if applied < state.view && !self.rules.hold(ObserverRule::ViewAdvances) {
            state.broken = Some("the view goes back");
        }
        state.view = state.view.max(applied);
    }

    fn observe(&self, state: &mut State) {
        if state.writing.is_some() && state.observed.is_none() && self.rules.hold(ObserverRule::Observes) {
            state.observed = Some(state.applied);
            state.last_number *= u8::from(self.rules.hold(ObserverRule::KeepsNumbers));
        }
    }

    fn fetch(&self, state: &mut State) {
        let Some(observed) = state.observed else { return };
        let end = if self.rules.hold(ObserverRule::OnlyCommitted) { state.committed } else { state.log.len() };
        state.notice(observed..end);
        state.observed = Some(end);
        self.show(state, end);
    }

    fn complete_write(&self, state: &mut State, (stored, committed): (usize, usize)) {
        let has_requests = state.observed.take().is_none() || self.rules.hold(ObserverRule::ReturnsFirst);
        if has_requests {
            state.notice(state.applied..committed);
        }
        (state.writing, state.stored, state.applied) = (None, stored, committed);
        self.show(state, committed);
    }

    /// Whether all requests end if messages arrive, and the write that has begun never ends.
    fn progresses(&self, state: &State) -> bool {
        let mut state = state.clone();
        self.observe(&mut state);
        for _ in 0..=REQUESTS_MAX {
            let mut waiting = Vec::from_iter((0..).zip(state.waiting).filter_map(|(at, number)| Some((at, number?))));
            waiting.sort_by_key(|proposal| proposal.1);
            state.log.extend(waiting);
            (state.peer, state.committed) = (state.log.len(), state.log.len());
            self.fetch(&mut state);
        }
        state.waiting.iter().all(Option::is_none)
    }
}

impl Model for Observer {
    type State = State;

    fn initial(&self) -> State {
        State::default()
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        let mut step = |words: &'static str, change: &dyn Fn(&mut State)| {
            let mut next = state.clone();
            change(&mut next);
            steps.add(next, || words.to_owned());
        };
        if state.requests < self.requests {
            step("the host makes a request", &|state| {
                state.send(state.requests.into());
                state.requests += 1;
            });
        }
        for proposal in state.sent.iter().filter(|_| state.log.len() < self.entries) {
            step("a proposal arrives", &|state| state.log.push(*proposal));
        }
        step("the other voter stores the log", &|state| state.peer = state.log.len());
        step("the leader commits", &|state| {
            let is_acknowledged = state.observed.is_some() && !self.rules.hold(ObserverRule::NoAcks);
            let acknowledged = if is_acknowledged { state.log.len() } else { state.stored };
            state.committed = state.committed.max(state.peer).max(acknowledged);
        });
        match state.writing {
            Some(write) => step("the write ends", &|state| self.complete_write(state, write)),
            None => {
                step("the replica begins a write", &|state| state.writing = Some((state.log.len(), state.committed)))
            }
        }
        step("the write takes long", &|state| self.observe(state));
        step("the observer fetches", &|state| self.fetch(state));
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let effects =
            |request| (0..state.log.len()).filter(|at| state.log[*at].0 == request && state.is_effective(*at)).count();
        if state.view > state.peer.max(state.stored) {
            Some("the host sees an entry that only the leader has stored")
        } else if (0..state.requests).any(|request| effects(request) > 1) {
            Some("a request has two effects")
        } else if state.broken.is_none() && state.writing.is_some() && !self.progresses(state) {
            Some("a request waits for the disk")
        } else {
            state.broken
        }
    }
}
