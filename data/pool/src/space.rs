//! Full devices (docs/design/space.md#the-device-reserve). One that refuses new data is left alone as far as others have space.
//! What an owner has taken on already goes into its reserve.

use crate::balance::{Balance, Level, Levels};
use crate::pool::Pool;
use crate::stand_ins;
use crate::view::{Link, View};
use futures::future::join_all;
use lsm_block::store::{Move, Permit, PoolSpace};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Mutex as AsyncMutex;
use xsan_env::{Moment, Mutex};
use xsan_types::{DeviceId, PgId};
use xsan_wire::node::{DeviceStatus, NodeError, NodeResult, Priority, SpaceClass};

/// Between two looks for space, while somebody waits for it.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(200);
/// Space that came back so recently means that more may come.
const GROWS_FOR: Duration = Duration::from_secs(5);
/// Between two attempts to write into a reserve that is used up: seals that run give some back.
const TRY_AGAIN_AFTER: Duration = Duration::from_millis(100);
const TRIES: u32 = 100;
/// From this pressure on, the volumes that write do not free enough, and the idle ones are asked too.
const HIGH_PRESSURE: f64 = 0.5;

/// One in so many moves is postponed at random.
const MOVES_PER_SKIP: u64 = 4;

/// What a pool knows of full devices.
#[derive(Default)]
pub(crate) struct Full {
    pub(crate) devices: Mutex<BTreeSet<DeviceId>>,
    /// What copies could take of devices when they were asked last.
    left: Mutex<BTreeMap<DeviceId, u64>>,
    /// What the copies in flight will take of the reserve of each device.
    claimed: Mutex<BTreeMap<DeviceId, u64>>,
    /// The devices that did not respond when all were last asked.
    silent: Mutex<BTreeSet<DeviceId>>,
    /// How full the others were.
    levels: Mutex<Levels>,
    /// See [`Move::permit`].
    moving: Arc<AsyncMutex<()>>,
    /// See [`crate::Pool::waive_stand_ins`]. `None`: the leader has not said.
    pub(crate) waiver: Mutex<Option<bool>>,
    /// The sector sizes that they reported then.
    sectors: Mutex<BTreeMap<DeviceId, u32>>,
    /// When one had more than before.
    grew: Mutex<Moment>,
    /// Volumes of this process that are freeing space.
    freeing: AtomicUsize,
    /// Every placement group has a full device.
    everywhere: AtomicBool,
    /// The pressure was high, and has not ended since.
    was_pressure_high: AtomicBool,
    /// There was any pressure when the devices were last asked.
    has_pressure: AtomicBool,
    /// The share of each device, in percent, that cleaning keeps free for a rebuild (docs/design/space.md#the-rebuild-reserve).
    pub(crate) reserved_percent: AtomicU8,
    /// One looks for all who wait.
    looking: AsyncMutex<()>,
    /// Held by the one seal that may use the reserve: several could each hold a part of what one of them needs.
    pub(crate) seal: AsyncMutex<()>,
}

impl Full {
    /// What is left of the device of a group that has least, as far as it is known. One that is offline says nothing.
    pub(crate) fn left_in(&self, view: &View, group: u32) -> u64 {
        let left = self.left.lock();
        let up = view.devices_of(group).filter(|device| view.link(*device).is_some_and(|link| link.up));
        up.filter_map(|device| left.get(&device).copied()).min().unwrap_or(0)
    }

    /// How many positions of a group responded when all devices were last asked.
    pub(crate) fn online_in(&self, view: &View, group: u32) -> usize {
        let silent = self.silent.lock();
        view.devices_of(group).filter(|device| view.link(*device).is_some() && !silent.contains(device)).count()
    }

    /// A device as the cleaner sees it: without the space that is reserved for a rebuild.
    fn without_rebuild_reserve(&self, status: &DeviceStatus) -> DeviceStatus {
        let reserved = status.capacity / 100 * u64::from(self.reserved_percent.load(Ordering::Relaxed));
        DeviceStatus { capacity: status.capacity - reserved, ..*status }
    }

