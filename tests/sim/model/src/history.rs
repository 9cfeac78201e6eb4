//! Hosts that are restored from images (docs/design/history.md): no request crosses between two histories, evidence that can be
//! reached prevents a divergence, no history frees what an earlier one needs, and the rules neither halt nor block a cluster that has lost nothing.
//!
//! Raft is reduced to elections and commits by a majority, each in one step, so a log has only committed entries. Any set of hosts
//! may meet in a step, which covers outages and partitions. Hosts compare terms; the promises compare the entries themselves.

use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules for restored hosts.
    HistoryRule {
        UniqueTerms = "unique-terms", "no term is used twice";
        ReadDisks = "read-disks", "a starting host reads the copy on its data disk";
        AskPeers = "ask-peers", "a starting host asks the hosts that it reaches";
        KnownEntries = "known-entries", "nobody votes for a log that ends before a known entry";
        Greet = "greet", "a host compares the sender's lineage before it serves a request";
        StayHalted = "stay-halted", "a halted host stays halted after a restart";
        KeepGarbage = "keep-garbage", "a host frees nothing until it has asked the hosts that its start has missed";
        PassUnmet = "pass-unmet", "a greeting names those hosts, and its receiver must ask them too";
        NameFirst = "name-first", "a starting host acknowledges no entry before its greeting names them";
        QuorumVouches = "quorum-vouches", "a starting host names no host only if a quorum without it confirms its leader";
        Lapse = "lapse", "a voter that has had no leader for some time asks the hosts like a starting one";
        NoticeSuspension = "notice-suspension", "a voter whose hardware clock has jumped does the same before it takes an entry";
        MarksLog = "marks-log", "a starting host is continuous only if its log reaches the mark in its memory";
        MarksUnmet = "marks-unmet", "a host with unmet hosts is not continuous, and leaves no mark";
        ComparesClocks = "compares-clocks", "voters are continuous together only if their wall clocks agree";
        NoticesStep = "notices-step", "a host whose wall clock has stepped is not continuous until it has a leader";
        RecoverIntact = "recover-intact", "intact voters may be recovered if none has the newest entry";
    }
}

const HOSTS_MAX: usize = 4;
const ENTRIES_MAX: usize = 4;

/// The term of each entry, and a number that identifies it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Log {
    entries: [(u8, u8); ENTRIES_MAX],
    length: u8,
}

impl Log {
    fn entries(&self) -> &[(u8, u8)] {
        &self.entries[..self.length.into()]
    }

    fn end(&self) -> (u8, u8) {
        (self.entries().last().map_or(0, |last| last.0), self.length)
    }

    fn has_other_terms(&self, other: &Self) -> bool {
        self.entries().iter().zip(other.entries()).any(|(own, theirs)| own.0 != theirs.0)
    }

    fn differs(&self, other: &Self) -> bool {
        self.entries().iter().zip(other.entries()).any(|(own, theirs)| own != theirs)
    }

    /// Whether it has committed an entry in place of one of `other`.
    fn replaces(&self, other: &Self) -> bool {
        let mut pairs = self.entries().iter().zip(other.entries());
        pairs.find(|(own, theirs)| own != theirs).is_some_and(|(own, theirs)| own.1 > theirs.1)
    }

    fn extend(&mut self, other: Self) {
        if other.length > self.length {
            *self = other;
        }
    }
}

/// A wall clock.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Clock {
    #[default]
    Right,
    /// It was restored with the memory.
    Behind,
    /// It was set right, and the host has had no leader since.
    Stepped,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Host {
    term: u8,
    log: Log,
    /// The copy on its data disk.
    copy: Log,
    known: Log,
    leads: bool,
    is_halted: bool,
    /// The hosts that it must ask before it frees anything, as bits.
    unmet: u8,
    /// Its greeting does not name them yet.
    is_asking: bool,
    /// It is asking, and was continuous before.
    was_continuous: bool,
    clock: Clock,
    /// It compares entries by their digests too. Only a leader that is restored with its memory makes that necessary.
    has_digests: bool,
    /// For the promises: the length of the longest log that it could reach at its start, and whether it has halted.
    reached: u8,
    has_halted: bool,
}

