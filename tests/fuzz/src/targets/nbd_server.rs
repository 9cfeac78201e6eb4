//! What NBD clients say, from the first byte on, in all three styles. docs/protocol/nbd.md.
//!
//! Input: how the stream is cut, then the client's bytes.

use crate::streams::{block_on, cuts_of, pair, speak};
use crate::{Dice, Outcome, Target};
use std::sync::Arc;
use xsan_env::{BufPool, OsRuntime, Stream};
use xsan_gateway::client::{Client, Connect, info_data, meta_data};
use xsan_gateway::memory_export::{MemoryExport, MemoryExports};
use xsan_gateway::nbd::proto::{
    EXTENDED_REPLY_MAGIC, OPTION_REPLY_MAGIC, SIMPLE_REPLY_MAGIC, STRUCTURED_REPLY_MAGIC, Style, UnverifiedRequest,
    command, command_flag, option,
};
use xsan_gateway::{Export, Limits, Peer, Server, Tls, Transport};

/// See the module.
pub const TARGET: Target = Target { name: "nbd_server", sample, run, memory_max: 64 << 20, ..Target::PLAIN };

const NAME: &str = "vm1";
const SIZE: u64 = 8 << 20;
/// An export that no sound session asks for: what lies there must stay.
const WITNESS: &str = "witness";
const BYTES_MAX: u64 = 2 << 20;

fn push_option(bytes: &mut Vec<u8>, code: u32, data: &[u8]) {
    bytes.extend(b"IHAVEOPT");
    bytes.extend(code.to_be_bytes());
    bytes.extend((data.len() as u32).to_be_bytes());
    bytes.extend(data);
}

/// A sound session with a random choice of options and requests.
fn sample(dice: &mut Dice) -> Vec<u8> {
    let mut bytes = (dice.word() as u16).to_le_bytes().to_vec();
    let style = dice.pick(&[Style::Simple, Style::Structured, Style::Extended]);
    bytes.extend(dice.pick(&[3u32, 1, 3, 3]).to_be_bytes());
    for _ in 0..dice.roll(3) {
        match dice.roll(4) {
            0 => push_option(&mut bytes, option::LIST, &[]),
            1 => push_option(&mut bytes, option::INFO, &info_data(NAME, &[1, 2, 3])),
            2 => push_option(&mut bytes, option::STARTTLS, &[]),
            _ => push_option(&mut bytes, 77, &vec![1; dice.roll(300)]),
        }
    }
    match style {
        Style::Simple => {}
        Style::Structured => push_option(&mut bytes, option::STRUCTURED_REPLY, &[]),
        Style::Extended => push_option(&mut bytes, option::EXTENDED_HEADERS, &[]),
    }
    if style.chunked() {
        push_option(&mut bytes, option::LIST_META_CONTEXT, &meta_data(NAME, &["base:"]));
        push_option(&mut bytes, option::SET_META_CONTEXT, &meta_data(NAME, &["base:allocation", "x:y"]));
    }
    if dice.roll(8) == 0 && style != Style::Extended {
        push_option(&mut bytes, option::EXPORT_NAME, NAME.as_bytes());
    } else {
        push_option(&mut bytes, option::GO, &info_data(NAME, &[3]));
    }
    for _ in 0..dice.roll(24) {
        push_request(&mut bytes, style, dice);
    }
    bytes
}

fn push_request(bytes: &mut Vec<u8>, style: Style, dice: &mut Dice) {
    let command = dice.roll(8) as u16;
    let length = dice.pick(&[0, 512, 4096, 65536, 100_000 / 512 * 512]);
    let offset = dice.word() % SIZE / 512 * 512;
    let mut flags = if dice.roll(3) == 0 { 1 << dice.roll(6) } else { 0 };
    if style == Style::Extended && command == command::WRITE {
        flags |= command_flag::PAYLOAD_LEN;
    }
    let (offset, length) = if command == command::FLUSH { (0, 0) } else { (offset, length) };
    let request = UnverifiedRequest { flags, command, cookie: dice.word(), offset, length };
    bytes.extend(request.encode(style));
    bytes.resize(bytes.len() + request.payload_bytes(style) as usize, 0x77);
}

/// A server of two exports in memory.
pub fn server(pool: &BufPool) -> Server {
    let export = |name: &str| Arc::new(MemoryExport::new(name, SIZE, true, pool.clone())) as Arc<dyn Export>;
    let exports = MemoryExports::new([export(NAME), export(WITNESS)]);
    let limits = Limits { gateway_bytes_max: BYTES_MAX, requests_max: 16, ..Limits::default() };
    Server::new(OsRuntime::current(), pool.clone(), Arc::new(exports), limits)
}

/// Serves one connection.
pub async fn serve(server: Server, stream: Stream) {
    let peer = Peer { transport: Transport::Unix, address: "fuzz".into() };
    server.serve(stream, peer, &Tls::off()).await;
}

fn run(bytes: &[u8]) -> Outcome {
    let (mut cuts, bytes) = cuts_of(bytes);
    block_on(async {
        let server = server(&BufPool::new(0, 4 << 20));
        let (ours, theirs) = Stream::memory_pair(1 << 16);
        let witnessed = OsRuntime::current().spawn("witness", serve(server.clone(), theirs));
        let mut witness = Client::connect(ours, &Connect::to(WITNESS)).await.expect("a sound client is served");
        witness.write(0, &[0x5a; 4096], 0).await.expect("written");

        let (ours, theirs) = pair(&mut cuts);
        let (heard, ()) = tokio::join!(speak(&ours, bytes, cuts), serve(server.clone(), theirs));
        assert_eq!(server.connections(), 1, "a connection is left over");
        assert_eq!(server.bytes_under_way(), 0, "bytes are left charged");

        let names_witness = bytes.windows(WITNESS.len()).any(|window| window == WITNESS.as_bytes());
        let read = witness.read(0, 4096).await.expect("the witness is still served");
        assert!(names_witness || read == [0x5a; 4096], "another export changed");
        drop(witness);
        witnessed.join().await;
        seen(&heard)
    })
}

/// Which answers there were, by their magics and what follows these.
fn seen(heard: &[u8]) -> Outcome {
    let magics = [SIMPLE_REPLY_MAGIC, STRUCTURED_REPLY_MAGIC, EXTENDED_REPLY_MAGIC].map(u32::to_be_bytes);
    let (mut shape, mut replies, mut at) = (0u64, 0, 0);
    while at + 20 <= heard.len() {
        let here = &heard[at..at + 20];
        let kind = if here.starts_with(&OPTION_REPLY_MAGIC.to_be_bytes()) {
            Some(&here[8..16])
        } else if magics.iter().any(|magic| here.starts_with(magic)) {
            replies += 1;
            Some(&here[..8])
        } else {
            None
        };
        // Which kinds there were, not how often.
        let bit =
            kind.map(|kind| kind.iter().fold(0u64, |sum, byte| sum.wrapping_mul(31).wrapping_add((*byte).into())) % 64);
        shape |= bit.map_or(0, |bit| 1 << bit);
        at += if kind.is_some() { 16 } else { 1 };
    }
    Outcome { accepted: replies > 0, shape }
}
