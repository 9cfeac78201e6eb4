//! A [`SegmentStore`] in memory, for the tests of the volume engine: the rules of P3-P7 and P9 to the letter, every
//! failure at hand, no disk and no network.
//!
//! One device is one node and one failure domain. Misuse that a real pool could not see (a segment sealed before it was
//! acknowledged, a name used twice, a replica rewritten) panics, so that a bug of the engine shows where it happens.
//! Without an [`Env`] each call takes effect at once and in order; with one it takes effect after a random delay and is
//! answered after another, so calls overtake each other.

mod bucket;
mod calls;
mod devices;
mod registers;
mod rows;

pub use registers::MemoryRegisters;

use crate::store::{GroupLoss, SegmentStore, StoreError, StoreResult, TargetPool};
use devices::{Device, State};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, DeviceId, PoolId, Random, Scheme, SegmentName, SetId, ShardId, ShardIndex, VolumeId};

/// What a [`MemoryStore`] is made of.
#[derive(Clone)]
pub struct MemoryConfig {
    /// Redundancy; needs as many devices as it has positions.
    pub scheme: Scheme,
    /// Devices, numbered from 1.
    pub devices: u32,
    /// Logical sector of every device.
    pub sector: u32,
    /// Seed of what a power loss leaves behind.
    pub seed: u64,
    /// With a world: calls take random time up to `delay_max`, twice.
    pub env: Option<Env>,
    /// See `env`.
    pub delay_max: Duration,
}

impl Default for MemoryConfig {
    fn default() -> Self {
        Self {
            scheme: Scheme::rs(4, 2).expect("4+2 is a scheme"),
            devices: 6,
            sector: 512,
            seed: 1,
            env: None,
            delay_max: Duration::from_millis(2),
        }
    }
}

/// Space is needed when less than this part of it is left.
const SHORTAGE_DIVISOR: f64 = 64.0;

/// What happens to the call it is set for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// It has no effect and fails.
    Refuse,
    /// It takes effect; the caller is told that nobody answers.
    LoseAnswer,
    /// It neither takes effect nor is answered until [`MemoryStore::release`].
    Stall,
}

/// The store; cheap to clone, all clones are the same store.
#[derive(Clone)]
pub struct MemoryStore(Arc<Inner>);

struct Inner {
    config: MemoryConfig,
    state: Mutex<State>,
    changes: watch::Sender<u64>,
    /// Bytes of sealed segments from which on there is no space for new data.
    limit: watch::Sender<usize>,
    shortages: watch::Sender<u64>,
    coolings: watch::Sender<u64>,
}

/// What a test has arranged, and what it can observe.
#[derive(Default)]
struct Test {
    /// Devices that report 4 KiB sectors, and the smallest read that each accepts.
    large_sectors: BTreeMap<DeviceId, u64>,
    registers: Option<MemoryRegisters>,
    /// Devices that are being emptied.
    leaving: BTreeSet<DeviceId>,
    /// The device whose host is about to stop.
    departing: Option<DeviceId>,
    /// Devices that fail a probe, although they are online.
    unresponsive: BTreeSet<DeviceId>,
    write_through: BTreeSet<DeviceId>,
    dead_disks: BTreeSet<DeviceId>,
    /// Where replicas on a device cannot be read.
    unreadable: BTreeMap<DeviceId, std::ops::Range<u64>>,
    /// By group and index: where shards of positions that move still are.
    before: BTreeMap<(u32, u8), DeviceId>,
    /// Open at their places, though their segments are sealed.
    stale_rows: BTreeSet<ShardId>,
    /// Calls of `repair_holes`.
    repairs: u64,
    /// Those of them that left no hole.
    repaired: Vec<SegmentName>,
    /// See [`MemoryStore::record_writes`].
    writes: Option<Vec<(SegmentName, Buf)>>,
    calls: u64,
    reads: u64,
    /// See [`MemoryStore::rounds`].
    rounds: u64,
    /// See [`MemoryStore::set_capacity`].
    capacity: Option<usize>,
    planned: BTreeMap<u64, Fault>,
    stalled: Vec<oneshot::Sender<()>>,
    is_silent: bool,
    has_pressure: bool,
    /// See [`MemoryStore::hold_copies`].
    copies: Option<mpsc::Sender<oneshot::Sender<()>>>,
}

