//! The state of the metadata as a data disk or a survey has it, of every version. docs/format/meta.md, "Snapshot".

use super::meta_commands::{golden_commands, obey};
use crate::crc::seal;
use crate::{Outcome, Target};
use raft_meta::format::{self, SNAPSHOT_HEADER_BYTES};

/// See the module.
pub const TARGET: Target =
    Target { name: "meta_snapshot", sample: |dice| dice.pick(&GOLDEN).to_vec(), repair, run, ..Target::PLAIN };

const GOLDEN: [&[u8]; 7] = [
    include_bytes!("../../../../raft-meta/tests/golden/snapshot-v1.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/snapshot-v2.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/snapshot-v3.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/snapshot-v4.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/snapshot-v5.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/snapshot-v18.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/snapshot-v19.bin"),
];

fn repair(bytes: &mut Vec<u8>) {
    if let Some(payload) = bytes.len().checked_sub(SNAPSHOT_HEADER_BYTES) {
        bytes[SNAPSHOT_HEADER_BYTES - 8..SNAPSHOT_HEADER_BYTES].copy_from_slice(&(payload as u64).to_le_bytes());
    }
    seal(bytes, 12);
}

fn run(bytes: &[u8]) -> Outcome {
    let read = format::decode_snapshot(bytes);
    let outcome = Outcome::of(&read);
    if let Ok((mut state, index)) = read {
        let again = format::encode_snapshot(&state, index);
        assert!(format::decode_snapshot(&again).is_ok_and(|read| read == (state.clone(), index)));
        // A state that was believed must bear whatever comes next.
        for envelope in golden_commands() {
            obey(&mut state, &format::decode_command(envelope, 0).expect("golden"));
        }
    }
    outcome
}
