//! Mapped devices (docs/design/ownership.md#mapped-devices).
//! Their requests outlast every failure, and a fenced one never changes its volume again.

use super::fleet::Fleet;
use super::machine::Machine;
use super::story::Story;
use crate::executor::Dice;
use crate::model::content;
use crate::world::Tally;
use futures::future::join;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::DuplexStream;
use xsan_api::FencedClients;
use xsan_env::Stream;
use xsan_gateway::client::{Client, ClientError, Negotiation};
use xsan_gateway::gate::DEVICE_SUFFIX;
use xsan_gateway::nbd::proto::{Errno, handshake_flag, option};
use xsan_mapper::relay::{self, Obstacle};

const NAME: &str = "mapped";
const PIECE_BYTES: u64 = 16 << 10;
const PIECES: u64 = 32;
const PAUSE_US: u64 = 300_000;
const WITHIN: Duration = Duration::from_secs(300);

struct Device {
    fleet: Arc<Fleet>,
    home: Arc<Machine>,
    kernel: Client<DuplexStream>,
    dice: Dice,
    /// The stamp of each piece.
    stamps: Vec<u64>,
}

async fn connect(home: &Machine, pid: u64) -> Result<Stream, Obstacle> {
    let stream = home.connect(&format!("process:{}:1:{pid}:1", home.name())).ok_or(Obstacle::Unreachable)?;
    let open = async {
        let flags = handshake_flag::FIXED_NEWSTYLE | handshake_flag::NO_ZEROES;
        let mut negotiation = Negotiation::start(stream, flags.into()).await?;
        negotiation.info(option::GO, &format!("{NAME}{DEVICE_SUFFIX}")).await?;
        Ok(negotiation.into_inner())
    };
    open.await.map_err(|error| match error {
        ClientError::Refused { message, .. } if message.contains(FencedClients::REFUSAL) => Obstacle::Fenced,
        ClientError::Refused { .. } => Obstacle::Refused,
        _ => Obstacle::Unreachable,
    })
}

impl Device {
    async fn map(fleet: &Arc<Fleet>, home: Arc<Machine>, pid: u64) -> Self {
        let (kernel, requests) = relay::kernel_substitute().await.expect("a pipe");
        let (env, host) = (fleet.env.clone(), Arc::clone(&home));
        drop(fleet.env.spawn("mapper", async move {
            relay::run(&env, &relay::Backlog::default(), requests, None, || connect(&host, pid)).await;
        }));
        let (dice, stamps) = (Dice::new(fleet.env.random()), vec![0; PIECES as usize]);
        Self { fleet: Arc::clone(fleet), home, kernel, dice, stamps }
    }

    /// Returns the stamp of a write that fails.
    async fn write(&mut self, piece: u64) -> Result<(), u64> {
        let (offset, stamp) = (piece * PIECE_BYTES, self.dice.between(1, 1 << 30));
        let data = content(offset, PIECE_BYTES, stamp);
        let written = self.fleet.env.timeout(WITHIN, self.kernel.write(offset, &data, 0)).await;
        if let Err(error) = written.expect("a write to a device ends") {
            assert_eq!(error.errno(), Some(Errno::Io as u32), "{error}");
            return Err(stamp);
        }
        self.stamps[piece as usize] = stamp;
        Tally::count(&self.fleet.tally.writes);
        Ok(())
    }

    async fn fill(&mut self) {
        for piece in 0..PIECES {
            self.write(piece).await.expect("the device is not fenced");
        }
    }

    /// Writes until a write that began after `event` has ended. Returns the piece and the stamp of a write that fails.
    async fn write_during<T>(&mut self, event: impl Future<Output = T>) -> (Result<(), (u64, u64)>, T) {
        let has_ended = AtomicBool::new(false);
        let writes = async {
            loop {
                let (is_last, piece) = (has_ended.load(Ordering::Relaxed), self.dice.below(PIECES));
                self.write(piece).await.map_err(|stamp| (piece, stamp))?;
                if is_last {
                    return Ok(());
                }
                self.fleet.env.sleep(Duration::from_micros(self.dice.skewed(PAUSE_US))).await;
            }
        };
        join(writes, async { (event.await, has_ended.store(true, Ordering::Relaxed)).0 }).await
    }

