//! Rows and bands (P9), both called rows here: they go straight to k + m devices, a small record follows them through
//! the journal, a FLUSH leaves a mark there, and a take-over looks for the rows.
//!
//! One block, one owner and one successor, f = 1. The journal set is on n0 and n3. The rows of a write go to n0, n1 and n2
//! (k = 2, m = 1); a write whose rows fail is repeated inline. Devices of rows know of no generation: a row may
//! arrive after the take-over. There is no crash of the owner: to do nothing any more is one of the ways it can go on.

use crate::bits::Bits;
use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of large writes.
    RowRule {
        RecordAfterRows = "record-after-rows", "P9: the record is appended after its rows are stored";
        AllRows = "all-rows", "P9: on all k + m positions, not on k of them";
        RecordToo = "record-too", "P4, P9: acknowledged when the record is on every member";
        FlushRows = "flush-rows", "P9: FLUSH flushes the rows too";
        RowIncarnations = "row-incarnations", "P9: a flush of rows names the process that stored them";
        MarkAfterFlush = "mark-after-flush", "P9: the flush mark is appended after the rows are flushed";
        FlushMark = "flush-mark", "P9: FLUSH completes when the mark is flushed";
        WaitForUnits = "wait-for-units", "P9: a taker waits for rows that it cannot reach";
        Superseded = "superseded", "P9: unless another record that it has read has the same version or a newer one";
        AbsentIsSkipped = "absent-is-skipped", "P9: a record without its row is left out, the log does not end there";
        LostIsReported = "lost-is-reported", "P9: but under a flush mark, reading its block fails";
        LostNeedsProof = "lost-needs-proof", "P9: without one, only if more than m of its nodes were given up";
        DoubtIsReported = "doubt-is-reported", "P9: else the volume is marked suspect";
        PowerExplains = "power-explains", "P9: unless every member has lost power";
        AnswerAfterFlush = "answer-after-flush", "P4: an append is answered as flushed only after a flush, whatever the disk reports";
        EveryMemberFlushed = "every-member-flushed", "P4: FLUSH needs no call only if every member has answered so";
        EveryRowFlushed = "every-row-flushed", "P9: a record carries the mark only if every position has answered so";
        RecordMarks = "record-marks", "P9: FLUSH omits the mark only for rows whose record carries one";
        SameVersion = "same-version", "P9: what is written again keeps its version";
    }
}

const NODES: u8 = 4;
const K: u32 = 2;
const ATTEMPTS_MAX: usize = 4;
const LOG_MAX: usize = 8;
/// In the place of a write: reading the block fails. That is never older than what a guest relies on.
const FAILS: u8 = u8::MAX;
/// Nodes of the journal set.
const MEMBERS: [u8; 2] = [0, 3];

/// One attempt to store a guest's write.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Attempt {
    write: u8,
    /// What orders it.
    version: u8,
    /// Nodes of its rows; none if the block is in the record.
    nodes: Bits,
    /// Nodes that hold its row, and that keep it without power.
    stored: Bits,
    durable: Bits,
    /// Nodes that answered for its row, and for a flush of it.
    answered: Bits,
    flushed: Bits,
    /// Its record carries a flush mark.
    is_marked: bool,
    /// It was written again; what was sent may still arrive, but nobody waits for it.
    is_given_up: bool,
    /// More failed than the scheme tolerates since it was sent.
    is_at_risk: bool,
}

/// An entry of the journal.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Entry {
    #[default]
    Unused,
    Record(u8),
    /// The rows of these attempts are flushed.
    Mark(Bits),
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Node {
    is_down: bool,
    is_lost: bool,
    /// A process has ended here: not what stored the rows, not a live member.
    has_restarted: bool,
    /// It lost power: a member here has what it flushed.
    lost_power: bool,
    /// The successor closed the member here.
    is_closed: bool,
    /// Entries that the member here has, has flushed, and has answered for. Gaps are left to the model of a volume.
    stored: u8,
    durable: u8,
    answered: u8,
    /// Entries that it has answered as flushed.
    flushed: u8,
}

