//! A node: its devices behind [`NodeApi`].

use crate::activity::{Availability, DiskRequests};
use crate::counters::NodeCounters;
use crate::damaged::{Damaged, Symptom};
use crate::device::Device;
use crate::error::NodeOpenError;
use crate::format::{DEVICE_BYTES_MIN, LOG_OFFSET, SUPERBLOCK_OFFSETS, Superblock, Unreadable};
use crate::kept_garbage::GarbagePolicy;
use crate::log::{read_superblock, write_superblocks};
use crate::metadata_copy::CopyWriter;
use crate::places::Assignment;
use crate::shard_index::progress::OpenProgress;
use crate::shard_index::{LocationMemory, ShardIndex};
use crate::shards::sealed_info;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;
use xsan_env::{Buf, BufPool, Disk, Env, RwLock};
use xsan_types::{
    Appended, ClosedMember, ClusterId, DeviceId, Epoch, FlushRequest, Generation, Incarnation, MemberRef, NodeId,
    PoolId, RegisterView, SealedSegment, SegmentName, SetId, ShardId, VolumeId,
};
use xsan_wire::node::{
    AppendMode, CreateMember, CreatedMember, DeviceStatus, HoldShard, NodeApi, NodeError, NodeResult, Priority,
    PutShard, ShardInfo, SpaceClass,
};

/// A test read is one block.
const TEST_READ_BYTES: usize = 4096;

/// What a device is told when it is formatted.
#[derive(Clone, Copy, Debug)]
pub struct DeviceIdentity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node that serves it.
    pub node: NodeId,
    /// Itself, drawn at random.
    pub device: DeviceId,
}

/// A device to open.
pub struct DeviceHandle {
    /// Its bytes.
    pub disk: Arc<dyn Disk>,
    /// Its shard index.
    pub index: Box<dyn ShardIndex>,
}

/// What a node is.
#[derive(Clone)]
pub struct NodeConfig {
    cluster: ClusterId,
    node: NodeId,
    buffers: BufPool,
    awaits_map: bool,
    shares_writes: bool,
    locations: Arc<LocationMemory>,
}

impl NodeConfig {
    /// A node of `cluster`; memory for I/O comes from `buffers`.
    pub fn new(cluster: ClusterId, node: NodeId, buffers: BufPool) -> Self {
        Self { cluster, node, buffers, awaits_map: false, shares_writes: true, locations: Arc::default() }
    }

    /// Its devices cache shard locations in this memory.
    #[must_use]
    pub fn with_location_memory(self, memory: &Arc<LocationMemory>) -> Self {
        Self { locations: Arc::clone(memory), ..self }
    }

    /// The node will be told a map. Until then it takes no shards, and says of none that it is not here
    /// (docs/design/placement.md#moves, rule 3).
    #[must_use]
    pub fn awaiting_map(self) -> Self {
        Self { awaits_map: true, ..self }
    }

    /// Whether small appends of several volumes may share a device write (docs/design/writes.md#shared-device-writes).
    /// Benchmarks turn that off.
    #[must_use]
    pub fn with_shared_writes(self, shares_writes: bool) -> Self {
        Self { shares_writes, ..self }
    }
}

/// A running storage node. Dropping it without [`Node::close`] is a crash of its process.
pub struct Node {
    env: Env,
    config: NodeConfig,
    incarnation: Incarnation,
    devices: RwLock<BTreeMap<DeviceId, Arc<Device>>>,
    /// A device was closed. Later ones get incarnations of their own, because it may be among them.
    has_removed: AtomicBool,
    /// Signals that a device was added or removed, or is online again.
    added: watch::Sender<()>,
    /// For devices that come later, and for those that are not here.
    map: RwLock<Option<Arc<dyn Assignment>>>,
    damaged: Arc<Damaged>,
    availability_changes: AtomicU64,
    garbage_policy: OnceLock<Arc<dyn GarbagePolicy>>,
}

