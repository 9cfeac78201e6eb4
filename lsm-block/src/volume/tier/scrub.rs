//! Verifies the cold segments of a checkpoint (docs/design/object-storage.md#lost-cold-objects). It only reads, so it needs no owner.

use super::READ_BLOCKS;
use crate::error::VolumeError;
use crate::store::{SegmentRead, SegmentStore, WantedBy, Work};
use crate::volume::VolumeConfig;
use crate::volume::segments::compression::Decompressor;
use crate::volume::segments::footers::{Tier, read_footer};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use xsan_types::{CheckpointRef, ErrorKind, SealedSegment, SegmentName, VolumeId};

/// The cold segments that a checkpoint lists, including those that only snapshots and clones need.
pub struct ColdSegments {
    volume: VolumeId,
    store: Arc<dyn SegmentStore>,
    decompressor: Arc<Decompressor>,
    /// By number.
    segments: Vec<SealedSegment>,
}

impl ColdSegments {
    /// Reads the live list of a volume's checkpoint.
    ///
    /// # Errors
    /// It cannot be read, for example because a newer checkpoint has replaced it.
    pub async fn open(config: &VolumeConfig, checkpoint: CheckpointRef) -> Result<Self, VolumeError> {
        let records = config.open_index(config.id, checkpoint).await?.segments();
        let segments = records.into_iter().filter(|record| record.is_cold).map(|record| record.sealed).collect();
        let (store, decompressor) = (Arc::clone(&config.store), Decompressor::new(config));
        Ok(Self { volume: config.id, store, decompressor, segments })
    }

    /// The segments in the order of their numbers. A clone also lists those of its parents.
    pub fn all(&self) -> &[SealedSegment] {
        &self.segments
    }

    /// Whether a segment is one of them.
    pub fn contains(&self, number: u64) -> bool {
        self.segments.binary_search_by_key(&number, |sealed| sealed.name.number).is_ok()
    }

    /// The volume's objects, according to the listings of the buckets.
    ///
    /// # Errors
    /// A bucket does not respond.
    pub async fn stored(&self) -> Result<BTreeSet<SegmentName>, VolumeError> {
        Ok(self.store.peek_cold(self.volume).await?.into_iter().collect())
    }

    /// Those among a sample of the volume's objects whose footers cannot be read. A listing also shows archived objects.
    /// Lifecycle rules select by age and size, and others by the last access, which the sample itself resets.
    pub async fn unreadable_samples(&self, random: impl Fn() -> u64) -> Vec<SegmentName> {
        let own: Vec<&SealedSegment> = self.segments.iter().filter(|it| it.name.volume == self.volume).collect();
        let any = || own.get(random().checked_rem(own.len() as u64)? as usize);
        let samples = [own.first(), own.iter().max_by_key(|it| it.bytes), any(), any()];
        let samples: BTreeMap<SegmentName, &SealedSegment> =
            samples.into_iter().flatten().map(|it| (it.name, *it)).collect();
        let mut unreadable = Vec::new();
        for (name, sealed) in samples {
            let footer = read_footer(&self.decompressor, sealed, Tier::Cold, WantedBy::Background).await;
            unreadable.extend(footer.is_err().then_some(name));
        }
        unreadable
    }

    /// Reads a segment, and returns a range that covers its unreadable blocks. That is a loss only if the newest checkpoint still
    /// lists the segment afterwards.
    ///
    /// # Errors
    /// It is unknown whether the segment is intact.
    pub async fn check(&self, sealed: &SealedSegment) -> Result<Option<Range<u32>>, VolumeError> {
        // A permit is not held while the bucket is read: a bucket that hangs must not delay repairs.
        drop(self.store.admit(Work::Scrub).await);
        let footer = match read_footer(&self.decompressor, sealed, Tier::Cold, WantedBy::Background).await {
            Ok((footer, ..)) => footer,
            Err(error) if error.kind() == ErrorKind::Corrupt => return Ok(Some(0..sealed.blocks() as u32)),
            Err(error) => return Err(error),
        };
        let mut lost: Option<Range<u32>> = None;
        for (position, crcs) in (0..).step_by(READ_BLOCKS).zip(footer.crcs.chunks(READ_BLOCKS)) {
            let read = SegmentRead::blocks(sealed.name, sealed.bytes, position, crcs.to_vec(), WantedBy::Background);
            let read = SegmentRead { may_be_cold: true, is_cold: true, ..read };
            match self.decompressor.read(read, sealed.is_compressed()).await {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::Corrupt => {
                    lost = Some(lost.map_or(position, |lost| lost.start)..position + crcs.len() as u32);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(lost)
    }
}