/// The stage of a FLUSH that covers these attempts.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Flush {
    #[default]
    Idle,
    Rows(Bits),
    /// The members flush so many entries.
    Journal(Bits, u8),
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Successor {
    #[default]
    Offline,
    Closing,
    /// Looks for the rows of so many entries. `is_intact`: it has read a member that kept its power.
    Looking {
        entries: u8,
        is_intact: bool,
    },
    /// Serves with this write.
    Serving {
        write: u8,
        is_intact: bool,
        is_suspect: bool,
    },
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Budget {
    large: u8,
    small: u8,
    rewrites: u8,
    flushes: u8,
    crashes: u8,
    power_losses: u8,
    nodes_lost: u8,
    rots: u8,
    blackouts: u8,
}

/// Everything; sets of attempts or nodes.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    attempts: [Attempt; ATTEMPTS_MAX],
    attempt_count: u8,
    log: [Entry; LOG_MAX],
    log_length: u8,
    nodes: [Node; NODES as usize],
    owner_is_gone: bool,
    acknowledged: Bits,
    flush: Flush,
    successor: Successor,
    /// Nodes that reported their rows to the successor, and for each attempt those that have its row.
    asked: Bits,
    seen: [Bits; ATTEMPTS_MAX],
    /// The newest write that R7 promises, that was acknowledged, and that was flushed; 0 is none.
    promised: u8,
    newest_acknowledged: u8,
    newest_flushed: u8,
    /// Nodes that count among the f of R7, and those of them that lost flushed data.
    failed: Bits,
    damaged: Bits,
    left: Budget,
    broken: Option<Broken>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Broken {
    Reverts,
    NeedlessAlarm,
    NeedlessWait,
}

/// The model with its bounds.
pub struct Rows {
    rules: Rules<RowRule>,
    budget: Budget,
    /// A node may flush with any append, or not. That covers requests for it, mixed and changing disks, and older hosts.
    is_eager: bool,
}

impl Ruled for Rows {
    type Rule = RowRule;
    const NAME: &'static str = "rows";
    const WORDS: &'static str = "\
large and small writes, again (a large write repeated inline after a failure), flush, pc crashes of nodes' processes,
power losses of single nodes, lost nodes, rot (a node's rows vanish unnoticed, as when it is replaced), blackout,
eager=1 (nodes may flush with any append)";
    const NEEDED: &'static [(RowRule, &'static str)] = &[
        (RowRule::RecordAfterRows, "large=1 pc=2"),
        (RowRule::AllRows, "large=1 lost=1"),
        (RowRule::RecordToo, "large=1"),
        (RowRule::FlushRows, "large=1 flush=1 blackout=1"),
        (RowRule::RowIncarnations, "large=1 flush=1 power=1 lost=1"),
        (RowRule::MarkAfterFlush, "large=1 flush=1 blackout=1"),
        (RowRule::FlushMark, "large=1 flush=1 blackout=1 rot=2"),
        (RowRule::WaitForUnits, "large=1 pc=2"),
        (RowRule::Superseded, "large=1 small=1 rot=2"),
        (RowRule::AbsentIsSkipped, "large=1 small=1 flush=1 blackout=1"),
        (RowRule::LostIsReported, "large=1 flush=1 rot=2"),
        (RowRule::LostNeedsProof, "large=1 flush=1 blackout=1"),
        (RowRule::DoubtIsReported, "large=1 rot=2"),
        (RowRule::PowerExplains, "large=1 flush=1 blackout=1"),
        (RowRule::SameVersion, "large=1 small=1 again=1"),
        (RowRule::AnswerAfterFlush, "eager=1 small=1 flush=1 blackout=1"),
        (RowRule::EveryMemberFlushed, "eager=1 small=1 flush=1 blackout=1 lost=1"),
        (RowRule::EveryRowFlushed, "eager=1 large=1 flush=1 blackout=1"),
        (RowRule::RecordMarks, "eager=1 large=1 flush=1 blackout=1 rot=2"),
    ];

    fn build(words: &[&str], rules: Rules<RowRule>) -> Result<Self, String> {
        let (mut budget, mut eager) = (Budget::default(), 0);
        read_words(words, |name, number| {
            let place = match name {
                "large" => &mut budget.large,
                "small" => &mut budget.small,
                "again" => &mut budget.rewrites,
                "flush" => &mut budget.flushes,
                "pc" => &mut budget.crashes,
                "power" => &mut budget.power_losses,
                "lost" => &mut budget.nodes_lost,
                "rot" => &mut budget.rots,
                "blackout" => &mut budget.blackouts,
                "eager" => &mut eager,
                _ => return None,
            };
            *place = number;
            Some(())
        })?;
        Ok(Self { rules, budget, is_eager: eager > 0 })
    }
}

