//! Tiering (docs/design/object-storage.md#cold-tier): moves segments that are no longer accessed to the pool's bucket, one at a time.
//!
//! A segment is read and verified in full, uploaded, and read back. The live list then marks it cold, and its shards are freed
//! once a registered checkpoint says so (P13). When guests read cold data, the cleaner copies the live blocks back.

pub(super) mod scrub;

use super::checkpoint::Checkpointer;
use super::context::{Context, Event};
use super::read::confirm;
use super::segments::footers::{Tier, read_footer};
use super::shared::Shared;
use crate::error::VolumeError;
use crate::segment::compressed::page_crc;
use crate::store::{Cooling, SegmentRead, WantedBy, Work};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_env::{Buf, Moment};
use xsan_types::{BLOCK_BYTES, Crc32c, ErrorKind, SEGMENT_BYTES_MAX, SealedSegment, SegmentName};

/// Blocks per read.
const READ_BLOCKS: usize = 256;
/// The resolution of access times, as a fraction of the age at which a segment is cold.
const STEP_DIVISOR: u32 = 16;
/// The first access time of a segment reaches a checkpoint within this time.
const NOTED_WITHIN: Duration = Duration::from_secs(60);
/// Delay after a failed upload. It doubles with each further failure.
const BACKOFF: Duration = Duration::from_secs(15);
const BACKOFF_MAX: Duration = Duration::from_secs(960);
/// The longest interval between checks, because the wall clock may have been wrong.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);
/// One checkpoint frees the shards of this many uploaded segments, or of the last few.
const FREED_AT_ONCE: usize = 64;

pub(super) enum TierEvent {
    /// The pool's tiering policy was set.
    PolicyChanged,
    Timer,
    Uploaded {
        number: u64,
        result: Result<(), VolumeError>,
    },
}

#[derive(Default)]
pub(super) struct Tiering {
    is_uploading: bool,
    /// The time of the next check.
    due: Option<Moment>,
    /// Segments that this owner has uploaded, and whose shards are not freed yet.
    uploaded: BTreeSet<u64>,
    /// Segments that cannot be read. They are skipped until the volume is opened again.
    unreadable: BTreeSet<u64>,
    /// The delay after the last failed upload.
    backoff: Duration,
}

impl Tiering {
    /// Returns whether [`Self::check`] must be called.
    pub(super) fn handle(&mut self, cx: &Context, checkpoints: &mut Checkpointer, event: TierEvent) -> bool {
        let shared = &cx.shared;
        let (number, result) = match event {
            TierEvent::PolicyChanged => return true,
            TierEvent::Timer => return self.due.take_if(|due| shared.env.now() >= *due).is_some(),
            TierEvent::Uploaded { number, result } => (number, result),
        };
        self.is_uploading = false;
        match result {
            // Tiering was switched off during the upload, so the object is garbage.
            Ok(()) if keeps_warm(shared) || !matches!(shared.store.cooling(), Cooling::After(_)) => {}
            Ok(()) if shared.index.segment(number).is_none() => {}
            Ok(()) => {
                self.backoff = Duration::ZERO;
                shared.index.note_cold(number);
                shared.losses.has_shards(number);
                self.uploaded.insert(number);
                if self.uploaded.len() >= FREED_AT_ONCE {
                    checkpoints.schedule(cx, Duration::ZERO);
                }
            }
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => {
                tracing::warn!(volume = %shared.id, number, %error, "a segment cannot be read and is not moved to the cold tier");
                self.unreadable.insert(number);
            }
            Err(error) => {
                tracing::info!(volume = %shared.id, number, %error, "a segment is not in the bucket yet");
                self.backoff = (self.backoff * 2).clamp(BACKOFF, BACKOFF_MAX);
                self.check_after(cx, self.backoff);
                self.publish_remaining(shared);
                return false;
            }
        }
        true
    }

    /// Uploads the next cold segment, or sets a timer for it. Returns whether the policy asks to copy cold data back instead.
    pub(super) fn check(&mut self, cx: &Context, checkpoints: &mut Checkpointer, is_closing: bool) -> bool {
        let policy = if self.is_uploading || is_closing { Cooling::Never } else { cx.shared.store.cooling() };
        if let Cooling::After(age) = policy {
            self.upload_oldest(cx, checkpoints, age);
        }
        self.publish_remaining(&cx.shared);
        policy == Cooling::Back
    }

    /// A volume that was opened only for background work stays open while this is not zero.
    fn publish_remaining(&self, shared: &Shared) {
        let bytes = match shared.store.cooling() {
            Cooling::Back => shared.index.bytes_to_recall(),
            _ if self.is_uploading || !self.uploaded.is_empty() => shared.index.stored_bytes(),
            _ => 0,
        };
        shared.jobs.tiering_bytes.store(bytes, Ordering::Relaxed);
    }

