//! A taker puts into its index what the closed members have (P10, steps 4 and 5).

use super::Recovery;
use super::close::Journal;
use crate::error::VolumeError;
use crate::index::Place;
use crate::segment::footer::footer_bytes;
use crate::segment::{Band, Footer, FooterEntry, RecordHeader, RowsRef};
use crate::store::{Check, GroupLoss, Holes, SegmentRead, StoreError, WantedBy};
use crate::volume::compression::Decompressor;
use crate::volume::footers::{self, Moving, changes_of, describe_moved, sealed_line};
use crate::volume::lost_rows::{OpenRows, list_as_lost};
use crate::volume::replay::{self, Replayed, Source};
use futures::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, BlockRange, ErrorKind, SealedSegment, SegmentName, Version, crc32c};

/// A record whose band lies on devices that do not answer.
struct Unreached {
    record: Replayed,
    why: VolumeError,
}

/// What is found of the band of a record.
enum Found {
    Blocks(Vec<Buf>),
    /// It was not acknowledged, or not flushed: its record counts as absent (P9).
    Absent,
    /// It is gone with too many disks (RFC 0032).
    Lost(Vec<LostBlock>),
}

/// A block of such a band. Its own shard may be left.
type LostBlock = (OpenRows, Moving);

impl Recovery<'_> {
    /// Steps 4 and 5: every manifest name, then the open replicas, re-sealed. Answers whether anything was found.
    pub(super) async fn apply(&mut self, journal: &Journal) -> Result<bool, VolumeError> {
        let mut listed: BTreeMap<u64, SealedSegment> = BTreeMap::new();
        for sealed in journal.members.iter().flat_map(|(_, closed)| &closed.manifest) {
            listed.insert(sealed.name.number, *sealed);
        }
        let border = self.register.checkpoint.map_or(0, |checkpoint| checkpoint.border);
        listed.retain(|&number, _| number >= border);
        for sealed in listed.values() {
            self.largest_number = self.largest_number.max(sealed.name.number);
            let footer = self.read_footer(sealed).await?;
            self.index.apply(&changes_of(&footer));
            // What was missing at its seal may have been filled since; filling a position that is there changes nothing.
            self.index.segment_sealed(*sealed, sealed.missing());
        }
        let open: BTreeSet<SegmentName> = journal
            .members
            .iter()
            .flat_map(|(_, closed)| &closed.replicas)
            .map(|replica| replica.segment)
            .filter(|name| !listed.contains_key(&name.number))
            .collect();
        let (mut resealed, mut unreached, mut lost) = (Resealer::default(), Vec::new(), Vec::new());
        let mut by_number: Vec<SegmentName> = open.into_iter().collect();
        by_number.sort_by_key(|name| name.number);
        for name in by_number {
            self.largest_number = self.largest_number.max(name.number);
            let sources: Vec<Source> = journal
                .members
                .iter()
                .filter_map(|(device, closed)| {
                    let replica = closed.replicas.iter().find(|replica| replica.segment == name)?;
                    let (length, complete) = (replica.length, replica.complete);
                    Some(Source { device: *device, set: closed.set, length, complete })
                })
                .collect();
            let mut scan = replay::Scan::new(self.config, name, sources);
            while let Some(record) = scan.next().await? {
                // The footer of a sealed row segment has told it already.
                if record.header.rows.is_none_or(|rows| !listed.contains_key(&rows.number)) {
                    unreached.extend(self.replay(record, &mut resealed, &mut lost).await?);
                }
            }
        }
        self.reseal(resealed).await?;
        self.await_bands(unreached, &mut lost).await?;
        self.enter_lost(lost).await?;
        Ok(!listed.is_empty() || self.index.delta_bytes() > 0)
    }

    /// Waits for bands that hold something which was found nowhere else (P9). The owner has written the blocks of a band that failed
    /// again, and too few of its devices may be left to say so.
    async fn await_bands(
        &mut self,
        mut unreached: Vec<Unreached>,
        lost: &mut Vec<LostBlock>,
    ) -> Result<(), VolumeError> {
        loop {
            unreached.retain(|band| !self.is_superseded(&band.record.header));
            let Some(newest) = unreached.last() else { return Ok(()) };
            self.wait(newest.why.to_string()).await?;
            let mut resealed = Resealer::default();
            // The newest first: it may supersede older ones. Each that is still away costs a timeout, so one ends the try.
            while let Some(band) = unreached.pop() {
                if let Some(band) = self.replay(band.record, &mut resealed, lost).await? {
                    unreached.push(band);
                    break;
                }
            }
            self.reseal(resealed).await?;
        }
    }

    fn is_superseded(&self, header: &RecordHeader) -> bool {
        header.entries.iter().all(|entry| {
            let version = Version { generation: header.segment.generation, sequence: entry.sequence };
            self.index.supersedes(BlockRange { start: entry.lba, count: u64::from(entry.count) }, version)
        })
    }

    async fn read_footer(&self, sealed: &SealedSegment) -> Result<Footer, VolumeError> {
        let decompressor = Decompressor::new(self.config);
        loop {
            match footers::read_footer(&decompressor, sealed, false).await {
                // Fewer than k shards: wait, never skip (C11).
                Err(error) if error.kind() == ErrorKind::Unavailable => self.wait(error.to_string()).await?,
                result => return result.map(|(footer, _)| footer),
            }
        }
    }

    /// Hands the blocks of a record to `resealed`, or to `lost`. Gives the record back if they are out of reach.
    async fn replay(
        &mut self,
        record: Replayed,
        resealed: &mut Resealer,
        lost: &mut Vec<LostBlock>,
    ) -> Result<Option<Unreached>, VolumeError> {
        let data = match record.header.rows {
            None => vec![record.data],
            Some(rows) => {
                self.largest_number = self.largest_number.max(rows.number);
                match self.read_band(&record.header, rows).await {
                    Ok(Found::Blocks(data)) => data,
                    Ok(Found::Absent) => return Ok(None),
                    Ok(Found::Lost(blocks)) => {
                        lost.extend(blocks);
                        return Ok(None);
                    }
                    Err(why) if why.kind() == ErrorKind::Unavailable => return Ok(Some(Unreached { record, why })),
                    Err(error) => return Err(error),
                }
            }
        };
        if resealed.would_overflow(&record.header, self.config.tuning.segment_bytes) {
            self.reseal(std::mem::take(resealed)).await?;
        }
        resealed.push(&record.header, data);
        Ok(None)
    }

    /// The blocks of a record that lie in a band.
    async fn read_band(&self, header: &RecordHeader, rows: RowsRef) -> Result<Found, VolumeError> {
        let store = &self.config.store;
        let band = Band::at(store.data_shards(rows.pg), rows.first_block, header.crcs.len() as u32)
            .ok_or(VolumeError::ReplicaDamaged { segment: header.segment, offset: header.offset })?;
        let segment = SegmentName { number: rows.number, pg: rows.pg, ..header.segment };
        let mut crcs = header.crcs.iter().copied();
        let read = |run: std::ops::Range<u32>| {
            store.read(SegmentRead {
                segment,
                segment_bytes: band.segment_bytes(),
                offset: u64::from(run.start) * BLOCK_BYTES,
                length: run.len() as u32 * BLOCK_BYTES as u32,
                check: Check::Blocks(crcs.by_ref().take(run.len()).collect()),
                wanted_by: WantedBy::Engine,
                may_be_cold: false,
            })
        };
        let reads: Vec<_> = band.runs().into_iter().map(read).collect();
        let outcome = match try_join_all(reads).await {
            Ok(pieces) => return Ok(Found::Blocks(pieces)),
            Err(error) if error.kind() == ErrorKind::Unavailable => Err(error),
            Err(StoreError::Corrupt { .. } | StoreError::NotFound) => match store.group_loss(rows.pg).await {
                GroupLoss::Tolerated => return Ok(Found::Absent),
                GroupLoss::Failed(device) => Err(StoreError::Unavailable { device }),
                GroupLoss::GivenUp => Ok(Found::Lost(blocks_of(header, segment, band))),
            },
            Err(error) => return Err(error.into()),
        };
        // The writes that a dead host was in the middle of are neither waited for nor lost.
        if store.lacks_band(segment, band).await {
            tracing::info!(%segment, ?band, "writes that were not acknowledged are left out");
            return Ok(Found::Absent);
        }
        Ok(outcome?)
    }

    /// Seals what is left of lost bands, and lists the rest as lost. It comes last: their blocks may have been written again.
    async fn enter_lost(&mut self, blocks: Vec<LostBlock>) -> Result<(), VolumeError> {
        // Half a segment leaves room for any footer.
        for some in blocks.chunks((self.config.tuning.segment_bytes / BLOCK_BYTES / 2) as usize) {
            let (mut body, mut left, mut lost) = (Vec::new(), Vec::new(), Vec::new());
            for &(rows, block) in some {
                if self.index.supersedes(BlockRange { start: block.lba, count: 1 }, block.version) {
                    continue;
                }
                let bytes = self.rescue(rows, block).await?;
                if bytes.is_some() {
                    left.push(block)
                } else {
                    lost.push(block)
                }
                body.extend(bytes);
            }
            let name = self.new_name();
            if !lost.is_empty() {
                self.index.apply(&list_as_lost(&self.index, &*self.config.store, name, &lost));
            }
            let (Footer { entries, crcs, .. }, _) = describe_moved(name, &left);
            self.reseal(Resealer { body, footer: entries, crcs }).await?;
        }
        Ok(())
    }

    async fn rescue(&self, rows: OpenRows, block: Moving) -> Result<Option<Buf>, VolumeError> {
        loop {
            match rows.rescue(&*self.config.store, block).await {
                Err(error) if error.kind() == ErrorKind::Unavailable => self.wait(error.to_string()).await?,
                left => return Ok(left?),
            }
        }
    }

    /// Seals recovered blocks under this generation, versions kept.
    async fn reseal(&mut self, content: Resealer) -> Result<(), VolumeError> {
        if content.footer.is_empty() {
            return Ok(());
        }
        let name = self.new_name();
        let footer = Footer { segment: name, entries: content.footer, crcs: content.crcs };
        let bytes = footer.encode();
        let sealed = sealed_line(&footer, &bytes);
        let mut body = content.body;
        body.push(self.config.buffers.copy_of(&bytes));
        let Holes(holes) = loop {
            match self.config.store.seal(name, body.clone()).await {
                Ok(holes) => break holes,
                Err(error) => self.wait_to_seal(error.into()).await?,
            }
        };
        self.index.apply(&changes_of(&footer));
        self.index.segment_sealed(sealed, holes);
        Ok(())
    }
}