impl State {
    fn attempt(&self, id: u8) -> &Attempt {
        &self.attempts[usize::from(id)]
    }

    fn node(&self, node: u8) -> &Node {
        &self.nodes[usize::from(node)]
    }

    fn ids(&self) -> impl Iterator<Item = u8> + use<> {
        0..self.attempt_count
    }

    /// Whether the member takes anything: the process that it was made in, not closed.
    fn accepts(&self, node: u8) -> bool {
        let Node { is_down, has_restarted, is_closed, .. } = *self.node(node);
        !is_down && !has_restarted && !is_closed
    }

    /// The length of the log up to and including the record of an attempt.
    fn record_end(&self, id: u8) -> Option<u8> {
        (1..).zip(self.log).find_map(|(end, entry)| (entry == Entry::Record(id)).then_some(end))
    }

    fn append(mut self, entry: Entry) -> Option<Self> {
        *self.log.get_mut(usize::from(self.log_length))? = entry;
        self.log_length += 1;
        Some(self)
    }

    /// An inline attempt has its record at once.
    fn begin(mut self, attempt: Attempt) -> Option<Self> {
        let id = self.attempt_count;
        *self.attempts.get_mut(usize::from(id))? = attempt;
        self.attempt_count += 1;
        if attempt.nodes.is_empty() { self.append(Entry::Record(id)) } else { Some(self) }
    }

    /// A serving successor must have everything that guests may rely on: it will never look for rows again.
    fn judge(&mut self) {
        let Successor::Serving { write, is_intact, is_suspect } = self.successor else { return };
        // Only a power loss of the whole set may drop an acknowledged write without a mark.
        let is_silent = write < self.newest_acknowledged && is_intact && !is_suspect;
        let is_plain_blackout = self.owner_is_gone && self.damaged.is_empty();
        if write < self.promised.max(self.newest_flushed) || is_silent {
            self.broken = Some(Broken::Reverts);
        } else if write == FAILS && self.damaged.count() <= 1
            || is_suspect && (self.failed.count() <= 1 || is_plain_blackout)
        {
            self.broken = Some(Broken::NeedlessAlarm);
        }
    }
}

impl Rows {
    fn hold(&self, rule: RowRule) -> bool {
        self.rules.hold(rule)
    }

    fn owner_steps(&self, state: &State, steps: &mut Steps<State>) {
        let write = state.ids().map(|id| state.attempt(id).write).max().unwrap_or(0) + 1;
        let new = Attempt { write, version: write, ..Attempt::default() };
        if state.left.small > 0
            && let Some(mut next) = state.begin(new)
        {
            next.left.small -= 1;
            steps.add(next, || format!("the owner sends the small write w{write}"));
        }
        if state.left.large > 0
            && let Some(mut next) = state.begin(Attempt { nodes: Bits::below(3), ..new })
        {
            next.left.large -= 1;
            steps.add(next, || format!("the owner sends the rows of w{write}"));
        }
        for id in state.ids().filter(|id| !state.attempt(*id).is_given_up && !state.acknowledged.has(*id)) {
            self.append_record(state, id, steps);
            self.write_again(state, id, steps);
            self.acknowledge(state, id, steps);
        }
        self.flush(state, steps);
    }

