//! The log of a single replica of the metadata. docs/format/meta.md, "Log".

use crate::crc::{seal, seal_frames};
use crate::{Outcome, Target};
use raft_meta::format::{self, FRAME_HEADER_BYTES, LOG_HEADER_BYTES};
use raft_meta::inspect::inspect_log;

/// See the module.
pub const TARGET: Target =
    Target { name: "meta_log", sample: |dice| dice.pick(&GOLDEN).to_vec(), repair, run, ..Target::PLAIN };

const GOLDEN: [&[u8]; 2] = [
    include_bytes!("../../../../raft-meta/tests/golden/log-v1.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/log-v1-torn.bin"),
];

fn repair(bytes: &mut Vec<u8>) {
    let header = LOG_HEADER_BYTES.min(bytes.len());
    seal(&mut bytes[..header], 12);
    seal_frames(bytes, LOG_HEADER_BYTES, *b"XMLG", FRAME_HEADER_BYTES, 20);
}

fn run(bytes: &[u8]) -> Outcome {
    let read = format::decode_log(bytes);
    // What people are shown of it must not fail either.
    let report = inspect_log(bytes);
    assert!(!report.to_string().is_empty());
    if let Ok(log) = &read {
        assert!(log.good_bytes <= bytes.len());
        for frame in &log.frames {
            let envelopes: Vec<Vec<u8>> = frame.envelopes.iter().map(|(_, envelope)| envelope.to_vec()).collect();
            let again = format::encode_frame(frame.first_index, &envelopes);
            assert!(again == bytes[frame.offset..frame.offset + frame.bytes], "a frame has one spelling");
        }
    }
    let read = read.map(|log| log.frames.len() > 2);
    Outcome { shape: crate::shape_of(&(&read, &report)), accepted: read.is_ok() }
}
