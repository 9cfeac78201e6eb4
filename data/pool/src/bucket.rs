//! The pool's bucket (docs/design/object-storage.md#cold-tier): where segments lie as a whole that devices need not have.

use crate::pool::Pool;
use crate::read;
use lsm_block::store::{Cooling, SegmentRead, StoreError, StoreResult, WantedBy};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, Env, Moment, Mutex, MutexGuard, RwLock};
use xsan_types::{SegmentName, VolumeId};

/// How often something is read that turns out to be wrong.
const TRIES: usize = 3;

/// How much of the end of a new object other hosts read. Its name is never used twice, so that proves that they have this one.
const TAIL_BYTES: usize = 4096;

/// Before it is tried again to remove what a bucket has of a deleted volume; doubles with each failure.
const FORGET_AGAIN_AFTER: Duration = Duration::from_secs(10);
const FORGET_AGAIN_AFTER_MAX: Duration = Duration::from_secs(3600);
/// A guest repeats a failed read every second, so nobody waits for one that is older.
const FAILED_READ_COUNTS_FOR: Duration = Duration::from_secs(5);
/// The shortest and the longest time without a failed write before the bucket is probed.
const PROBE_AFTER: (Duration, Duration) = (Duration::from_secs(30), Duration::from_mins(30));

/// What a bucket answers, or why it does not, in words for people.
pub type Answer<T> = BoxFuture<'static, Result<T, String>>;

/// Whole segments under their names, outside of the cluster. What it says and gives is not believed but checked.
pub trait Bucket: Send + Sync + 'static {
    /// Stores a segment.
    fn put(&self, segment: SegmentName, body: Vec<Buf>) -> Answer<()>;

    /// Bytes of a segment; `None`: it is not there. `is_fresh`: nothing will do that was kept from an earlier answer.
    fn get(&self, segment: SegmentName, range: Range<u64>, is_fresh: bool) -> Answer<Option<Buf>>;

    /// Whether a cold segment that [`Bucket::get`] has just not found is lost.
    ///
    /// # Errors
    /// That may be a passing fault, so the reader must ask again.
    fn confirm_missing(&self, _segment: SegmentName) -> Result<(), String> {
        Ok(())
    }

    /// Checks that other hosts read `tail` at `offset` of a segment that was just stored (P13).
    fn confirm_shared(&self, _segment: SegmentName, _offset: u64, _tail: Vec<u8>) -> Answer<()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Checks that it can be written.
    fn probe(&self) -> Answer<()>;

    /// Removes segments that may be there.
    fn delete(&self, segments: Vec<SegmentName>) -> Answer<()>;

    /// All segments of a volume, including those that are being stored. Removes what interrupted uploads have left.
    fn list(&self, volume: VolumeId) -> Answer<Vec<SegmentName>>;

    /// The stored segments of a volume. It removes nothing: another host's upload can look interrupted.
    fn peek(&self, volume: VolumeId) -> Answer<Vec<SegmentName>> {
        self.list(volume)
    }
}

/// What a pool knows of its bucket.
#[derive(Default)]
pub(crate) struct Cold {
    setting: RwLock<(Cooling, Option<Arc<dyn Bucket>>)>,
    troubles: Mutex<Troubles>,
    last_read: Mutex<Moment>,
    failed_writes: AtomicU64,
    /// When an object was first missing after its upload, since the last one that was found.
    missing_since: Mutex<Option<Moment>>,
}

/// Since when a bucket does not do what it is asked for, and what it said last.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Troubles {
    /// Guests wait for what is there.
    pub reads: Option<(Moment, String)>,
    /// Nothing more goes there, or is removed.
    pub writes: Option<(Moment, String)>,
}

impl Cold {
    pub(crate) fn set(&self, cooling: Cooling, bucket: Option<Arc<dyn Bucket>>) {
        *self.setting.write() = (cooling, bucket);
        *self.troubles.lock() = Troubles::default();
    }

    pub(crate) fn cooling(&self) -> Cooling {
        self.setting.read().0
    }

    pub(crate) fn bucket(&self) -> Option<Arc<dyn Bucket>> {
        self.setting.read().1.clone()
    }

    /// Whether the object of an upload that `began` then may have been deleted with its volume. The bucket is blamed only if it
    /// also loses a later upload.
    fn may_be_deleted(&self, is_missing: bool, began: Moment, now: Moment) -> bool {
        let mut since = self.missing_since.lock();
        *since = is_missing.then(|| since.unwrap_or(now));
        since.is_some_and(|since| began <= since)
    }

    fn note_read<T>(&self, now: Moment, answer: Result<T, String>) -> Result<T, StoreError> {
        let mut troubles = self.troubles(now);
        *self.last_read.lock() = now;
        note(&mut troubles.reads, now, answer)
    }

