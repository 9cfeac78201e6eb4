//! What people and scripts write on the command line and in requests: join tokens, names, sizes, schemes, addresses,
//! ids. docs/GLOSSARY.md.

use crate::{Dice, Outcome, Target};
use raft_meta::{Name, ServiceAddress};
use std::fmt::{Debug, Display};
use std::str::FromStr;
use xsan_types::{DeviceId, Scheme, format_bytes, parse_bytes};
use xsan_wire::join::JoinToken;

/// See the module.
pub const TARGET: Target = Target { name: "words", sample, run, ..Target::PLAIN };

fn sample(dice: &mut Dice) -> Vec<u8> {
    let token = concat!(
        "xsan1-bc0a0000000000000000000000000000",
        "1111111111111111111111111111111111111111111111111111111111111111",
        "070000000000000022222222222222222222222222222222",
    );
    let sealed = xsan_types::crc32c(&unhex(&token[6..])).0.to_le_bytes();
    let sealed = sealed.iter().fold(token.to_owned(), |text, byte| format!("{text}{byte:02x}"));
    let words = ["vm1", "1.5TiB", "4096", "rs(4,2)", "4+2", "replica(3)", "10.0.0.50/24", "fd00::50/64", &sealed];
    dice.pick(&words).as_bytes().to_vec()
}

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).expect("hex")).collect()
}

/// What is read is written in a way that reads the same.
fn read<T: FromStr<Err: Debug> + Display + PartialEq + Debug>(text: &str) -> bool {
    let read = text.parse::<T>();
    if let Ok(value) = &read {
        assert_eq!(value.to_string().parse::<T>().as_ref().ok(), Some(value));
    }
    read.is_ok()
}

fn run(bytes: &[u8]) -> Outcome {
    let text = String::from_utf8_lossy(bytes);
    let size = parse_bytes(&text);
    if let Ok(size) = size {
        assert!(!format_bytes(size).is_empty());
    }
    let known = [
        read::<JoinToken>(&text),
        read::<Name>(&text),
        read::<Scheme>(&text),
        read::<ServiceAddress>(&text),
        read::<DeviceId>(&text),
        size.is_ok(),
    ];
    let shape = known.iter().fold(text.len().min(64) as u64, |shape, known| shape << 1 | u64::from(*known));
    Outcome { accepted: known.contains(&true), shape }
}