/// What a footer says of the writes of a record.
fn entries_of(header: &RecordHeader) -> impl Iterator<Item = FooterEntry> {
    header.entries.iter().map(|entry| FooterEntry {
        kind: entry.kind,
        lba: entry.lba,
        count: u64::from(entry.count),
        version: Version { generation: header.segment.generation, sequence: entry.sequence },
    })
}

/// The blocks of a record, at their positions in its band of segment `name`.
fn blocks_of(header: &RecordHeader, name: SegmentName, band: Band) -> Vec<LostBlock> {
    let dense = Footer { segment: name, entries: entries_of(header).collect(), crcs: header.crcs.clone() };
    let rows = OpenRows { name, bytes: band.segment_bytes() };
    let blocks = changes_of(&dense).into_iter().filter_map(Moving::of).zip(band.positions());
    blocks.map(|(block, position)| (rows, Moving { place: Place { position, ..block.place }, ..block })).collect()
}

/// Recovered blocks on their way into a new sealed segment.
#[derive(Default)]
struct Resealer {
    body: Vec<Buf>,
    footer: Vec<FooterEntry>,
    crcs: Vec<xsan_types::Crc32c>,
}

impl Resealer {
    fn would_overflow(&self, header: &RecordHeader, segment_bytes: u64) -> bool {
        let blocks = self.crcs.len() + header.crcs.len();
        let footer = footer_bytes(self.footer.len() + header.entries.len(), blocks) as u64;
        !self.footer.is_empty() && blocks as u64 * BLOCK_BYTES + footer > segment_bytes
    }

    fn push(&mut self, header: &RecordHeader, data: Vec<Buf>) {
        let blocks = data.iter().flat_map(|piece| piece.chunks(BLOCK_BYTES as usize));
        debug_assert!(blocks.map(crc32c).eq(header.crcs.iter().copied()));
        self.body.extend(data.into_iter().filter(|piece| !piece.is_empty()));
        self.crcs.extend_from_slice(&header.crcs);
        self.footer.extend(entries_of(header));
    }
}
