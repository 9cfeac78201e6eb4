//! Limits on writes: quotas, and waiting while the pool is full or the key is missing.
//!
//! A quota limits live data. Between two checkpoints every write counts as new data, so a volume that appears to have reached its
//! quota is recounted before a write is refused. Overwrites, trims and reads are never delayed for long.

use super::{Attached, space};
use lsm_block::{Piece, VolumeError};
use raft_meta::OnFull;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use xsan_env::{Buf, Env, Moment};
use xsan_types::{BLOCK_BYTES, ErrorKind};

/// How many blocks may wait for free space in one process: half of what its gateway admits, so that other requests continue.
const WAITING_BLOCKS_MAX: usize = (128 << 20) / BLOCK_BYTES as usize;
/// The minimum interval between recounts, each of which costs a checkpoint.
const COUNT_EVERY: Duration = Duration::from_secs(2);
/// How often a write is repeated while its pool is full.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// A recount needs the metadata, which may have no quorum.
const COUNTED_WITHIN: Duration = Duration::from_secs(20);

/// Bounds the writes of all volumes that wait for free space. Further writes fail with `NoSpace`.
pub struct WaitingWrites(Semaphore);

impl WaitingWrites {
    /// Fails the waiting writes, and all that would wait from now on.
    pub fn end(&self) {
        self.0.close();
    }
}

impl Default for WaitingWrites {
    fn default() -> Self {
        Self(Semaphore::new(WAITING_BLOCKS_MAX))
    }
}

/// The quota accounting of one volume.
pub struct Limits {
    env: Env,
    waiting: Arc<WaitingWrites>,
    /// The bytes that writes in flight may add to the live data.
    adding: AtomicU64,
    /// When the live data was last counted.
    counted: Mutex<Moment>,
    /// The bytes that the last write of new data would have added; 0 if it was admitted.
    refused_bytes: AtomicU64,
    /// The bytes of its writes that wait for a budget or for the cleaner.
    pub(super) delayed_bytes: AtomicU64,
    /// How often a write has waited for space or for a key.
    pub(crate) stalls: AtomicU64,
}

impl Limits {
    /// No write is in flight.
    pub fn new(env: &Env, waiting: &Arc<WaitingWrites>) -> Self {
        let (env, waiting) = (env.clone(), Arc::clone(waiting));
        Self {
            env,
            waiting,
            adding: AtomicU64::new(0),
            counted: Mutex::new(Moment(0)),
            refused_bytes: AtomicU64::new(0),
            delayed_bytes: AtomicU64::new(0),
            stalls: AtomicU64::new(0),
        }
    }

    /// Whether the last write of new data was rejected, and still would not fit.
    pub(super) fn has_refused(&self, live_bytes: u64, quota: Option<u64>) -> bool {
        let refused = self.refused_bytes.load(Ordering::Relaxed);
        refused > 0 && quota.is_some_and(|quota| live_bytes.saturating_add(refused) > quota)
    }
}

/// The part of one write in a sum of bytes, until it completes.
pub(super) struct Adding<'a>(&'a AtomicU64, u64);

impl<'a> Adding<'a> {
    pub(super) fn to(sum: &'a AtomicU64, bytes: u64) -> Self {
        sum.fetch_add(bytes, Ordering::Relaxed);
        Self(sum, bytes)
    }
}

impl Drop for Adding<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

/// Writes to a volume, subject to its limits. Once `client_left` is set, the write no longer waits for free space, because that
/// would block the next client.
///
/// # Errors
/// Those of the volume; `QuotaReached`.
pub async fn write(
    attached: Arc<Attached>,
    offset: u64,
    data: Buf,
    fua: bool,
    client_left: Arc<AtomicBool>,
) -> Result<(), VolumeError> {
    let _adding = match attached.quota() {
        Some(quota) => Some(admit(&attached, quota, offset, data.len() as u64).await?),
        None => None,
    };
    let mut waits = None;
    loop {
        let write = || attached.volume.write(offset, data.clone(), fua);
        let outcome = space::write(&attached, offset, &data, write, || must_end(&attached, &client_left)).await;
        let lacks_key = matches!(outcome, Err(VolumeError::MissingKey { .. }));
        let lacks_space = matches!(outcome, Err(VolumeError::NoSpace)) && attached.on_full() == OnFull::Wait;
        if !(lacks_key || lacks_space) || must_end(&attached, &client_left) {
            return outcome;
        }
        attached.limits.stalls.fetch_add(1, Ordering::Relaxed);
        // Retry until there is free space or a key, or the setting changes.
        // A key that is only being stored arrives soon, so such a write must not fail.
        if waits.is_none() && (lacks_space || attached.is_cluster_key_missing()) {
            let blocks = u32::try_from(data.len() as u64 / BLOCK_BYTES + 1).unwrap_or(u32::MAX);
            let Ok(permit) = attached.limits.waiting.0.try_acquire_many(blocks) else { return outcome };
            waits = Some(permit);
        }
        if lacks_key {
            attached.wait_for_key().await;
        } else if attached.env.timeout(RETRY_AFTER, attached.volume.stopped()).await.is_some() {
            return Err(VolumeError::Closed);
        }
    }
}

