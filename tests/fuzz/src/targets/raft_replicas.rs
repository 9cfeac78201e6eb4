//! Three replicas of the metadata whose messages are forged, repeated, lost and reordered by somebody inside of the
//! cluster (docs/design/metadata.md#raft).
//!
//! Input: the choices of one life, a byte or eight each; it ends when they are used up.

use crate::{Dice, Outcome, Target, shape_of};
use raft_meta::raft::format::{HardState, encode_raft_snapshot};
use raft_meta::raft::message::{Agreement, Body, Kind, decode, encode};
use raft_meta::raft::{Configuration, Core, LogEntry, Machine, Member, Message, Payload, ReplicaId, Stored, Ticks};
use raft_meta::{Command, MetaState, format};
use std::collections::{BTreeMap, VecDeque};
use xsan_types::{ClusterId, NodeId};

/// See the module.
pub const TARGET: Target = Target { name: "raft_replicas", sample, run, memory_max: 64 << 20, ..Target::PLAIN };

const TICKS: Ticks = Ticks { heartbeat: 1, election: 8, answer: 50, resend: 3, transfer: 10 };
const KINDS: [Kind; 12] = [
    Kind::Propose,
    Kind::Append,
    Kind::AppendResponse,
    Kind::RequestVote,
    Kind::RequestVoteResponse,
    Kind::Heartbeat,
    Kind::HeartbeatResponse,
    Kind::TimeoutNow,
    Kind::ReadIndex,
    Kind::ReadIndexResponse,
    Kind::RequestPreVote,
    Kind::RequestPreVoteResponse,
];

fn sample(dice: &mut Dice) -> Vec<u8> {
    (0..dice.roll(4000)).map(|_| dice.roll(256) as u8).collect()
}

/// What the input decides.
struct Choices<'a>(&'a [u8]);

impl Choices<'_> {
    fn take<const N: usize>(&mut self) -> [u8; N] {
        let Some((first, rest)) = self.0.split_first_chunk() else {
            self.0 = &[];
            return [0; N];
        };
        self.0 = rest;
        *first
    }

    fn below(&mut self, limit: usize) -> usize {
        usize::from(self.take::<1>()[0]) % limit.max(1)
    }

    fn number(&mut self, near: u64) -> u64 {
        match self.below(6) {
            0 => 0,
            1 => near.saturating_sub(self.below(4) as u64),
            2 => near.saturating_add(self.below(4) as u64),
            3 => (1 << 62) - self.below(2) as u64,
            4 => u64::from_le_bytes(self.take()) >> 24,
            _ => self.below(12) as u64,
        }
    }
}

fn replica(number: u64) -> Core {
    let ids: Vec<ReplicaId> = (1..=3).map(ReplicaId).collect();
    let mut machine = Machine::new(MetaState::new(ClusterId(7), false));
    (machine.index, machine.term) = (1, 1);
    let member = |id: &ReplicaId| (*id, Member { node: NodeId(id.0 as u32), since: 1 });
    machine.members = ids.iter().map(member).collect::<BTreeMap<_, _>>();
    machine.configuration = Configuration { voters: ids, ..Configuration::default() };
    let state = HardState { term: 1, vote: 0, commit: 1 };
    let stored = Stored { replica: ReplicaId(number), start: 1, machine, base: (1, 1), state, entries: Vec::new() };
    Core::new(stored, TICKS, number, false)
}

fn run(bytes: &[u8]) -> Outcome {
    let mut choices = Choices(bytes);
    let mut cores: Vec<Core> = (1..=3).map(replica).collect();
    let mut wire: VecDeque<(ReplicaId, Vec<u8>)> = VecDeque::new();
    for step in 0.. {
        if choices.0.is_empty() {
            break;
        }
        let at = choices.below(3);
        match choices.below(10) {
            0..=2 => cores[at].tick(),
            3 => {
                let [name, host] = ["n", "h"].map(|kind| format!("{kind}{step}").parse().expect("a name"));
                let add = Command::AddNode { name, host, rack: None, zone: None };
                cores[at].propose(step, format::encode_command(&add));
            }
            4 => cores[at].read(step),
            5 => store_snapshot(&mut cores[at]),
            _ => pass_on(&mut cores, &mut wire, &mut choices),
        }
        for core in &mut cores {
            while core.poll().is_some() {
                core.written();
            }
            core.take_answers();
            wire.extend(core.take_outbox());
        }
    }
    let led = cores.iter().any(|core| core.machine().index > 1);
    let ends: Vec<_> = cores.iter().map(|core| (core.fault(), core.machine().index > 1)).collect();
    Outcome { accepted: led, shape: shape_of(&ends) }
}

fn store_snapshot(core: &mut Core) {
    if core.fault().is_none() {
        let machine = core.machine().clone();
        core.snapshot_stored(&machine, encode_raft_snapshot(&machine).into());
        let (header, ..) = core.shorter_log(100);
        core.log_cut(header.base_index);
    }
}

fn pass_on(cores: &mut [Core], wire: &mut VecDeque<(ReplicaId, Vec<u8>)>, choices: &mut Choices<'_>) {
    let Some((to, mut bytes)) = wire.pop_front() else { return };
    // An answer to a sender that does not exist.
    let Some(target) = usize::try_from(to.0).ok().filter(|to| (1..=3).contains(to)).map(|to| to - 1) else { return };
    if choices.below(4) == 0 {
        // As it is, and then forged.
        // A replica that was fed numbers at the bound may answer with one beyond it.
        let Ok(message) = decode(&bytes) else { return };
        cores[target].deliver(message.from, message.clone()).ok();
        bytes = encode(&forged(message, choices));
    }
    if choices.below(20) == 0 {
        let at = usize::from(u16::from_le_bytes(choices.take())) % bytes.len();
        bytes[at] ^= 1 << choices.below(8);
    }
    if let Ok(message) = decode(&bytes) {
        cores[target].deliver(message.from, message).ok();
    }
}

fn forged(mut message: Message, choices: &mut Choices<'_>) -> Message {
    match &mut message.body {
        Body::Agreement(agreement) => forge(agreement, choices),
        Body::Chunk { term, index, total, offset, .. } => {
            *[term, index, total, offset][choices.below(4)] = choices.number(9);
        }
        Body::ChunkAck { index, received } => (*index, *received) = (choices.number(*index), choices.number(*received)),
        Body::Fetch { after } => *after = choices.number(*after),
    }
    message
}

fn forge(agreement: &mut Agreement, choices: &mut Choices<'_>) {
    for _ in 0..=choices.below(2) {
        match choices.below(10) {
            0 => agreement.term = choices.number(agreement.term),
            1 => agreement.log_term = choices.number(agreement.log_term),
            2 => agreement.index = choices.number(agreement.index),
            3 => agreement.commit = choices.number(agreement.commit),
            4 => agreement.commit_term = choices.number(agreement.commit_term),
            5 => agreement.reject = !agreement.reject,
            6 => agreement.reject_hint = choices.number(agreement.reject_hint),
            7 => agreement.kind = KINDS[choices.below(KINDS.len())],
            8 => drop(agreement.entries.pop()),
            _ => {
                let index = agreement.entries.last().map_or(agreement.index, |last| last.index) + 1;
                agreement.entries.push(LogEntry { index, term: agreement.term, payload: Payload::Leave });
            }
        }
    }
}
