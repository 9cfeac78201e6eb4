//! The snapshot that replicas of the metadata keep and send each other, of every version. docs/format/meta.md.

use super::meta_commands::{golden_commands, obey};
use crate::crc::seal;
use crate::{Outcome, Target};
use raft_meta::format::decode_command;
use raft_meta::raft::format::{decode_raft_snapshot, encode_raft_snapshot};
use raft_meta::raft::inspect::inspect_group_snapshot;
use std::sync::Arc;

/// See the module.
pub const TARGET: Target = Target {
    name: "raft_snapshot",
    sample: |dice| dice.pick(&GOLDEN).to_vec(),
    repair: |bytes| seal(bytes, 12),
    run,
    ..Target::PLAIN
};

const GOLDEN: [&[u8]; 5] = [
    include_bytes!("../../../../raft-meta/tests/golden/raft-snapshot-v1.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/raft-snapshot-v2.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/raft-snapshot-v3.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/raft-snapshot-v4.bin"),
    include_bytes!("../../../../raft-meta/tests/golden/raft-snapshot-v5.bin"),
];

fn run(bytes: &[u8]) -> Outcome {
    let read = decode_raft_snapshot(bytes);
    assert!(!inspect_group_snapshot(bytes).to_string().is_empty());
    let outcome = Outcome::of(&read);
    if let Ok(mut machine) = read {
        assert!(decode_raft_snapshot(&encode_raft_snapshot(&machine)).is_ok_and(|again| again == machine));
        for envelope in golden_commands() {
            obey(Arc::make_mut(&mut machine.state), &decode_command(envelope, 0).expect("golden"));
        }
    }
    outcome
}
