//! A node that asks another one, which answers what it likes. docs/protocol/wire.md.
//!
//! Input: how the stream is cut, then frames.

use super::wire_frames::{GOLDEN, repair_frames, some};
use super::wire_server::{CLUSTER, SERVER};
use crate::streams::{CUT_BYTES, block_on, cuts_of, pair, speak};
use crate::{Dice, Outcome, Target, shape_of};
use std::future::ready;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_env::{BufPool, OsRuntime, Stream};
use xsan_types::{DeviceId, Generation, NodeId, PgId, SegmentName, ShardId, ShardIndex, VolumeId};
use xsan_wire::node::NodeApi;
use xsan_wire::{Connect, Endpoint, Limits, Peer, RemoteNode};

/// See the module.
pub const TARGET: Target = Target { name: "wire_client", sample, repair, run, memory_max: 80 << 20 };

const VOLUME: VolumeId = VolumeId(1);
const DEVICE: DeviceId = DeviceId(1);
const SHARD: ShardId = ShardId {
    segment: SegmentName {
        volume: VOLUME,
        generation: Generation(1),
        number: 1,
        pg: PgId { pool: xsan_types::PoolId(1), index: 0 },
    },
    index: ShardIndex(1),
};

fn sample(dice: &mut Dice) -> Vec<u8> {
    let mut bytes = (dice.word() as u16).to_le_bytes().to_vec();
    let welcome = GOLDEN.iter().find(|(name, _)| *name == "welcome").expect("frozen");
    bytes.extend(&welcome.1);
    let kinds = ["answer", "answer", "error", "pong"];
    for mut frame in some(dice, kinds[dice.clone().roll(kinds.len())]) {
        // Questions are numbered from nothing.
        frame[16..24].copy_from_slice(&(dice.roll(5) as u64).to_le_bytes());
        bytes.extend(frame);
    }
    repair(&mut bytes);
    bytes
}

fn repair(bytes: &mut Vec<u8>) {
    let start = bytes.len().min(CUT_BYTES);
    repair_frames(&mut bytes[start..]);
}

fn run(bytes: &[u8]) -> Outcome {
    let (mut cuts, bytes) = cuts_of(bytes);
    block_on(async {
        let env = OsRuntime::current();
        // An answer that never comes must not cost seconds.
        let short = Duration::from_millis(5);
        let limits = Limits { silence_for: short, bulk_silence_for: short, connect_for: short, ..Limits::default() };
        let endpoint = Endpoint::new(&env, BufPool::new(0, 4 << 20), CLUSTER, NodeId(2)).with_limits(limits);
        let (ours, theirs) = pair(&mut cuts);
        let ours = Mutex::new(Some(ours));
        let connect: Arc<dyn Connect> = Arc::new(move || -> BoxFuture<'static, std::io::Result<Stream>> {
            // There is one connection; whoever wants another is refused.
            let stream = ours.lock().unwrap_or_else(PoisonError::into_inner).take();
            Box::pin(ready(stream.ok_or(std::io::ErrorKind::ConnectionRefused.into())))
        });
        let remote = RemoteNode::new(Peer::new(&endpoint, SERVER, &connect));
        let ask = async {
            let answers = tokio::join!(
                remote.list_shards(DEVICE, VOLUME, None, 10),
                remote.shard_info(DEVICE, SHARD),
                remote.verify_shard(DEVICE, SHARD),
            );
            let more = tokio::join!(remote.shard_info(DEVICE, SHARD), remote.list_shards(DEVICE, VOLUME, None, 10));
            drop(remote);
            (answers, more)
        };
        let (answers, _) = tokio::join!(ask, speak(&theirs, bytes, cuts));
        let ((list, info, verified), _) = &answers;
        Outcome { accepted: list.is_ok() || info.is_ok() || verified.is_ok(), shape: shape_of(&answers) }
    })
}