impl Node {
    /// Writes a fresh superblock, an empty log and the signature.
    ///
    /// # Errors
    /// The device is too small, or formatted already.
    pub async fn format(_env: &Env, disk: &Arc<dyn Disk>, identity: DeviceIdentity) -> Result<(), NodeOpenError> {
        Self::check_new(disk).await?;
        let geometry = disk.geometry();
        let buffers = BufPool::new(0, 0);
        let io = |source| NodeOpenError::Io { device: identity.device, source };
        let log_half_bytes = (geometry.bytes / 256).clamp(1 << 20, 64 << 20).next_multiple_of(1 << 20);
        let block = Superblock {
            cluster: identity.cluster,
            node: identity.node,
            device: identity.device,
            bytes: geometry.bytes,
            sector: geometry.sector,
            log_half_bytes,
            active_half: 0,
            log_epoch: 1,
        };
        // A file may have holes: a log write must find space, also when the file system is full.
        let zeroes = buffers.copy_of(&vec![0; LOG_OFFSET as usize]);
        for offset in (LOG_OFFSET..block.area_offset()).step_by(zeroes.len()) {
            disk.write(offset, zeroes.clone()).await.map_err(io)?;
        }
        write_superblocks(disk, &buffers, &block.encode_with(true), SUPERBLOCK_OFFSETS[1]).await.map_err(io)?;
        // Last: a disk with only the signature would be neither blank nor a device.
        crate::signature::restore(disk, identity.device).await;
        disk.flush().await.map_err(io)
    }

    /// Whether a disk can be formatted: it is large enough, and no device yet. Changes nothing.
    ///
    /// # Errors
    /// Those of [`Node::format`].
    pub async fn check_new(disk: &Arc<dyn Disk>) -> Result<(), NodeOpenError> {
        let bytes = disk.geometry().bytes;
        if bytes < DEVICE_BYTES_MIN {
            return Err(NodeOpenError::TooSmall { bytes, min: DEVICE_BYTES_MIN });
        }
        let io = |source| NodeOpenError::Io { device: DeviceId(0), source };
        match read_superblock(disk, &BufPool::new(0, 0)).await.map_err(io)? {
            Err(Unreadable::Absent) => Ok(()),
            Ok(newest) => Err(NodeOpenError::Formatted(newest.block.device)),
            Err(Unreadable::Version(version)) => Err(NodeOpenError::Version { device: DeviceId(0), version }),
            Err(Unreadable::Damaged) => Err(NodeOpenError::SuperblockDamaged),
        }
    }

    /// Opens a node on its devices under a new incarnation: members of earlier ones are closed (P3).
    ///
    /// # Errors
    /// [`NodeOpenError`]; nothing was changed on the device.
    pub async fn open(env: &Env, config: NodeConfig, devices: Vec<DeviceHandle>) -> Result<Arc<Self>, NodeOpenError> {
        let incarnation = Incarnation(env.random().max(1));
        let node = Self {
            env: env.clone(),
            config,
            incarnation,
            devices: RwLock::default(),
            has_removed: AtomicBool::new(false),
            added: watch::Sender::default(),
            map: RwLock::default(),
            damaged: Arc::default(),
            availability_changes: AtomicU64::new(0),
            garbage_policy: OnceLock::new(),
        };
        for handle in devices {
            node.add_device(handle).await?;
        }
        Ok(Arc::new(node))
    }

    /// Opens one more device.
    ///
    /// # Errors
    /// [`NodeOpenError`]; nothing was changed on the device.
    pub async fn add_device(&self, handle: DeviceHandle) -> Result<DeviceId, NodeOpenError> {
        self.add_device_with(handle, true, &OpenProgress::default()).await
    }

    /// As [`Node::add_device`], showing its `progress`. For `is_verified`, see [`Node::set_verified`].
    ///
    /// # Errors
    /// [`NodeOpenError`]; nothing was changed on the device.
    pub async fn add_device_with(
        &self,
        handle: DeviceHandle,
        is_verified: bool,
        progress: &OpenProgress,
    ) -> Result<DeviceId, NodeOpenError> {
        let Self { env, config, .. } = self;
        let may_be_reopened = self.has_removed.load(Ordering::Relaxed);
        let incarnation = if may_be_reopened { Incarnation(env.random().max(1)) } else { self.incarnation };
        let (buffers, locations) = (config.buffers.clone(), Arc::clone(&config.locations));
        let device = Device::open(env, handle, config.cluster, incarnation, buffers, locations, progress).await?;
        device.unverified.store(!is_verified, Ordering::Relaxed);
        let id = device.id;
        // Held over both: a map that comes meanwhile reaches it either way.
        let map = self.map.read();
        match &*map {
            Some(map) => device.set_map(Arc::clone(map), config.shares_writes),
            None if config.awaits_map => device.await_map(),
            None => {}
        }
        let mut devices = self.devices.write();
        if devices.contains_key(&id) {
            return Err(NodeOpenError::AlreadyOpen(id));
        }
        if let Some(policy) = self.garbage_policy.get() {
            device.garbage_policy.get_or_init(|| Arc::clone(policy));
        }
        devices.insert(id, device);
        self.availability_changes.fetch_add(1, Ordering::SeqCst);
        self.added.send_replace(());
        Ok(id)
    }

