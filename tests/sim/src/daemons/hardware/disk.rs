//! A disk that takes the time of its profile. It stores only pages that are not zero, and never loses a write.

use super::ledger::{BULK_BYTES, Ledger, lock};
use super::profile::DiskProfile;
use super::queue::{Kind, Queue, Request, Service};
use crate::disk::{IndexImage, KeptIndex};
use crate::executor::Dice;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use xsan_env::disk::{Geometry, IoFuture};
use xsan_env::{Buf, BufMut, Disk, Env, Moment};
use xsan_node::DeviceHandle;
use xsan_node::format::Superblock;
use xsan_types::{DeviceId, ShardId};

/// Small, because formatting and opening a device take CPU time by the size of its log. A device with less than 2 GiB free would
/// allocate in smaller steps than a real one.
const DISK_BYTES: u64 = 3 << 30;
/// Shards do not reach this last part of a disk.
const JOURNAL_BYTES: u64 = DISK_BYTES / 8;
const PAGE_BYTES: usize = 4096;
static ZEROES: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
const EIO: i32 = 5;

/// The bytes on a disk.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Medium {
    pages: BTreeMap<u64, Vec<u8>>,
    /// From the end of the device's log to the last byte of a shard. Journals are at the end of the disk.
    used: Range<u64>,
}

impl Medium {
    fn read(&self, offset: u64, into: &mut [u8]) {
        into.fill(0);
        for (at, page) in self.pages.range(offset..offset + into.len() as u64) {
            into[(at - offset) as usize..][..PAGE_BYTES].copy_from_slice(page);
        }
    }

    fn write(&mut self, offset: u64, data: &[u8]) {
        let end = offset + data.len() as u64;
        while let Some((&at, _)) = self.pages.range(offset..end).next() {
            self.pages.remove(&at);
        }
        let pages = (offset..).step_by(PAGE_BYTES).zip(data.chunks(PAGE_BYTES));
        self.pages.extend(pages.filter(|(_, page)| **page != ZEROES).map(|(at, page)| (at, page.into())));
        if end < DISK_BYTES - JOURNAL_BYTES {
            self.used.end = self.used.end.max(end);
        }
        if offset == 0
            && let Ok(superblock) = Superblock::decode(&data[..PAGE_BYTES])
        {
            self.used.start = superblock.area_offset();
        }
    }
}

/// What a device keeps while its daemon is stopped.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct DiskImage {
    medium: Medium,
    index: IndexImage,
}

/// Tells a caller when its request is complete.
type Done = oneshot::Sender<Moment>;

/// Answers the requests that need not wait for the medium.
fn acknowledge(queue: &mut Queue<Done>, now: Moment) {
    let (callers, latency) = queue.acknowledge();
    // A caller may have been killed.
    callers.into_iter().for_each(|done| _ = done.send(now.after(latency)));
}

struct State {
    medium: Medium,
    /// `None`: requests take no time.
    queue: Option<Queue<Done>>,
    is_dead: bool,
    stalled_until: Moment,
    active_until: Moment,
}

struct Shared {
    world: Env,
    device: DeviceId,
    ledger: Ledger,
    index: Arc<KeptIndex>,
    state: Mutex<State>,
    arrived: Notify,
}

/// Clones share it.
#[derive(Clone)]
pub(in crate::daemons) struct ModelDisk(Arc<Shared>);

impl ModelDisk {
    pub(super) fn new(
        world: &Env,
        ledger: &Ledger,
        device: DeviceId,
        profile: Option<DiskProfile>,
        image: &DiskImage,
    ) -> Self {
        let medium = image.medium.clone();
        let queue = profile.map(|profile| Queue::new(profile, Dice::new(world.random()), medium.used.clone()));
        let state =
            Mutex::new(State { medium, queue, is_dead: false, stalled_until: Moment(0), active_until: Moment(0) });
        let (clock, log) = (world.clone(), ledger.clone());
        let index = KeptIndex::restore(
            &image.index,
            Box::new(move |shard, bytes| log.lock().shard_is_stored(clock.now(), device, shard, bytes)),
        );
        ledger.lock().totals.disks.entry(device).or_default();
        let (ledger, index) = (ledger.clone(), Arc::new(index));
        let shared = Arc::new(Shared { world: world.clone(), device, ledger, index, state, arrived: Notify::new() });
        drop(world.spawn("disk", Arc::clone(&shared).serve()));
        Self(shared)
    }

    pub(in crate::daemons) fn device(&self) -> DeviceId {
        self.0.device
    }

    /// What a starting process opens, unless the disk has failed.
    pub(in crate::daemons) fn open(&self) -> Option<DeviceHandle> {
        let is_dead = lock(&self.0.state).is_dead;
        (!is_dead).then(|| DeviceHandle { disk: Arc::new(self.clone()), index: self.0.index.open() })
    }

    pub(super) fn image(&self) -> DiskImage {
        DiskImage { medium: lock(&self.0.state).medium.clone(), index: self.0.index.image() }
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        self.0.index.shards().into_keys()
    }