    fn has_rows(&self, attempt: &Attempt) -> bool {
        match self.hold(RowRule::AllRows) {
            true => attempt.answered.covers(attempt.nodes),
            false => attempt.answered.count() >= K.min(attempt.nodes.count()),
        }
    }

    fn append_record(&self, state: &State, id: u8, steps: &mut Steps<State>) {
        let attempt = state.attempt(id);
        if state.record_end(id).is_none()
            && (self.has_rows(attempt) || !self.hold(RowRule::RecordAfterRows))
            && let Some(mut next) = state.append(Entry::Record(id))
        {
            next.attempts[usize::from(id)].is_marked = match self.hold(RowRule::EveryRowFlushed) {
                true => attempt.flushed.covers(attempt.nodes),
                false => !attempt.flushed.is_empty(),
            };
            steps.add(next, || format!("the owner appends the record of w{}", attempt.write));
        }
    }

    /// A position failed, or is only silent: the block goes through the journal.
    fn write_again(&self, state: &State, id: u8, steps: &mut Steps<State>) {
        let attempt = *state.attempt(id);
        let newest = state.ids().map(|id| state.attempt(id).version).max().unwrap_or(0);
        let version = if self.hold(RowRule::SameVersion) { attempt.version } else { newest + 1 };
        if !attempt.nodes.is_empty()
            && state.left.rewrites > 0
            && let Some(mut next) = state.begin(Attempt { write: attempt.write, version, ..Attempt::default() })
        {
            next.left.rewrites -= 1;
            next.attempts[usize::from(id)].is_given_up = true;
            steps.add(next, || format!("the owner writes w{} again, inline", attempt.write));
        }
    }

    fn acknowledge(&self, state: &State, id: u8, steps: &mut Steps<State>) {
        let attempt = state.attempt(id);
        let is_on_members = |end| MEMBERS.iter().all(|node| state.node(*node).answered >= end);
        if self.has_rows(attempt) && (state.record_end(id).is_some_and(is_on_members) || !self.hold(RowRule::RecordToo))
        {
            let mut next = *state;
            next.acknowledged.add(id);
            next.newest_acknowledged = next.newest_acknowledged.max(attempt.write);
            if !attempt.is_at_risk {
                next.promised = next.promised.max(attempt.write);
            }
            next.judge();
            steps.add(next, || format!("the owner acknowledges w{}", attempt.write));
        }
    }

    fn flush(&self, state: &State, steps: &mut Steps<State>) {
        let mark = |covered: Bits, is_due: bool| {
            let lacks_mark = |attempt: &Attempt| !attempt.nodes.is_empty() && !attempt.is_marked;
            let rows: Bits = covered.iter().filter(|id| lacks_mark(state.attempt(*id))).collect();
            if is_due && !rows.is_empty() { state.append(Entry::Mark(rows)) } else { Some(*state) }
        };
        let marks_last = self.hold(RowRule::MarkAfterFlush);
        match state.flush {
            Flush::Idle => {
                if state.left.flushes > 0
                    && !state.acknowledged.is_empty()
                    && let Some(mut next) = mark(state.acknowledged, !marks_last)
                {
                    next.left.flushes -= 1;
                    next.flush = Flush::Rows(state.acknowledged);
                    steps.add(next, || "the owner begins FLUSH".to_owned());
                }
            }
            Flush::Rows(covered) => {
                let is_flushed = |id: u8| state.attempt(id).flushed.covers(state.attempt(id).nodes);
                if (covered.iter().all(is_flushed) || !self.hold(RowRule::FlushRows))
                    && let Some(mut next) = mark(covered, marks_last)
                {
                    let entries = if self.hold(RowRule::FlushMark) { next.log_length } else { state.log_length };
                    next.flush = Flush::Journal(covered, entries);
                    steps.add(next, || "the owner has flushed the rows, and flushes the journal".to_owned());
                }
            }
            Flush::Journal(covered, entries) => {
                let flushed = MEMBERS.iter().filter(|node| state.node(**node).flushed >= entries).count();
                if flushed == MEMBERS.len() || flushed > 0 && !self.hold(RowRule::EveryMemberFlushed) {
                    let mut next = State { flush: Flush::Idle, ..*state };
                    let writes = covered.iter().map(|id| state.attempt(id).write);
                    next.newest_flushed = writes.fold(state.newest_flushed, u8::max);
                    next.judge();
                    steps.add(next, || "the owner completes FLUSH".to_owned());
                }
            }
        }
    }