impl Host {
    fn named(&self) -> u8 {
        if self.is_asking { 0 } else { self.unmet }
    }

    fn learn(&mut self, log: Log, is_halted: bool) {
        if is_halted || self.known.has_other_terms(&log) || (self.has_digests && self.known.differs(&log)) {
            (self.is_halted, self.has_halted, self.leads) = (true, true, false);
        } else {
            self.known.extend(log);
        }
    }
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    hosts: [Host; HOSTS_MAX],
    /// The terms that were used, as bits.
    terms: u8,
    commits: u8,
    restores: u8,
    restarts: u8,
    /// Two entries were committed at one index.
    has_diverged: bool,
    broken: Option<&'static str>,
}

/// The model with its bounds.
pub struct History {
    rules: Rules<HistoryRule>,
    hosts: usize,
    /// The first hosts vote.
    voters: usize,
    commits: u8,
    restores: u8,
    restarts: u8,
    /// Whether hosts free garbage, which multiplies the states.
    frees: bool,
    /// Whether images include the memory.
    has_memory: bool,
    /// Whether the hardware clock shows such a restore. Nothing is then assumed about the time that it takes.
    has_clock: bool,
}

impl Ruled for History {
    type Rule = HistoryRule;
    const NAME: &'static str = "history";
    const WORDS: &'static str = "hosts (at most 4), voters, w (entries committed, at most 4), restore, restart, free (1: hosts free garbage), \
         memory (1: a restored host continues without a start), clock (1: its hardware clock then jumps)";
    const NEEDED: &'static [(HistoryRule, &'static str)] = &[
        (HistoryRule::UniqueTerms, "hosts=2 voters=1 w=3 restore=1"),
        (HistoryRule::ReadDisks, "hosts=1 voters=1 w=3 restore=1"),
        (HistoryRule::AskPeers, "hosts=3 voters=2 w=2 restore=2"),
        (HistoryRule::KnownEntries, "hosts=3 voters=3 w=2 restore=1"),
        (HistoryRule::Greet, "hosts=3 voters=3 w=3 restore=1"),
        (HistoryRule::StayHalted, "hosts=2 voters=1 w=3 restore=1 restart=1"),
        (HistoryRule::KeepGarbage, "hosts=3 voters=1 w=2 restore=1 free=1"),
        (HistoryRule::PassUnmet, "hosts=3 voters=1 w=2 restore=1 free=1"),
        (HistoryRule::NameFirst, "hosts=3 voters=3 w=3 restore=1 free=1"),
        (HistoryRule::QuorumVouches, "hosts=3 voters=3 w=3 restore=1 free=1"),
        (HistoryRule::Lapse, "hosts=3 voters=3 w=3 restore=1 free=1 memory=1"),
        (HistoryRule::NoticeSuspension, "hosts=3 voters=1 w=2 restore=1 free=1 memory=1 clock=1"),
        (HistoryRule::MarksLog, "hosts=3 voters=3 w=3 restore=1 free=1"),
        (HistoryRule::MarksUnmet, "hosts=3 voters=1 w=2 restore=1 restart=1 free=1"),
        (HistoryRule::ComparesClocks, "hosts=3 voters=3 w=3 restore=1 free=1 memory=1"),
        (HistoryRule::NoticesStep, "hosts=3 voters=3 w=3 restore=1 free=1 memory=1"),
        (HistoryRule::RecoverIntact, "hosts=2 voters=1 w=1 restore=1"),
    ];

    fn build(words: &[&str], rules: Rules<HistoryRule>) -> Result<Self, String> {
        let mut model = Self {
            rules,
            hosts: 3,
            voters: 3,
            commits: 2,
            restores: 0,
            restarts: 0,
            frees: false,
            has_memory: false,
            has_clock: false,
        };
        read_words(words, |name, number| {
            match (name, number) {
                ("hosts", 1..=4) => model.hosts = number.into(),
                ("voters", 1..=4) => model.voters = number.into(),
                ("w", 0..=4) => model.commits = number,
                ("restore", _) => model.restores = number,
                ("restart", _) => model.restarts = number,
                ("free", 0..=1) => model.frees = number == 1,
                ("memory", 0..=1) => model.has_memory = number == 1,
                ("clock", 0..=1) => model.has_clock = number == 1,
                _ => return None,
            }
            Some(())
        })?;
        Ok(Self { voters: model.voters.min(model.hosts), ..model })
    }
}

