//! A node that listens for others, and somebody of the cluster who says what they like. docs/protocol/wire.md.
//!
//! Input: how the stream is cut, then frames.

use super::wire_frames::{repair_frames, some};
use crate::streams::{CUT_BYTES, block_on, cuts_of, pair, speak};
use crate::{Dice, Outcome, Target, shape_of};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::memory::MemoryDisk;
use xsan_env::runtime::BoxFuture;
use xsan_env::{BufPool, Env, OsRuntime};
use xsan_node::{DeviceHandle, DeviceIdentity, MemoryIndex, Node, NodeConfig};
use xsan_types::{ClusterId, DeviceId, NodeId};
use xsan_wire::frame::{Bounds, Input};
use xsan_wire::{Endpoint, Limits, PeerInfo, Server, Service, ServiceError, ServiceId, Services};

/// See the module.
pub const TARGET: Target = Target { name: "wire_server", sample, repair, run, memory_max: 96 << 20 };

/// Who the golden frames are for, and what they are about.
pub const CLUSTER: ClusterId = ClusterId(0xc1);
/// See [`CLUSTER`].
pub const SERVER: NodeId = NodeId(5);
const DEVICE: DeviceId = DeviceId(0x0102_0304 << 96);

fn sample(dice: &mut Dice) -> Vec<u8> {
    let mut bytes = (dice.word() as u16).to_le_bytes().to_vec();
    bytes.extend(&super::wire_frames::GOLDEN[0].1);
    bytes.extend(some(dice, "request").concat());
    bytes
}

fn repair(bytes: &mut Vec<u8>) {
    let start = bytes.len().min(CUT_BYTES);
    repair_frames(&mut bytes[start..]);
}

/// Answers with what it was asked.
struct Echo;

impl Service for Echo {
    fn request(
        &self,
        _: &PeerInfo,
        _: u16,
        body: &[u8],
        _: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, ServiceError>> {
        Box::pin(ready(Ok(body.to_vec())))
    }

    fn message(&self, _: &PeerInfo, _: u16, _: &[u8]) {}
}

/// A node with an empty device.
async fn node(env: &Env, pool: &BufPool) -> Arc<Node> {
    let disk = MemoryDisk::new(64 << 20, 512);
    let identity = DeviceIdentity { cluster: CLUSTER, node: SERVER, device: DEVICE };
    Node::format(env, &disk.open(), identity).await.expect("an empty disk");
    let handle = DeviceHandle { disk: disk.open(), index: Box::new(MemoryIndex::default()) };
    Node::open(env, NodeConfig::new(CLUSTER, SERVER, pool.clone()), vec![handle]).await.expect("a sound device")
}

fn run(bytes: &[u8]) -> Outcome {
    let (mut cuts, bytes) = cuts_of(bytes);
    block_on(async {
        let (env, pool) = (OsRuntime::current(), BufPool::new(0, 4 << 20));
        let limits = Limits { requests_max: 4, bytes_max: 100_000, ..Limits::default() };
        let endpoint = Endpoint::new(&env, pool.clone(), CLUSTER, SERVER).with_limits(limits);
        let services = Services::default().with_node(node(&env, &pool).await).with(ServiceId::META, Arc::new(Echo));
        let server = Server::new(&endpoint, services);
        let (ours, theirs) = pair(&mut cuts);
        server.accept(theirs);
        let heard = speak(&ours, bytes, cuts).await;
        while server.connections() > 0 {
            xsan_env::yield_now().await;
        }
        answered(&heard, pool)
    })
}

/// What was answered must be frames, whatever was asked.
fn answered(heard: &[u8], pool: BufPool) -> Outcome {
    let mut input = Input::new(pool, Bounds::PEERS, false);
    let (mut rest, mut shape, mut frames) = (heard, 0u64, 0);
    while !rest.is_empty() {
        let space = input.space();
        let count = space.len().min(rest.len());
        space[..count].copy_from_slice(&rest[..count]);
        rest = &rest[count..];
        input.filled(count);
        while let Some(frame) = input.next_frame().expect("a server speaks in frames") {
            shape = shape.rotate_left(5) ^ shape_of(&frame.header.kind) ^ u64::from(frame.header.code);
            frames += 1;
        }
    }
    Outcome { accepted: frames > 0, shape }
}