    /// The sealed shards of all volumes on a device, in order, after `after`, at most `limit`.
    ///
    /// # Errors
    /// The device is not open, or its index cannot be read.
    pub async fn sealed_shards(
        &self,
        device: DeviceId,
        after: Option<ShardId>,
        limit: usize,
    ) -> Result<Vec<ShardInfo>, NodeError> {
        let device = self.device(device)?;
        device.check_alive()?;
        let page = device.index_call(move |index| index.page(after, limit)).await?.into_iter();
        Ok(page.map(sealed_info).collect())
    }

    /// Lets a device go: calls to it are refused from now on.
    pub async fn remove_device(&self, id: DeviceId) {
        let removed = self.devices.write().remove(&id);
        if let Some(device) = removed {
            self.has_removed.store(true, Ordering::Relaxed);
            device.dead.store(true, Ordering::Release);
            device.progress.notify_waiters();
            self.added.send_replace(());
            device.activity.unless_stalled(pin!(device.quiesce())).await;
        }
    }

    fn all(&self) -> Vec<Arc<Device>> {
        self.devices.read().values().cloned().collect()
    }

    /// The devices that are open.
    pub fn device_ids(&self) -> Vec<DeviceId> {
        self.devices.read().keys().copied().collect()
    }

    /// The open devices, if all of them show that this is the first process since the host lost power (docs/design/writes.md#power-cuts).
    /// Otherwise none.
    pub fn devices_after_power_loss(&self) -> Vec<(DeviceId, Incarnation)> {
        let devices = self.devices.read();
        let restarted = devices.values().map(|device| device.has_lost_power.then_some((device.id, device.incarnation)));
        restarted.collect::<Option<_>>().unwrap_or_default()
    }

    /// Changes whenever a device is added or removed, or is online again.
    pub fn device_changes(&self) -> watch::Receiver<()> {
        self.added.subscribe()
    }

    /// Opens the metadata copy of a device for writing.
    ///
    /// # Errors
    /// Not a device of this node.
    pub async fn copy_writer(&self, device: DeviceId) -> Result<CopyWriter, NodeError> {
        Ok(CopyWriter::open(self.device(device)?).await)
    }

    /// Which device a disk is, and whether it was never opened; `None`: none that can be read.
    ///
    /// # Errors
    /// The disk's.
    pub async fn identify(disk: &Arc<dyn Disk>) -> std::io::Result<Option<(DeviceIdentity, bool)>> {
        let newest = read_superblock(disk, &BufPool::new(0, 0)).await?;
        Ok(newest.ok().map(|newest| {
            let Superblock { cluster, node, device, log_epoch, .. } = newest.block;
            (DeviceIdentity { cluster, node, device }, log_epoch == 1)
        }))
    }

    /// Its identity.
    pub fn id(&self) -> NodeId {
        self.config.node
    }

