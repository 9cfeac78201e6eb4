//! A new owner puts into its index what the closed members have (P10, steps 4 and 5).

use super::Recovery;
use super::bands::Bands;
use super::close::Journal;
use super::replay::{self, Replayed};
use crate::error::VolumeError;
use crate::segment::footer::footer_bytes;
use crate::segment::tags::{Protection, tag_page_bytes};
use crate::segment::{Footer, FooterEntry, RecordHeader};
use crate::store::{Holes, WantedBy};
use crate::volume::segments::compression::Decompressor;
use crate::volume::segments::footers::{self, changes_of, encode_footer};
use std::collections::{BTreeMap, BTreeSet};
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, MemberState, SealedSegment, SegmentName, crc32c};

/// Footers that a takeover reads at the same time.
const FOOTERS_AT_ONCE: usize = 32;

impl Recovery<'_> {
    /// Steps 4 and 5: every manifest name, then the open replicas, re-sealed. Answers whether anything was found.
    pub(super) async fn apply(&mut self, journal: &Journal) -> Result<bool, VolumeError> {
        let mut listed: BTreeMap<u64, SealedSegment> = BTreeMap::new();
        for sealed in journal.members.iter().flat_map(|(_, closed)| &closed.manifest) {
            listed.insert(sealed.name.number, *sealed);
        }
        let border = self.register.checkpoint.map_or(0, |checkpoint| checkpoint.border);
        listed.retain(|&number, _| number >= border);
        let manifest: Vec<&SealedSegment> = listed.values().collect();
        for part in manifest.chunks(FOOTERS_AT_ONCE) {
            let reads: Vec<_> = part.iter().map(|sealed| self.read_footer(sealed)).collect();
            let footers = futures::future::try_join_all(reads).await?;
            self.note_step();
            for (&sealed, footer) in part.iter().zip(footers) {
                self.largest_number = self.largest_number.max(sealed.name.number);
                self.index.apply(&changes_of(&footer));
                // What was missing at its seal may have been filled since; filling a position that is there changes nothing.
                self.index.list_segment(*sealed, &sealed.missing(), Protection::of(&footer));
            }
        }
        let open: BTreeSet<SegmentName> = journal
            .members
            .iter()
            .flat_map(|(_, closed)| &closed.replicas)
            .map(|replica| replica.segment)
            .filter(|name| name.number >= border && !listed.contains_key(&name.number))
            .collect();
        let (mut resealed, mut bands) = (Resealer::default(), Bands::default());
        let mut by_number: Vec<SegmentName> = open.into_iter().collect();
        by_number.sort_by_key(|name| name.number);
        for name in by_number {
            self.largest_number = self.largest_number.max(name.number);

            let mut scan = replay::Scan::new(self.config, name, &journal.members);
            while let Some(Replayed { header, data }) = self.next_record(journal, &mut scan).await? {
                self.note_step();
                bands.marks.extend(header.durability.mark);
                match header.rows {
                    None => self.keep(&mut resealed, &header, vec![data]).await?,
                    // The footer of a sealed row segment has told it already.
                    Some(rows) if listed.contains_key(&rows.number) => {}
                    Some(rows) => {
                        self.largest_number = self.largest_number.max(rows.number);
                        bands.records.push((header, rows));
                    }
                }
            }
            self.check_log_end(journal, &mut scan).await?;
        }
        self.check_last_member(journal);
        self.check_clients(journal);
        self.recover_bands(bands, journal.has(MemberState::Whole), resealed).await?;
        Ok(!listed.is_empty() || self.index.delta_bytes() > 0)
    }

    async fn read_footer(&self, sealed: &SealedSegment) -> Result<Footer, VolumeError> {
        let decompressor = Decompressor::new(self.config);
        let read = || footers::read_footer(&decompressor, sealed, footers::Tier::Devices, WantedBy::Engine);
        Ok(self.when_available(read).await?.0)
    }

    /// Adds the blocks of a record to `resealed`, which is sealed first if it is full.
    pub(super) async fn keep(
        &mut self,
        resealed: &mut Resealer,
        header: &RecordHeader,
        data: Vec<Buf>,
    ) -> Result<(), VolumeError> {
        if resealed.would_overflow(header, self.config.tuning.segment_bytes) {
            self.reseal(std::mem::take(resealed)).await?;
        }
        resealed.push(header, data);
        Ok(())
    }

    /// Seals recovered blocks under this generation, versions kept.
    pub(super) async fn reseal(&mut self, Resealer { mut body, mut footer }: Resealer) -> Result<(), VolumeError> {
        if footer.entries.is_empty() {
            return Ok(());
        }
        footer.segment = self.new_name();
        let (tail, sealed) = encode_footer(&self.config.buffers, &footer);
        body.push(tail);
        let Holes(holes) = loop {
            match self.config.store.seal(sealed.name, body.clone()).await {
                Ok(holes) => break holes,
                Err(error) => self.wait_to_seal(error.into()).await?,
            }
        };
        self.note_step();
        self.index.apply(&changes_of(&footer));
        self.index.list_segment(sealed, &holes, Protection::of(&footer));
        Ok(())
    }
}

/// What a footer says of the writes of a record.
pub(super) fn entries_of(header: &RecordHeader) -> impl Iterator<Item = FooterEntry> {
    footers::footer_entries(&header.entries, header.segment.generation)
}

/// Recovered blocks on their way into a new sealed segment.
#[derive(Default)]
pub(super) struct Resealer {
    pub body: Vec<Buf>,
    /// It has no name yet.
    pub footer: Footer,
}

impl Resealer {
    fn would_overflow(&self, header: &RecordHeader, segment_bytes: u64) -> bool {
        let Footer { entries, crcs, tags, .. } = &self.footer;
        let blocks = crcs.len() + header.crcs.len();
        let tags = if tags.is_empty() { 0 } else { tag_page_bytes(blocks) };
        let footer = (footer_bytes(entries.len() + header.entries.len(), blocks) + tags) as u64;
        !entries.is_empty() && blocks as u64 * BLOCK_BYTES + footer > segment_bytes
    }

    fn push(&mut self, header: &RecordHeader, data: Vec<Buf>) {
        let blocks = data.iter().flat_map(|piece| piece.chunks(BLOCK_BYTES as usize));
        debug_assert!(blocks.map(crc32c).eq(header.crcs.iter().copied()));
        self.body.extend(data.into_iter().filter(|piece| !piece.is_empty()));
        self.footer.tags.insert(self.footer.crcs.len() as u32.., &header.tags);
        self.footer.crcs.extend_from_slice(&header.crcs);
        self.footer.entries.extend(entries_of(header));
    }
}
