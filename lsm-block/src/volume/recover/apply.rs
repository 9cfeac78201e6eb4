//! A taker puts into its index what the closed members have (P10, steps 4 and 5).

use super::Recovery;
use super::close::Journal;
use crate::error::VolumeError;
use crate::segment::footer::footer_bytes;
use crate::segment::{Band, Footer, FooterEntry, RecordHeader, RowsRef};
use crate::store::{Check, Holes, SegmentRead, WantedBy};
use crate::volume::compression::Decompressor;
use crate::volume::footers::{self, changes_of, sealed_line};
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
        let (mut resealed, mut unreached) = (Resealer::default(), Vec::new());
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
                    unreached.extend(self.replay(record, &mut resealed).await?);
                }
            }
        }
        self.reseal(resealed).await?;
        self.await_bands(unreached).await?;
        Ok(!listed.is_empty() || self.index.delta_bytes() > 0)
    }

    /// Waits for bands that hold something which was found nowhere else (P9). The owner has written the blocks of a band that failed
    /// again, and too few of its devices may be left to say so.
    async fn await_bands(&mut self, mut unreached: Vec<Unreached>) -> Result<(), VolumeError> {
        loop {
            unreached.retain(|band| !self.is_superseded(&band.record.header));
            let Some(newest) = unreached.last() else { return Ok(()) };
            self.wait(newest.why.to_string()).await?;
            let mut resealed = Resealer::default();
            // The newest first: it may supersede older ones. Each that is still away costs a timeout, so one ends the try.
            while let Some(band) = unreached.pop() {
                if let Some(band) = self.replay(band.record, &mut resealed).await? {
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

    /// Hands the blocks of a record to `resealed`. Gives the record back if they are out of reach.
    async fn replay(&mut self, record: Replayed, resealed: &mut Resealer) -> Result<Option<Unreached>, VolumeError> {
        let data = match record.header.rows {
            None => vec![record.data],
            Some(rows) => {
                self.largest_number = self.largest_number.max(rows.number);
                match self.read_band(&record.header, rows).await {
                    Ok(Some(data)) => data,
                    Ok(None) => return Ok(None),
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

    /// The blocks of a record that lie in a band. `None`: not all of them can be decoded, and the record counts as absent (P9).
    async fn read_band(&self, header: &RecordHeader, rows: RowsRef) -> Result<Option<Vec<Buf>>, VolumeError> {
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
        match try_join_all(reads).await {
            Ok(pieces) => Ok(Some(pieces)),
            // The writes that a dead host was in the middle of are not waited for until it returns.
            Err(error) if error.kind() == ErrorKind::Unavailable && store.lacks_band(segment, band).await => {
                tracing::info!(%segment, ?band, %error, "writes that were not acknowledged are left out");
                Ok(None)
            }
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => Ok(None),
            Err(error) => Err(error.into()),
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
        let generation = header.segment.generation;
        let blocks = data.iter().flat_map(|piece| piece.chunks(BLOCK_BYTES as usize));
        debug_assert!(blocks.map(crc32c).eq(header.crcs.iter().copied()));
        self.body.extend(data.into_iter().filter(|piece| !piece.is_empty()));
        self.crcs.extend_from_slice(&header.crcs);
        self.footer.extend(header.entries.iter().map(|entry| FooterEntry {
            kind: entry.kind,
            lba: entry.lba,
            count: u64::from(entry.count),
            version: Version { generation, sequence: entry.sequence },
        }));
    }
}