    /// The cluster that it belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.config.cluster
    }

    /// Tells the node whose positions are whose; older maps than the one it knows change nothing.
    pub fn set_map(&self, map: &Arc<dyn Assignment>) {
        let mut known = self.map.write();
        if known.as_ref().is_none_or(|known| known.epoch() <= map.epoch()) {
            *known = Some(Arc::clone(map));
        }
        for device in self.all() {
            device.set_map(Arc::clone(map), self.config.shares_writes);
        }
    }

    /// Waits until no shard can come any more that was let in under an older map; answers the shards that were still open in
    /// positions of others: they are listed once they are sealed. Also those that nobody can finish any more: until they are freed,
    /// whoever recovers their volume looks for them here.
    ///
    /// # Errors
    /// Not a device of this node.
    pub async fn settle(&self, device: DeviceId) -> Result<Vec<ShardId>, NodeError> {
        Ok(self.device(device)?.settle().await)
    }

    /// Lets `policy` postpone all freeing of data, on present and future devices. Only the first call has an effect.
    pub fn set_garbage_policy(&self, policy: Arc<dyn GarbagePolicy>) {
        let policy = self.garbage_policy.get_or_init(|| policy);
        for device in self.all() {
            device.garbage_policy.get_or_init(|| Arc::clone(policy));
        }
    }

    /// Whether that policy makes a device keep its garbage now.
    pub fn keeps_garbage(&self, device: DeviceId) -> bool {
        self.device(device).is_ok_and(|device| device.keeps_garbage())
    }

    /// Frees shards that are at their places elsewhere (docs/design/placement.md#freeing-moved-shards).
    /// `epoch`: of the map by which that was found.
    ///
    /// # Errors
    /// `StaleEpoch`: a put under a newer map has come since. `Unavailable`: the device keeps its garbage. Nothing was freed then.
    pub fn free_misplaced(&self, device: DeviceId, shards: Vec<ShardId>, epoch: Epoch) -> NodeResult<()> {
        self.on(device, |device| device.free_misplaced(shards, epoch))
    }

    /// Reads what the next start of a device needs, its superblocks and its log. What is damaged is written anew from memory.
    /// Answers whether something was.
    ///
    /// # Errors
    /// Not a device of this node, or one that takes no writes.
    pub fn repair_log(&self, device: DeviceId) -> NodeResult<bool> {
        self.on(device, |device| device.repair_log())
    }

    /// Gives the log of a device its mirror again, if the state that left no space for it has shrunk. It runs even if it is not awaited.
    ///
    /// # Errors
    /// As [`Node::repair_log`].
    pub fn restore_mirror(&self, device: DeviceId) -> NodeResult<()> {
        self.on(device, |device| device.restore_mirror())
    }

    /// What it did since it was opened.
    pub fn counters(&self) -> NodeCounters {
        let mut sum = NodeCounters::default();
        for device in self.all() {
            device.counters.add_to(&mut sum);
        }
        sum
    }

    /// The same of one of its devices.
    pub fn counters_of(&self, device: DeviceId) -> NodeCounters {
        let mut counters = NodeCounters::default();
        if let Ok(device) = self.device(device) {
            device.counters.add_to(&mut counters);
        }
        counters
    }

    /// When the oldest flush or long write began that one of its disks has not answered. Stalled devices are left out.
    pub fn oldest_unanswered(&self) -> Option<xsan_env::Moment> {
        self.responsive().filter_map(|device| device.unanswered.oldest()).min()
    }

    /// When the oldest call of a device's shard index was made that is still running.
    pub fn oldest_index_call(&self, device: DeviceId) -> Option<xsan_env::Moment> {
        self.device(device).ok()?.running_index_calls.oldest()
    }

    /// Fails a device because its shard index hangs, as if that could not be written.
    pub fn fail_index(&self, id: DeviceId) {
        if self.device(id).is_ok_and(|device| !device.faults.index.swap(true, Ordering::Relaxed)) {
            tracing::error!(device = %id, "the shard index does not respond; the system disk may hang");
        }
    }

    /// As [`Node::oldest_unanswered`], for one device.
    pub fn oldest_unanswered_of(&self, device: DeviceId) -> Option<xsan_env::Moment> {
        self.device(device).ok()?.unanswered.oldest()
    }

    /// The requests of each disk, for the detection of stalls (docs/design/disks.md#stalled-disks).
    pub fn disk_requests(&self) -> BTreeMap<DeviceId, DiskRequests> {
        self.all().iter().map(|device| (device.id, device.activity.requests())).collect()
    }

    /// The same for one device.
    pub fn disk_requests_of(&self, id: DeviceId) -> DiskRequests {
        self.device(id).map(|device| device.activity.requests()).unwrap_or_default()
    }

    /// How many requests the disk of a device has answered.
    pub fn completed_requests(&self, id: DeviceId) -> u64 {
        self.disk_requests_of(id).iter().map(|kind| kind.completed).sum()
    }

    /// Starts a small read on a disk, unless the last one is pending. It shows in [`Node::disk_requests`].
    pub fn test_disk(&self, id: DeviceId) {
        let Ok(device) = self.device(id) else { return };
        if !device.activity.is_tested.swap(true, Ordering::Relaxed) {
            let read = device.disk.read(SUPERBLOCK_OFFSETS[0], device.buffers.get(TEST_READ_BYTES));
            let activity = Arc::clone(&device.activity);
            drop(self.env.spawn("disk test", async move {
                drop(read.await);
                activity.is_tested.store(false, Ordering::Relaxed);
            }));
        }
    }

    /// Sets whether a device takes calls, and returns the previous value. Calls in progress end when it stops taking them.
    pub fn set_availability(&self, id: DeviceId, availability: Availability) -> Availability {
        let Ok(device) = self.device(id) else { return availability };
        let before = device.activity.availability();
        if before == availability {
            return before;
        }
        device.activity.set_availability(availability);
        self.availability_changes.fetch_add(1, Ordering::SeqCst);
        match availability {
            Availability::Bypassed => tracing::info!(device = %id, "the disk does not respond; using other devices"),
            Availability::Offline => tracing::warn!(device = %id, "the disk is stalled; the device is offline"),
            Availability::Online => {
                tracing::info!(device = %id, "the disk responds again");
                self.added.send_replace(());
            }
        }
        before
    }

    /// Ends and refuses the calls to a disk whose requests hang, also if no other disk works. Unlike a stalled one,
    /// it stays in the reports, so that its host is marked down.
    pub fn set_hung(&self, id: DeviceId, is_hung: bool) {
        if self.device(id).is_ok_and(|device| device.activity.set_hung(is_hung) != is_hung) {
            tracing::info!(device = %id, is_hung, "the disk has stopped or resumed completing requests");
        }
    }

    /// How often a device was opened, or its availability has changed.
    pub fn availability_changes(&self) -> u64 {
        self.availability_changes.load(Ordering::SeqCst)
    }

    /// Whether a device refuses calls because its disk is stalled.
    pub fn is_stalled(&self, id: DeviceId) -> bool {
        self.device(id).is_ok_and(|device| device.activity.is_stalled())
    }

    /// The open devices. Unlike [`NodeApi::devices`], it includes the stalled ones.
    pub fn statuses(&self) -> Vec<(DeviceStatus, Availability)> {
        self.all().iter().map(|device| (device.status(), device.activity.availability())).collect()
    }

    fn responsive(&self) -> impl Iterator<Item = Arc<Device>> {
        self.all().into_iter().filter(|device| !device.activity.is_stalled())
    }

    /// Stops taking calls and flushes everything. A stalled device is left as by a crash of the process.
    pub async fn close(&self) {
        let close = |device: Arc<Device>| async move {
            if !device.activity.is_stalled() {
                device.close().await;
            }
            device.dead.store(true, Ordering::Release);
            device.activity.unless_stalled(pin!(device.quiesce())).await;
        };
        join_all(self.all().into_iter().map(close)).await;
    }

    /// As a crash of the process: nothing is answered from now on. Returns when the device writes that were under way
    /// have ended (the kernel ends them after a real crash, too), so that another process can open the devices.
    pub async fn kill(&self) {
        for device in self.all() {
            device.dead.store(true, Ordering::Release);
            device.quiesce().await;
        }
    }

    /// Whether the file system below a device was full at its last write of data.
    pub fn lacks_room(&self, id: DeviceId) -> bool {
        self.device(id).is_ok_and(|device| device.lacks_room.load(Ordering::Relaxed))
    }

    /// Whether a device's disk reports that it has no volatile write cache; `None` if the device is not open.
    pub fn is_write_through(&self, id: DeviceId) -> Option<bool> {
        self.device(id).ok().map(|device| device.disk.is_write_through())
    }

    /// The pools whose rebuild or move a device has recently held back for guests.
    pub fn throttled_pools(&self) -> std::collections::BTreeSet<PoolId> {
        self.all().iter().flat_map(|device| device.scheduler.throttled_pools()).collect()
    }

    /// While a device gives neither of its superblocks, it is told of as failed (docs/design/disks.md#detection). Nothing is refused for that.
    pub fn set_unreadable(&self, id: DeviceId, is_unreadable: bool) {
        let Ok(device) = self.device(id) else { return };
        match (device.unreadable.swap(is_unreadable, Ordering::Relaxed), is_unreadable) {
            (false, true) => {
                tracing::error!(device = %id, "cannot read a superblock: the disk is detached or overwritten")
            }
            (true, false) => tracing::info!(device = %id, "the superblock is readable again"),
            _ => {}
        }
    }

    /// As [`NodeApi::verify_shard`], for whoever repairs what it finds.
    pub fn check_shard(&self, device: DeviceId, shard: ShardId) -> NodeResult<()> {
        self.on(device, |device| device.verify_shard(shard))
    }

    /// As [`NodeApi::repair_shard`], for the same.
    pub fn repair_checked_shard(&self, device: DeviceId, shard: ShardId, offset: u64, data: Buf) -> NodeResult<()> {
        self.on(device, |device| device.repair_shard(shard, offset, data))
    }

    /// Writes a shard's header anew if it is damaged, and says whether it was. A lost shard index is made from the headers.
    pub fn repair_header(&self, device: DeviceId, shard: ShardId) -> NodeResult<bool> {
        self.on(device, |device| device.repair_header(shard))
    }

    /// Waits for a shard in which somebody else has met damage.
    pub async fn next_damaged(&self) -> ((DeviceId, ShardId), Symptom) {
        self.damaged.next().await
    }

    /// Whether a device is open here.
    pub fn has_device(&self, id: DeviceId) -> bool {
        self.device(id).is_ok()
    }

    /// A device that is not open here may hold anything, and return with it: that it knows nothing is said of one that was given up only.
    pub(crate) fn device(&self, id: DeviceId) -> Result<Arc<Device>, NodeError> {
        let found = self.devices.read().get(&id).cloned();
        found.ok_or_else(|| {
            let map = self.map.read();
            let is_given_up = map.as_ref().is_some_and(|map| map.is_given_up(id));
            if is_given_up { NodeError::NotFound } else { NodeError::DeviceFailed }
        })
    }

    /// Calls one device; refuses an unknown one. The answer is `Unavailable` as soon as its disk is stalled.
    pub(crate) fn on<T: Send + 'static>(
        &self,
        id: DeviceId,
        call: impl FnOnce(&Arc<Device>) -> NodeResult<T>,
    ) -> NodeResult<T> {
        match self.device(id) {
            Ok(device) if device.activity.refuses_calls() => Box::pin(std::future::ready(Err(NodeError::Unavailable))),
            Ok(device) => Arc::clone(&device.activity).guard(call(&device)),
            Err(error) => Box::pin(async move { Err(error) }),
        }
    }

    /// Frees something on all devices at once; the first error wins. A bypassed device is not waited for. An offline one is left out,
    /// and catches up when it returns, like one that was closed.
    fn on_all(&self, call: impl Fn(Arc<Device>) -> NodeResult<()> + Clone + Send + 'static) -> NodeResult<()> {
        let start = |device: Arc<Device>| {
            let (activity, call) = (Arc::clone(&device.activity), call.clone());
            let freed = crate::finish::spawned(&self.env, async move { call(device).await });
            async move { activity.unless_stalled(freed).await.unwrap_or(Ok(())) }
        };
        let devices = self.all().into_iter().filter(|device| device.activity.availability() != Availability::Offline);
        let outcomes = join_all(devices.map(start));
        Box::pin(async move { outcomes.await.into_iter().collect() })
    }
}

