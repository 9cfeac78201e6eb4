//! The calls for one shard: asking its target for it, having the target verify it, and sending it.

use super::pass::{Pass, RETRY_MAX};
use super::progress::Outcome;
use super::queue::LaneId;
use super::slots::Claim;
use lsm_block::store::stand_ins::original;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Semaphore;
use xsan_cluster::maps::{node_name, stand_in_successor};
use xsan_env::{Buf, Moment, Mutex};
use xsan_pool::Remains;
use xsan_types::{DeviceId, Epoch, NodeId, PgId, PoolId, SegmentName, ShardId, ShardIndex};
use xsan_wire::node::{HoldShard, NodeApi, NodeError, Priority, PutShard, ShardInfo, SpaceClass};

/// Shards that one target reads at a time to verify them for this host.
const VERIFIED_AT_ONCE: usize = 2;
/// A device rarely has more shards of one segment. One that is overlooked is only sent again.
const LISTED_MAX: u32 = 4;
/// The most unconfirmed shards that are remembered per target. Each interruption adds a few that may never be sent again.
const UNCONFIRMED_MAX: usize = 1024;

/// What the devices of this host know of one target device.
pub(super) struct Target {
    /// The newest map under which it has confirmed or stored a shard. It has finished freeing under older maps, and does not begin again.
    fenced: Mutex<Epoch>,
    /// Shards that it lacked or had damaged, and has not confirmed since. It may list them all the same: an index that is rebuilt after
    /// a crash also has the shards that were written in part.
    unconfirmed: Mutex<BTreeSet<ShardId>>,
    /// While it is full: when the next shard is offered to it.
    full_until: Mutex<Option<Moment>>,
    verifying: Semaphore,
}

impl Default for Target {
    fn default() -> Self {
        Self {
            fenced: Mutex::default(),
            unconfirmed: Mutex::default(),
            full_until: Mutex::default(),
            verifying: Semaphore::new(VERIFIED_AT_ONCE),
        }
    }
}

impl Target {
    fn note_unconfirmed(&self, shard: ShardId) {
        let mut unconfirmed = self.unconfirmed.lock();
        if unconfirmed.len() >= UNCONFIRMED_MAX {
            unconfirmed.pop_first();
        }
        unconfirmed.insert(shard);
    }

    /// A full target is offered one shard a second, so that shards are not read and sent in vain.
    fn accepts_offer(&self, now: Moment) -> bool {
        match &mut *self.full_until.lock() {
            Some(until) if now < *until => false,
            Some(until) => {
                *until = now.after(RETRY_MAX);
                true
            }
            None => true,
        }
    }
}

/// One shard and its target.
pub(super) struct Transfer<'a> {
    pass: &'a Pass,
    info: ShardInfo,
    device: DeviceId,
    host: NodeId,
    api: Arc<dyn NodeApi>,
    target: Arc<Target>,
}

impl<'a> Transfer<'a> {
    pub(super) fn new(pass: &'a Pass, lane: LaneId, info: ShardInfo) -> Result<Self, String> {
        let (backfill, view) = (&pass.backfill, pass.backfill.meta.view());
        let successor = || stand_in_successor(&view, pass.work.device, original(info.shard.segment)?);
        let device = lane.or_else(successor).ok_or("no online device can take its stand-in shards")?;
        if view.is_given_up(device) {
            return Err("its target disk was given up, and no other disk can take its data yet".to_owned());
        }
        let host = view.devices.get(&device).ok_or("the target device of a shard is unknown")?.node;
        let target = Arc::clone(backfill.targets.lock().entry(device).or_default());
        Ok(Self { pass, info, device, host, api: backfill.peers.storage_of(host), target })
    }

    /// Whether the target has the shard. As a rule its index answers that, and no data is read.
    ///
    /// The target reads the shard if it is unconfirmed. It also does so until it is fenced: it may still be freeing what it lists, under
    /// a map in which the position was not its own. The model `resume` checks this rule. For a drained device it reads every
    /// copy that it has not confirmed during this move, because the source may be gone before it could verify them.
    pub(super) async fn is_present(&self) -> Result<bool, String> {
        let route = self.pass.drain_route(self.device);
        // Stand-ins have no fixed target, and therefore no cursor.
        let (shard, cursors) = (self.info.shard, &self.pass.backfill.cursors);
        let may_be_old = route.is_some_and(|route| original(shard.segment).is_some() || !cursors.covers(route, shard));
        let can_trust = || {
            !may_be_old
                && *self.target.fenced.lock() >= self.pass.work.map_epoch
                && !self.target.unconfirmed.lock().contains(&self.info.shard)
        };
        loop {
            // Only an answer to a question that was asked after the fence counts.
            let is_trusted = can_trust();
            if !self.is_listed().await? {
                return Ok(false);
            }
            if is_trusted {
                return Ok(true);
            }
            let _permit = self.target.verifying.acquire().await;
            if !can_trust() {
                return self.hold().await;
            }
        }
    }

    /// Whether the target's index has the shard. Unlike `shard_info`, a listing omits puts that are not flushed yet.
    async fn is_listed(&self) -> Result<bool, String> {
        let name = self.info.shard.segment;
        let pg = PgId { pool: PoolId(u32::MAX), index: u32::MAX };
        let segment = SegmentName { number: name.number.saturating_sub(1), pg, ..name };
        let after = ShardId { segment, index: ShardIndex(u8::MAX) };
        let listed = self.api.list_shards(self.device, name.volume, Some(after), LISTED_MAX).await;
        Ok(listed.map_err(|error| self.failed(&error))?.contains(&self.info))
    }

