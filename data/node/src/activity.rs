//! Counts the requests of a disk, so that its host can tell whether it makes progress, and ends the calls to a stalled one
//! (docs/design/disks.md#stalled-disks).

use futures::future::{Either, select};
use std::mem::DropGuard;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use tokio::sync::Notify;
use xsan_env::disk::{Geometry, IoFuture};
use xsan_env::{Buf, BufMut, Disk};
use xsan_wire::node::{NodeError, NodeResult};

/// Whether a device takes calls, as far as the progress of its disk decides that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Availability {
    /// It takes calls.
    #[default]
    Online,
    /// Calls are refused, so that owners use other devices. The status does not show that yet.
    Bypassed,
    /// Calls are refused, and the device is reported as offline.
    Offline,
}

/// The requests of one kind on a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    /// Those that somebody waits for.
    pub pending: u64,
    /// Those that the disk has answered, also with an error.
    pub completed: u64,
}

/// The reads, writes and flushes of a disk, in this order.
pub type DiskRequests = [Requests; 3];

#[derive(Clone, Copy)]
enum Kind {
    Read,
    Write,
    Flush,
}

#[derive(Default)]
struct Counts {
    pending: AtomicU64,
    completed: AtomicU64,
}

/// The activity and availability of one device.
#[derive(Default)]
pub(crate) struct Activity {
    counts: [Counts; 3],
    availability: AtomicU8,
    /// See [`crate::Node::set_hung`].
    is_hung: AtomicBool,
    /// Not a `watch`: that wakes its receivers in random order, and a simulation must repeat.
    stalled: Notify,
    /// A test read is pending.
    pub(crate) is_tested: AtomicBool,
}

impl Activity {
    /// `disk`, with its requests counted here.
    pub(crate) fn watch(self: &Arc<Self>, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(WatchedDisk { disk, activity: Arc::clone(self) })
    }

    pub(crate) fn requests(&self) -> DiskRequests {
        self.counts.each_ref().map(|counts| Requests {
            pending: counts.pending.load(Ordering::Relaxed),
            completed: counts.completed.load(Ordering::Relaxed),
        })
    }

    pub(crate) fn availability(&self) -> Availability {
        match self.availability.load(Ordering::SeqCst) {
            0 => Availability::Online,
            1 => Availability::Bypassed,
            _ => Availability::Offline,
        }
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.availability() != Availability::Online
    }

    pub(crate) fn refuses_calls(&self) -> bool {
        self.is_stalled() || self.is_hung.load(Ordering::SeqCst)
    }

    /// Returns the previous value.
    pub(crate) fn set_hung(&self, is_hung: bool) -> bool {
        let was_hung = self.is_hung.swap(is_hung, Ordering::SeqCst);
        if is_hung && !was_hung {
            self.stalled.notify_waiters();
        }
        was_hung
    }

    pub(crate) fn set_availability(&self, availability: Availability) {
        self.availability.store(availability as u8, Ordering::SeqCst);
        self.stalled.notify_waiters();
    }

    /// The result of `work`; `None` as soon as the disk is stalled.
    pub(crate) async fn unless_stalled<T>(&self, work: impl Future<Output = T> + Unpin) -> Option<T> {
        let stall = pin!(async {
            loop {
                let changed = self.stalled.notified();
                if self.refuses_calls() {
                    return;
                }
                changed.await;
            }
        });
        match select(work, stall).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }

    /// Ends the wait for a call when the disk stalls. As after a timeout, the call may still take effect, and keeps its space until then.
    pub(crate) fn guard<T: Send + 'static>(self: Arc<Self>, call: NodeResult<T>) -> NodeResult<T> {
        Box::pin(async move { self.unless_stalled(call).await.unwrap_or(Err(NodeError::Unavailable)) })
    }
}

struct WatchedDisk {
    disk: Arc<dyn Disk>,
    activity: Arc<Activity>,
}

impl WatchedDisk {
    /// A request counts from its first poll: before that, nobody would see it complete.
    fn count<T: Send + 'static>(&self, kind: Kind, request: IoFuture<T>) -> IoFuture<T> {
        let activity = Arc::clone(&self.activity);
        Box::pin(async move {
            let counts = &activity.counts[kind as usize];
            counts.pending.fetch_add(1, Ordering::Relaxed);
            let _pending = DropGuard::new(&counts.pending, |pending| _ = pending.fetch_sub(1, Ordering::Relaxed));
            let result = request.await;
            counts.completed.fetch_add(1, Ordering::Relaxed);
            result
        })
    }
}

impl Disk for WatchedDisk {
    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }

    fn physical_sector(&self) -> u32 {
        self.disk.physical_sector()
    }

    fn announce_change(&self) {
        self.disk.announce_change();
    }
    fn is_write_through(&self) -> bool {
        self.disk.is_write_through()
    }

    fn attachment(&self) -> u64 {
        self.disk.attachment()
    }

    fn read(&self, offset: u64, into: BufMut) -> IoFuture<BufMut> {
        self.count(Kind::Read, self.disk.read(offset, into))
    }

    fn write(&self, offset: u64, data: Buf) -> IoFuture<()> {
        self.count(Kind::Write, self.disk.write(offset, data))
    }

    fn write_vectored(&self, offset: u64, data: Vec<Buf>) -> IoFuture<()> {
        self.count(Kind::Write, self.disk.write_vectored(offset, data))
    }

    fn flush(&self) -> IoFuture<()> {
        // Without a cache the kernel answers, also for a disk that is stalled.
        if self.is_write_through() { self.disk.flush() } else { self.count(Kind::Flush, self.disk.flush()) }
    }

    fn discard(&self, offset: u64, bytes: u64) -> IoFuture<()> {
        self.disk.discard(offset, bytes)
    }
}
