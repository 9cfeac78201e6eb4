//! What a seed says of a whole run: how many pools and volumes, of which kind, on which disks.

use crate::executor::Dice;
use lsm_block::index::Policy;
use lsm_block::{AckPolicy, Tuning};
use raft_meta::detector;
use std::time::Duration;
use xsan_gateway::Transport;
use xsan_node::format::{DEVICE_BYTES_MIN, UNIT};
use xsan_types::Scheme;

/// Most bytes of all volumes together.
const BYTES: u64 = 4 << 20;
/// Bytes of an idle volume.
const IDLE_BYTES: u64 = 512 << 10;
/// Bytes of a device; only what was written takes memory.
const DEVICE_BYTES: u64 = 512 << 20;
/// Room on each device of a pool that runs full, from the reserve (8 MiB) on: hardly more, so that new data finds none for
/// long, or enough for the data and for much that is dead.
const SPACES: [(u64, u64); 2] = [(9 << 20, 16 << 20), (28 << 20, 44 << 20)];

/// Numbers drawn from the seed for a whole run.
#[derive(Clone, Debug)]
pub struct Shape {
    /// Hosts with storage.
    pub hosts: u64,
    /// Redundancy of the pools.
    pub pools: Vec<Scheme>,
    /// The volumes.
    pub volumes: Vec<VolumeShape>,
    /// Those that are written now and then, and served by nobody in between.
    pub idle: Vec<VolumeShape>,
    /// Logical sector of the disks.
    pub sector: u32,
    /// Bit n: the disks of host n, modulo 8, report that they have no volatile cache.
    pub write_through: u8,
    /// Longest disk request.
    pub disk_delay_max: Duration,
    /// Bounds of the volumes.
    pub tuning: Tuning,
    /// Small appends of several volumes may share a device write. Only complete daemons heed it.
    pub shares_writes: bool,
    /// How many seconds a host may be offline before its data is rebuilt on the others, if that is to happen.
    pub rebuild_after: Option<u32>,
    /// How patient the cluster is with nodes that are not heard.
    pub detector: detector::Options,
    /// How often nodes read their shards again, if they do.
    pub scrub_every: Option<Duration>,
    /// Bytes for them on each device, if the pools are to run full: a volume that nobody reads has the rest.
    pub space: Option<u64>,
}

/// One volume of the run.
#[derive(Clone, Copy, Debug)]
pub struct VolumeShape {
    /// Index of its pool.
    pub pool: usize,
    /// Bytes.
    pub bytes: u64,
    /// When its writes are acknowledged.
    pub ack: AckPolicy,
    /// Guests that come with every owner.
    pub guests: usize,
    /// How they come in: over a unix socket several share it, over TCP one after the other has it (P12).
    pub transport: Transport,
}

impl Shape {
    /// What the seed says.
    #[must_use]
    pub fn draw(dice: &mut Dice) -> Self {
        let schemes: Vec<Scheme> = (0..if dice.chance(200) { 2 } else { 1 }).map(|_| scheme(dice)).collect();
        let volumes = [1, 1, 2, 3][dice.below(4) as usize];
        let bytes = BYTES / volumes / (64 << 10) * (64 << 10);
        let millis = Duration::from_millis;
        let pools = schemes.len() as u64;
        let space = dice.chance(300).then(|| {
            let (least, most) = SPACES[dice.below(2) as usize];
            dice.between(least, most).next_multiple_of(UNIT)
        });
        // With one more than the widest scheme needs, a host can be emptied.
        let hosts = if dice.chance(400) { 7 } else { 6 };
        let has_spare = space.is_none() && schemes.iter().all(|scheme| (scheme.width() as u64) < hosts);
        let mut shape = Self {
            hosts,
            detector: patience(&mut dice.clone()),
            scrub_every: dice.clone().chance(400).then(|| Duration::from_secs(dice.clone().between(1, 20))),
            rebuild_after: dice.clone().chance(500).then_some(2).filter(|_| has_spare),
            volumes: (0..volumes).map(|_| VolumeShape::draw(dice, pools, bytes)).collect(),
            pools: schemes,
            sector: if dice.chance(300) { 4096 } else { 512 },
            write_through: write_through(&mut dice.clone()),
            disk_delay_max: Duration::from_micros([50, 500, 5_000][dice.below(3) as usize]),
            tuning: Tuning {
                segment_bytes: 1 << 20,
                batches_in_flight: dice.between(1, 4) as usize,
                path_trial: millis(dice.clone().between(1, 200)),
                write_paths: Default::default(),
                seals_in_flight: dice.between(1, 3) as usize,
                io_timeout: Duration::from_secs(30),
                read_window: millis(dice.between(5, 300)),
                idle_seal_after: millis(dice.between(50, 5_000)),
                reconcile_after: millis(dice.clone().between(50, 5_000)),
                reconcile_every: millis(dice.clone().between(5_000, 50_000)),
                clean_after: millis(dice.clone().between(100, 3_000)),
                clean_gain_bytes: dice.clone().between(64 << 10, 1 << 20),
                // Where space is short it is up to the engine to free what is dead.
                delta_bytes_max: if space.is_some() { 8 << 20 } else { 256 << 10 },
                checkpoint_bytes: if space.is_some() { 1 << 30 } else { dice.between(1, 16) << 20 },
                // By a copy of the dice: seeds that were found before mean what they meant.
                index: index_policy(&mut dice.clone()),
            },
            shares_writes: true,
            space,
            idle: match dice.chance(300) {
                true => (0..dice.between(3, 12)).map(|_| VolumeShape::draw(dice, pools, IDLE_BYTES)).collect(),
                false => Vec::new(),
            },
        };
        if !shape.idle.is_empty() {
            // Of volumes that nobody serves some would always be due.
            shape.tuning.reconcile_every = Duration::from_secs(3600);
        }
        shape
    }