/// What a call does to the state, and the device it is for.
type Effect<T> = Box<dyn FnOnce(&mut State) -> Result<T, StoreError> + Send>;

impl MemoryStore {
    /// A store of empty devices, all up.
    ///
    /// # Panics
    /// When there are fewer devices than positions.
    pub fn new(config: MemoryConfig) -> Self {
        assert!(config.devices as usize >= config.scheme.width(), "one device per position");
        assert!(u64::from(config.sector) <= BLOCK_BYTES && config.sector.is_power_of_two(), "a sector size");
        let devices = (1..=config.devices).map(|n| (DeviceId(n.into()), Device::new(n.into()))).collect();
        let state = State {
            scheme: config.scheme,
            sector: config.sector.into(),
            order: (1..=config.devices).map(|n| DeviceId(n.into())).collect(),
            devices,
            segments: BTreeMap::new(),
            sealed_names: BTreeMap::new(),
            rows: BTreeMap::new(),
            incarnations: u64::from(config.devices),
            random: Random::new(config.seed),
            group_loss: GroupLoss::Tolerated,
            target_pool: TargetPool { pool: PoolId(1), ..TargetPool::default() },
            test: Test::default(),
            bucket: bucket::Bucket::default(),
        };
        Self(Arc::new(Inner {
            config,
            state: Mutex::new(state),
            changes: watch::Sender::new(0),
            limit: watch::Sender::new(usize::MAX),
            shortages: watch::Sender::new(0),
            coolings: watch::Sender::new(0),
        }))
    }

    /// From now on trims of manifests and deletes are checked against the registered checkpoints (P7).
    pub fn check_against(&self, registers: &MemoryRegisters) {
        self.state().test.registers = Some(registers.clone());
    }

    /// All devices, in order.
    pub fn devices(&self) -> Vec<DeviceId> {
        self.state().order.clone()
    }

    /// The storage process ends: calls in flight are lost, completed writes stay.
    pub fn stop(&self, device: DeviceId) {
        self.change(|state| state.device_mut(device).up = false);
    }

    /// The storage process starts: a new incarnation, all members are closed. A running one is restarted.
    pub fn start(&self, device: DeviceId) {
        self.change(|state| {
            state.incarnations += 1;
            let incarnation = state.incarnations;
            state.device_mut(device).start(incarnation);
        });
    }

    /// The host of the device loses power: of what was not flushed, each append stays, tears or goes. It stays down.
    pub fn power_loss(&self, device: DeviceId) {
        self.change(|state| state.power_loss(device));
    }

    /// All hosts lose power.
    pub fn power_loss_everywhere(&self) {
        for device in self.devices() {
            self.power_loss(device);
        }
    }

    /// The device is gone with everything on it. [`MemoryStore::start`] brings an empty one back under the same identity.
    pub fn lose(&self, device: DeviceId) {
        self.change(|state| state.lose(device));
    }

    /// What the map says of the disks of all groups.
    pub fn set_group_loss(&self, loss: GroupLoss) {
        self.change(|state| state.group_loss = loss);
    }

    /// These bytes of every replica on this device cannot be read.
    pub fn set_bad_sectors(&self, device: DeviceId, bytes: std::ops::Range<u64>) {
        self.change(|state| state.test.unreadable.insert(device, bytes));
    }

    /// Whether a device flushes with every append (docs/design/writes.md#commits).
    pub fn set_write_through(&self, device: DeviceId, is_so: bool) {
        let devices = &mut self.state().test.write_through;
        _ = if is_so { devices.insert(device) } else { devices.remove(&device) };
    }

    /// Makes a device fail probes. Other requests still succeed.
    pub fn fail_probes(&self, device: DeviceId) {
        self.state().test.unresponsive.insert(device);
    }