/// Stores whole blocks of the volume's source where they are unfetched. Blocks of zeroes take no space.
pub(crate) async fn fill(attached: &Attached, first: u64, data: &Buf) -> Result<(), VolumeError> {
    const BLOCK: usize = BLOCK_BYTES as usize;
    let are_zeroes: Vec<bool> = data.chunks(BLOCK).map(|block| *block == [0; BLOCK]).collect();
    let fill = || {
        let (mut at, mut fills) = (0, Vec::new());
        for run in are_zeroes.chunk_by(PartialEq::eq) {
            let bytes = at * BLOCK..(at + run.len()) * BLOCK;
            let content = if run[0] { Piece::Hole(bytes.len() as u64) } else { Piece::Data(data.slice(bytes)) };
            fills.push(attached.volume.fill(first + at as u64, content));
            at += run.len();
        }
        async { futures::future::try_join_all(fills).await.map(drop) }
    };
    loop {
        match space::write(attached, first * BLOCK_BYTES, data, fill, || attached.limits.waiting.0.is_closed()).await {
            Err(VolumeError::MissingKey { .. }) if !attached.is_cluster_key_missing() => attached.wait_for_key().await,
            outcome => return outcome,
        }
    }
}

/// Zeroes a range. Partial blocks at its ends are written, so it waits for the key as [`write`] does.
pub(crate) async fn zero(
    attached: Arc<Attached>,
    offset: u64,
    length: u64,
    fua: bool,
    client_left: Arc<AtomicBool>,
) -> Result<(), VolumeError> {
    loop {
        let zero = || attached.volume.zero(offset, length, fua);
        match space::trim(&attached, zero, || must_end(&attached, &client_left)).await {
            Err(VolumeError::MissingKey { .. }) if !must_end(&attached, &client_left) => attached.wait_for_key().await,
            outcome => return outcome,
        }
    }
}

pub(crate) async fn trim(
    attached: Arc<Attached>,
    offset: u64,
    length: u64,
    fua: bool,
    client_left: Arc<AtomicBool>,
) -> Result<(), VolumeError> {
    space::trim(&attached, || attached.volume.trim(offset, length, fua), || must_end(&attached, &client_left)).await
}

fn must_end(attached: &Attached, client_left: &AtomicBool) -> bool {
    client_left.load(Ordering::Relaxed) || attached.limits.waiting.0.is_closed()
}

/// Admits a write if it fits into the quota.
async fn admit(attached: &Attached, quota: u64, offset: u64, length: u64) -> Result<Adding<'_>, VolumeError> {
    let Limits { env, adding, counted, refused_bytes, .. } = &attached.limits;
    let add = |bytes: u64| {
        let before = adding.fetch_add(bytes, Ordering::Relaxed);
        let added = Adding(adding, bytes);
        let fits = bytes > 0 && attached.volume.live_bytes() + before + bytes <= quota;
        if fits {
            refused_bytes.store(0, Ordering::Relaxed);
        }
        (fits || bytes == 0).then_some(added)
    };
    let asked = env.now();
    let blocks = (offset + length).div_ceil(BLOCK_BYTES) - offset / BLOCK_BYTES;
    if let Some(added) = add(blocks * BLOCK_BYTES) {
        return Ok(added);
    }
    let new = attached.unallocated_bytes(offset, length).await?;
    if let Some(added) = add(new) {
        return Ok(added);
    }
    let mut counted = counted.lock().await;
    // Otherwise another waiting write has just recounted.
    if *counted < asked {
        env.sleep(COUNT_EVERY.saturating_sub(env.now().since(*counted))).await;
        *counted = env.now();
        // The first answer may come from a checkpoint that was already running.
        for _ in 0..2 {
            match env.timeout(COUNTED_WITHIN, attached.volume.count_live()).await {
                Some(Err(error)) if matches!(error.kind(), ErrorKind::Fenced | ErrorKind::Closed) => return Err(error),
                // The last known count decides.
                _ => {}
            }
        }
    }
    add(new).ok_or(VolumeError::QuotaReached).inspect_err(|_| refused_bytes.store(new, Ordering::Relaxed))
}
