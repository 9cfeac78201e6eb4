//! Segments that nobody touches go to the pool's bucket (RFC 0018), one after the other.
//!
//! A segment is read and verified as a whole, stored, and read back. Then the live list calls it cold, and when a registered
//! checkpoint says so its shards are freed (P13). Guests that read of it have what is alive copied back: that is the
//! cleaner's.

use super::footers::read_footer;
use super::read::confirm;
use super::shared::Shared;
use super::writer::{Event, Writer};
use crate::error::VolumeError;
use crate::index::SegmentRecord;
use crate::segment::compressed::page_crc;
use crate::store::{Check, Cooling, SegmentRead, WantedBy, Work};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use xsan_env::{Buf, Moment};
use xsan_types::{BLOCK_BYTES, Crc32c, ErrorKind, SEGMENT_BYTES_MAX, SealedSegment, SegmentName};

/// Blocks of one read.
const READ_BLOCKS: usize = 256;
/// How exactly it is known when a segment was touched, as a part of the time after which it is cold.
const STEP_DIVISOR: u32 = 16;
/// Ages that are known for the first time are in a checkpoint after this time.
const NOTED_WITHIN: Duration = Duration::from_secs(60);
/// Before a bucket is tried again that has failed; doubles with each failure.
const RETRY_AFTER: Duration = Duration::from_secs(15);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(960);
/// A clock may have been wrong.
const LOOK_AFTER_MAX: Duration = Duration::from_secs(24 * 3600);
/// So many segments are freed with one checkpoint, or the last few.
const FREED_AT_ONCE: usize = 64;

/// How far it is.
#[derive(Default)]
pub(super) struct CoolingDown {
    is_running: bool,
    /// The next look.
    due: Option<Moment>,
    /// In the bucket since this owner serves; their shards are not freed yet.
    stored: BTreeSet<u64>,
    /// Segments that cannot be read: left alone until the volume is opened again.
    unreadable: BTreeSet<u64>,
    /// The bucket has failed, and was tried again after so long.
    pause: Duration,
}

impl Writer {
    pub(super) fn watch_coolings(&mut self) {
        self.watch(self.shared.store.coolings(), Event::CoolingSet);
    }

    /// The pool may have a bucket now, or another one. Its devices hold what they held.
    pub(super) fn cooling_set(&mut self) {
        self.watch_coolings();
        self.try_unreadable_again();
        self.ask_bucket();
        self.look_for_garbage();
        self.look_for_cold();
    }

    /// Whoever only looks after the volume waits for it.
    fn tell_what_is_left(&self) {
        let index = &self.shared.index;
        let left = match self.shared.store.cooling() {
            Cooling::Back => index.cold().live_bytes,
            _ if self.cooling.is_running || !self.cooling.stored.is_empty() => index.stored_bytes(),
            _ => 0,
        };
        self.shared.cooling_bytes.store(left, Ordering::Relaxed);
    }

    /// Looks whether the segment that was touched longest ago is to go, or when it will be.
    pub(super) fn look_for_cold(&mut self) {
        self.move_coolest();
        self.tell_what_is_left();
    }

    fn keeps_warm(&self) -> bool {
        self.shared.keeps_warm.load(Ordering::Relaxed)
    }

    fn move_coolest(&mut self) {
        let after = match self.shared.store.cooling() {
            _ if self.cooling.is_running || self.closing.is_some() => return,
            Cooling::Never => return,
            Cooling::Back => return self.look_for_garbage(),
            Cooling::After(after) => after,
        };
        if self.note_touched() {
            self.checkpoint_within(NOTED_WITHIN.min(after));
        }
        let now = self.seconds();
        let coolest = self.shared.index.coolest(&self.cooling.unreadable);
        let left = coolest.as_ref().map_or(after, |(touched, _)| {
            Duration::from_secs(touched.saturating_add(after.as_secs()).saturating_sub(now))
        });
        match coolest {
            Some((_, record)) if left.is_zero() && !self.keeps_warm() => self.cool(record),
            _ => {
                if !self.cooling.stored.is_empty() {
                    self.checkpoint_within(Duration::ZERO);
                }
                let pause = if left.is_zero() { after } else { left };
                self.look_for_cold_after(pause.max(Duration::from_secs(1)));
            }
        }
    }

    fn seconds(&self) -> u64 {
        (self.shared.env.wall_millis() / 1000).max(1)
    }

    /// What guests have read or written was touched now, about. Answers whether there was something of which nothing was known.
    pub(super) fn note_touched(&self) -> bool {
        let Cooling::After(after) = self.shared.store.cooling() else { return false };
        self.shared.index.note_touched(self.seconds(), (after / STEP_DIVISOR).as_secs())
    }

    fn look_for_cold_after(&mut self, pause: Duration) {
        let pause = pause.min(LOOK_AFTER_MAX);
        let at = self.shared.env.now().after(pause);
        if self.cooling.due.is_none_or(|due| at < due) {
            self.cooling.due = Some(at);
            let sleep = self.shared.env.sleep(pause);
            self.events.push(Box::pin(async move {
                sleep.await;
                Event::LookForCold
            }));
        }
    }

