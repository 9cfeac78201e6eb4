//! The output of `smartctl --json`, after one byte for its exit status. docs/operate/disk-health.md.

use crate::{Dice, Outcome, Target, shape_of};
use xsan_api::SmartState;
use xsan_telemetry::smart::{REASON_CHARS_MAX, decode};

/// See the module.
pub const TARGET: Target = Target { name: "smart", sample, run, ..Target::PLAIN };

const OUTPUTS: &[&str] = &[
    r#"{"smart_status":{"passed":true},"ata_smart_attributes":{"table":[{"name":"Current_Pending_Sector","raw":{"value":8}}]}}"#,
    r#"{"ata_smart_attributes":{"table":[{"name":"Spin_Up_Time","when_failed":"now","flags":{"prefailure":true}}]}}"#,
    r#"{"smart_status":{"passed":false,"nvme":{"value":6}}}"#,
    r#"{"smart_status":{"passed":true},"nvme_smart_health_information_log":{"percentage_used":99}}"#,
    r#"{"smart_status":{"passed":false,"scsi":{"asc":93,"ie_string":"FAILURE PREDICTION\u001b"}}}"#,
    r#"{"smartctl":{"messages":[{"string":"Permission denied","severity":"error"}]}}"#,
];

fn sample(dice: &mut Dice) -> Vec<u8> {
    [&[0], dice.pick(OUTPUTS).as_bytes()].concat()
}

fn run(bytes: &[u8]) -> Outcome {
    let (exit_status, output) = bytes.split_first().map_or((None, bytes), |(first, rest)| (Some(*first), rest));
    let smart = decode(output, exit_status.map(i32::from));
    assert_eq!(smart.reason.is_none(), smart.state == SmartState::Passed);
    let reason = smart.reason.unwrap_or_default();
    assert!(reason.chars().count() <= REASON_CHARS_MAX && !reason.contains(char::is_control), "{reason:?}");
    Outcome { accepted: smart.state != SmartState::NotChecked, shape: shape_of(&smart.state) }
}