    fn upload_oldest(&mut self, cx: &Context, checkpoints: &mut Checkpointer, age: Duration) {
        if note_access_times(&cx.shared) {
            checkpoints.schedule(cx, NOTED_WITHIN.min(age));
        }
        let now = wall_seconds(&cx.shared);
        let oldest = cx.shared.index.coolest(&self.unreadable);
        let left = oldest.as_ref().map_or(age, |(accessed, _)| {
            Duration::from_secs(accessed.saturating_add(age.as_secs()).saturating_sub(now))
        });
        if let Some((_, record)) = oldest.filter(|_| left.is_zero() && !keeps_warm(&cx.shared)) {
            self.is_uploading = true;
            let (shared, sealed) = (Arc::clone(&cx.shared), record.sealed);
            let event = move |result| Event::Tier(TierEvent::Uploaded { number: sealed.name.number, result });
            let work = async move { event(upload(&shared, &sealed).await) };
            return cx.spawn("volume-cooling", None, event(Err(VolumeError::Closed)), work);
        }
        // A checkpoint does not settle the segments that it seals, and an idle volume has no other reason for the next.
        if !self.uploaded.is_empty() || cx.shared.index.has_unsettled(now.saturating_sub(age.as_secs())) {
            checkpoints.schedule(cx, Duration::ZERO);
        }
        let delay = if left.is_zero() { age } else { left };
        self.check_after(cx, delay.max(Duration::from_secs(1)));
    }

    fn check_after(&mut self, cx: &Context, delay: Duration) {
        cx.schedule(&mut self.due, delay.min(CHECK_INTERVAL_MAX), |_| Event::Tier(TierEvent::Timer));
    }

    /// Frees the shards of the segments that the registered checkpoint lists as cold: any new owner knows where they are.
    pub(super) fn checkpoint_registered(&mut self, cx: &Context) {
        let index = &cx.shared.index;
        let names: Vec<_> = self.uploaded.iter().filter_map(|&number| index.listed_cold(number)).collect();
        self.uploaded.retain(|&number| index.segment(number).is_some() && index.listed_cold(number).is_none());
        self.publish_remaining(&cx.shared);
        free_shards(cx, names);
    }
}

pub(super) fn watch_policy(cx: &Context) {
    cx.watch(cx.shared.store.coolings(), Event::Tier(TierEvent::PolicyChanged));
}

fn keeps_warm(shared: &Shared) -> bool {
    shared.settings.keeps_warm.load(Ordering::Relaxed)
}

fn wall_seconds(shared: &Shared) -> u64 {
    (shared.env.wall_millis() / 1000).max(1)
}

/// Sets the access time of the segments that guests have read or written. Returns whether one of them had none before.
pub(super) fn note_access_times(shared: &Shared) -> bool {
    let Cooling::After(age) = shared.store.cooling() else { return false };
    shared.index.note_touched(wall_seconds(shared), (age / STEP_DIVISOR).as_secs())
}

/// Frees the shards of cold segments. Reconciliation finds those that this misses.
pub(super) fn free_shards(cx: &Context, names: Vec<SegmentName>) {
    if !names.is_empty() {
        cx.best_effort(cx.shared.store.free_shards(names));
    }
}

/// Copies a segment to the bucket, and verifies every block.
async fn upload(shared: &Arc<Shared>, sealed: &SealedSegment) -> Result<(), VolumeError> {
    let _permit = shared.store.admit(Work::Cooling).await;
    // The work of an owner that has been replaced would be wasted.
    confirm(shared).await?;
    // The name is not deleted meanwhile (R5).
    let _reading = shared.read_token();
    // A checkpoint may have freed or packed it during the wait for the permit.
    if shared.index.segment(sealed.name.number).is_none() {
        return Ok(());
    }
    let body = read_segment(shared, sealed).await?;
    Ok(shared.store.store_cold(sealed.name, body).await?)
}

async fn read_segment(shared: &Shared, sealed: &SealedSegment) -> Result<Vec<Buf>, VolumeError> {
    if sealed.is_compressed() {
        let pages = 0..(sealed.bytes.min(SEGMENT_BYTES_MAX) / BLOCK_BYTES) as u32;
        let crcs: Vec<Crc32c> = pages.map(|number| page_crc(sealed.name, number)).collect();
        return read_from_start(shared, sealed, &crcs).await;
    }
    let (footer, footer_bytes) =
        read_footer(&shared.reader.decompressor, sealed, Tier::Either, WantedBy::Engine).await?;
    let mut body = read_from_start(shared, sealed, &footer.crcs).await?;
    // The last row may not be full.
    let gap = sealed.footer_offset.saturating_sub(footer.crcs.len() as u64 * BLOCK_BYTES) as usize;
    if gap > 0 {
        body.push(shared.buffers.get_zeroed(gap).freeze());
    }
    body.push(footer_bytes);
    Ok(body)
}

/// The first bytes of a segment as they are stored: 4096 for each checksum.
async fn read_from_start(shared: &Shared, sealed: &SealedSegment, crcs: &[Crc32c]) -> Result<Vec<Buf>, VolumeError> {
    let mut body = Vec::new();
    for (position, crcs) in (0..).step_by(READ_BLOCKS).zip(crcs.chunks(READ_BLOCKS)) {
        let read = SegmentRead::blocks(sealed.name, sealed.bytes, position, crcs.to_vec(), WantedBy::Background);
        body.push(shared.store.read(SegmentRead { may_be_cold: true, ..read }).await?);
    }
    Ok(body)
}