    /// The disk of a device dies, but its node runs: it creates no member and returns no replica, and still answers a close.
    pub fn fail_disk(&self, device: DeviceId) {
        self.state().test.dead_disks.insert(device);
    }

    /// A device is being emptied: it carries no new members.
    pub fn set_leaving(&self, device: DeviceId) {
        self.change(|state| state.test.leaving.insert(device));
    }

    /// Announces that the host of a device is about to stop. That is no change of the map.
    pub fn set_departing(&self, device: DeviceId) {
        self.state().test.departing = Some(device);
    }

    /// A position of all groups moves: its shards are still at the device that comes so many places after its own.
    pub fn move_position(&self, index: ShardIndex, behind: usize) {
        self.change(|state| {
            for group in 0..state.groups() {
                let device = state.order[(group as usize + index.0 as usize + behind) % state.order.len()];
                state.test.before.insert((group, index.0), device);
            }
        });
    }

    /// All positions of a device are moving to it: their shards are still at another one.
    pub fn move_positions_to(&self, device: DeviceId) {
        self.change(|state| {
            let other = *state.order.iter().find(|other| **other != device).expect("two devices");
            for group in 0..state.groups() {
                let own = (0..).zip(state.positions(group)).filter(|(_, place)| *place == device);
                state.test.before.extend(own.map(|(index, _)| ((group, index), other)));
            }
        });
    }

    /// The place of a position has open rows of every sealed segment, as a device that died while they were written.
    pub fn leave_rows(&self, index: ShardIndex) {
        self.change(|state| {
            state.test.stale_rows = state.segments.keys().map(|&segment| ShardId { segment, index }).collect()
        });
    }

    /// A position of all groups has lost its shards, wherever they were.
    pub fn lose_position(&self, index: ShardIndex) {
        self.change(|state| state.lose_position(index));
    }

    /// The same, and nobody hears of it.
    pub fn lose_position_unnoticed(&self, index: ShardIndex) {
        self.state().lose_position(index);
    }

    /// All shards of one segment are gone.
    pub fn lose_segment(&self, segment: SegmentName) {
        self.change(|state| state.segments.remove(&segment));
    }

    /// Its shards are there again, as when a disk that was put aside comes back.
    pub fn find_position(&self, index: ShardIndex) {
        self.change(|state| state.segments.values_mut().for_each(|sealed| _ = sealed.shards.insert(index)));
    }

    /// How often holes were to be filled.
    pub fn repairs(&self) -> u64 {
        self.state().test.repairs
    }

    /// Segments that got all their missing positions, in that order.
    pub fn repaired(&self) -> Vec<SegmentName> {
        self.state().test.repaired.clone()
    }

    /// From so many bytes of sealed segments on there is no space for new data.
    pub fn set_space_limit(&self, bytes: usize) {
        self.0.limit.send_replace(bytes);
        if self.is_full() {
            self.0.shortages.send_modify(|count| *count += 1);
        }
    }

    /// Beyond so many bytes even the reserve is full, and seals fail.
    pub fn set_capacity(&self, bytes: usize) {
        self.state().test.capacity = Some(bytes);
    }

    /// Reads of sealed segments so far.
    pub fn reads(&self) -> u64 {
        self.state().test.reads
    }

    /// The longest chain of delayed calls so far in which each began after the answer to the one before.
    pub fn rounds(&self) -> u64 {
        self.state().test.rounds
    }

    /// Whether no space is spare, although there is enough for new data (docs/design/space.md#pressure).
    pub fn set_pressure(&self, has_pressure: bool) {
        self.state().test.has_pressure = has_pressure;
        self.0.shortages.send_modify(|count| *count += 1);
    }

    /// While the receiver exists, it gets a sender for each copy of a cleaner. The copy is sealed after a message, and fails if the
    /// sender is dropped.
    pub fn hold_copies(&self) -> mpsc::Receiver<oneshot::Sender<()>> {
        let (sender, receiver) = mpsc::channel(64);
        self.state().test.copies = Some(sender);
        receiver
    }

