//! One pass over the shards of a pool that must leave a device: lists them, runs a job on each, and retries what fails.

use super::cursors::Route;
use super::progress::Progress;
use super::queue::{LaneId, Page, Position, Queue};
use super::{Backfill, Kind, Work};
use crate::map::place;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use lsm_block::store::stand_ins::original;
use raft_meta::MetaState;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Mutex;
use xsan_types::{DeviceId, ShardId};
use xsan_wire::node::{NodeError, ShardInfo};

/// Index entries that are listed at a time.
const PAGE: usize = 1024;
/// The pause before a retry. It doubles up to the maximum.
const RETRY_MIN: Duration = Duration::from_millis(125);
pub(super) const RETRY_MAX: Duration = Duration::from_secs(1);

/// Whether only the target of a position may hold it, so that no reader looks anywhere else.
pub(super) fn is_settled(view: &MetaState, shard: ShardId) -> bool {
    let (pg, index) = (shard.segment.pg, usize::from(shard.index.0));
    let place = place(view, pg, shard.index);
    let before = view.pools.get(&pg.pool).map(|pool| view.tables_before(pool)).unwrap_or_default();
    place.is_none_or(|target| !view.is_given_up(target))
        && before.iter().all(|table| table.group(pg).and_then(|group| *group.get(index)?) == place)
}

/// Whether a volume may need a shard. It does not if it was deleted, or has left the shard's pool.
pub(super) fn may_be_needed(view: &MetaState, shard: ShardId) -> bool {
    let volume = view.volume(shard.segment.volume);
    volume.is_some_and(|volume| view.pools_of(volume).any(|pool| pool == shard.segment.pg.pool))
}

enum Event {
    Listed(Page),
    Finished(LaneId),
}

pub(super) struct Pass {
    pub(super) backfill: Arc<Backfill>,
    /// The metadata at the start. It decides the targets.
    pub(super) view: Arc<MetaState>,
    pub(super) work: Work,
    pub(super) progress: Arc<Mutex<Progress>>,
}

impl Pass {
    pub(super) fn new(backfill: &Arc<Backfill>, view: Arc<MetaState>, work: Work) -> Self {
        let progress = Arc::new(Mutex::new(Progress::new(backfill.env.now())));
        Self { backfill: Arc::clone(backfill), view, work, progress }
    }

    /// Runs `job` once for each sealed shard that must leave, for several at a time.
    pub(super) async fn for_each_shard<F>(&self, job: impl Fn(LaneId, ShardInfo) -> F)
    where
        F: Future<Output = ()> + Send,
    {
        let (mut queue, mut events, mut is_listing) = (Queue::default(), FuturesUnordered::new(), false);
        loop {
            for (lane, info) in queue.start() {
                events.push(job(lane, info).map(move |()| Event::Finished(lane)).boxed());
            }
            if !is_listing && let Some(from) = queue.wanted_page() {
                is_listing = true;
                events.push(self.retry(None, move || self.list(from)).map(Event::Listed).boxed());
            }
            match events.next().await {
                Some(Event::Listed(page)) => {
                    is_listing = false;
                    if let Some(totals) = queue.add(page) {
                        self.progress.lock().set_totals(totals);
                    }
                }
                Some(Event::Finished(lane)) => queue.finish(lane),
                None => return,
            }
        }
    }

    async fn list(&self, from: Position) -> Result<Page, String> {
        let after = if let Position::After(shard) = from { Some(shard) } else { None };
        let listed = self.backfill.node.sealed_shards(self.work.device, after, PAGE).await;
        let listed = listed.map_err(|error| self.failed(&error))?;
        let to = listed.last().map_or(Position::End, |last| Position::After(last.shard));
        let current = self.backfill.meta.view();
        let needed = listed.into_iter().filter(|info| may_be_needed(&current, info.shard));
        Ok(Page { from, to, shards: needed.filter_map(|info| Some((self.lane_of(info.shard)?, info))).collect() })
    }

    /// `None` if this pass leaves the shard alone.
    pub(super) fn lane_of(&self, shard: ShardId) -> Option<LaneId> {
        let Work { kind, pool, device, is_drained, .. } = self.work;
        if shard.segment.pg.pool != pool {
            return None;
        }
        // Stand-ins are freed by the volume's owner.
        if original(shard.segment).is_some() {
            return is_drained.then_some(None);
        }
        let target = place(&self.view, shard.segment.pg, shard.index).filter(|target| *target != device)?;
        (kind == Kind::Copy || is_settled(&self.view, shard)).then_some(Some(target))
    }

    /// `None` unless the device is drained.
    pub(super) fn drain_route(&self, target: DeviceId) -> Option<Route> {
        let Work { pool, map_epoch, device: source, is_drained, .. } = self.work;
        is_drained.then_some(Route { pool, map_epoch, source, target })
    }

    /// Repeats a step until it succeeds, and reports why it has not.
    pub(super) async fn retry<T, F>(&self, shard: Option<ShardId>, step: impl Fn() -> F) -> T
    where
        F: Future<Output = Result<T, String>>,
    {
        let mut pause = RETRY_MIN;
        loop {
            self.backfill.wait_while_paused().await;
            match step().await {
                Ok(value) => {
                    self.progress.lock().failures.remove(&shard);
                    return value;
                }
                Err(reason) => self.note_failure(shard, reason),
            }
            self.backfill.env.sleep(pause).await;
            pause = RETRY_MAX.min(pause * 2);
        }
    }

    fn note_failure(&self, shard: Option<ShardId>, reason: String) {
        let mut progress = self.progress.lock();
        // Hundreds of shards fail together when a host is offline.
        if progress.failures.is_empty() {
            let Work { kind, pool, device, .. } = self.work;
            match kind {
                Kind::Copy => tracing::info!(%pool, %device, reason, "data move is waiting"),
                Kind::Free => tracing::info!(%pool, %device, reason, "cannot free moved shards yet"),
            }
        }
        progress.failures.insert(shard, reason);
    }

    /// The reason for an error of the source.
    pub(super) fn failed(&self, error: &NodeError) -> String {
        format!("device {}: {error}", self.work.device)
    }
}
