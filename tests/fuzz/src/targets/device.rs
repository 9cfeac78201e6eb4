//! Opening a device whose log says what it likes, behind right checksums: members and their manifests, open shards,
//! sealed ones. docs/format/device.md, "Log".
//!
//! Input: the frames of the log, in sectors of 512 bytes; a first byte that is odd takes the shard index away, so that
//! the device is searched for shards.

use super::shard_header::shard;
use crate::crc::{seal, u32_at};
use crate::streams::block_on;
use crate::{Dice, Outcome, Target, shape_of};
use std::sync::Arc;
use xsan_env::memory::MemoryDisk;
use xsan_env::{BufPool, OsRuntime};
use xsan_node::format::{
    DEVICE_BYTES_MIN, Extent, FRAME_HEADER_BYTES, Frame, LOG_OFFSET, LogRecord, Piece, ReplicaId, SUPERBLOCK_OFFSETS,
    ShardEntry, Superblock, UNIT,
};
use xsan_node::{DeviceHandle, MemoryIndex, Node, NodeConfig, ShardIndex};
use xsan_types::{
    ClusterId, Crc32c, DeviceId, Generation, Incarnation, NodeId, SealedSegment, SegmentName, SetId, ShardId, VolumeId,
};
use xsan_wire::node::NodeApi;

/// See the module. (The log is read as a whole, and half of it is a mebibyte.)
pub const TARGET: Target = Target { name: "device", sample, repair, run, memory_max: 32 << 20 };

const SECTOR: u32 = 512;
const BLOCK: Superblock = Superblock {
    cluster: ClusterId(1),
    node: NodeId(2),
    device: DeviceId(3),
    bytes: DEVICE_BYTES_MIN,
    sector: SECTOR,
    log_half_bytes: 1 << 20,
    active_half: 0,
    log_epoch: 1,
};
const VOLUME: VolumeId = VolumeId(1);
const SET: SetId = SetId { generation: Generation(1), number: 1 };

fn extents(dice: &mut Dice) -> Vec<Extent> {
    let first = BLOCK.area_offset() / UNIT;
    (0..1 + dice.roll(3))
        .map(|_| Extent { offset: (first + dice.roll(3000) as u64) * UNIT, bytes: UNIT * (1 + dice.roll(4) as u64) })
        .collect()
}

fn record(dice: &mut Dice) -> LogRecord {
    let (shard, entry) = shard(dice);
    let (volume, set, segment) = (VOLUME, SET, shard.segment);
    let sealed = SealedSegment { name: segment, bytes: 8192, footer_offset: 4096, footer_crc: Crc32c(1), holes: 0 };
    let (boot, incarnation) = (dice.word().into(), Incarnation(1));
    let key = dice.roll(2) as u128;
    match dice.roll(17) {
        0..=2 => LogRecord::MemberCreated { volume, set, boot, incarnation, manifest: vec![sealed; dice.roll(3)] },
        3 | 4 => LogRecord::ReplicaGrew { volume, set, segment, extents: extents(dice) },
        5 => LogRecord::Sealed { volume, set, segment: sealed },
        6 => LogRecord::ManifestTrimmed { volume, set, border: dice.number(), undecided: vec![1; dice.roll(3)] },
        7 => LogRecord::MemberFreed { volume, set },
        8 => LogRecord::ShardPut { shard, entry: ShardEntry { extents: extents(dice), ..entry } },
        9 => LogRecord::SegmentsFreed { segments: vec![segment] },
        10 => LogRecord::VolumeFreed { volume },
        11 => LogRecord::OpenShardGrew { shard, boot, incarnation, extents: extents(dice) },
        12 => LogRecord::ShardsFreed { shards: vec![shard] },
        13 => LogRecord::ChunkOpened { key, extents: extents(dice) },
        14 => {
            let pieces = vec![Piece { offset: 512 * dice.roll(8) as u32, position: 512, bytes: 4096 }];
            LogRecord::ChunkClosed { key, replicas: vec![(ReplicaId { volume, set, segment }, pieces)] }
        }
        15 => LogRecord::ChunkFreed { key },
        _ => LogRecord::OpenShardFreed { shard },
    }
}