    /// Bytes of all sealed segments that have shards.
    pub fn used(&self) -> usize {
        let state = self.state();
        state.segments.values().filter(|sealed| !sealed.shards.is_empty()).map(|sealed| sealed.body.len()).sum()
    }

    /// Flips a bit of every copy of a sealed segment, that in the bucket included.
    ///
    /// # Panics
    /// When there is no such segment or byte.
    pub fn damage(&self, segment: SegmentName, offset: u64) {
        let mut state = self.state();
        let sealed = state.segments.get_mut(&segment).expect("damage of a segment that exists");
        let mut body = sealed.body.to_vec();
        body[offset as usize] ^= 1;
        sealed.body = Buf::copied(&body);
        state.bucket.replace(segment, &body);
    }

    /// Replaces the bytes of a sealed segment on all devices.
    ///
    /// # Panics
    /// When there is no such segment.
    pub fn replace_body(&self, segment: SegmentName, body: &[u8]) {
        self.state().segments.get_mut(&segment).expect("a segment that exists").body = Buf::copied(body);
    }

    /// From now on, keeps the bytes of all appends, seals, rows and uploads.
    pub fn record_writes(&self) {
        self.state().test.writes = Some(Vec::new());
    }

    /// What was recorded since the last call.
    pub fn take_writes(&self) -> Vec<(SegmentName, Buf)> {
        self.state().test.writes.as_mut().map(std::mem::take).unwrap_or_default()
    }

    fn record(&self, segment: SegmentName, bytes: &Buf) {
        if let Some(writes) = self.state().test.writes.as_mut() {
            writes.push((segment, bytes.clone()));
        }
    }

    /// Names of all segments of a volume with at least one shard somewhere.
    pub fn segments(&self, volume: VolumeId) -> Vec<SegmentName> {
        self.state().segments.keys().copied().filter(|name| name.volume == volume).collect()
    }

    /// The bytes of a sealed segment, whoever is down.
    pub fn body(&self, segment: SegmentName) -> Option<Buf> {
        self.state().segments.get(&segment).map(|sealed| sealed.body.clone())
    }

    /// Members of a volume: device, set, and the names of the open replicas.
    pub fn members(&self, volume: VolumeId) -> Vec<(DeviceId, SetId, Vec<SegmentName>)> {
        let state = self.state();
        let mut found = Vec::new();
        for (&id, device) in &state.devices {
            for (&(owner, set), member) in &device.members {
                if owner == volume {
                    found.push((id, set, member.replicas.keys().copied().collect()));
                }
            }
        }
        found
    }

    /// Calls made so far: the number the next planned fault counts from.
    pub fn calls(&self) -> u64 {
        self.state().test.calls
    }

    /// Plans a fault for the call that is `after` calls away: 0 is the next one.
    pub fn plan(&self, after: u64, fault: Fault) {
        let faults = &mut self.state().test;
        let at = faults.calls + after;
        faults.planned.insert(at, fault);
    }

    /// While it is silent every call is refused, and nobody is told of a change: as when nodes are restarted at once.
    pub fn set_silent(&self, is_silent: bool) {
        self.state().test.is_silent = is_silent;
    }

    /// Faults that have not happened yet.
    pub fn planned_faults(&self) -> usize {
        self.state().test.planned.len()
    }

    /// New segments go to another pool from now on. Pools with a larger number say that data takes less space there.
    pub fn set_target_pool(&self, pool: PoolId) {
        self.change(|state| {
            state.target_pool = TargetPool { pool, change: state.target_pool.change + 1, index_pool: None }
        });
    }

    /// Forgets the faults that have not happened.
    pub fn clear_plans(&self) {
        self.state().test.planned.clear();
    }

