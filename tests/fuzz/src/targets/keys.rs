//! Key files, and wrapped volume keys. docs/format/keys.md.

use crate::{Dice, Outcome, Target};
use xsan_keys::ClusterKey;
use xsan_keys::records::{KeysInUse, WrappedKey};
use xsan_types::{ClusterId, VolumeId};

/// Key files, and the output of key commands.
pub const FILE: Target = Target { name: "key_file", sample: sample_file, run: run_file, ..Target::PLAIN };
/// The records of keys in the metadata.
pub const RECORDS: Target = Target { name: "key_records", sample: sample_record, run: run_record, ..Target::PLAIN };

fn sample_file(dice: &mut Dice) -> Vec<u8> {
    let line = |dice: &mut Dice| {
        let key: String = (0..32).map(|_| format!("{:02x}", dice.roll(256))).collect();
        format!("{}{key}\n", dice.pick(&["", " ", "# a comment\r\n", "\n"]))
    };
    (0..=dice.roll(4)).map(|_| line(dice)).collect::<String>().into_bytes()
}

fn run_file(bytes: &[u8]) -> Outcome {
    let read = ClusterKey::parse_all(bytes);
    for key in read.iter().flatten() {
        let again = ClusterKey::parse_all(key.text().as_bytes()).map(|keys| keys[0].id());
        assert_eq!(again, Ok(key.id()), "a key is read back as it was written");
    }
    Outcome::of(&read.map(|keys| keys.len()))
}

/// Any 68 bytes are a wrapped key.
fn sample_record(dice: &mut Dice) -> Vec<u8> {
    (0..68).map(|_| dice.roll(256) as u8).collect()
}

fn run_record(bytes: &[u8]) -> Outcome {
    drop(postcard::from_bytes::<KeysInUse>(bytes));
    let read = postcard::from_bytes::<WrappedKey>(bytes);
    if let (Ok(wrapped), Ok(keys)) = (&read, ClusterKey::parse_all(&[b'7'; 64])) {
        assert!(keys[0].unwrap(wrapped, ClusterId(1), VolumeId(1)).is_none(), "a forged key is refused");
    }
    Outcome::of(&read)
}
