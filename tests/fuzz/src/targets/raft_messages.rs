//! What replicas of the metadata say to each other. docs/format/meta.md, "Messages".

use crate::crc::u32_at;
use crate::{Dice, Outcome, Target};
use raft_meta::raft::message::{decode, encode};

/// See the module.
pub const TARGET: Target = Target { name: "raft_messages", sample, run, ..Target::PLAIN };

/// One of every kind, each behind its length.
const GOLDEN: &[u8] = include_bytes!("../../../../raft-meta/tests/golden/raft-messages-v1.bin");

fn sample(dice: &mut Dice) -> Vec<u8> {
    let next = |&at: &usize| Some(at + 4 + u32_at(GOLDEN, at)).filter(|&next| next < GOLDEN.len());
    let starts: Vec<usize> = std::iter::successors(Some(0), next).collect();
    let at = dice.pick(&starts);
    GOLDEN[at + 4..][..u32_at(GOLDEN, at)].to_vec()
}

fn run(bytes: &[u8]) -> Outcome {
    let read = decode(bytes);
    if let Ok(message) = &read {
        assert!(encode(message) == bytes, "a message has one spelling: {message:?}");
    }
    Outcome::of(&read)
}
