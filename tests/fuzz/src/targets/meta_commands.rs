//! Commands of the metadata, one after the other, on a cluster that begins with nothing. docs/format/meta.md,
//! "Commands".
//!
//! Input: envelopes, each behind its length (u16).

use crate::{Dice, Outcome, Target, shape_of};
use raft_meta::{Command, MetaState, format};
use xsan_types::ClusterId;
use xsan_types::bytes::Reader;

/// See the module.
pub const TARGET: Target = Target { name: "meta_commands", sample, run, memory_max: 64 << 20, ..Target::PLAIN };

/// A table of that many groups is memory that was asked for.
const GROUPS_MAX: u32 = 1 << 12;
/// Every command is in one of these.
const GOLDEN: [&[u8]; 7] = [
    include_bytes!("../../../../raft-meta/tests/golden/log-v1.bin").split_at(32).1,
    include_bytes!("../../../../raft-meta/tests/golden/host-commands-v1.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/move-commands-v1.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/address-commands-v1.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/share-commands-v1.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/safeguard-commands-v1.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/option-commands-v1.bin"),
];

/// Envelopes of the golden files, in order.
pub fn golden_commands() -> impl Iterator<Item = &'static [u8]> {
    let mut envelopes = Vec::new();
    for mut reader in GOLDEN.map(Reader::new) {
        // Each frame has a header with the count of its envelopes.
        while let Some(header) = reader.take(24) {
            envelopes.extend((0..header[16]).map(|_| reader.sized().expect("golden")));
        }
    }
    envelopes.into_iter()
}

fn sample(dice: &mut Dice) -> Vec<u8> {
    let mut bytes = Vec::new();
    let leave_out = dice.roll(8);
    for envelope in golden_commands() {
        let times = if dice.roll(16) < leave_out { dice.roll(3) } else { 1 };
        for _ in 0..times {
            bytes.extend((envelope.len() as u16).to_le_bytes());
            bytes.extend(envelope);
        }
    }
    bytes
}

fn run(mut bytes: &[u8]) -> Outcome {
    let mut state = MetaState::new(ClusterId(7), false);
    let mut outcomes = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk::<2>() {
        let (envelope, rest) = rest.split_at(usize::from(u16::from_le_bytes(*length)).min(rest.len()));
        bytes = rest;
        let Ok(command) = format::decode_command(envelope, 0) else { continue };
        assert_eq!(format::decode_command(&format::encode_command(&command), 0).ok().as_ref(), Some(&command));
        if !matches!(command, Command::CreatePool { pg_count: Some(GROUPS_MAX..), .. }) {
            outcomes.push(obey(&mut state, &command));
        }
    }
    let stored = format::encode_snapshot(&state, 1);
    assert!(format::decode_snapshot(&stored).is_ok_and(|(read, _)| read == state), "a state is read back as it was");
    Outcome { accepted: outcomes.contains(&true), shape: shape_of(&outcomes) ^ shape_of(&state) }
}

/// Applies a command: what it leaves is sound, and it is what was there before if it was refused. Answers whether it
/// was done.
pub fn obey(state: &mut MetaState, command: &Command) -> bool {
    let before = state.clone();
    let done = state.apply(command);
    match &done {
        Ok(_) => assert_eq!(state.check(), Ok(()), "after {command:?}"),
        Err(_) => assert!(*state == before, "{command:?} was refused and changed something"),
    }
    done.is_ok()
}