fn sample(dice: &mut Dice) -> Vec<u8> {
    let mut bytes = vec![u8::from(dice.roll(32) == 0)];
    for sequence in 0..1 + dice.roll(5) as u64 {
        let records = (0..1 + dice.roll(4)).map(|_| record(dice)).collect();
        let frame = Frame { sequence, flushed: sequence.saturating_sub(1), records };
        bytes.extend(frame.encode(BLOCK.device, BLOCK.log_epoch, SECTOR));
    }
    bytes
}

/// Frames of this device and epoch, numbered through, each as long as it says.
fn repair(bytes: &mut Vec<u8>) {
    let (mut at, mut sequence) = (1, 0u64);
    while at + FRAME_HEADER_BYTES <= bytes.len() {
        let payload = u32_at(bytes, at + 8).min(8192);
        let length = (FRAME_HEADER_BYTES + payload).next_multiple_of(SECTOR as usize);
        if bytes.len() < at + length {
            bytes.resize(at + length, 0);
        }
        let frame = &mut bytes[at..at + length];
        frame[..8].copy_from_slice(b"XLOG\x01\0\0\0");
        frame[8..12].copy_from_slice(&(payload as u32).to_le_bytes());
        frame[16..32].copy_from_slice(&BLOCK.device.0.to_le_bytes());
        frame[32..40].copy_from_slice(&BLOCK.log_epoch.to_le_bytes());
        frame[40..48].copy_from_slice(&sequence.to_le_bytes());
        seal(frame, 12);
        at += length;
        sequence += 1;
    }
}

fn run(bytes: &[u8]) -> Outcome {
    let (&first, log) = bytes.split_first().unwrap_or((&0, &[]));
    let disk = MemoryDisk::new(BLOCK.bytes, SECTOR);
    for offset in SUPERBLOCK_OFFSETS {
        disk.poke(offset, &BLOCK.encode());
    }
    disk.poke(LOG_OFFSET, &log[..log.len().min(BLOCK.log_half_bytes as usize)]);
    let (found, entry) = shard(&mut Dice::new(1));
    disk.poke(entry.extents[0].offset, &entry.header(BLOCK.device, found));
    let index = MemoryIndex::default();
    if first % 2 == 0 {
        let segment =
            SegmentName { volume: VolumeId(u64::MAX), generation: SET.generation, number: 0, pg: <_>::default() };
        let nowhere = ShardEntry { bytes: 0, hash: [0; 32], extents: Vec::new(), allocation: 0 };
        index.put(ShardId { segment, index: xsan_types::ShardIndex(0) }, &nowhere).expect("in memory");
    }
    block_on(async {
        let config = NodeConfig::new(BLOCK.cluster, BLOCK.node, BufPool::new(0, 0));
        let handle = DeviceHandle { disk: disk.open(), index: Box::new(index) };
        let opened = Node::open(&OsRuntime::current(), config, vec![handle]).await;
        let node: Arc<dyn NodeApi> = match opened {
            Ok(node) => node,
            Err(error) => return Outcome { accepted: false, shape: shape_of(&error) },
        };
        // What was believed is also used: told, closed, read, freed.
        let closed = node.close(BLOCK.device, VOLUME, Generation(9)).await;
        let replicas = closed.iter().flatten().flat_map(|member| member.replicas.iter().map(|one| (member.set, one)));
        for (set, replica) in replicas {
            let length = replica.length.min(4096) as u32;
            drop(node.read_replica(BLOCK.device, VOLUME, set, replica.segment, 0, length).await);
        }
        let shards = node.list_shards(BLOCK.device, VOLUME, None, 100).await;
        for info in shards.iter().flatten() {
            drop(node.read_shard(BLOCK.device, info.shard, 0, 4096).await);
            drop(node.delete_segments(vec![info.shard.segment]).await);
        }
        let view = xsan_types::RegisterView { volume: VOLUME, generation: Generation(9), set: None, deleted: true };
        drop(node.registered(view).await);
        let devices = node.devices().await;
        assert!(devices.iter().flatten().all(|device| device.used <= device.capacity));
        Outcome { accepted: true, shape: shape_of(&(&closed, &shards)) }
    })
}