    fn node_steps(&self, state: &State, node: u8, steps: &mut Steps<State>) {
        let place = usize::from(node);
        let Node { is_down, has_restarted, stored, durable, .. } = *state.node(node);
        if MEMBERS.contains(&node) && state.accepts(node) {
            if stored < state.log_length {
                let mut next = *state;
                (next.nodes[place].stored, next.nodes[place].answered) = (stored + 1, stored + 1);
                steps.add(next, || format!("n{node} stores entry {stored}, answers"));
                if self.is_eager {
                    next.nodes[place].flushed = stored + 1;
                    next.nodes[place].durable = if self.hold(RowRule::AnswerAfterFlush) { stored + 1 } else { durable };
                    steps.add(next, || format!("n{node} stores entry {stored}, answers that it is flushed"));
                }
            }
            // In either stage: a cache may write the journal back before the rows.
            if state.flush != Flush::Idle && durable < stored {
                let mut next = *state;
                (next.nodes[place].durable, next.nodes[place].flushed) = (stored, stored);
                steps.add(next, || format!("n{node} flushes its member, answers"));
            }
        }
        for id in state.ids().filter(|id| !is_down && state.attempt(*id).nodes.has(node)) {
            let attempt = state.attempt(id);
            // An owner that is gone may still have sent it.
            if !has_restarted && !attempt.answered.has(node) {
                let mut next = *state;
                let row = &mut next.attempts[usize::from(id)];
                row.stored.add(node);
                row.answered.add(node);
                steps.add(next, || format!("n{node} stores its row of w{}, answers", attempt.write));
                if self.is_eager {
                    let row = &mut next.attempts[usize::from(id)];
                    if self.hold(RowRule::AnswerAfterFlush) {
                        row.durable.add(node);
                    }
                    row.flushed.add(node);
                    steps.add(next, || format!("n{node} stores and flushes its row of w{}, answers", attempt.write));
                }
            }
            let is_asked = matches!(state.flush, Flush::Rows(covered) if covered.has(id));
            if is_asked && (!has_restarted || !self.hold(RowRule::RowIncarnations)) && !attempt.flushed.has(node) {
                let mut next = *state;
                let row = &mut next.attempts[usize::from(id)];
                row.durable |= row.stored & Bits::one(node);
                row.flushed.add(node);
                steps.add(next, || format!("n{node} flushes its row of w{}, answers", attempt.write));
            }
        }
    }

    fn successor_steps(&self, state: &State, steps: &mut Steps<State>) {
        match state.successor {
            Successor::Offline => {
                let next = State { successor: Successor::Closing, ..*state };
                steps.add(next, || "a taker takes the volume".to_owned());
            }
            Successor::Closing => {
                for node in MEMBERS {
                    if !state.node(node).is_down && !state.node(node).is_closed {
                        let mut next = *state;
                        next.nodes[usize::from(node)].is_closed = true;
                        steps.add(next, || format!("n{node} closes its member"));
                    }
                }
                read_members(state, steps);
            }
            Successor::Looking { entries, is_intact } => {
                let mut unasked = (0..3).filter(|node| !state.node(*node).is_down && !state.asked.has(*node));
                // One order will do: failures may come between any two answers.
                let Some(node) = unasked.next() else { return self.commit(state, entries, is_intact, steps) };
                let mut next = *state;
                next.asked.add(node);
                for id in state.ids().filter(|id| state.attempt(*id).stored.has(node)) {
                    next.seen[usize::from(id)].add(node);
                }
                steps.add(next, || format!("n{node} reports its rows to the taker"));
            }
            Successor::Serving { .. } => {}
        }
    }

