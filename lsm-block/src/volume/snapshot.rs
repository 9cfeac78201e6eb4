//! A pinned checkpoint as its readers see it. It never changes, so nobody is asked whether it is still valid. When the
//! pin is gone reads fail; other bytes are never returned, because names are not used again.

use super::compression::Decompressor;
use super::read::{fetch, plan, trim, waits, waits_for_long};
use super::shared::Piece;
use super::{Outcome, Tuning, VolumeConfig};
use crate::error::VolumeError;
use crate::index::{ChangedRun, Index, StatusRun};
use crate::store::SegmentStore;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Env;
use xsan_types::{BLOCK_BYTES, BlockRange, CheckpointRef};

/// How long to wait for nodes to come back before a read is tried again, if no change is reported.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A snapshot that is read.
pub struct Snapshot {
    env: Env,
    store: Arc<dyn SegmentStore>,
    decompressor: Arc<Decompressor>,
    index: Index,
    size: u64,
    tuning: Tuning,
}

impl Snapshot {
    /// Opens a pinned checkpoint of a volume that had `size` bytes then.
    ///
    /// # Errors
    /// It cannot be read: it is gone, or too few nodes answer for `io_timeout`.
    pub async fn open(config: VolumeConfig, pinned: CheckpointRef, size: u64) -> Result<Arc<Self>, VolumeError> {
        let decompressor = Decompressor::new(&config);
        let VolumeConfig { env, store, cache, tuning, .. } = config;
        let volume = pinned.segment.volume;
        let open = || Index::open(volume, Arc::clone(&store), Arc::clone(&cache), pinned);
        let index = patiently(&env, &*store, tuning, || async { Ok(open().await?) }).await?;
        Ok(Arc::new(Self { env, store, decompressor, index, size, tuning }))
    }

    /// Bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Reads any range inside it.
    pub fn read(self: &Arc<Self>, offset: u64, length: u64) -> Outcome<Vec<Piece>> {
        let (snapshot, checked) = (Arc::clone(self), self.check(offset, length));
        Box::pin(async move {
            checked?;
            if length == 0 {
                return Ok(Vec::new());
            }
            let first = offset / BLOCK_BYTES;
            let range = BlockRange::between(first, (offset + length).div_ceil(BLOCK_BYTES));
            let read = || snapshot.read_blocks(range);
            let pieces = patiently(&snapshot.env, &*snapshot.store, snapshot.tuning, read).await?;
            Ok(trim(pieces, offset - first * BLOCK_BYTES, length))
        })
    }

    async fn read_blocks(&self, range: BlockRange) -> Result<Vec<Piece>, VolumeError> {
        let mut found = Vec::with_capacity(range.count as usize);
        if !self.index.try_lookup(range, &mut found) {
            found.clear();
            self.index.lookup(range, &mut found).await?;
        }
        // Its index lists whatever it refers to.
        let runs = plan(&self.index, &BTreeMap::new(), &found).ok_or(crate::StoreError::NotFound)?;
        fetch(runs, |run| run.read(&self.decompressor)).await
    }

    /// Allocation map in whole blocks, from the block of `offset`.
    pub fn allocation(self: &Arc<Self>, offset: u64, length: u64, runs_max: usize) -> Outcome<Vec<StatusRun>> {
        let (snapshot, checked) = (Arc::clone(self), self.check(offset, length));
        Box::pin(async move {
            checked?;
            let range = BlockRange::between(offset / BLOCK_BYTES, (offset + length).div_ceil(BLOCK_BYTES));
            let status = || async { Ok(snapshot.index.status(range, runs_max).await?) };
            patiently(&snapshot.env, &*snapshot.store, snapshot.tuning, status).await
        })
    }

    /// Which whole blocks differ from those of `before`, another snapshot of the volume, from the block of `offset`.
    pub fn changes(
        self: &Arc<Self>,
        before: &Arc<Self>,
        offset: u64,
        length: u64,
        runs_max: usize,
    ) -> Outcome<Vec<ChangedRun>> {
        let (snapshot, before, checked) = (Arc::clone(self), Arc::clone(before), self.check(offset, length));
        Box::pin(async move {
            checked?;
            let range = BlockRange::between(offset / BLOCK_BYTES, (offset + length).div_ceil(BLOCK_BYTES));
            let compare = || async { Ok(snapshot.index.changes(&before.index, range, runs_max).await?) };
            patiently(&snapshot.env, &*snapshot.store, snapshot.tuning, compare).await
        })
    }

    fn check(&self, offset: u64, length: u64) -> Result<(), VolumeError> {
        let end = offset.checked_add(length).filter(|end| *end <= self.size);
        end.map(drop).ok_or(VolumeError::Invalid)
    }
}

/// Tries again while nodes are away, up to `io_timeout`.
pub(super) async fn patiently<T, F: Future<Output = Result<T, VolumeError>>>(
    env: &Env,
    store: &dyn SegmentStore,
    tuning: Tuning,
    attempt: impl Fn() -> F,
) -> Result<T, VolumeError> {
    let deadline = env.now().after(tuning.io_timeout);
    loop {
        let mut changes = store.changes();
        match attempt().await {
            Err(error) if waits(&error) && (env.now() < deadline || waits_for_long(&error)) => {
                env.timeout(RETRY_AFTER, changes.changed()).await;
            }
            Err(error) if waits(&error) => return Err(VolumeError::TimedOut),
            result => return result,
        }
    }
}