impl NodeApi for Node {
    fn devices(&self) -> NodeResult<Vec<DeviceStatus>> {
        let statuses = self.responsive().inspect(Device::note_asked).map(|device| device.status()).collect();
        Box::pin(async move { Ok(statuses) })
    }

    fn create_member(&self, request: CreateMember) -> NodeResult<CreatedMember> {
        self.on(request.device, |device| device.create_member(request))
    }

    fn append(
        &self,
        member: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        space: SpaceClass,
    ) -> NodeResult<u64> {
        self.on(member.device, |device| device.append(member, segment, offset, data, space))
    }

    fn append_with(
        &self,
        member: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        mode: AppendMode,
    ) -> NodeResult<Appended> {
        self.on(member.device, |device| {
            device.flush_after(device.append(member, segment, offset, data, mode.space), Some(member), mode.flush)
        })
    }

    fn flush(&self, request: FlushRequest) -> NodeResult<()> {
        self.on(request.device, |device| {
            device.start_in_order(request, |device, request| Ok(device.flush_request(request)))
        })
    }

    fn confirm(&self, member: MemberRef) -> NodeResult<()> {
        let confirmed = self.device(member.device).and_then(|device| device.confirm(&member));
        Box::pin(async move { confirmed })
    }

    fn close(&self, device: DeviceId, volume: VolumeId, generation: Generation) -> NodeResult<Vec<ClosedMember>> {
        self.on(device, |device| device.close_members(volume, generation))
    }