    /// Every node that is online has answered.
    fn commit(&self, state: &State, entries: u8, is_intact: bool, steps: &mut Steps<State>) {
        let (mut found, mut marked) = (Vec::new(), Bits::NONE);
        for entry in &state.log[..usize::from(entries)] {
            match *entry {
                Entry::Record(id) => found.push(id),
                Entry::Mark(rows) => marked |= rows,
                Entry::Unused => {}
            }
        }
        if self.hold(RowRule::RecordMarks) {
            marked |= found.iter().copied().filter(|id| state.attempt(*id).is_marked).collect::<Bits>();
        }
        let can_read = |id: u8| state.attempt(id).nodes.is_empty() || state.seen[usize::from(id)].count() >= K;
        let newest = found.iter().filter(|id| can_read(**id)).map(|id| state.attempt(*id).version).max();
        let given_up: Bits = (0..NODES).filter(|node| state.node(*node).is_lost).collect();
        let may_be_owed = is_intact || !self.hold(RowRule::PowerExplains);
        let (mut present, mut is_suspect) = (Vec::new(), false);
        for id in found {
            let attempt = *state.attempt(id);
            if can_read(id) {
                present.push(attempt);
                continue;
            }
            if !self.hold(RowRule::AbsentIsSkipped) && !is_intact && !marked.has(id) {
                break;
            }
            if newest.is_some_and(|newest| newest >= attempt.version || !self.hold(RowRule::Superseded)) {
                continue;
            }
            let offline = attempt.nodes - state.asked - given_up;
            if !offline.is_empty() && (marked.has(id) || may_be_owed) && self.hold(RowRule::WaitForUnits) {
                if (offline | state.failed).count() <= 1 {
                    let next = State { broken: Some(Broken::NeedlessWait), ..*state };
                    steps.add(next, || format!("the taker waits for {offline}"));
                }
                return;
            }
            let is_proven = marked.has(id) || (attempt.nodes - given_up).count() < K;
            if self.hold(RowRule::LostIsReported) && (is_proven || !self.hold(RowRule::LostNeedsProof)) {
                present.push(Attempt { write: FAILS, ..attempt });
                continue;
            }
            is_suspect |= may_be_owed && self.hold(RowRule::DoubtIsReported);
        }
        let write = present.iter().max_by_key(|attempt| attempt.version).map_or(0, |attempt| attempt.write);
        let mut next = State { successor: Successor::Serving { write, is_intact, is_suspect }, ..*state };
        next.judge();
        steps.add(next, || format!("the taker commits and serves with w{write}, suspect: {is_suspect}"));
    }
}

/// P10.3: one whole member, or all that are left.
fn read_members(state: &State, steps: &mut Steps<State>) {
    let answers = |node: &u8| state.node(*node).is_closed && !state.node(*node).is_down;
    let mut read = |entries: u8, is_intact: bool, from: &str| {
        let next = State { successor: Successor::Looking { entries, is_intact }, ..*state };
        steps.add(next, || format!("the taker reads {from}: {entries} entries"));
    };
    let mut has_whole = false;
    for node in MEMBERS.iter().filter(|node| answers(node) && !state.node(**node).lost_power) {
        has_whole = true;
        read(state.node(*node).stored, true, &format!("n{node}"));
    }
    let heard_all = MEMBERS.iter().all(|node| answers(node) || state.node(*node).is_lost);
    let longest = MEMBERS.iter().filter(|node| answers(node)).map(|node| state.node(*node).stored).max();
    if let Some(entries) = longest.filter(|_| !has_whole && heard_all) {
        read(entries, false, "what is left");
    }
}