fn members(set: u8) -> impl Iterator<Item = usize> {
    (0..HOSTS_MAX).filter(move |host| set >> host & 1 == 1)
}

impl History {
    fn majorities(&self, with: usize) -> impl Iterator<Item = u8> {
        (0..1_u8 << self.voters).filter(move |set| set >> with & 1 == 1 && set.count_ones() as usize * 2 > self.voters)
    }

    fn is_continuous(&self, host: &Host) -> bool {
        let has_met_all = host.unmet == 0 || !self.rules.hold(HistoryRule::MarksUnmet);
        let has_stepped = host.clock == Clock::Stepped && self.rules.hold(HistoryRule::NoticesStep);
        !host.is_halted && !has_stepped && if host.is_asking { host.was_continuous } else { has_met_all }
    }

    /// The host names nobody, because it and a majority of the voters are continuous. It learns their histories.
    fn prove(&self, mut state: State, at: usize, majority: u8) -> Option<State> {
        let own = state.hosts[at];
        let agrees = |host: &Host| {
            (host.clock == Clock::Behind) == (own.clock == Clock::Behind)
                || !self.rules.hold(HistoryRule::ComparesClocks)
        };
        let proves = |host: usize| self.is_continuous(&state.hosts[host]) && agrees(&state.hosts[host]);
        if !members(majority | 1 << at).all(proves) {
            return None;
        }
        for voter in members(majority).map(|voter| state.hosts[voter]).collect::<Vec<_>>() {
            state.hosts[at].learn(voter.known, false);
        }
        let host = &mut state.hosts[at];
        (host.unmet, host.is_asking, host.was_continuous) = (0, false, false);
        Some(state)
    }

    /// A request that may delete or overwrite data. Returns whether it is served.
    fn request(&self, state: &mut State, from: usize, to: usize) -> bool {
        let (sender, receiver) = (state.hosts[from], &mut state.hosts[to]);
        if self.rules.hold(HistoryRule::Greet) {
            receiver.learn(sender.known, sender.is_halted);
        }
        if self.rules.hold(HistoryRule::PassUnmet) {
            receiver.unmet |= sender.named() & !(1 << to);
            receiver.was_continuous &= sender.named() & !(1 << to) == 0;
        }
        if !receiver.is_halted && (sender.log.differs(&receiver.log) || sender.log.differs(&receiver.copy)) {
            state.broken = Some("a host serves a request from another history");
        }
        !receiver.is_halted
    }

    fn replicate(&self, state: &mut State, leader: usize, to: usize) -> bool {
        let Host { term, log, .. } = state.hosts[leader];
        let listens = !state.hosts[to].is_asking || !self.rules.hold(HistoryRule::NameFirst);
        let is_accepted = listens && self.request(state, leader, to) && state.hosts[to].term <= term;
        if is_accepted {
            let host = &mut state.hosts[to];
            (host.term, host.leads) = (term, to == leader);
            host.log.extend(log);
            host.copy.extend(log);
            // The acknowledgement is a message of its own, which follows a greeting.
            let unmet = if self.rules.hold(HistoryRule::PassUnmet) { host.named() } else { 0 };
            state.hosts[leader].unmet |= unmet & !(1 << leader);
        }
        is_accepted
    }

