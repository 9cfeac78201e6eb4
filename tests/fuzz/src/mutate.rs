//! Changes of bytes that decoders stumble over.

use crate::dice::Dice;

/// No input grows beyond this: what is quadratic shows long before.
pub const INPUT_BYTES_MAX: usize = 64 << 10;

/// Pieces of the text formats: HTTP, JSON, TOML, numbers, addresses.
const WORDS: &[&[u8]] = &[
    b"\"",
    b"[",
    b"{",
    b"]",
    b"}",
    b":",
    b",",
    b"=",
    b".",
    b"-",
    b"/",
    b"%",
    b"\\u0000",
    b"\r\n",
    b"null",
    b"-1",
    b"1e999",
    b"18446744073709551616",
    b"..",
    b"::",
    b"\xff",
    b"\xc3\xa4",
    b"true",
    b"0x",
    b"# ",
    b"0",
    b"GiB",
];

/// Changes `bytes` in up to five places. `other` is another input of the same target: pieces of it may come in.
pub fn mutate(bytes: &mut Vec<u8>, other: &[u8], dice: &mut Dice) {
    for _ in 0..dice.roll(6) {
        if bytes.is_empty() {
            bytes.push(0);
        }
        let at = dice.roll(bytes.len());
        match dice.roll(11) {
            0 | 1 => bytes[at] ^= 1 << dice.roll(8),
            2 => bytes[at] = dice.pick(&[0, 1, 0x7f, 0x80, 0xff]),
            3 => bytes.truncate(at.max(1)),
            4 => drop(bytes.drain(at..(at + dice.roll(40)).min(bytes.len()))),
            5 => repeat(bytes, at, dice),
            6 => {
                let from = dice.roll(other.len());
                let piece = &other[from..(from + dice.roll(256)).min(other.len())];
                let end = if dice.roll(2) == 0 { at } else { (at + piece.len()).min(bytes.len()) };
                bytes.splice(at..end, piece.iter().copied());
            }
            7 => {
                let word = dice.pick(WORDS);
                bytes.splice(at..at, word.iter().copied());
            }
            8 => nudge(bytes, at, dice),
            _ => {
                let number = dice.number();
                put_number(bytes, at, number, dice);
            }
        }
    }
    bytes.truncate(INPUT_BYTES_MAX);
}

/// A piece stands there again, mostly once, at times so often that recursion or a list becomes deep.
fn repeat(bytes: &mut Vec<u8>, at: usize, dice: &mut Dice) {
    let piece = bytes[at..(at + 1 + dice.roll(128)).min(bytes.len())].to_vec();
    let times = if dice.roll(8) == 0 { 1 << dice.roll(14) } else { 1 };
    let times = times.min(INPUT_BYTES_MAX / piece.len());
    let to = dice.roll(bytes.len());
    bytes.splice(to..to, piece.repeat(times));
}

/// The number at `at`, whatever its width and order of bytes, becomes a little larger or smaller: lengths and counts
/// that are off by some.
fn nudge(bytes: &mut [u8], at: usize, dice: &mut Dice) {
    let by = dice.roll(9) as i8 - 4;
    bytes[at] = bytes[at].wrapping_add_signed(by);
}

fn put_number(bytes: &mut [u8], at: usize, number: u64, dice: &mut Dice) {
    let width = dice.pick(&[1, 2, 4, 8]);
    let (little, big) = (number.to_le_bytes(), number.to_be_bytes());
    let new = if dice.roll(2) == 0 { &little[..width] } else { &big[8 - width..] };
    bytes[at..].iter_mut().zip(new).for_each(|(byte, new)| *byte = *new);
}