fn failure_steps(state: &State, steps: &mut Steps<State>) {
    for node in 0..NODES {
        let place = usize::from(node);
        if state.node(node).is_down {
            if !state.node(node).is_lost {
                let mut next = *state;
                next.nodes[place].is_down = false;
                steps.add(next, || format!("n{node} starts again"));
            }
            continue;
        }
        if state.left.crashes > 0 {
            let mut next = *state;
            next.left.crashes -= 1;
            stop(&mut next, node, false);
            steps.add_failure(next, || format!("the process of n{node} crashes"));
        }
        if state.left.power_losses > 0 {
            let mut next = *state;
            next.left.power_losses -= 1;
            stop(&mut next, node, true);
            count_failure(&mut next, Bits::one(node));
            steps.add_failure(next, || format!("n{node} loses power and what was not flushed"));
        }
        if state.left.nodes_lost > 0 {
            let mut next = *state;
            next.left.nodes_lost -= 1;
            stop(&mut next, node, false);
            next.nodes[place].is_lost = true;
            next.damaged.add(node);
            count_failure(&mut next, Bits::one(node));
            steps.add_failure(next, || format!("n{node} is lost for ever"));
        }
        if state.left.rots > 0 && state.attempts.iter().any(|attempt| attempt.stored.has(node)) {
            let mut next = *state;
            next.left.rots -= 1;
            for attempt in &mut next.attempts {
                attempt.stored.remove(node);
                attempt.durable.remove(node);
            }
            next.damaged.add(node);
            count_failure(&mut next, Bits::one(node));
            steps.add_failure(next, || format!("the rows of n{node} vanish"));
        }
    }
    if state.left.blackouts > 0 {
        let mut next = *state;
        next.left.blackouts -= 1;
        (0..NODES).for_each(|node| stop(&mut next, node, true));
        next.owner_is_gone = true;
        next.flush = Flush::Idle;
        next.successor = Successor::Offline;
        (next.asked, next.seen) = (Bits::NONE, Default::default());
        count_failure(&mut next, Bits::below(NODES));
        steps.add_failure(next, || "everything loses power and what was not flushed".to_owned());
    }
}

fn stop(state: &mut State, node: u8, loses_power: bool) {
    let stopped = &mut state.nodes[usize::from(node)];
    stopped.is_down = true;
    stopped.has_restarted = true;
    if loses_power {
        stopped.lost_power = true;
        stopped.stored = stopped.durable;
        for attempt in &mut state.attempts {
            attempt.stored -= Bits::one(node) - attempt.durable;
        }
    }
}

/// R7: with more than f = 1 failed nodes only what was flushed survives.
fn count_failure(state: &mut State, nodes: Bits) {
    state.failed |= nodes;
    if state.failed.count() > 1 {
        state.promised = 0;
        state.attempts.iter_mut().for_each(|attempt| attempt.is_at_risk = true);
    }
}

impl Model for Rows {
    type State = State;

    fn initial(&self) -> State {
        State { left: self.budget, ..State::default() }
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        if !state.owner_is_gone {
            self.owner_steps(state, steps);
        }
        let is_over = matches!(state.successor, Successor::Serving { .. });
        if is_over && state.owner_is_gone {
            return;
        }
        (0..NODES).for_each(|node| self.node_steps(state, node, steps));
        self.successor_steps(state, steps);
        if !is_over {
            // Later failures take nothing from a successor that has re-sealed what it found.
            failure_steps(state, steps);
        }
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        state.broken.map(|broken| match broken {
            Broken::Reverts => "a taker serves without a write that was acknowledged or flushed (R1, R7)",
            Broken::NeedlessAlarm => "a read fails, or the volume is suspect, after failures that R7 tolerates",
            Broken::NeedlessWait => "a taker waits although at most m nodes are offline or have failed",
        })
    }
}