    pub(crate) fn troubles(&self, now: Moment) -> MutexGuard<'_, Troubles> {
        let mut troubles = self.troubles.lock();
        troubles.reads.take_if(|_| now.since(*self.last_read.lock()) > FAILED_READ_COUNTS_FOR);
        troubles
    }
}

fn note_write<T>(pool: &Arc<Pool>, now: Moment, answer: Result<T, String>) -> Result<T, StoreError> {
    let mut troubles = pool.cold.troubles.lock();
    if answer.is_err() {
        pool.cold.failed_writes.fetch_add(1, Ordering::Relaxed);
        if troubles.writes.is_none() {
            drop(pool.env.spawn("bucket-probe", probe_while_troubled(pool.env.clone(), Arc::downgrade(pool), now)));
        }
    }
    note(&mut troubles.writes, now, answer)
}

/// Ends a trouble whose request nobody repeats, because its volume has moved or was deleted. A volume doubles its pauses, so it has
/// tried again within twice the age of the trouble. Its result says more than that of a probe.
async fn probe_while_troubled(env: Env, pool: Weak<Pool>, since: Moment) {
    let troubled = || {
        let pool = pool.upgrade().filter(|it| it.bucket_troubles().writes.is_some_and(|(at, _)| at == since))?;
        Some((pool.cold.failed_writes.load(Ordering::Relaxed), pool))
    };
    while let Some(before) = troubled().map(|(failures, _)| failures) {
        env.sleep((env.now().since(since) * 2).clamp(PROBE_AFTER.0, PROBE_AFTER.1)).await;
        if let Some((_, pool)) = troubled().filter(|(failures, _)| *failures == before)
            && let Some(bucket) = pool.cold.bucket()
        {
            let probed = bucket.probe().await;
            drop(note_write(&pool, env.now(), probed));
        }
    }
}

fn note<T>(trouble: &mut Option<(Moment, String)>, now: Moment, answer: Result<T, String>) -> Result<T, StoreError> {
    let since = trouble.as_ref().map_or(now, |(since, _)| *since);
    *trouble = answer.as_ref().err().map(|reason| (since, reason.clone()));
    answer.map_err(|reason| StoreError::Bucket { reason })
}

fn none<T: Send + 'static>() -> StoreResult<T> {
    Box::pin(std::future::ready(Err(StoreError::Bucket { reason: "this pool has none".to_owned() })))
}

/// Stores a whole segment, and looks whether it is there.
pub(crate) fn store(pool: &Arc<Pool>, segment: SegmentName, body: Vec<Buf>) -> StoreResult<()> {
    let (pool, Some(bucket)) = (Arc::clone(pool), pool.cold.bucket()) else { return none() };
    Box::pin(async move {
        // Another history may have an object of this name.
        if pool.garbage.is_kept() {
            return Err(StoreError::Bucket {
                reason: "a host that may have newer metadata has not responded".to_owned(),
            });
        }
        let began = pool.env.now();
        note_write(&pool, began, bucket.put(segment, body.clone()).await)?;
        let length = body.iter().map(|piece| piece.len() as u64).sum();
        let found = note_write(&pool, pool.env.now(), bucket.get(segment, 0..length, true).await)?;
        let is_intact = found.as_ref().is_some_and(|found| is_same(found, &body));
        if let Some(found) = found.as_ref().filter(|_| is_intact) {
            let offset = found.len().saturating_sub(TAIL_BYTES);
            // Not a trouble of this host: health reports the hosts that are offline or cannot read the bucket.
            let confirmed = bucket.confirm_shared(segment, offset as u64, found[offset..].to_vec()).await;
            confirmed.map_err(|reason| StoreError::Bucket { reason })?;
        }
        if !pool.cold.bucket().is_some_and(|now| Arc::ptr_eq(&now, &bucket)) {
            return Err(StoreError::Bucket { reason: "the pool's bucket has changed".to_owned() });
        }
        if pool.cold.may_be_deleted(found.is_none(), began, pool.env.now()) {
            return Err(StoreError::Bucket { reason: format!("{segment} is missing after its upload") });
        }
        if is_intact {
            return Ok(());
        }
        let reason = format!("the bucket returned other data than was stored for {segment}");
        note_write(&pool, pool.env.now(), Err(reason))
    })
}

/// Whether `found` is the concatenation of `body`.
fn is_same(found: &[u8], body: &[Buf]) -> bool {
    body.iter().try_fold(found, |rest, piece| rest.strip_prefix(&**piece)).is_some_and(<[u8]>::is_empty)
}

/// A read of a segment that may be there alone.
pub(crate) fn read(pool: &Arc<Pool>, bucket: Arc<dyn Bucket>, read: SegmentRead) -> StoreResult<Buf> {
    let (pool, from_devices) = (Arc::clone(pool), read::read(pool, read.clone()));
    Box::pin(async move {
        match from_devices.await {
            Err(error) if may_be_cold(&error) => Box::pin(from_bucket(&pool, &*bucket, &read, error)).await,
            answer => answer,
        }
    })
}

