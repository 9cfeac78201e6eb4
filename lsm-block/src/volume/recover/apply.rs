//! A new owner puts into its index what the closed members have (P10, steps 4 and 5).

use super::Recovery;
use super::bands::Bands;
use super::close::Journal;
use super::replay::{self, Replayed};
use crate::error::VolumeError;
use crate::segment::footer::footer_bytes;
use crate::segment::tags::{Protection, Tags, tag_page_bytes};
use crate::segment::{Footer, FooterEntry, RecordHeader};
use crate::store::Holes;
use crate::volume::segments::compression::Decompressor;
use crate::volume::segments::footers::{self, changes_of, sealed_line};
use std::collections::{BTreeMap, BTreeSet};
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, ErrorKind, MemberState, SealedSegment, SegmentName, crc32c};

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
            for (&sealed, (footer, tags)) in part.iter().zip(footers) {
                self.largest_number = self.largest_number.max(sealed.name.number);
                self.index.apply(&changes_of(&footer));
                // What was missing at its seal may have been filled since; filling a position that is there changes nothing.
                self.index.list_segment(*sealed, &sealed.missing(), Protection::of(&footer, &tags));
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

            let mut scan = replay::Scan::new(self.config, name, journal.sources(name));
            while let Some(Replayed { header, tags, data }) = self.next_record(journal, &mut scan).await? {
                self.note_step();
                bands.marks.extend(header.durability.mark);
                match header.rows {
                    None => self.keep(&mut resealed, &header, &tags, vec![data]).await?,
                    // The footer of a sealed row segment has told it already.
                    Some(rows) if listed.contains_key(&rows.number) => {}
                    Some(rows) => {
                        self.largest_number = self.largest_number.max(rows.number);
                        bands.records.push((header, tags, rows));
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

    async fn read_footer(&self, sealed: &SealedSegment) -> Result<(Footer, Tags), VolumeError> {
        let decompressor = Decompressor::new(self.config);
        loop {
            match footers::read_footer(&decompressor, sealed, footers::Tier::Devices).await {
                // Fewer than k shards: wait, never skip (C11).
                Err(error) if error.kind() == ErrorKind::Unavailable => self.wait(error.to_string()).await?,
                result => return result.map(|(footer, tags, _)| (footer, tags)),
            }
        }
    }

    /// Adds the blocks of a record to `resealed`, which is sealed first if it is full.
    pub(super) async fn keep(
        &mut self,
        resealed: &mut Resealer,
        header: &RecordHeader,
        tags: &Tags,
        data: Vec<Buf>,
    ) -> Result<(), VolumeError> {
        if resealed.would_overflow(header, self.config.tuning.segment_bytes) {
            self.reseal(std::mem::take(resealed)).await?;
        }
        resealed.push(header, tags, data);
        Ok(())
    }

    /// Seals recovered blocks under this generation, versions kept.
    pub(super) async fn reseal(&mut self, content: Resealer) -> Result<(), VolumeError> {
        if content.footer.is_empty() {
            return Ok(());
        }
        let name = self.new_name();
        let footer = Footer { segment: name, entries: content.footer, crcs: content.crcs };
        let bytes = footer.encode_tagged(&content.tags);
        let sealed = sealed_line(&footer, &bytes);
        let mut body = content.body;
        body.push(self.config.buffers.copy_of(&bytes));
        let Holes(holes) = loop {
            match self.config.store.seal(name, body.clone()).await {
                Ok(holes) => break holes,
                Err(error) => self.wait_to_seal(error.into()).await?,
            }
        };
        self.note_step();
        self.index.apply(&changes_of(&footer));
        self.index.list_segment(sealed, &holes, Protection::of(&footer, &content.tags));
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
    pub footer: Vec<FooterEntry>,
    pub crcs: Vec<xsan_types::Crc32c>,
    pub tags: Tags,
}

impl Resealer {
    fn would_overflow(&self, header: &RecordHeader, segment_bytes: u64) -> bool {
        let blocks = self.crcs.len() + header.crcs.len();
        let tags = if self.tags.is_empty() { 0 } else { tag_page_bytes(blocks) };
        let footer = (footer_bytes(self.footer.len() + header.entries.len(), blocks) + tags) as u64;
        !self.footer.is_empty() && blocks as u64 * BLOCK_BYTES + footer > segment_bytes
    }

    fn push(&mut self, header: &RecordHeader, tags: &Tags, data: Vec<Buf>) {
        let blocks = data.iter().flat_map(|piece| piece.chunks(BLOCK_BYTES as usize));
        debug_assert!(blocks.map(crc32c).eq(header.crcs.iter().copied()));
        self.body.extend(data.into_iter().filter(|piece| !piece.is_empty()));
        self.tags.insert(self.crcs.len() as u32.., tags);
        self.crcs.extend_from_slice(&header.crcs);
        self.footer.extend(entries_of(header));
    }
}