    pub(crate) fn sector(&self, device: DeviceId) -> Option<u32> {
        self.sectors.lock().get(&device).copied()
    }

    fn note(&self, status: &DeviceStatus, now: Moment) {
        self.sectors.lock().insert(status.device, status.sector);
        let left = status.for_copies();
        let before = self.left.lock().insert(status.device, left);
        if before.is_some_and(|before| left > before) {
            *self.grew.lock() = now;
        }
    }

    /// That of copies, and of the volumes' background reads. Guests depend on them while a volume of this process is freeing space.
    pub(crate) fn cleaning_priority(&self) -> Priority {
        if self.freeing.load(Ordering::Relaxed) > 0 { Priority::Writes } else { Priority::Low }
    }

    pub(crate) fn is_under_pressure(&self) -> bool {
        self.has_pressure.load(Ordering::Relaxed)
    }

    /// Whether new data has no place.
    pub(crate) fn is_everywhere(&self) -> bool {
        self.everywhere.load(Ordering::Relaxed)
    }

    /// Draws the conclusion for a map. Answers whether new data has no place any more, and had one before.
    pub(crate) fn judge(&self, view: &View) -> bool {
        let devices = self.devices.lock();
        let everywhere = !devices.is_empty() && view.best.iter().all(|&group| view.lies_on(group, &devices));
        let was_everywhere = self.everywhere.swap(everywhere, Ordering::Relaxed);
        everywhere && !was_everywhere
    }
}

impl Pool {
    /// Asks a device what space it has, and takes note if it is full. One that does not answer has other troubles.
    pub(crate) async fn ask_for_space(&self, link: &Link) -> Option<DeviceStatus> {
        let statuses = link.node.devices().await.unwrap_or_default();
        let status = statuses.into_iter().find(|status| status.device == link.device);
        self.note_space(link.device, status);
        status
    }

    /// Claims `bytes` of the part of the reserve that copies may use, if `spared` bytes of that part remain. The claim ends
    /// when the result is dropped.
    pub(crate) async fn claim_reserve(&self, link: &Link, bytes: u64, spared: u64) -> Result<impl Sized, NodeError> {
        // Before the question: a write that ends meanwhile is then counted twice, and never missed.
        let claims = &self.full.claimed;
        let claimed = *claims.lock().entry(link.device).and_modify(|sum| *sum += bytes).or_insert(bytes);
        let claim = DropGuard::new(link.device, move |device| *claims.lock().entry(device).or_default() -= bytes);
        let status = self.ask_for_space(link).await.ok_or(NodeError::Unavailable)?;
        if status.for_copies() >= claimed + spared { Ok(claim) } else { Err(NodeError::NoSpace) }
    }

    fn note_space(&self, device: DeviceId, status: Option<DeviceStatus>) {
        if let Some(status) = &status {
            self.full.note(status, self.env.now());
        }
        let is_full = status.is_some_and(|status| !status.has_space());
        let is_news = {
            let mut devices = self.full.devices.lock();
            if is_full { devices.insert(device) } else { devices.remove(&device) }
        };
        if is_news {
            self.judge_space(&self.view());
            tracing::info!(%device, is_full, everywhere = self.full.is_everywhere(), "free space has changed");
            let has_other_class = || self.view().links().iter().any(|link| !link.is_eligible);
            if (is_full || has_other_class()) && !self.full.is_everywhere() {
                // Journals move to where there is space, and back to their class.
                self.report_changes();
            }
        }
    }

    /// Asks all devices that were full.
    pub(crate) async fn look_for_space(&self) {
        let view = self.view();
        let devices: Vec<DeviceId> = self.full.devices.lock().iter().copied().collect();
        for device in devices {
            match view.link(device) {
                Some(link) => drop(self.ask_for_space(link).await),
                None => drop(self.full.devices.lock().remove(&device)),
            }
        }
        self.judge_space(&view);
    }