    fn commit(&self, mut state: State, leader: usize, majority: u8) -> Option<State> {
        let host = &mut state.hosts[leader];
        state.has_diverged |= host.log.length < state.commits;
        state.commits += 1;
        host.log.entries[usize::from(host.log.length)] = (host.term, state.commits);
        host.log.length += 1;
        host.learn(host.log, false);
        let is_committed = members(majority).all(|voter| self.replicate(&mut state, leader, voter));
        for voter in members(majority) {
            let clock = &mut state.hosts[voter].clock;
            *clock = if *clock == Clock::Stepped { Clock::Right } else { *clock };
        }
        is_committed.then_some(state)
    }

    fn raft_elects(state: &State, candidate: usize, majority: u8) -> bool {
        members(majority).all(|voter| state.hosts[voter].log.end() <= state.hosts[candidate].log.end())
    }

    fn is_elected(&self, state: &State, candidate: usize, majority: u8) -> bool {
        let has_known = |voter: usize| state.hosts[voter].known.end() <= state.hosts[candidate].log.end();
        Self::raft_elects(state, candidate, majority)
            && members(majority).all(|voter| !state.hosts[voter].is_halted && !state.hosts[voter].is_asking)
            && (members(majority).all(has_known) || !self.rules.hold(HistoryRule::KnownEntries))
    }

    fn elections(&self, state: &State, candidate: usize, majority: u8, steps: &mut Steps<State>) {
        let mut state = *state;
        let meets = |voter| self.request(&mut state, candidate, voter) && self.request(&mut state, voter, candidate);
        if !members(majority).all(meets) || !self.is_elected(&state, candidate, majority) {
            return;
        }
        if members(majority).any(|voter| state.hosts[voter].reached > state.hosts[candidate].log.length) {
            state.broken = Some("the quorum goes back although the evidence could be reached");
            return steps.add(state, || format!("host {candidate} is elected by {majority:b}"));
        }
        let first = members(majority).map(|voter| state.hosts[voter].term + 1).max().unwrap_or(1);
        let is_unique = self.rules.hold(HistoryRule::UniqueTerms);
        for term in
            (first..=self.commits).filter(|it| if is_unique { state.terms >> it & 1 == 0 } else { *it == first })
        {
            let mut next = State { terms: state.terms | 1 << term, ..state };
            next.hosts[candidate].term = term;
            if let Some(next) = self.commit(next, candidate, majority) {
                steps.add(next, || format!("host {candidate} is elected by {majority:b} in term {term}, and commits"));
            }
        }
    }

    /// `has_mark`: its memory says that it was continuous with this log.
    fn starts(&self, state: &State, at: usize, has_mark: bool, how: &str, steps: &mut Steps<State>) {
        for reached in (0..1_u8 << self.hosts).filter(|set| set >> at & 1 == 0) {
            let mut next = *state;
            let host = &mut next.hosts[at];
            (host.known, host.leads, host.reached) = (host.log, false, host.copy.length);
            if self.frees && self.rules.hold(HistoryRule::KeepGarbage) {
                host.unmet = ((1 << self.hosts) - 1) & !reached & !(1 << at);
                host.is_asking = host.unmet != 0;
                host.was_continuous = host.is_asking && has_mark;
            }
            host.is_halted &= self.rules.hold(HistoryRule::StayHalted);
            if self.rules.hold(HistoryRule::ReadDisks) {
                host.learn(host.copy, false);
            }
            for peer in members(reached).map(|peer| state.hosts[peer]) {
                host.reached = host.reached.max(peer.log.length);
                if self.rules.hold(HistoryRule::AskPeers) {
                    host.learn(peer.known, peer.is_halted);
                }
            }
            steps.add_failure(next, || format!("host {at} {how}, and reaches {reached:b}"));
        }
    }

    /// A linearizable read, which a host that is still asking cannot confirm. The response is the leader's greeting.
    fn vouch(&self, mut state: State, at: usize, leader: usize, majority: u8) -> Option<State> {
        let mut confirms = |voter: usize| {
            let is_silent = state.hosts[voter].is_asking || state.hosts[voter].term > state.hosts[leader].term;
            !is_silent && self.request(&mut state, leader, voter) && self.request(&mut state, voter, leader)
        };
        if self.rules.hold(HistoryRule::QuorumVouches) && !members(majority).all(&mut confirms) {
            return None;
        }
        (state.hosts[at].unmet, state.hosts[at].is_asking, state.hosts[at].was_continuous) = (0, false, false);
        self.request(&mut state, leader, at);
        Some(state)
    }