    /// Every later request fails.
    pub(super) fn fail(&self) {
        lock(&self.0.state).is_dead = true;
    }

    /// It completes nothing for so long.
    pub(super) fn stall(&self, duration: Duration) {
        lock(&self.0.state).stalled_until = self.0.world.now().after(duration);
    }

    /// `effect` is applied at once; only the response takes time.
    fn submit<T: Send + 'static>(
        &self,
        kind: Kind,
        offset: u64,
        bytes: u64,
        effect: impl FnOnce(&mut Medium) -> T,
    ) -> IoFuture<T> {
        assert!((offset | bytes).is_multiple_of(PAGE_BYTES as u64) && offset + bytes <= DISK_BYTES, "a bad request");
        let Shared { world, ledger, state, arrived, .. } = &*self.0;
        let request = Request { kind, offset, bytes, arrived: world.now() };
        let State { medium, queue, is_dead, stalled_until, .. } = &mut *lock(state);
        if *is_dead {
            return Box::pin(std::future::ready(Err(io::Error::from_raw_os_error(EIO))));
        }
        let result = effect(medium);
        let Some(queue) = queue else { return Box::pin(std::future::ready(Ok(result))) };
        queue.used = medium.used.clone();
        if kind == Kind::Read && is_bulk(&request, medium) {
            ledger.lock().bulk_read_arrives(request.arrived);
        }
        let (done, due) = oneshot::channel();
        queue.push(request, done);
        if request.arrived >= *stalled_until {
            acknowledge(queue, request.arrived);
        }
        arrived.notify_one();
        let world = world.clone();
        Box::pin(async move {
            let due = due.await.map_err(io::Error::other)?;
            world.sleep(due.since(world.now())).await;
            Ok(result)
        })
    }
}

/// The log is read in large pieces too, when a daemon starts.
fn is_bulk(request: &Request, medium: &Medium) -> bool {
    request.bytes >= BULK_BYTES && request.offset >= medium.used.start
}

impl Shared {
    async fn serve(self: Arc<Self>) {
        loop {
            let next = lock(&self.state).queue.as_mut().and_then(|queue| queue.pop(self.world.now()));
            let Some((request, service, done)) = next else {
                self.arrived.notified().await;
                continue;
            };
            self.world.sleep(service.busy).await;
            let stalled_until = lock(&self.state).stalled_until;
            if stalled_until > self.world.now() {
                self.world.sleep(stalled_until.since(self.world.now())).await;
            }
            let due = self.world.now().after(service.latency);
            self.count(request, service, due);
            if let Some(done) = done {
                // The caller may have been killed.
                let _ = done.send(due);
            }
            lock(&self.state).queue.iter_mut().for_each(|queue| acknowledge(queue, self.world.now()));
        }
    }

    fn count(&self, request: Request, service: Service, due: Moment) {
        let (mut state, mut entries) = (lock(&self.state), self.ledger.lock());
        let usage = entries.totals.disks.entry(self.device).or_default();
        usage.busy += service.busy;
        usage.active += due.since(state.active_until).min(service.busy + service.latency);
        state.active_until = state.active_until.max(due);
        usage.seeks += u64::from(service.seeks);
        match request.kind {
            Kind::Read => usage.read += request.bytes,
            Kind::Write => {
                usage.written += request.bytes;
                usage.small_writes += u64::from(request.bytes < BULK_BYTES);
            }
            Kind::Flush => usage.flushes += 1,
        }
        if is_bulk(&request, &state.medium) {
            entries.bulk_request_ends(due, request);
        }
    }
}

impl Disk for ModelDisk {
    fn geometry(&self) -> Geometry {
        Geometry { bytes: DISK_BYTES, sector: PAGE_BYTES as u32 }
    }

    fn is_write_through(&self) -> bool {
        lock(&self.0.state).queue.as_ref().is_some_and(Queue::is_write_through)
    }

    fn attachment(&self) -> u64 {
        0
    }

    fn read(&self, offset: u64, mut into: BufMut) -> IoFuture<BufMut> {
        self.submit(Kind::Read, offset, into.len() as u64, |medium| {
            medium.read(offset, &mut into);
            into
        })
    }

    fn write(&self, offset: u64, data: Buf) -> IoFuture<()> {
        self.write_vectored(offset, vec![data])
    }

    fn write_vectored(&self, offset: u64, data: Vec<Buf>) -> IoFuture<()> {
        self.submit(Kind::Write, offset, data.iter().map(|piece| piece.len() as u64).sum(), |medium| {
            let mut at = offset;
            for piece in data.iter().filter(|piece| !piece.is_empty()) {
                medium.write(at, piece);
                at += piece.len() as u64;
            }
        })
    }

    fn flush(&self) -> IoFuture<()> {
        // Without a cache the kernel answers.
        if self.is_write_through() {
            Box::pin(std::future::ready(Ok(())))
        } else {
            self.submit(Kind::Flush, 0, 0, |_| ())
        }
    }

    fn discard(&self, _offset: u64, _bytes: u64) -> IoFuture<()> {
        Box::pin(std::future::ready(Ok(())))
    }
}
