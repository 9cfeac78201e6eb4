//! Frames between nodes and the messages in them. docs/protocol/wire.md.

use crate::crc::u32_at;
use crate::streams::cuts_of;
use crate::{Dice, Outcome, Target, shape_of};
use std::io::IoSlice;
use std::sync::LazyLock;
use xsan_env::BufPool;
use xsan_types::crc32c;
use xsan_wire::codec::{Field, Reader, VERSION, decode};
use xsan_wire::frame::{Bounds, Frame, HEADER_BYTES, Header, Input, Kind, MAGIC, Output, PayloadCheck};
use xsan_wire::handshake::{Hello, Welcome};
use xsan_wire::message::{NodeAnswer, NodeRequest};
use xsan_wire::payload::Payload;
use xsan_wire::{NodeError, Refusal};

/// See the module. (A payload of 64 MiB may be announced by whoever is let in.)
pub const TARGET: Target = Target { name: "wire_frames", sample, repair, run, memory_max: 80 << 20 };

/// The frozen frames with their names. Those of the handshake are changed to name a version that is still spoken.
pub static GOLDEN: LazyLock<Vec<(&str, Vec<u8>)>> = LazyLock::new(|| {
    let text = include_str!("../../../../libs/wire/tests/golden/v1.txt");
    let byte = |two: &[u8]| u8::from_str_radix(std::str::from_utf8(two).expect("hex"), 16).expect("hex");
    let lines = text.lines().filter_map(|line| line.split_once(' ')).filter(|(name, _)| *name != "#");
    let frame = |(name, digits): (&'static str, &str)| {
        let mut bytes: Vec<u8> = digits.as_bytes().chunks(2).map(byte).collect();
        let versions = usize::from(name == "welcome") + 2 * usize::from(name == "hello");
        bytes[HEADER_BYTES..][..2 * versions].copy_from_slice(&VERSION.to_le_bytes().repeat(versions));
        repair_frames(&mut bytes);
        (name, bytes)
    };
    lines.map(frame).collect()
});

/// Some frames whose names begin so.
pub fn some(dice: &mut Dice, beginning: &str) -> Vec<Vec<u8>> {
    let frames: Vec<_> = GOLDEN.iter().filter(|(name, _)| name.starts_with(beginning)).collect();
    (0..dice.roll(8)).map(|_| frames[dice.roll(frames.len())].1.clone()).collect()
}

fn sample(dice: &mut Dice) -> Vec<u8> {
    let cuts = (dice.word() as u16).to_le_bytes().to_vec();
    let mut bytes = [cuts, some(dice, "").concat()].concat();
    repair(&mut bytes);
    bytes
}

fn repair(bytes: &mut Vec<u8>) {
    let (mut cuts, frames) = cuts_of(bytes);
    let start = bytes.len() - frames.len();
    repair_frames_for(check_of(&mut cuts), &mut bytes[start..]);
}

/// Lengths that fit and checksums that hold, frame by frame.
pub fn repair_frames(bytes: &mut [u8]) {
    repair_frames_for(PayloadCheck::Crc, bytes);
}

/// A quarter of the inputs come from a connection under TLS.
fn check_of(cuts: &mut Dice) -> PayloadCheck {
    if cuts.roll(4) == 0 { PayloadCheck::Tls } else { PayloadCheck::Crc }
}

fn repair_frames_for(check: PayloadCheck, bytes: &mut [u8]) {
    let mut at = 0;
    while at + HEADER_BYTES <= bytes.len() {
        if !bytes[at..].starts_with(&MAGIC) {
            at += 1;
            continue;
        }
        let space = bytes.len() - at - HEADER_BYTES;
        let meta = u32_at(bytes, at + 24).min(space);
        let payload = u32_at(bytes, at + 28).min(space - meta);
        let (head, rest) = bytes[at..].split_at_mut(HEADER_BYTES + meta);
        head[24..28].copy_from_slice(&(meta as u32).to_le_bytes());
        head[28..32].copy_from_slice(&(payload as u32).to_le_bytes());
        let payload_crc = if check == PayloadCheck::Crc { crc32c(&rest[..payload]).0 } else { 0 };
        head[32..36].copy_from_slice(&payload_crc.to_le_bytes());
        // The header's own CRC leaves itself out, and does not count as zeroes.
        let sum = crc32c(&[&head[..36], &head[HEADER_BYTES..]].concat());
        head[36..HEADER_BYTES].copy_from_slice(&sum.0.to_le_bytes());
        at += HEADER_BYTES + meta + payload;
    }
}

