//! Admission of work that no guest waits for (docs/design/placement.md#rebuild).
//! It only bounds that work: the devices' schedulers throttle it.

use crate::config::WorkLimits;
use crate::pool::Pool;
use crate::read::Reading;
use crate::slots::{Demand, Grant, Resource, Slot};
use crate::view::{Link, View};
use lsm_block::segment::SEGMENT_BYTES;
use lsm_block::store::{Permit, Work};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, Moment, Mutex};
use xsan_erasure::Stripe;
use xsan_types::{PgId, VolumeId};
use xsan_wire::node::{NodeError, Priority};

/// Shards that a host reads or writes at a time on one disk for repairs.
const SHARDS_PER_DISK: usize = 4;
/// Segments that the volumes of a host together offer for repair, per online disk. It exceeds what can run, so that there is a choice.
const SEGMENTS_PER_DISK: usize = 4;
/// Every volume may offer this many.
const SEGMENTS_MIN: usize = 4;
/// How long more urgent repairs may pass a repair, per failure that its segment still tolerates.
const PASSED_FOR: Duration = Duration::from_secs(10);

/// The background work of a pool on this host.
pub(crate) struct Background {
    scrubs: Arc<Semaphore>,
    coolings: Arc<Semaphore>,
    /// The cleaners' copies (docs/design/space.md#pressure). Urgent ones have permits of their own, so that they never wait behind
    /// throttled ones.
    urgent_copies: Arc<Semaphore>,
    copies: Arc<Semaphore>,
    /// How many segments each volume has offered for repair. No count is zero.
    offered: Mutex<BTreeMap<VolumeId, usize>>,
}

impl Background {
    pub(crate) fn new(limits: WorkLimits) -> Self {
        let urgent = urgent_copies(limits);
        let [scrubs, coolings, urgent_copies, copies] =
            [1, 2, urgent, urgent / 2].map(|count| Arc::new(Semaphore::new(count)));
        Self { scrubs, coolings, urgent_copies, copies, offered: Mutex::default() }
    }

    /// Permits are granted in the order of the requests, so volumes share them evenly.
    pub(crate) fn admit(&self, work: Work) -> BoxFuture<'static, Permit> {
        let permits = Arc::clone(match work {
            Work::Scrub => &self.scrubs,
            Work::Cooling => &self.coolings,
            Work::Cleaning => &self.copies,
            Work::UrgentCleaning => &self.urgent_copies,
        });
        Box::pin(async move { Box::new(permits.acquire_owned().await.expect("it is never closed")) as Permit })
    }
}

/// A copy holds one segment. One more than the workers keeps them busy while a copy waits for disks.
fn urgent_copies(limits: WorkLimits) -> usize {
    let fit = usize::try_from(limits.bytes / (2 * SEGMENT_BYTES)).unwrap_or(usize::MAX);
    (limits.workers + 1).min(fit).max(2)
}

/// See `SegmentStore::repairs_at_once`. One volume can use all disks, and many volumes share them.
pub(crate) fn repairs_at_once(pool: &Pool) -> usize {
    let disks = pool.view().links().iter().filter(|link| link.up).count();
    (disks * SEGMENTS_PER_DISK / pool.background.offered.lock().len().max(1)).max(SEGMENTS_MIN)
}

/// Counts a segment as offered for repair until the result is dropped.
pub(crate) fn offer(pool: &Arc<Pool>, volume: VolumeId) -> impl Sized + use<> {
    *pool.background.offered.lock().entry(volume).or_default() += 1;
    DropGuard::new(Arc::clone(pool), move |pool| {
        let mut offered = pool.background.offered.lock();
        if let Some(count) = offered.remove(&volume).filter(|count| *count > 1) {
            offered.insert(volume, count - 1);
        }
    })
}

/// The place in a queue of a repair that arrives `now`. The delay is bounded, because the leader closes a volume without progress.
pub(crate) fn rank(now: Moment, survives: usize) -> Moment {
    now.after(PASSED_FOR * survives.min(2) as u32)
}

