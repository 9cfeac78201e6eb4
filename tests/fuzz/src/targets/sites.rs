//! What another site sends, its invitations, and the records of replication. docs/protocol/replication.md and
//! docs/format/replication.md.

use crate::streams::block_on;
use crate::{Dice, Outcome, Target, shape_of};
use std::fmt::Write;
use xsan_env::OsRuntime;
use xsan_replication::decoders::{self, Expected};
use xsan_types::crc32c;

/// Input: a byte that says which message is expected, and a frame.
pub const FRAMES: Target =
    Target { name: "site_frames", sample: frame, repair: repair_frame, run: run_frame, ..Target::PLAIN };
/// Input: the bytes that an invitation has in hexadecimal.
pub const INVITATION: Target = Target {
    name: "site_invitation",
    sample: invitation,
    repair: repair_invitation,
    run: run_invitation,
    ..Target::PLAIN
};
/// Input: a byte that selects the kind, and a record.
pub const RECORDS: Target = Target { name: "site_records", sample: record, run: run_record, ..Target::PLAIN };

/// The decoders describe their results in text, whose words are the shape.
fn outcome(result: Result<String, impl ToString>) -> Outcome {
    let (accepted, text) = (result.is_ok(), result.unwrap_or_else(|error| error.to_string()));
    Outcome { accepted, shape: shape_of(&format_args!("{text}")) }
}

fn frame(dice: &mut Dice) -> Vec<u8> {
    let number = dice.number();
    let message = |expected: u8, text: &str| [&[expected, 0, 0, 0, 0, 0], text.as_bytes()].concat();
    let mut bytes = match dice.roll(9) {
        0 => message(0, &format!(r#"{{"pair":{{"secret":{:?},"addresses":["h1:7400"]}}}}"#, [7; 16])),
        1 => message(0, &format!(r#"{{"round":{{"group":1,"epoch":{number},"has":[1,2]}}}}"#)),
        2 => message(
            0,
            &format!(r#"{{"read":{{"group":1,"point":2,"base":1,"volume":3,"offset":{number},"limit":9}}}}"#),
        ),
        3 | 4 => {
            let role = dice.pick(&[r#""Primary""#, r#"{"Demoted":{"last":2}}"#, r#"{"Replica":{"handed_over":2}}"#]);
            let settings = r#"{"selection":{"Label":"a=b"},"every_seconds":9,"warn_seconds":99}"#;
            let group =
                format!(r#"{{"id":1,"name":"g","role":{role},"epoch":{number},"settings":{settings},"fault":"f"}}"#);
            message(1, &format!(r#"{{"Ok":[{group}]}}"#))
        }
        5 => message(
            2,
            r#"{"Ok":{"point":2,"base":1,"age_millis":5,"is_last":false,"guest":{"definition":"<a/>","disks":[["vda",7]]},
            "volumes":[{"key":7,"name":"v","size":4096,"has_base":true,"is_encrypted":false,"is_restricted":true,
            "labels":{"labels":{"a":"b"},"description":"d"}}]}}"#,
        ),
        6 => message(2, r#"{"Err":{"kind":"no_space","message":"m","next_step":"n"}}"#),
        // Blocks that are the same, zeroes, and one of data: plain, and as an LZ4 block.
        7 => [&[0, 1, 0, 0, 0, 0, 3, 0, 5, 1, 3, 2, 1, 0][..], &[9; 4096]].concat(),
        _ => [&[0, 1, 0, 0, 0, 0, 1, 2, 1, 1, 0x1f, 9, 1, 0][..], &[255; 15], &[245, 0x60], &[9; 6]].concat(),
    };
    repair_frame(&mut bytes);
    bytes
}

fn repair_frame(bytes: &mut Vec<u8>) {
    if let Some((head, body)) = bytes.split_first_chunk_mut::<6>() {
        head[2..].copy_from_slice(&(body.len() as u32).to_le_bytes());
    }
}

fn run_frame(bytes: &[u8]) -> Outcome {
    let (kind, bytes) = bytes.split_first().unwrap_or((&0, &[]));
    let expected = [Expected::Request, Expected::Groups, Expected::Offer][usize::from(kind % 3)];
    let decoded = block_on(async { decoders::frame(OsRuntime::current(), bytes, expected).await });
    assert!(!decoded.as_ref().is_err_and(|error| error.to_string().contains(char::is_control)));
    outcome(decoded)
}

fn invitation(dice: &mut Dice) -> Vec<u8> {
    let fields = ([1_u8; 32], [2_u8; 16], vec!["h1:7400"; dice.roll(3)], [0_u8; 4]);
    let mut bytes = postcard::to_vec(&fields).expect("encoded");
    repair_invitation(&mut bytes);
    bytes
}

fn repair_invitation(bytes: &mut Vec<u8>) {
    if let Some((fields, crc)) = bytes.split_last_chunk_mut() {
        *crc = crc32c(fields).0.to_le_bytes();
    }
}

fn run_invitation(bytes: &[u8]) -> Outcome {
    drop(decoders::invitation(&format!("xsan-site1-{}", String::from_utf8_lossy(bytes))));
    let mut text = "xsan-site1-".to_owned();
    bytes.iter().for_each(|byte| write!(text, "{byte:02x}").expect("written"));
    outcome(decoders::invitation(&text))
}

fn record(dice: &mut Dice) -> Vec<u8> {
    let group = "0001016202000101016c3c016307050107080100010206010301070809010201040103010301020107010900\
        0101020401010103010001016d000100";
    let peer = format!("0101{}01016101{}050101010301040101016d0001", "01".repeat(32), "02".repeat(32));
    let digits = dice.pick(&[group, group, &peer, "02017801017607", "0301020107000100010102000000000000"]);
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).expect("digits")).collect()
}

fn run_record(bytes: &[u8]) -> Outcome {
    let (kind, bytes) = bytes.split_first().unwrap_or((&0, &[]));
    outcome(decoders::record(*kind, bytes).ok_or("malformed"))
}