    fn read_replica(
        &self,
        device: DeviceId,
        volume: VolumeId,
        set: SetId,
        segment: SegmentName,
        offset: u64,
        length: u32,
    ) -> NodeResult<Buf> {
        self.on(device, |device| device.read_replica(volume, set, segment, offset, length))
    }

    fn sealed(&self, member: MemberRef, segment: SealedSegment) -> NodeResult<()> {
        self.on(member.device, |device| {
            device.start_in_order(segment, move |device, segment| Ok(device.sealed(member, segment)))
        })
    }

    fn trim_manifest(&self, member: MemberRef, border: u64, undecided: Vec<u64>) -> NodeResult<()> {
        self.on(member.device, |device| device.trim_manifest(member, border, undecided))
    }

    fn registered(&self, view: RegisterView) -> NodeResult<()> {
        self.on_all(move |device| device.registered(view))
    }

    fn put_shard(&self, request: PutShard) -> NodeResult<()> {
        self.put_shard_with(request, Priority::Writes)
    }

    fn put_shard_with(&self, request: PutShard, priority: Priority) -> NodeResult<()> {
        self.on(request.device, |device| device.put_shard(request, priority))
    }

    fn hold_shard(&self, request: HoldShard) -> NodeResult<()> {
        self.on(request.device, |device| device.hold_shard(request))
    }