    /// Another pool, if there is one only. It is no wider: what was drawn for the first holds for both.
    pub fn add_pool(&mut self, dice: &mut Dice) {
        let &[first] = &self.pools[..] else { return };
        let other = loop {
            let drawn = scheme(dice);
            if drawn.width() <= first.width() && drawn.tolerates() >= first.tolerates() {
                break drawn;
            }
        };
        self.pools.push(other);
    }

    /// Whether there is space again once the volumes are empty.
    #[must_use]
    pub fn fits_when_empty(&self) -> bool {
        self.space.is_none_or(|space| space >= SPACES[1].0)
    }

    /// Bytes of a device, with what nobody reads.
    #[must_use]
    pub fn device_bytes(&self) -> u64 {
        if self.space.is_some() { DEVICE_BYTES_MIN } else { DEVICE_BYTES }
    }

    /// Whether every pool fits on one host less.
    #[must_use]
    pub fn can_drain(&self) -> bool {
        self.pools.iter().all(|scheme| (scheme.width() as u64) < self.hosts)
    }

    /// Whether the pools fit on the others when two hosts hold nothing.
    #[must_use]
    pub fn can_spare_two(&self) -> bool {
        self.pools.iter().all(|scheme| scheme.width() as u64 + 2 <= self.hosts)
    }

    /// Hosts that may be lost at once so that every volume must still be there.
    #[must_use]
    pub fn tolerates(&self) -> usize {
        self.pools.iter().map(|scheme| scheme.tolerates()).min().unwrap_or(0)
    }
}

/// All disks in a quarter of the runs, and some in another quarter.
fn write_through(dice: &mut Dice) -> u8 {
    let some = dice.word() as u8;
    [0, 0, u8::MAX, some][dice.below(4) as usize]
}

/// Half of the runs have an index as a large volume has it: several trees above each other, deep ones.
fn index_policy(dice: &mut Dice) -> Policy {
    if dice.chance(500) {
        return Policy::default();
    }
    Policy {
        rewrite_bytes_free: 0,
        rewrite_factor: dice.below(2),
        runs_divisor: 1,
        runs_divisor_short: 1,
        garbage_bytes_free: dice.below(64 << 10),
        segments_free: dice.between(4, 32),
        page_bytes_max: [256, 1024, 4096][dice.below(3) as usize],
        step_bytes: [16 << 10, 128 << 10, 8 << 20][dice.below(3) as usize],
    }
}

/// As on real hosts, or ten times as quick: then short absences are noticed, too.
fn patience(dice: &mut Dice) -> detector::Options {
    let usual = detector::Options::default();
    if dice.chance(300) {
        return usual;
    }
    detector::Options {
        beat_every: usual.beat_every / 10,
        suspect_after: usual.suspect_after / 10,
        down_after: usual.down_after / 10,
        disk_silent_max: usual.disk_silent_max / 10,
        steady_for: usual.steady_for / 10,
        back_off_min: usual.back_off_min / 10,
        back_off_max: usual.back_off_max / 60,
        flaps_within: usual.flaps_within / 60,
    }
}

fn scheme(dice: &mut Dice) -> Scheme {
    let scheme = match dice.below(6) {
        0 => Scheme::replica(3),
        1 => Scheme::rs(2, 2),
        _ => Scheme::rs(4, 2),
    };
    scheme.expect("a valid scheme")
}

impl VolumeShape {
    fn draw(dice: &mut Dice, pools: u64, bytes: u64) -> Self {
        Self {
            pool: dice.below(pools) as usize,
            bytes,
            ack: if dice.chance(150) { AckPolicy::Persisted } else { AckPolicy::Replicated },
            guests: dice.between(1, 4) as usize,
            transport: if dice.chance(400) { Transport::Tcp { multi_conn: false } } else { Transport::Unix },
        }
    }
}
