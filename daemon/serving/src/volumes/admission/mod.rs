//! Admits the changes of volumes, and keeps this host's accounts of their space (docs/design/space.md#admission).
//!
//! Every change gets a [`Permit`] and runs with it. The permit holds its part of the volume's `quota` and of the pool's `budget`,
//! and takes `turns`. This module has the accounts, and what reports and the gateway learn from them.

mod budget;
mod permit;
mod quota;
mod turns;

pub use self::budget::BudgetRequest;
pub(super) use self::budget::Ledger;

use self::budget::PoolBudget;
use self::permit::{Change, Permit};
use self::quota::Quota;
use self::turns::OwnTurns;
use super::{Attached, VolumeManager};
use lsm_block::{Piece, SegmentStore, VolumeError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use xsan_cluster::budget::Reclaim;
use xsan_env::{Buf, Moment, Mutex};
use xsan_types::BLOCK_BYTES;

/// From so many bytes of waiting writes on a host, their volumes accept no further requests.
const DELAYED_BYTES_MAX: u64 = 64 << 20;
/// How long a refusal is reported. A guest that still needs the space retries.
const REFUSAL_REPORTED_FOR: Duration = Duration::from_secs(10);

/// The account of one volume.
#[derive(Default)]
pub(super) struct Account {
    quota: Quota,
    turns: OwnTurns,
    /// The bytes of its writes that wait for a budget or for the cleaner.
    delayed_bytes: AtomicU64,
    /// How often a change has waited for space or for a key.
    stalls: AtomicU64,
    /// When a write was last refused because its pool is full.
    refused_at: Mutex<Option<Moment>>,
}

/// The part of one write in a sum of bytes, until it is dropped.
struct Counted<'a>(&'a AtomicU64, u64);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl VolumeManager {
    /// The requests that the caller must pass to the leader. Only the first call receives any.
    pub fn budget_requests(&self) -> mpsc::Receiver<BudgetRequest> {
        self.0.ledger.connect(&self.0.env, &self.0.meta, &self.0.pools)
    }

    /// Does what the leader asks for.
    pub fn reclaim(&self, Reclaim { pool, revokes_budgets, .. }: Reclaim) {
        let view = self.view();
        let neighbors = Vec::from_iter(view.pools.keys().copied().filter(|other| view.share_devices(pool, *other)));
        if revokes_budgets {
            neighbors.iter().filter_map(|pool| self.0.ledger.of(*pool)).for_each(|budget| budget.revoke());
        }
        for attached in self.all_attached().iter().filter(|attached| neighbors.contains(&attached.pool())) {
            attached.volume.reclaim();
        }
    }

    /// Fails the writes that wait for free space, before a shutdown. Their clients retry at the next owner.
    pub fn stop_waiting_for_space(&self) {
        self.0.ledger.waiting.close();
    }
}

/// The changes of a volume. Once `client_left` is set, they no longer wait for space or a key, because that would block the next client.
impl Attached {
    pub(crate) async fn write(
        &self,
        offset: u64,
        data: Buf,
        fua: bool,
        client_left: &AtomicBool,
    ) -> Result<(), VolumeError> {
        let mut permit = Permit::admit(self, Change::Write(offset, &data), client_left).await?;
        permit.run(|| self.volume.write(offset, data.clone(), fua)).await
    }

    pub(crate) async fn trim(
        &self,
        offset: u64,
        length: u64,
        fua: bool,
        client_left: &AtomicBool,
    ) -> Result<(), VolumeError> {
        Permit::admit(self, Change::Trim, client_left).await?.run(|| self.volume.trim(offset, length, fua)).await
    }

    pub(crate) async fn zero(
        &self,
        offset: u64,
        length: u64,
        fua: bool,
        client_left: &AtomicBool,
    ) -> Result<(), VolumeError> {
        Permit::admit(self, Change::Trim, client_left).await?.run(|| self.volume.zero(offset, length, fua)).await
    }

    /// Stores whole blocks of the volume's source where they are unfetched. Blocks of zeroes take no space.
    pub(crate) async fn fill(&self, first: u64, data: &Buf) -> Result<(), VolumeError> {
        const BLOCK: usize = BLOCK_BYTES as usize;
        let are_zeroes: Vec<bool> = data.chunks(BLOCK).map(|block| *block == [0; BLOCK]).collect();
        let fill = || {
            let (mut at, mut fills) = (0, Vec::new());
            for run in are_zeroes.chunk_by(PartialEq::eq) {
                let bytes = at * BLOCK..(at + run.len()) * BLOCK;
                let content = if run[0] { Piece::Hole(bytes.len() as u64) } else { Piece::Data(data.slice(bytes)) };
                fills.push(self.volume.fill(first + at as u64, content));
                at += run.len();
            }
            async { futures::future::try_join_all(fills).await.map(drop) }
        };
        Permit::admit(self, Change::Fill(first * BLOCK_BYTES, data), &AtomicBool::new(false)).await?.run(fill).await
    }
}

impl Attached {
    /// Tells the engine when it may store shared data twice: its pool is less than half full, and it has no reservation to use up.
    pub(super) fn answer_space_queries(&self) {
        let (id, ledger, meta) = (self.id, Arc::clone(&self.ledger), Arc::clone(&self.meta));
        let store = Arc::clone(&self.store);
        self.volume.ask_for_space_with(Box::new(move || {
            let pool = ledger.of(store.target_pool().pool).filter(|_| meta.view().reserved_bytes(id) == 0);
            Box::pin(async move {
                let Some(pool) = pool else { return false };
                pool.is_half_free().await
            })
        }));
    }

    /// Whether the last write of new data exceeded the quota, and still would.
    pub(super) fn exceeds_quota(&self) -> bool {
        let (refused, quota) =
            (self.account.quota.refused_bytes.load(Ordering::Relaxed), self.meta.view().quota(self.id));
        refused > 0 && quota.is_some_and(|quota| self.volume.live_bytes().saturating_add(refused) > quota)
    }

    /// Whether a write was refused lately, and no new data was admitted since.
    pub(super) fn is_refused(&self) -> bool {
        self.account.refused_at.lock().is_some_and(|at| self.env.now().since(at) < REFUSAL_REPORTED_FOR)
    }

    /// Whether its writes wait, and may have to until offline devices return.
    pub(super) fn awaits_devices(&self) -> bool {
        let reported_at = || self.ledger.of(self.pool())?.share.lock().awaits_devices_at;
        self.has_delayed_writes() && reported_at().is_some_and(|at| self.env.now().since(at) < REFUSAL_REPORTED_FOR)
    }

    /// Asks in the background whether stand-ins are still waived. A host without writes would not learn of the end otherwise.
    pub(super) fn renew_waiver(&self) {
        self.ledger.of(self.pool()).inspect(PoolBudget::renew_if_due);
    }

    /// How often a change has waited for space or for a key.
    pub(crate) fn stalls(&self) -> u64 {
        self.account.stalls.load(Ordering::Relaxed)
    }

    fn has_delayed_writes(&self) -> bool {
        self.account.delayed_bytes.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn waits_for_space(&self) -> bool {
        self.has_delayed_writes() || self.store.is_full()
    }

    /// Whether its waiting writes, with those of other volumes, take too much memory.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.has_delayed_writes() && self.ledger.delayed_bytes.load(Ordering::Relaxed) >= DELAYED_BYTES_MAX
    }
}