/// The positions of a group that a repair can read, and the device that is asked first for each.
pub(crate) fn sources<'a>(
    pool: &Pool,
    view: &'a View,
    pg: PgId,
    is_missing: impl Fn(usize) -> bool,
) -> Vec<(usize, &'a Arc<Link>)> {
    let present = (0..pool.scheme().width()).filter(|&index| !is_missing(index));
    present.filter_map(|index| Some((index, view.readable(pg, index)?.first))).collect()
}

/// What the repair of one segment computes.
pub(crate) struct Job<'a> {
    pub(crate) stripe: &'a Stripe,
    /// Positions that are no sources.
    pub(crate) missing: &'a BTreeSet<usize>,
    /// How many shards it computes.
    pub(crate) outputs: usize,
    /// The positions that it writes.
    pub(crate) targets: &'a [usize],
}

/// The disks and the memory of a running repair.
pub(crate) struct RepairPermit {
    pub(crate) grant: Grant,
    /// The positions whose disks were least busy.
    pub(crate) sources: Vec<usize>,
    pub(crate) priority: Priority,
}

impl RepairPermit {
    /// Waits for a slot on every target and on k sources, and for memory.
    pub(crate) async fn acquire(reading: &Reading, job: Job<'_>) -> Self {
        let Reading { pool, view, segment, .. } = reading;
        let (k, now) = (job.stripe.k(), pool.env.now());
        let sources = sources(pool, view, segment.pg, |index| job.missing.contains(&index));
        let slot = |link: &Arc<Link>| {
            // A local source spares the network a shard.
            let cost = link.load.shard_read_us(now) / if link.is_local { 2 } else { 1 };
            Slot { resource: Resource::Disk(link.device), limit: SHARDS_PER_DISK, cost }
        };
        // Replicas are written from the buffer that was read.
        let shards = if k == 1 { 1 } else { k + job.outputs };
        let demand = Demand {
            required: job.targets.iter().filter_map(|&index| view.up_position(segment.pg, index)).map(slot).collect(),
            candidates: sources.iter().map(|(_, link)| slot(link)).collect(),
            count: k,
            bytes: shards as u64 * job.stripe.shard_bytes(),
            bytes_max: pool.config.limits.bytes,
        };
        let survives = sources.len().saturating_sub(k);
        let grant = pool.config.loads.repairs.acquire(rank(now, survives), demand).await;
        Self {
            sources: grant.chosen.iter().map(|&at| sources[at].0).collect(),
            priority: if survives == 0 { Priority::Urgent } else { Priority::Rebuild },
            grant,
        }
    }

    /// Reads from the shard of a position, and then releases the slot of its disk.
    pub(crate) async fn read(
        &self,
        reading: &Reading,
        index: usize,
        offset: u64,
        bytes: usize,
    ) -> Result<Buf, NodeError> {
        let (holders, shard) = reading.source(index).ok_or(NodeError::Unavailable)?;
        let (pool, priority) = (&reading.pool, self.priority);
        pool.stats.shard_reads.inc();
        pool.stats.shard_read_bytes.add(bytes as u64);
        let timed = holders.first.load.begin_shard_read(pool.env.now());
        // A shard has at most a segment's 64 MiB.
        let read =
            holders.ask(move |link| link.node.read_shard_with(link.device, shard, offset, bytes as u32, priority));
        let answer = read.await;
        timed.end(pool.env.now());
        self.grant.release_slot(Resource::Disk(holders.first.device));
        answer.and_then(|buf| if buf.len() == bytes { Ok(buf) } else { Err(NodeError::Corrupt) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_grow_with_the_workers_and_the_memory_budget() {
        let copies = |(budget_gib, workers): (u64, usize)| urgent_copies(WorkLimits::new(budget_gib << 30, workers));
        assert_eq!([(0, 0), (2, 2), (2, 64), (11, 8), (11, 64)].map(copies), [2, 3, 4, 9, 22]);
    }
}
