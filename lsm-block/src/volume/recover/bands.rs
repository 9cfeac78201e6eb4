//! Recovers the blocks of records that lie in rows, and classifies the rows that cannot be decoded (P9, docs/design/writes.md#takeover).

use super::Recovery;
use super::apply::{Resealer, entries_of};
use super::suspect::ROWS_MISSING;
use crate::error::VolumeError;
use crate::index::Place;
use crate::segment::tags::{BlockTag, Protection, Tags};
use crate::segment::{Band, FlushMark, Footer, RecordHeader, RowsRef};
use crate::store::{GroupLoss, SegmentRead, StoreError, WantedBy};
use crate::volume::repair::lost_rows::{OpenRows, list_as_lost};
use crate::volume::segments::footers::{BlockRef, changes_of, describe_moved, footer_of_record};
use futures::future::try_join_all;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, BlockRange, ErrorKind, SegmentName};

/// What the journal says about unsealed rows. They are read last, because a mark follows the records that it covers.
#[derive(Default)]
pub(super) struct Bands {
    pub records: Vec<(RecordHeader, RowsRef)>,
    pub marks: Vec<FlushMark>,
}

/// What is found of the band of a record.
enum Found {
    Blocks(Vec<Buf>),
    /// R7 allows its loss.
    Absent,
    /// It is gone, and may have been acknowledged.
    Doubtful,
    /// It was flushed, or more than m of its disks were marked lost. Reads must fail.
    Lost(OpenRows, Vec<BlockRef>),
    /// Devices that are offline may have it.
    Unreachable(StoreError),
}

/// A block of a lost band. Its own shard may be left.
type LostBlock = (OpenRows, BlockRef, BlockTag);

impl Recovery<'_> {
    /// Adds the bands to `resealed` and seals it. `is_intact`: a journal member has kept its power.
    pub(super) async fn recover_bands(
        &mut self,
        bands: Bands,
        is_intact: bool,
        mut resealed: Resealer,
    ) -> Result<(), VolumeError> {
        let (mut lost, mut doubtful) = (Vec::new(), Vec::new());
        // The newest first: it may supersede older ones.
        for (header, rows) in bands.records.iter().rev() {
            while !self.is_superseded(header) {
                match self.read_band(header, *rows, &bands.marks, is_intact).await? {
                    Found::Blocks(data) => self.keep(&mut resealed, header, data).await?,
                    Found::Absent => {}
                    Found::Doubtful => doubtful.push(header),
                    Found::Lost(rows, blocks) => {
                        lost.extend((0..).zip(blocks).map(|(at, block)| (rows, block, header.tags.get(at))))
                    }
                    Found::Unreachable(why) => {
                        if resealed.footer.entries.is_empty() {
                            self.wait(why.to_string()).await?;
                        }
                        // What was read so far may supersede it, but only the index can tell.
                        self.reseal(std::mem::take(&mut resealed)).await?;
                        continue;
                    }
                }
                break;
            }
        }
        self.reseal(resealed).await?;
        self.enter_lost(lost).await?;
        if !doubtful.into_iter().all(|header| self.is_superseded(header)) {
            self.suspicion.get_or_insert(ROWS_MISSING);
        }
        Ok(())
    }

    /// Whether the index has every block of a record, in the same version or a newer one. So it is when its rows were sealed elsewhere.
    fn is_superseded(&self, header: &RecordHeader) -> bool {
        entries_of(header)
            .all(|entry| self.index.supersedes(BlockRange { start: entry.lba, count: entry.count }, entry.version))
    }

    async fn read_band(
        &self,
        header: &RecordHeader,
        rows: RowsRef,
        marks: &[FlushMark],
        is_intact: bool,
    ) -> Result<Found, VolumeError> {
        let store = &self.config.store;
        let band = Band::at(store.data_shards(rows.pg), rows.first_block, header.crcs.len() as u32)
            .ok_or(VolumeError::ReplicaDamaged { segment: header.segment, offset: header.offset })?;
        let segment = SegmentName { number: rows.number, pg: rows.pg, ..header.segment };
        let mut crcs = header.crcs.iter().copied();
        let read = |run: std::ops::Range<u32>| {
            let crcs = crcs.by_ref().take(run.len()).collect();
            store.read(SegmentRead::blocks(segment, band.segment_bytes(), run.start, crcs, WantedBy::Engine))
        };
        let reads: Vec<_> = band.runs().into_iter().map(read).collect();
        let is_flushed =
            || marks.iter().any(|mark| mark.number == rows.number && mark.shard_blocks >= band.shard_blocks().end);
        let found = match try_join_all(reads).await {
            Ok(pieces) => return Ok(Found::Blocks(pieces)),
            Err(error) if error.kind() == ErrorKind::Unavailable => Found::Unreachable(error),
            Err(StoreError::Corrupt { .. } | StoreError::NotFound) => match store.group_loss(rows.pg).await {
                GroupLoss::Tolerated if !is_flushed() => Found::Doubtful,
                GroupLoss::Failed(device) => Found::Unreachable(StoreError::Unavailable { device }),
                GroupLoss::Tolerated | GroupLoss::MarkedLost => Found::Lost(
                    OpenRows { name: segment, bytes: band.segment_bytes() },
                    blocks_of(header, segment, band),
                ),
            },
            Err(error) => return Err(error.into()),
        };
        let is_absent = match header.durability.follows_rows {
            // It was never flushed, and a power loss explains that it is gone.
            true => !is_intact && !is_flushed() && !matches!(found, Found::Lost(..)),
            // An older release sent the record together with the rows, and wrote no marks.
            false => store.lacks_band(segment, band).await,
        };
        if is_absent {
            tracing::info!(%segment, ?band, "discarding incomplete writes that were not flushed");
        }
        Ok(if is_absent { Found::Absent } else { found })
    }

    /// Seals what is left of lost bands, and lists the rest as lost. It comes last: their blocks may have been written again.
    async fn enter_lost(&mut self, blocks: Vec<LostBlock>) -> Result<(), VolumeError> {
        // Half a segment leaves space for any footer.
        for some in blocks.chunks((self.config.tuning.segment_bytes / BLOCK_BYTES / 2) as usize) {
            let (mut body, mut left, mut lost) = (Vec::new(), Vec::new(), Vec::new());
            let mut tags = Tags::default();
            for &(rows, block, tag) in some {
                if self.index.supersedes(BlockRange { start: block.lba, count: 1 }, block.version) {
                    continue;
                }
                let bytes = self.when_available(|| rows.rescue(&*self.config.store, block)).await?;
                if bytes.is_some() {
                    tags.set(left.len() as u32, tag);
                    left.push(block)
                } else {
                    lost.push(block)
                }
                body.extend(bytes);
            }
            let name = self.new_name();
            if !lost.is_empty() {
                let is_encrypted = some.iter().all(|(.., tag)| !tag.is_plain());
                let protection = if is_encrypted { Protection::Encrypted } else { Protection::Plain };
                self.index.apply(&list_as_lost(&self.index, &*self.config.store, name, &lost, protection));
            }
            self.reseal(Resealer { body, footer: describe_moved(name, &left, tags).0 }).await?;
        }
        Ok(())
    }
}

/// The blocks of a record, at their positions in its band of segment `name`.
fn blocks_of(header: &RecordHeader, name: SegmentName, band: Band) -> Vec<BlockRef> {
    let dense = Footer { segment: name, ..footer_of_record(header) };
    let blocks = changes_of(&dense).into_iter().filter_map(BlockRef::of).zip(band.positions());
    blocks.map(|(block, position)| BlockRef { place: Place { position, ..block.place }, ..block }).collect()
}
