//! Snapshots: [`pins`] creates and releases them, [`barrier`] takes them of several volumes at once, and [`Snapshot`] reads one.
//!
//! A pinned checkpoint never changes, so reads need no confirmation. Once the pin is released they fail, and never return other
//! bytes, because segment names are not reused.

pub mod barrier;
pub mod pins;

use crate::encryption::Cipher;
use crate::error::VolumeError;
use crate::index::{ChangedRun, Found, Index, StatusRun};
use crate::store::WantedBy;
use crate::volume::read::tags::{Fetched, TagPlan};
use crate::volume::read::{fetch, plan, trim, waits, waits_for_long};
use crate::volume::segments::reader::SegmentReader;
use crate::volume::shared::Piece;
use crate::volume::{Outcome, Volume, VolumeConfig};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_types::{BLOCK_BYTES, BlockRange, CheckpointRef};

/// How long to wait for nodes to come back before a read is tried again, if no change is reported.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A snapshot that is read.
pub struct Snapshot {
    config: VolumeConfig,
    reader: Arc<SegmentReader>,
    index: Index,
    cipher: Cipher,
    size: u64,
}

impl Snapshot {
    /// Opens a pinned checkpoint of a volume that had `size` bytes then. One that is not readable can only be compared. It lacks the
    /// live list, so its cost does not depend on its data.
    ///
    /// # Errors
    /// It cannot be read: it is gone, or too few nodes answer for `io_timeout`.
    pub async fn open(
        config: VolumeConfig,
        pinned: CheckpointRef,
        size: u64,
        is_readable: bool,
    ) -> Result<Arc<Self>, VolumeError> {
        let (reader, VolumeConfig { store, cache, .. }) = (SegmentReader::for_checkpoint(&config), &config);
        let open =
            || Index::open_with(pinned.segment.volume, Arc::clone(store), Arc::clone(cache), pinned, is_readable);
        let index = with_retries(&config, open).await?.with_loan();
        let cipher = config.cipher(index.is_encrypted());
        Ok(Arc::new(Self { config, reader, index, cipher, size }))
    }

    /// Bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Reads any range inside it.
    pub fn read(self: &Arc<Self>, offset: u64, length: u64) -> Outcome<Vec<Piece>> {
        let (snapshot, checked) = (Arc::clone(self), self.check(offset, length));
        Box::pin(async move {
            let range = checked?;
            if length == 0 {
                return Ok(Vec::new());
            }
            let (found, fetched) = with_retries(&snapshot.config, || snapshot.read_blocks(range)).await?;
            let pieces = fetched.decrypt(&snapshot.cipher, &snapshot.index, range.start, &found)?;
            Ok(trim(pieces, offset % BLOCK_BYTES, length))
        })
    }

    async fn read_blocks(&self, range: BlockRange) -> Result<(Vec<Found>, Fetched), VolumeError> {
        let mut found = Vec::with_capacity(range.count as usize);
        self.index.lookup(range, &mut found).await?;
        // Its index lists whatever it refers to.
        let tags = TagPlan::new(&self.cipher, &self.index, &BTreeMap::new(), &found, WantedBy::Guest);
        let (runs, tags) = plan(&self.index, &BTreeMap::new(), &found).zip(tags).ok_or(crate::StoreError::NotFound)?;
        let fetched = fetch(runs, &|run| run.read(&self.reader), tags, &self.reader).await?;
        Ok((found, fetched))
    }

    /// Allocation map in whole blocks, from the block of `offset`.
    pub fn allocation(self: &Arc<Self>, offset: u64, length: u64, runs_max: usize) -> Outcome<Vec<StatusRun>> {
        let (snapshot, checked) = (Arc::clone(self), self.check(offset, length));
        Box::pin(async move {
            let range = checked?;
            with_retries(&snapshot.config, || snapshot.index.status(range, runs_max)).await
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
            let range = checked?;
            with_retries(&snapshot.config, || snapshot.index.changes(&before.index, range, runs_max)).await
        })
    }

    /// Whether its volume still has this size and content. It may fail to see that until the volume's next checkpoint.
    pub async fn is_current(&self, volume: &Volume) -> bool {
        volume.size() == self.size && volume.index().is_known_to_equal(&self.index).await.unwrap_or(false)
    }

    /// The blocks that cover a range, if it is inside the snapshot.
    fn check(&self, offset: u64, length: u64) -> Result<BlockRange, VolumeError> {
        let end = offset.checked_add(length).filter(|end| *end <= self.size).ok_or(VolumeError::Invalid)?;
        Ok(BlockRange::between(offset / BLOCK_BYTES, end.div_ceil(BLOCK_BYTES)))
    }
}

/// Retries while nodes are offline, for up to `io_timeout`.
pub(super) async fn with_retries<T, E: Into<VolumeError>, F: Future<Output = Result<T, E>>>(
    config: &VolumeConfig,
    attempt: impl Fn() -> F,
) -> Result<T, VolumeError> {
    let VolumeConfig { env, store, tuning, .. } = config;
    let deadline = env.now().after(tuning.io_timeout);
    loop {
        let mut changes = store.changes();
        match attempt().await.map_err(E::into) {
            Err(error) if waits(&error) && (env.now() < deadline || waits_for_long(&error)) => {
                env.timeout(RETRY_AFTER, changes.changed()).await;
            }
            Err(error) if waits(&error) => return Err(VolumeError::TimedOut),
            result => return result,
        }
    }
}
