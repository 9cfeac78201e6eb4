//! Taking a volume over whose journal and last sealed segment say what they like, behind right checksums.
//! docs/format/segment.md.
//!
//! Input: the bytes of an open replica; or, if they begin with a footer, that of a sealed segment.

use super::footer::{self, footer};
use super::record::entries;
use crate::crc::{seal, u32_at};
use crate::streams::block_on;
use crate::{Dice, Outcome, Target};
use lsm_block::index::PageCache;
use lsm_block::memory_store::{MemoryConfig, MemoryRegisters, MemoryStore};
use lsm_block::segment::record::header_bytes;
use lsm_block::segment::{RecordHeader, RowsRef};
use lsm_block::{AckPolicy, Registers, SegmentStore, Tuning, Volume, VolumeConfig};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, BufPool, OsRuntime};
use xsan_types::{
    ChangeToken, Crc32c, Generation, JournalSet, MemberRef, PgId, PoolId, RegisterChange, Scheme, SealedSegment,
    SegmentName, SetId, SetMember, VolumeId, crc32c,
};

/// See the module.
pub const TARGET: Target = Target { name: "recovery", sample, repair, run, memory_max: 64 << 20 };

const VOLUME: VolumeId = VolumeId(1);
const SECTOR: usize = 512;
const BLOCK: usize = 4096;
const SIZE: u64 = 8 << 20;
const SEGMENT: SegmentName =
    SegmentName { volume: VOLUME, generation: Generation(1), number: 1, pg: PgId { pool: PoolId(1), index: 0 } };
const FOOTER: &[u8] = b"XFTR";

fn sample(dice: &mut Dice) -> Vec<u8> {
    if dice.roll(4) == 0 {
        return footer(SEGMENT, dice).encode();
    }
    let (mut bytes, mut first_block) = (Vec::new(), 0);
    for _ in 0..1 + dice.roll(3) {
        let (entries, blocks) = entries(dice);
        let offset = bytes.len();
        // The rows of a large write that never came to be (P9).
        let rows =
            (dice.roll(8) == 0).then_some(RowsRef { number: 2, pg: SEGMENT.pg, first_block: 0, is_whole_rows: false });
        let header = header_bytes(entries.len(), blocks, rows.is_some(), false, SECTOR as u32);
        bytes.resize(offset + header, 0);
        let crcs = vec![crc32c(&[0x5a; BLOCK]); blocks];
        let place = RecordHeader { segment: SEGMENT, offset: offset as u64, first_block, ..RecordHeader::default() };
        RecordHeader { header_bytes: header as u32, entries, crcs, ..place }.encode(&mut bytes[offset..]);
        bytes.resize(bytes.len() + blocks * BLOCK, 0x5a);
        first_block += blocks as u32;
    }
    bytes
}

/// Every record lies where it says, and its header is whole.
fn repair(bytes: &mut Vec<u8>) {
    if bytes.starts_with(FOOTER) {
        return footer::repair(bytes);
    }
    bytes.resize(bytes.len().next_multiple_of(SECTOR).max(SECTOR), 0);
    let mut at = 0;
    while at < bytes.len() {
        let length = u32_at(bytes, at + 8);
        if bytes[at..].starts_with(b"XREC") && (96..=bytes.len() - at).contains(&length) {
            bytes[at + 56..at + 64].copy_from_slice(&(at as u64).to_le_bytes());
            seal(&mut bytes[at..at + length], 88);
        }
        at += SECTOR;
    }
}

fn run(bytes: &[u8]) -> Outcome {
    block_on(async {
        let scheme = Scheme::replica(2).expect("two copies are a scheme");
        let store = MemoryStore::new(MemoryConfig { scheme, devices: 2, ..MemoryConfig::default() });
        let registers = MemoryRegisters::default();
        registers.create(VOLUME, SIZE);
        let set = SetId { generation: Generation(1), number: 1 };
        let manifest = if bytes.starts_with(FOOTER) { vec![seal_segment(&store, bytes).await] } else { Vec::new() };
        let mut members = Vec::new();
        for device in store.devices() {
            let made = store.create_member(device, VOLUME, set, manifest.clone()).await.expect("a member");
            if manifest.is_empty() {
                let member = MemberRef { device, volume: VOLUME, set, incarnation: made.incarnation };
                let whole = bytes.len() / SECTOR * SECTOR;
                if whole > 0 {
                    store.append(member, SEGMENT, 0, Buf::copied(&bytes[..whole]), false).await.expect("appended");
                }
            }
            members.push(SetMember { device, incarnation: made.incarnation });
        }
        let token = ChangeToken;
        let taken = registers.change(VOLUME, Generation(0), 0, token(1), RegisterChange::Take).await.expect("taken");
        let change = RegisterChange::Set(Some(JournalSet { id: set, members }));
        registers.change(VOLUME, taken.generation, taken.version, token(2), change).await.expect("registered");

        let opened = Volume::open(config(store, registers)).await;
        let outcome = Outcome::of(&opened.as_ref().map(|volume| volume.status().segments.min(3)));
        if let Ok(volume) = opened {
            volume.read(0, SIZE).await.ok();
            volume.close().await.ok();
        }
        outcome
    })
}

/// A sealed segment of one block with the footer `bytes`.
async fn seal_segment(store: &MemoryStore, bytes: &[u8]) -> SealedSegment {
    let body = vec![Buf::copied(&[0x5a; BLOCK]), Buf::copied(bytes)];
    store.seal(SEGMENT, body).await.expect("sealed");
    let (footer_offset, length) = (BLOCK as u64, (BLOCK + bytes.len()) as u64);
    let footer_crc: Crc32c = crc32c(bytes);
    SealedSegment { name: SEGMENT, bytes: length, footer_offset, footer_crc, holes: 0 }
}

fn config(store: MemoryStore, registers: MemoryRegisters) -> VolumeConfig {
    VolumeConfig {
        id: VOLUME,
        env: OsRuntime::current(),
        buffers: BufPool::new(0, 1 << 20),
        store: Arc::new(store),
        registers: Arc::new(registers),
        cache: Arc::new(PageCache::new(1 << 20)),
        blocks: Arc::default(),
        memory: Arc::default(),
        keys: None,
        ack: AckPolicy::Replicated,
        tuning: Tuning {
            segment_bytes: 1 << 20,
            io_timeout: Duration::ZERO,
            read_window: Duration::ZERO,
            ..Tuning::default()
        },
    }
}