    /// How much new data needs space: the mean over placement groups. Each is as full as its fullest device. Devices that do
    /// not answer say nothing.
    pub(crate) async fn pool_space(&self) -> PoolSpace {
        let view = self.view();
        let answers = join_all(view.nodes_up().into_iter().map(|node| node.devices())).await;
        let statuses = answers.into_iter().flatten().flatten();
        let statuses: BTreeMap<DeviceId, DeviceStatus> = statuses.map(|status| (status.device, status)).collect();
        statuses.values().for_each(|status| self.note_space(status.device, Some(*status)));
        let mut levels: Levels = statuses.iter().map(|(device, status)| (*device, Level::of(status))).collect();
        let statuses: BTreeMap<DeviceId, DeviceStatus> =
            statuses.iter().map(|(device, status)| (*device, self.full.without_rebuild_reserve(status))).collect();
        let groups =
            || view.best.iter().map(|&group| view.devices_of(group).filter_map(|device| statuses.get(&device)));
        let shortages = groups().map(|devices| devices.map(DeviceStatus::shortage).fold(0.0, f64::max));
        let shortage = shortages.sum::<f64>() / view.best.len().max(1) as f64;
        let pressures = groups().map(|devices| devices.map(DeviceStatus::pressure).fold(0.0, f64::max));
        let pressure = pressures.sum::<f64>() / view.best.len().max(1) as f64;
        self.note_pressure(pressure);
        // While writes wait, any garbage is worth cleaning. A small device is full before it reports much need.
        let shortage = if self.full.is_everywhere() && pressure >= 1.0 { 1.0 } else { shortage };
        let spare: u64 =
            groups().filter_map(|devices| devices.map(DeviceStatus::spare_bytes).min()).fold(0, u64::saturating_add);
        let spare_bytes = (spare / view.best.len().max(1) as u64).saturating_mul(self.scheme().k() as u64);
        // Copies go where new segments go: to any group without a full device, or else to the one with most space.
        let full = self.full.devices.lock().clone();
        let left = |group: &&u32| self.full.left_in(&view, **group);
        let open = view.best.iter().filter(|group| !view.lies_on(**group, &full)).map(|group| left(&group)).min();
        let left = open.or_else(|| view.best.iter().map(|group| left(&group)).max()).unwrap_or(0);
        let eligible = statuses.values().filter(|one| view.link(one.device).is_none_or(|link| link.is_eligible));
        let (capacity, used) =
            eligible.fold((0, 0), |(capacity, used), one| (capacity + one.capacity, used + one.used));
        let taken = used as f64 / capacity.max(1) as f64;
        let responds = |device: &DeviceId| {
            statuses.get(device).is_some_and(|status| !status.failed) && view.link(*device).is_some_and(|link| link.up)
        };
        let silent = view.links().iter().map(|link| link.device).filter(|device| !responds(device));
        *self.full.silent.lock() = silent.collect();
        levels.retain(|device, _| responds(device));
        *self.full.levels.lock() = levels;
        let width = self.scheme().width();
        let online: Vec<usize> = view.best.iter().map(|&group| self.full.online_in(&view, group)).collect();
        let offline_part = 1.0 - online.iter().sum::<usize>() as f64 / (online.len() * width).max(1) as f64;
        PoolSpace {
            shortage,
            pressure,
            spare_bytes,
            taken,
            offline_part,
            keeps_garbage: self.garbage.is_kept(),
            copy_bytes: left.saturating_mul(self.scheme().k() as u64),
            ..stand_ins::pool_space(self, &view, &online, responds)
        }
    }