    /// A pause is over.
    pub(super) fn look_for_cold_again(&mut self) {
        if self.cooling.due.is_some_and(|due| self.shared.env.now() >= due) {
            self.cooling.due = None;
            self.look_for_cold();
        }
    }

    fn cool(&mut self, record: SegmentRecord) {
        self.cooling.is_running = true;
        let (shared, number) = (Arc::clone(&self.shared), record.sealed.name.number);
        let (done, stored) = oneshot::channel();
        self.shared.env.spawn("volume-cooling", async move {
            let _ = done.send(store(&shared, &record).await);
        });
        self.events.push(Box::pin(async move {
            Event::Stored { number, result: stored.await.unwrap_or(Err(VolumeError::Closed)) }
        }));
    }

    /// The bucket has a segment, or not.
    pub(super) fn stored(&mut self, number: u64, result: Result<(), VolumeError>) {
        self.cooling.is_running = false;
        match result {
            // Nothing more is to go there: it is garbage.
            Ok(()) if self.keeps_warm() || !matches!(self.shared.store.cooling(), Cooling::After(_)) => {}
            Ok(()) => {
                self.cooling.pause = Duration::ZERO;
                self.shared.index.note_cold(number);
                self.shared.losses.has_shards(number);
                self.cooling.stored.insert(number);
                if self.cooling.stored.len() >= FREED_AT_ONCE {
                    self.checkpoint_within(Duration::ZERO);
                }
            }
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => {
                tracing::warn!(volume = %self.shared.id, number, %error, "a segment cannot be read and is not moved to the cold tier");
                self.cooling.unreadable.insert(number);
            }
            Err(error) => {
                tracing::info!(volume = %self.shared.id, number, %error, "a segment is not in the bucket yet");
                self.cooling.pause = (self.cooling.pause * 2).clamp(RETRY_AFTER, RETRY_AFTER_MAX);
                self.look_for_cold_after(self.cooling.pause);
                return self.tell_what_is_left();
            }
        }
        self.look_for_cold();
    }

    /// A checkpoint was registered: whoever takes the volume over knows what it calls cold.
    pub(super) fn free_cold(&mut self) {
        let index = &self.shared.index;
        let names: Vec<_> = self.cooling.stored.iter().filter_map(|&number| index.listed_cold(number)).collect();
        self.cooling.stored.retain(|&number| index.segment(number).is_some());
        for name in &names {
            self.cooling.stored.remove(&name.number);
        }
        self.tell_what_is_left();
        self.free_shards(names);
    }

    /// A device that was away may still have shards of cold segments.
    pub(super) fn free_again(&mut self, held: &[SegmentName]) {
        let is_cold = |name: &&SegmentName| self.shared.index.listed_cold(name.number).as_ref() == Some(*name);
        self.free_shards(held.iter().filter(is_cold).copied().collect());
    }

    fn free_shards(&mut self, names: Vec<SegmentName>) {
        if names.is_empty() {
            return;
        }
        let freed = self.shared.store.free_shards(names);
        self.events.push(Box::pin(async move {
            // What is left is found when devices are asked what they hold.
            let _ = freed.await;
            Event::Nothing
        }));
    }
}

/// Brings a segment to the bucket as a whole, every block verified.
async fn store(shared: &Arc<Shared>, record: &SegmentRecord) -> Result<(), VolumeError> {
    let _turn = shared.store.turn(Work::Cooling).await;
    // An owner that has a successor would do it in vain.
    confirm(shared).await?;
    // The name is not deleted meanwhile (R5).
    let _reading = shared.read_token();
    let body = read_whole(shared, &record.sealed).await?;
    Ok(shared.store.store_cold(record.sealed.name, body).await?)
}

async fn read_whole(shared: &Shared, sealed: &SealedSegment) -> Result<Vec<Buf>, VolumeError> {
    if sealed.is_compressed() {
        let pages = 0..(sealed.bytes.min(SEGMENT_BYTES_MAX) / BLOCK_BYTES) as u32;
        let crcs: Vec<Crc32c> = pages.map(|number| page_crc(sealed.name, number)).collect();
        return read_from_start(shared, sealed, &crcs).await;
    }
    let (footer, footer_bytes) = read_footer(&shared.decompressor, sealed, true).await?;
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
    let (mut body, mut offset) = (Vec::new(), 0);
    for crcs in crcs.chunks(READ_BLOCKS) {
        let length = crcs.len() as u32 * BLOCK_BYTES as u32;
        let read = SegmentRead {
            segment: sealed.name,
            segment_bytes: sealed.bytes,
            offset,
            length,
            check: Check::Blocks(crcs.to_vec()),
            wanted_by: WantedBy::Background,
            may_be_cold: true,
        };
        body.push(shared.store.read(read).await?);
        offset += u64::from(length);
    }
    Ok(body)
}
