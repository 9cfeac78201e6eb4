//! The log of a replica of the metadata. docs/format/meta.md.

use crate::crc::{seal, seal_frames};
use crate::{Outcome, Target};
use raft_meta::raft::format::{RAFT_FRAME_HEADER_BYTES, RAFT_LOG_HEADER_BYTES, decode_raft_log, encode_log};
use raft_meta::raft::inspect::inspect_group_log;

/// See the module.
pub const TARGET: Target =
    Target { name: "raft_log", sample: |dice| dice.pick(&GOLDEN).to_vec(), repair, run, ..Target::PLAIN };

const GOLDEN: [&[u8]; 2] = [
    include_bytes!("../../../../raft-meta/tests/golden/raft-log-v1.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/raft-log-v1-torn.bin"),
];

fn repair(bytes: &mut Vec<u8>) {
    let header = RAFT_LOG_HEADER_BYTES.min(bytes.len());
    seal(&mut bytes[..header], 12);
    seal_frames(bytes, RAFT_LOG_HEADER_BYTES, *b"XRLG", RAFT_FRAME_HEADER_BYTES, 16);
}

fn run(bytes: &[u8]) -> Outcome {
    let read = decode_raft_log(bytes);
    assert!(!inspect_group_log(bytes).to_string().is_empty());
    if let Ok(log) = &read {
        // What it says after all replacements, written anew.
        let again = decode_raft_log(&encode_log(&log.header, &log.state, &log.entries)).expect("readable");
        assert_eq!((&again.header, &again.state, &again.entries), (&log.header, &log.state, &log.entries));
    }
    Outcome::of(&read)
}