fn run(bytes: &[u8]) -> Outcome {
    let (mut cuts, bytes) = cuts_of(bytes);
    let pool = BufPool::new(0, 0);
    let check = check_of(&mut cuts);
    let mut input = Input::new(pool, Bounds::PEERS, cuts.roll(2) == 0);
    input.set_check(check);
    let (mut rest, mut at, mut seen) = (bytes, 0, 0u64);
    while !rest.is_empty() {
        let space = input.space();
        let count = space.len().min(rest.len()).min(1 + cuts.roll(5000));
        space[..count].copy_from_slice(&rest[..count]);
        rest = &rest[count..];
        input.filled(count);
        loop {
            match input.next_frame() {
                Ok(None) => break,
                Ok(Some(frame)) => {
                    let again = laid_out(check, &frame.header, frame.payload.clone(), frame.meta);
                    assert!(bytes[at..].starts_with(&again), "a frame has one spelling: {:?}", frame.header);
                    at += again.len();
                    seen = seen.rotate_left(5) ^ said(frame);
                }
                Err(error) => return Outcome { accepted: false, shape: seen ^ shape_of(&error) },
            }
        }
    }
    Outcome { accepted: input.is_between_frames(), shape: seen }
}

fn laid_out(check: PayloadCheck, header: &Header, payload: Payload, meta: &[u8]) -> Vec<u8> {
    let mut output = Output::new(check);
    assert!(output.push(header, payload, |out| out.extend_from_slice(meta)), "what came in may go out");
    let mut bytes = Vec::new();
    while !output.is_empty() {
        let mut slices = [IoSlice::new(&[]); 8];
        let count = output.slices(&mut slices, usize::MAX);
        let part: Vec<u8> = slices[..count].iter().flat_map(|slice| slice.iter().copied()).collect();
        output.advance(part.len());
        bytes.extend(part);
    }
    bytes
}

/// The shape of a frame's message, which must have one spelling.
fn said(frame: Frame<'_>) -> u64 {
    let (header, meta) = (frame.header, frame.meta);
    let read = Reader::new(meta);
    let written = |put: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = Vec::new();
        put(&mut bytes);
        assert!(bytes == meta, "a message has one spelling: {header:?}");
    };
    match (header.kind, header.code) {
        (Kind::Request, code) => {
            let request = NodeRequest::get(code, read, frame.payload);
            if let Ok(Some(request)) = &request {
                written(&|out| request.put(out));
            }
            shape_of(&request)
        }
        // (In golden frames the id of an answer is its operation.)
        (Kind::Answer, 0) => {
            let answer = NodeAnswer::get(header.id as u16, read, frame.payload);
            if let Ok(answer) = &answer {
                written(&|out| answer.put(out));
            }
            shape_of(&answer)
        }
        (Kind::Answer, _) => {
            let error = decode::<NodeError>(meta);
            if let Ok(error) = &error {
                written(&|out| error.put(out));
            }
            shape_of(&error)
        }
        // These only grow at their end: what follows is skipped.
        (Kind::Hello, _) => shape_of(&Reader::new(meta).get::<Hello>()),
        (Kind::Welcome, _) => shape_of(&Reader::new(meta).get::<Welcome>()),
        (Kind::Refusal, _) => shape_of(&Reader::new(meta).get::<Refusal>()),
        (kind, _) => shape_of(&kind),
    }
}