    /// Whether the target has read its copy and found it intact (docs/design/placement.md#freeing-moved-shards, condition 2).
    pub(super) async fn is_verified(&self) -> Result<bool, String> {
        let _permit = self.target.verifying.acquire().await;
        self.hold().await
    }

    async fn hold(&self) -> Result<bool, String> {
        self.pass.backfill.wait_while_paused().await;
        let ShardInfo { shard, hash, .. } = self.info;
        match self.api.hold_shard(HoldShard { device: self.device, shard, epoch: self.pass.view.epoch, hash }).await {
            Ok(()) => {
                self.note_confirmed();
                Ok(true)
            }
            Err(NodeError::NotFound) => Ok(false),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Reads the shard, checks its hash, and stores it at the target.
    pub(super) async fn send(&self) -> Result<Outcome, String> {
        let ShardInfo { shard, hash, bytes, .. } = self.info;
        let (backfill, source) = (&self.pass.backfill, self.pass.work.device);
        let length = u32::try_from(bytes).map_err(|_| "a shard is too large")?;
        self.target.note_unconfirmed(shard);
        if !self.target.accepts_offer(backfill.env.now()) {
            return Err(self.failed(&NodeError::NoSpace));
        }
        let slot = backfill.slots.acquire(Claim { shard, bytes, source, target: self.device, host: self.host }).await;
        backfill.wait_while_paused().await;
        let data = match backfill.node.read_shard_with(source, shard, 0, length, Priority::Rebuild).await {
            Ok(data) => data,
            Err(NodeError::NotFound | NodeError::StaleEpoch { .. }) => return Ok(Outcome::Gone),
            Err(NodeError::Corrupt) => return self.send_damaged().await,
            // The move does not wait for a disk that may never respond: owners rebuild the shard.
            Err(_) if backfill.node.is_unreadable(source) => return Ok(Outcome::Damaged),
            Err(error) => return Err(self.pass.failed(&error)),
        };
        slot.release_source();
        let (found, data) = backfill.env.behind(move || (blake3::hash(&data), data)).await;
        if *found.as_bytes() != hash {
            drop(data);
            return self.send_damaged().await;
        }
        self.put(vec![data]).await?;
        self.note_confirmed();
        Ok(Outcome::Sent)
    }

    /// Reconstructs the shard while its intact blocks still count: the other shards may be damaged elsewhere.
    async fn send_damaged(&self) -> Result<Outcome, String> {
        let ShardInfo { shard, hash, bytes, .. } = self.info;
        let (backfill, source) = (&self.pass.backfill, self.pass.work.device);
        tracing::warn!(%shard, device = %source, "shard is corrupt; it will be rebuilt from the other shards");
        // A disk that reads nothing adds nothing, and owners rebuild with the help of all hosts.
        let Some(pools) = backfill.pools.get().filter(|_| !backfill.node.is_unreadable(source)) else {
            return Ok(Outcome::Damaged);
        };
        let pool = pools.pool(self.pass.work.pool).ok_or("the pool is not open on this host yet")?;
        match pool.compute_shard(shard, bytes).await {
            Ok((data, found)) if found == hash => self.put(data).await?,
            _ => return self.send_remains().await,
        }
        self.note_confirmed();
        Ok(Outcome::Sent)
    }

    /// Moves a shard with its damage, which then costs no more than it did here. Readers verify every block.
    async fn send_remains(&self) -> Result<Outcome, String> {
        let (node, source, shard) = (&self.pass.backfill.node, self.pass.work.device, self.info.shard);
        // Reads may have repaired parts of an earlier copy.
        if !self.is_listed().await? {
            let read = |offset, bytes| node.read_shard_with(source, shard, offset, bytes as u32, Priority::Rebuild);
            let Remains { bytes, unreadable, failure } = Remains::read(self.info.bytes as usize, read).await;
            match (node.check_shard(source, shard).await, failure) {
                (Err(NodeError::Corrupt), None) => {}
                (Err(NodeError::NotFound), _) => return Ok(Outcome::Gone),
                (_, Some(error)) | (Err(error), _) => return Err(self.pass.failed(&error)),
                (Ok(()), None) => return Err(format!("shard {shard} was unreadable for a moment")),
            }
            if unreadable.iter().map(ExactSizeIterator::len).sum::<usize>() == bytes.len() {
                return Ok(Outcome::Damaged);
            }
            self.put(vec![Buf::copied(&bytes)]).await?;
        }
        // The target then reports the damage, and retries the repair.
        match self.api.verify_shard(self.device, shard).await {
            Ok(()) | Err(NodeError::Corrupt) => Ok(Outcome::Damaged),
            Err(error) => Err(self.failed(&error)),
        }
    }

    async fn put(&self, data: Vec<Buf>) -> Result<(), String> {
        let (ShardInfo { shard, hash, .. }, epoch) = (self.info, self.pass.view.epoch);
        let put = PutShard { device: self.device, shard, epoch, hash, data, space: SpaceClass::Free };
        let stored = self.api.put_shard_with(put, Priority::Rebuild).await;
        *self.target.full_until.lock() =
            (stored == Err(NodeError::NoSpace)).then(|| self.pass.backfill.env.now().after(RETRY_MAX));
        stored.map_err(|error| self.failed(&error))
    }

    fn note_confirmed(&self) {
        self.target.unconfirmed.lock().remove(&self.info.shard);
        let mut fenced = self.target.fenced.lock();
        *fenced = self.pass.view.epoch.max(*fenced);
    }

    fn failed(&self, error: &NodeError) -> String {
        format!("device {} of {}: {error}", self.device, node_name(&self.pass.backfill.meta.view(), self.host))
    }
}