    async fn read(&mut self) -> Vec<u8> {
        let read = self.fleet.env.timeout(WITHIN, self.kernel.read(0, PIECES * PIECE_BYTES)).await;
        read.expect("a read of a device ends").expect("the device is not fenced")
    }

    fn has_written(&self, data: &[u8]) -> bool {
        let pieces = (0..).step_by(PIECE_BYTES as usize).zip(&self.stamps).zip(data.chunks(PIECE_BYTES as usize));
        pieces.into_iter().all(|((offset, stamp), found)| *found == *content(offset, PIECE_BYTES, *stamp))
    }
}

/// Kills some daemons, possibly all, for up to longer than a daemon lets a request wait.
async fn outage(fleet: &Fleet, story: &mut Story) {
    let killed: Vec<_> = fleet.machines().into_iter().filter(|_| story.dice.chance(500)).collect();
    let lasts = if story.dice.chance(200) { Duration::from_secs(90) } else { story.some_time() };
    for machine in &killed {
        fleet.env.sleep(Duration::from_micros(story.dice.skewed(PAUSE_US))).await;
        story.note(|| format!("the daemon of {} is killed, for {lasts:?}", machine.name()));
        machine.kill(&fleet.executor);
    }
    fleet.env.sleep(lasts).await;
    for machine in &killed {
        fleet.start(machine).await;
    }
}

/// Returns the device of another host, and what it has found on the volume.
async fn fail_over(fleet: &Arc<Fleet>, story: &mut Story, old: &Machine, pid: u64) -> (Device, Vec<u8>) {
    let (new, is_cut) = (story.other_than(old), story.dice.chance(600));
    story.note(|| {
        format!("{} is {}, and {} fences it", old.name(), if is_cut { "cut off" } else { "killed" }, new.name())
    });
    if is_cut {
        fleet.cables.cut(&old.address());
    } else {
        old.kill(&fleet.executor);
    }
    fleet.env.sleep(story.some_time()).await;
    let (daemon, route) = (new.daemon().expect("it runs"), format!("POST /v1/volumes/{NAME}/fence"));
    story
        .wait_for(WITHIN, "the fence succeeds", || async { daemon.call::<Value>(&route, &json!({})).await.is_ok() })
        .await;
    let (before_return, before_map) = (story.some_time(), story.some_time());
    let returns = async {
        fleet.env.sleep(before_return).await;
        if is_cut { fleet.cables.repair() } else { fleet.start(old).await }
    };
    let map = async {
        fleet.env.sleep(before_map).await;
        let mut device = Device::map(fleet, new, pid).await;
        let found = device.read().await;
        device.fill().await;
        (device, found)
    };
    join(map, returns).await.0
}

pub(super) async fn run(mut story: Story, faults: u64) {
    let fleet = Arc::clone(&story.fleet);
    let id = fleet.make_volume(NAME, PIECES * PIECE_BYTES).await;
    let mut device = Device::map(&fleet, story.host(), 1).await;
    device.fill().await;
    for pid in 2..2 + faults {
        if story.dice.chance(500) {
            let (written, ()) = device.write_during(outage(&fleet, &mut story)).await;
            written.expect("writes wait for the end of an outage");
        } else {
            let old = Arc::clone(&device.home);
            let is_ready = || async {
                super::passing::is_healthy(&fleet.status().await) && fleet.view().attachments.contains_key(&id)
            };
            story.wait_for(WITHIN, "the cluster is healthy", is_ready).await;
            let (written, (new, found)) = device.write_during(fail_over(&fleet, &mut story, &old, pid)).await;
            let (piece, stamp) = written.expect_err("a fenced device cannot write");
            if !device.has_written(&found) {
                // It may have been in flight at the failure.
                device.stamps[piece as usize] = stamp;
            }
            assert!(device.has_written(&found), "the new host lacks a write that the fenced device saw acknowledged");
            device = new;
        }
        let found = device.read().await;
        assert!(device.has_written(&found), "the volume differs from what its device has written");
    }
}