fn may_be_cold(error: &StoreError) -> bool {
    matches!(error, StoreError::NotFound | StoreError::TooFew { .. } | StoreError::Corrupt { .. })
}

/// `error`: what devices say. It counts if the bucket does not have the segment.
async fn from_bucket(
    pool: &Pool,
    bucket: &dyn Bucket,
    read: &SegmentRead,
    error: StoreError,
) -> Result<Buf, StoreError> {
    let range = read.offset..read.offset + u64::from(read.length);
    for tried in 0..TRIES {
        let answer = match bucket.get(read.segment, range.clone(), tried > 0).await {
            Ok(None) if read.is_cold => match bucket.confirm_missing(read.segment) {
                // No guest waits, and a scrub may be reading a segment that its owner has freed.
                Err(reason) if read.wanted_by == WantedBy::Background => return Err(StoreError::Bucket { reason }),
                confirmed => confirmed.map(|()| None),
            },
            answer => answer,
        };
        match pool.cold.note_read(pool.env.now(), answer)? {
            // No device that returns can help: too many lack the segment, or they free its shards.
            None if error == StoreError::NotFound || read.is_cold => break,
            None => return Err(error),
            Some(bytes) if bytes.len() == read.length as usize && read.check.holds(&bytes) => {
                pool.stats.cold_reads.inc();
                pool.stats.cold_read_bytes.add(bytes.len() as u64);
                return Ok(bytes);
            }
            Some(_) => {
                tracing::warn!(segment = %read.segment, offset = read.offset, "the bucket returned corrupt data")
            }
        }
    }
    Err(StoreError::Corrupt { segment: read.segment, offset: read.offset })
}

/// Segments that nothing needs any more; best effort.
pub(crate) fn delete(pool: &Arc<Pool>, segments: Vec<SegmentName>) {
    let (Some(bucket), false) = (pool.cold.bucket(), segments.is_empty()) else { return };
    let pool = Arc::clone(pool);
    drop(pool.env.clone().spawn("bucket-delete", async move {
        let deleted = bucket.delete(segments).await;
        if let Err(error) = note_write(&pool, pool.env.now(), deleted) {
            tracing::info!(%error, "cannot delete garbage from the bucket now");
        }
    }));
}

pub(crate) fn list(
    pool: &Arc<Pool>,
    ask: impl FnOnce(&dyn Bucket) -> Answer<Vec<SegmentName>> + Send + 'static,
) -> StoreResult<Vec<SegmentName>> {
    let (pool, Some(bucket)) = (Arc::clone(pool), pool.cold.bucket()) else { return none() };
    Box::pin(async move {
        let names = ask(&*bucket).await;
        note_write(&pool, pool.env.now(), names)
    })
}

/// Everything of a volume that is deleted, as soon as the bucket answers. What its owner was storing just then may come later:
/// it is looked for again until nothing is found.
pub(crate) fn forget(pool: &Arc<Pool>, volume: VolumeId) {
    let Some(bucket) = pool.cold.bucket() else { return };
    let (env, weak) = (pool.env.clone(), Arc::downgrade(pool));
    drop(pool.env.spawn("bucket-forget", async move {
        while weak.upgrade().is_some_and(|pool| pool.garbage.is_kept()) {
            env.sleep(FORGET_AGAIN_AFTER).await;
        }
        let (mut pause, mut has_waited) = (FORGET_AGAIN_AFTER, false);
        loop {
            match remove_all(&*bucket, volume).await {
                Ok(0) if has_waited => return,
                Ok(_) => pause = FORGET_AGAIN_AFTER,
                Err(error) => {
                    tracing::info!(%volume, error, "cannot delete the objects of a deleted volume now");
                    pause = (pause * 2).min(FORGET_AGAIN_AFTER_MAX);
                }
            }
            env.sleep(pause).await;
            has_waited = true;
        }
    }));
}

/// Answers how many segments there were.
async fn remove_all(bucket: &dyn Bucket, volume: VolumeId) -> Result<usize, String> {
    let segments = bucket.list(volume).await?;
    let count = segments.len();
    if count > 0 {
        bucket.delete(segments).await?;
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_blamed_only_if_it_also_loses_a_later_upload() {
        let cold = Cold::default();
        let uploads = [(true, 1, 3), (true, 2, 4), (true, 5, 6), (false, 7, 8), (true, 9, 10)];
        let excused =
            uploads.map(|(is_missing, began, now)| cold.may_be_deleted(is_missing, Moment(began), Moment(now)));
        assert_eq!(excused, [true, true, false, false, true]);
    }
}