    fn read_shard(&self, device: DeviceId, shard: ShardId, offset: u64, length: u32) -> NodeResult<Buf> {
        self.on(device, |device| device.read_shard(shard, offset, length))
    }

    fn read_shard_in_bulk(&self, device: DeviceId, shard: ShardId, offset: u64, length: u32) -> NodeResult<Buf> {
        self.read_shard_with(device, shard, offset, length, Priority::Writes)
    }

    fn read_shard_with(
        &self,
        device: DeviceId,
        shard: ShardId,
        offset: u64,
        length: u32,
        priority: Priority,
    ) -> NodeResult<Buf> {
        self.on(device, |device| device.read_shard_with(shard, offset, length, priority))
    }

    fn repair_shard(&self, device: DeviceId, shard: ShardId, offset: u64, data: Buf) -> NodeResult<()> {
        self.damaged.watch((device, shard), Symptom::Rewritten, self.repair_checked_shard(device, shard, offset, data))
    }

    fn shard_info(&self, device: DeviceId, shard: ShardId) -> NodeResult<ShardInfo> {
        self.on(device, |device| Box::pin(Arc::clone(device).shard_info(shard)))
    }

    fn verify_shard(&self, device: DeviceId, shard: ShardId) -> NodeResult<()> {
        self.damaged.watch((device, shard), Symptom::WrongHash, self.check_shard(device, shard))
    }

    fn delete_segments(&self, segments: Vec<SegmentName>) -> NodeResult<()> {
        self.on_all(move |device| device.delete_segments(segments.clone()))
    }

    fn list_shards(
        &self,
        device: DeviceId,
        volume: VolumeId,
        after: Option<ShardId>,
        limit: u32,
    ) -> NodeResult<Vec<ShardInfo>> {
        self.on(device, |device| Box::pin(Arc::clone(device).list_shards(volume, after, limit)))
    }

    fn append_shard(
        &self,
        device: DeviceId,
        incarnation: Incarnation,
        shard: ShardId,
        offset: u64,
        data: Vec<Buf>,
        space: SpaceClass,
    ) -> NodeResult<u64> {
        self.on(device, |device| device.append_shard(incarnation, shard, offset, data, space))
    }

    fn append_shard_with(
        &self,
        device: DeviceId,
        incarnation: Incarnation,
        shard: ShardId,
        offset: u64,
        data: Vec<Buf>,
        mode: AppendMode,
    ) -> NodeResult<Appended> {
        self.on(device, |device| {
            device.flush_after(device.append_shard(incarnation, shard, offset, data, mode.space), None, mode.flush)
        })
    }

    fn finish_shard(
        &self,
        device: DeviceId,
        incarnation: Incarnation,
        shard: ShardId,
        bytes: u64,
        hash: [u8; 32],
    ) -> NodeResult<()> {
        self.on(device, |device| {
            device.start_in_order((), move |device, ()| Ok(device.finish_shard(incarnation, shard, bytes, hash)))
        })
    }
}