    /// An image may be of any earlier entry.
    fn restores(&self, state: &State, at: usize, steps: &mut Steps<State>) {
        let mut log = state.hosts[at].log;
        while log.length > 0 {
            log.length -= 1;
            log.entries[usize::from(log.length)] = (0, 0);
            if self.has_memory {
                self.resumes(state, at, log, steps);
                continue;
            }
            for (copy, how) in [(log, "is restored"), (state.hosts[at].copy, "has its system disk restored")] {
                let mut next = State { restores: state.restores + 1, ..*state };
                next.hosts[at] = Host { term: log.end().0, log, copy, ..Host::default() };
                self.starts(&next, at, !self.rules.hold(HistoryRule::MarksLog), how, steps);
            }
        }
    }

    /// The host continues from `log` without a start, also as the leader that it was. Unless its clock shows that, a restore takes
    /// so long that each other voter has either caught up with a leader, or has lapsed.
    fn resumes(&self, state: &State, at: usize, log: Log, steps: &mut Steps<State>) {
        let Host { term, leads, .. } = state.hosts[at];
        let mut states = vec![State { restores: state.restores + 1, ..*state }];
        let lapses = |voter: &usize| *voter != at && state.hosts[*voter].log.length < state.commits;
        for voter in (0..self.voters).filter(lapses).filter(|_| !self.has_clock && self.rules.hold(HistoryRule::Lapse))
        {
            states = states.iter().flat_map(|state| self.lapses(state, voter)).collect();
        }
        for mut next in states {
            let (leads, term) = (leads && term == log.end().0, log.end().0);
            let clock = match (self.frees, self.has_clock) {
                (false, _) => Clock::Right,
                (true, false) => Clock::Behind,
                (true, true) => Clock::Stepped,
            };
            next.hosts[at] =
                Host { term, log, copy: log, known: log, leads, clock, has_digests: true, ..Host::default() };
            let notices = self.has_clock && at < self.voters && self.rules.hold(HistoryRule::NoticeSuspension);
            for next in if notices { self.lapses(&next, at).collect() } else { vec![next] } {
                steps.add_failure(next, || format!("host {at} is restored with its memory to {} entries", log.length));
            }
        }
    }

    /// One state for each set of hosts that the voter may reach.
    fn lapses(&self, state: &State, at: usize) -> impl Iterator<Item = State> {
        (0..1_u8 << self.hosts).filter(move |set| set >> at & 1 == 0).map(move |reached| {
            let mut next = *state;
            let host = &mut next.hosts[at];
            let missed = ((1 << self.hosts) - 1) & !reached & !(1 << at);
            host.was_continuous = self.frees && (host.is_asking || missed != 0) && self.is_continuous(host);
            (host.unmet, host.is_asking, host.leads) = (host.unmet | missed, host.is_asking || missed != 0, false);
            members(reached).for_each(|peer| host.learn(state.hosts[peer].known, state.hosts[peer].is_halted));
            next
        })
    }

    /// Whether all hosts, once they have restarted and met, elect a leader or may be recovered.
    fn has_way_forward(&self, state: &State) -> bool {
        let mut all = Host { has_digests: self.has_memory, ..Host::default() };
        state
            .hosts
            .iter()
            .for_each(|host| [host.log, host.copy].into_iter().for_each(|log| all.learn(log, host.is_halted)));
        let met =
            State { hosts: state.hosts.map(|host| Host { known: all.known, is_asking: false, ..host }), ..*state };
        let lack_newest = state.hosts[..self.voters].iter().all(|voter| voter.log.end() < all.known.end());
        all.is_halted
            || (0..self.voters).any(|candidate| self.is_elected(&met, candidate, (1 << self.voters) - 1))
            || (lack_newest && self.rules.hold(HistoryRule::RecoverIntact))
    }
}