    /// Lets all stalled calls go on.
    pub fn release(&self) {
        for stalled in std::mem::take(&mut self.state().test.stalled) {
            // The caller may have dropped its future; then nobody waits.
            let _ = stalled.send(());
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().expect("state lock")
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) {
        change(&mut self.state());
        self.0.changes.send_modify(|count| *count += 1);
    }

    /// Runs a call: counted, perhaps failed, perhaps delayed.
    fn call<T: Send + 'static>(
        &self,
        device: Option<DeviceId>,
        effect: impl FnOnce(&mut State) -> Result<T, StoreError> + Send + 'static,
    ) -> StoreResult<T> {
        self.call_boxed(device, Box::new(effect))
    }

    /// Not generic over the effect, so that it is compiled once per result type.
    fn call_boxed<T: Send + 'static>(&self, device: Option<DeviceId>, effect: Effect<T>) -> StoreResult<T> {
        let fault = {
            let faults = &mut self.state().test;
            faults.calls += 1;
            let at = faults.calls - 1;
            faults.planned.remove(&at).or(faults.is_silent.then_some(Fault::Refuse))
        };
        let no_answer = match device {
            Some(device) => StoreError::Unavailable { device },
            None => StoreError::TooFew { found: 0, needed: self.0.config.scheme.k() },
        };
        let guarded: Effect<T> = Box::new(move |state| match device {
            Some(device) if !state.device(device).up => Err(StoreError::Unavailable { device }),
            _ => effect(state),
        });
        let effect: Effect<T> = match fault {
            None | Some(Fault::Stall) => guarded,
            Some(Fault::Refuse) => Box::new(move |_| Err(no_answer)),
            Some(Fault::LoseAnswer) => Box::new(move |state| guarded(state).and(Err(no_answer))),
        };
        if fault == Some(Fault::Stall) {
            let (release, released) = oneshot::channel();
            self.state().test.stalled.push(release);
            let store = self.clone();
            return Box::pin(async move {
                // An error means that the store is gone; the effect then harms nobody.
                drop(released.await);
                effect(&mut store.state())
            });
        }
        let Some(env) = self.0.config.env.clone() else {
            let result = effect(&mut self.state());
            return Box::pin(async move { result });
        };
        self.delayed(env, device, effect)
    }

    /// Runs the effect in a task of its own, so that dropping the caller's future does not undo it.
    fn delayed<T: Send + 'static>(&self, env: Env, device: Option<DeviceId>, effect: Effect<T>) -> StoreResult<T> {
        let process = device.map(|device| (device, self.state().device(device).incarnation));
        // A call is lost with the process that took it.
        let check_process = move |state: &State| match process {
            Some((device, incarnation)) if !state.device(device).runs(incarnation) => {
                Err(StoreError::Unavailable { device })
            }
            _ => Ok(()),
        };
        let span = u64::try_from(self.0.config.delay_max.as_nanos()).unwrap_or(u64::MAX).max(1);
        let store = self.clone();
        let (answer, answered) = oneshot::channel();
        let (world, round) = (env.clone(), self.rounds() + 1);
        env.spawn("memory-store", async move {
            world.sleep(Duration::from_nanos(world.random() % span)).await;
            let result = {
                let mut state = store.state();
                check_process(&state).and_then(|()| effect(&mut state))
            };
            world.sleep(Duration::from_nanos(world.random() % span)).await;
            let mut state = store.state();
            state.test.rounds = state.test.rounds.max(round);
            let is_answered = check_process(&state);
            drop(state);
            // The caller may have dropped its future.
            drop(answer.send(result.and_then(|value| is_answered.map(|()| value))));
        });
        Box::pin(async move { answered.await.unwrap_or(Err(StoreError::Internal)) })
    }
}

/// All positions of a scheme as shard indexes.
fn shard_indexes(width: usize) -> impl Iterator<Item = ShardIndex> {
    (0..width).map(|index| ShardIndex(u8::try_from(index).expect("at most 64 positions")))
}

fn concat(pieces: &[Buf]) -> Buf {
    let mut out = xsan_env::BufMut::heap(pieces.iter().map(|piece| piece.len()).sum());
    let mut at = 0;
    for piece in pieces {
        out[at..at + piece.len()].copy_from_slice(piece);
        at += piece.len();
    }
    out.freeze()
}

#[cfg(test)]
mod tests;