    /// See [`lsm_block::SegmentStore::plan_move`].
    pub(crate) fn plan_move(&self, segments: &[(PgId, u64)], count_max: usize) -> Option<Move> {
        let (view, scheme) = (self.view(), self.scheme());
        let levels = self.full.levels.lock().clone();
        let online = |group| view.devices_of(group).filter(|device| levels.contains_key(device)).collect();
        let groups: Vec<BTreeSet<DeviceId>> = view.groups().map(online).collect();
        // Offline devices have no price, so they would attract all moves.
        let is_complete = |group: &u32| groups[*group as usize].len() == view.devices_of(*group).count();
        let targets = view.best.iter().copied().filter(is_complete).map(|group| group as usize).collect();
        let shards = |(pg, bytes): &(PgId, u64)| {
            Some(((pg.index as usize).checked_rem(groups.len())?, bytes.div_ceil(scheme.k() as u64)))
        };
        let segments: Vec<_> = segments.iter().map(shards).collect::<Option<_>>()?;
        let (target, segments) = Balance { levels, groups }.plan(targets, &segments, count_max)?;
        // Hosts that plan from the same levels could undo each other's moves without end.
        let is_skipped = self.env.random().is_multiple_of(MOVES_PER_SKIP);
        let permit = Arc::clone(&self.full.moving)
            .try_lock_owned()
            .ok()
            .filter(|_| !is_skipped)
            .map(|permit| Box::new(permit) as Permit);
        Some(Move { target: PgId { pool: self.config.id, index: target as u32 }, segments, permit })
    }

    fn note_pressure(&self, pressure: f64) {
        self.full.has_pressure.store(pressure > 0.0, Ordering::Relaxed);
        if pressure <= 0.0 {
            self.full.was_pressure_high.store(false, Ordering::Relaxed);
        } else if pressure >= HIGH_PRESSURE && !self.full.was_pressure_high.swap(true, Ordering::Relaxed) {
            self.config.news.shortages.send_modify(|count| *count += 1);
        }
    }

    /// Counts a volume as freeing space until the result is dropped.
    pub(crate) fn begin_freeing(self: &Arc<Self>) -> Permit {
        self.full.freeing.fetch_add(1, Ordering::Relaxed);
        Box::new(DropGuard::new(Arc::clone(self), |pool| _ = pool.full.freeing.fetch_sub(1, Ordering::Relaxed)))
    }

    /// Whether space is being freed, by volumes of this process or others.
    pub(crate) fn is_freeing_space(&self) -> bool {
        let grew = *self.full.grew.lock();
        self.full.freeing.load(Ordering::Relaxed) > 0 || self.env.now().since(grew) < GROWS_FOR
    }

    /// Completes when new data has a place.
    pub(crate) async fn wait_for_space(&self) {
        let _looking = self.full.looking.lock().await;
        while self.full.is_everywhere() {
            self.look_for_space().await;
            if self.full.is_everywhere() {
                self.env.sleep(LOOK_AGAIN_AFTER).await;
            }
        }
    }
}

/// Writes `bytes` that their owner has taken on: where there is no space for new data into the reserve, and if that is used up a little
/// later. The first attempt starts at once. `NoSpace` comes from a device that is not full itself but lies in a full file system, or when
/// it takes too long.
pub(crate) fn insist<T: Send + 'static>(
    pool: &Arc<Pool>,
    link: &Arc<Link>,
    bytes: u64,
    call: impl Fn(&Link, SpaceClass) -> NodeResult<T> + Send + 'static,
) -> NodeResult<T> {
    let is_full = pool.full.devices.lock().contains(&link.device);
    // Whoever takes the reserve unasked does not notice that it is being used up.
    let first = call(link, if is_full { SpaceClass::Reserve } else { SpaceClass::Free });
    let (pool, link) = (Arc::clone(pool), Arc::clone(link));
    Box::pin(async move {
        let mut answer = first.await;
        let (mut tries, mut asked_for_all) = (0, false);
        while matches!(answer, Err(NodeError::NoSpace)) && tries < TRIES {
            let status = pool.ask_for_space(&link).await.ok_or(NodeError::Unavailable)?;
            if asked_for_all && status.has_space() {
                break;
            }
            if tries > 0 {
                pool.env.sleep(TRY_AGAIN_AFTER).await;
            }
            // Bytes that would be refused are not sent.
            if status.free() >= bytes {
                answer = call(&link, SpaceClass::Reserve).await;
                asked_for_all = true;
            }
            tries += 1;
        }
        answer
    })
}