impl Model for History {
    type State = State;

    fn initial(&self) -> State {
        State { hosts: [Host { has_digests: self.has_memory, ..Host::default() }; HOSTS_MAX], ..State::default() }
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        for at in 0..self.hosts {
            for majority in self.majorities(at).filter(|_| state.commits < self.commits) {
                self.elections(state, at, majority, steps);
                if let Some(next) = state.hosts[at].leads.then(|| self.commit(*state, at, majority)).flatten() {
                    steps.add(next, || format!("host {at} commits with {majority:b}"));
                }
            }
            for to in (0..self.hosts).filter(|to| *to != at) {
                let mut next = *state;
                self.request(&mut next, at, to);
                steps.add(next, || format!("host {at} calls host {to}"));
                if state.hosts[at].unmet >> to & 1 == 1 {
                    let (mut asked, peer) = (next, next.hosts[to]);
                    asked.hosts[at].learn(peer.known, peer.is_halted);
                    asked.hosts[at].unmet &= !(1 << to);
                    steps.add(asked, || format!("host {at} asks host {to}"));
                }
                if state.hosts[at].leads && self.replicate(&mut next, at, to) {
                    steps.add(next, || format!("host {to} catches up with host {at}"));
                }
            }
            if state.hosts[at].is_asking {
                let mut next = *state;
                (next.hosts[at].is_asking, next.hosts[at].was_continuous) = (false, false);
                steps.add(next, || format!("host {at} names the hosts that it has missed"));
                let majorities = (0..1_u8 << self.voters).filter(|set| set.count_ones() as usize * 2 > self.voters);
                for next in majorities.filter_map(|majority| self.prove(*state, at, majority)) {
                    steps.add(next, || format!("host {at} finds a majority that is continuous"));
                }
                for leader in (0..self.voters).filter(|leader| state.hosts[*leader].leads) {
                    for next in self.majorities(leader).filter_map(|majority| self.vouch(*state, at, leader, majority))
                    {
                        steps.add(next, || format!("host {leader} vouches for host {at}"));
                    }
                }
            }
            if state.hosts[at].clock == Clock::Behind {
                let mut next = *state;
                next.hosts[at].clock = Clock::Stepped;
                steps.add(next, || format!("the clock of host {at} is set"));
            }
            if state.restarts < self.restarts {
                // A reboot leaves fewer ways to continue, so it needs no step of its own.
                let host = &state.hosts[at];
                let has_mark = self.is_continuous(host) && host.log.end() >= host.known.end();
                self.starts(&State { restarts: state.restarts + 1, ..*state }, at, has_mark, "restarts", steps);
                for next in self.lapses(state, at).filter(|_| self.has_memory && at < self.voters) {
                    steps.add_failure(State { restarts: state.restarts + 1, ..next }, || format!("host {at} lapses"));
                }
            }
            if state.restores < self.restores {
                self.restores(state, at, steps);
            }
        }
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let asked = &State { hosts: state.hosts.map(|host| Host { is_asking: false, ..host }), ..*state };
        let is_blocked =
            |at| self.majorities(at).any(|set| Self::raft_elects(asked, at, set) && !self.is_elected(asked, at, set));
        let frees_needed = |host: &Host| {
            host.unmet == 0 && !host.is_halted && state.hosts.iter().any(|other| host.log.replaces(&other.log))
        };
        if state.hosts.iter().any(|host| host.has_halted && !host.is_halted) {
            Some("a host continues although it has seen two histories")
        } else if state.hosts.iter().any(|host| host.is_halted) && !state.has_diverged {
            Some("a host halts although there is one history")
        } else if state.restores == 0 && (0..self.voters).any(is_blocked) {
            Some("an election is blocked although nothing was restored")
        } else if self.frees && state.hosts.iter().any(frees_needed) {
            Some("a host may free what a history needs that it has replaced")
        } else if !self.has_way_forward(state) {
            Some("there is no leader, and a recovery is refused")
        } else {
            state.broken
        }
    }
}
