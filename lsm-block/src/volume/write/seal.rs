//! Sealing (P6): writes the shards of a frozen segment, and then enters its name in the manifest of every member.

use super::journal::{Segment, Stage, Written};
use super::{WriteEvent, Writer};
use crate::index::mask_of;
use crate::segment::compressed::Saving;
use crate::segment::tags::{Protection, Tags};
use crate::segment::{BLOCK, Band, EntryKind, Footer};
use crate::store::{GroupLoss, Holes, RowWriter, StoreError};
use crate::volume::context::Event;
use crate::volume::repair::lost_rows::{OpenRows, list_as_lost};
use crate::volume::segments::compression::compress;
use crate::volume::segments::footers::{
    BlockRef, blocks_of, describe_moved, describe_rows, encode_footer, newest_by_address,
};
use crate::volume::segments::memory::MemoryCharge;
use crate::volume::segments::open::OpenSegment;
use crate::volume::shared::{Shared, count};
use futures::FutureExt;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, SealedSegment, SegmentName, SetId};

/// How long to wait for nodes to come back before a seal is tried again, if no change is reported; doubles with every try.
const RETRY_AFTER: Duration = Duration::from_secs(1);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(16);
/// Blocks read at once when rows are written elsewhere.
const EVACUATE_BLOCKS: usize = 256;
/// So many such reads run concurrently: a guest's FLUSH may wait for all of them.
const EVACUATE_READS: usize = 16;

/// What other jobs must know about a segment that was sealed.
pub struct SealOutcome {
    /// The row segment that failed, and whose blocks this one holds. That name is never listed.
    pub replaces: Option<SegmentName>,
    /// Shards are missing.
    pub is_degraded: bool,
}

impl Writer {
    /// Starts the seal of everything that can be sealed.
    pub fn start_seals(&mut self) {
        // Shards would compete for the link with the copy, for which guests wait.
        let is_ready = |segment: &Segment| segment.can_seal() && !self.sets.is_filling();
        let ready: Vec<u64> = self.segments.iter().filter(|(_, s)| is_ready(s)).map(|(&n, _)| n).collect();
        for number in ready {
            let segment = self.segments.get_mut(&number).expect("just listed");
            if segment.end == 0 {
                self.segments.remove(&number);
                self.shared.open.remove(number);
                continue;
            }
            segment.stage = Stage::Sealing;
            let (entries, crcs) = (std::mem::take(&mut segment.entries), std::mem::take(&mut segment.crcs));
            let footer = Footer { segment: segment.name, entries, crcs, tags: Tags::default() };
            let memory = OpenSegment::Journal { records: segment.records.clone(), tags: self.shared.open.tags(number) };
            let seal = seal_journal(Arc::clone(&self.shared), footer, memory);
            // Sending the shards costs more than the writes did, and needs nothing of this worker.
            self.cx.spawn("volume-seal", Some(number), Event::Nothing, seal.map(move |it| seal_ended(number, it)));
        }
        let ready: Vec<u64> = self.row_segments.iter().filter(|(_, s)| s.can_seal()).map(|(&n, _)| n).collect();
        for number in ready {
            self.seal_rows(number);
        }
    }

    fn seal_rows(&mut self, number: u64) {
        let rows = self.row_segments.get_mut(&number).expect("a row segment");
        rows.stage = Stage::Sealing;
        let flushed = rows.acknowledged.iter().take(rows.flushed).copied().filter_map(BlockRef::of);
        let work = RowSeal {
            flushed: flushed.map(|block| block.place.position).collect(),
            shared: Arc::clone(&self.shared),
            name: rows.name,
            last: rows.last,
            tags: self.shared.open.tags(number),
            writer: Arc::clone(&rows.writer),
            blocks: std::mem::take(&mut rows.acknowledged).into_iter().filter_map(BlockRef::of).collect(),
        };
        let seal = work.run(rows.failed);
        self.cx.spawn("volume-seal", None, Event::Nothing, seal.map(move |written| seal_ended(number, written)));
    }

    fn stage_mut(&mut self, number: u64) -> Option<&mut Stage> {
        let rows = self.row_segments.get_mut(&number).map(|rows| &mut rows.stage);
        self.segments.get_mut(&number).map(|segment| &mut segment.stage).or(rows)
    }

    /// Shards of `number` are there: enter the name in the manifests (P6).
    pub(super) fn shards_written(&mut self, number: u64, mut written: Written) {
        count(&self.shared.counters.seals, 1);
        written.sealed.holes = mask_of(&written.holes.0);
        let sealed = written.sealed;
        if let Some(stage) = self.stage_mut(number) {
            *stage = Stage::Manifest { written, answered: 0 };
        }
        self.send_sealed(number, sealed);
    }

    /// Asks every member to enter a name; while the set changes, later.
    pub(super) fn send_sealed(&mut self, number: u64, sealed: SealedSegment) {
        if self.sets.is_changing() {
            return;
        }
        for (member, at) in self.set.members.iter().enumerate() {
            let (set, call) = (self.set.id, self.shared.store.sealed(at.at, sealed));
            self.cx.push(async move { Event::Write(WriteEvent::Entered { set, member, number, result: call.await }) });
        }
    }

    pub(super) fn entered(
        &mut self,
        set: SetId,
        member: usize,
        number: u64,
        result: Result<(), StoreError>,
    ) -> Option<SealOutcome> {
        if set != self.set.id {
            return None;
        }
        if let Err(error) = result {
            self.member_failed(member, &error);
            return None;
        }
        let members = self.set.members.len();
        let Stage::Manifest { answered, .. } = self.stage_mut(number)? else { return None };
        *answered += 1;
        (*answered == members).then(|| self.sealed(number))
    }

    /// The segment is sealed: readers find it in the store from now on.
    pub(super) fn sealed(&mut self, number: u64) -> SealOutcome {
        let (stage, replaces) = match self.segments.remove(&number) {
            Some(segment) => (segment.stage, None),
            None => {
                let rows = self.row_segments.remove(&number).expect("a sealed segment was unsealed before");
                for segment in self.segments.values_mut() {
                    segment.rows.retain(|&pointed| pointed != number);
                }
                let replaces = rows.failed_over().then_some(rows.name);
                (rows.stage, replaces)
            }
        };
        let Stage::Manifest { written: Written { sealed, holes, protection, mut changes, lost }, .. } = stage else {
            unreachable!("sealed after its manifests")
        };
        let is_degraded = !holes.0.is_empty() || !lost.is_empty();
        // First the live list, then the open table: a reader that misses it here finds it there.
        self.shared.index.list_segment(sealed, &holes.0, protection);
        if !lost.is_empty() {
            let name = self.shared.new_name();
            changes.extend(list_as_lost(&self.shared.index, &*self.shared.store, name, &lost, protection));
        }
        match changes.as_slice() {
            [] => self.shared.open.remove(number),
            changes => self.shared.open.replace(number, || self.shared.index.apply(changes)),
        }
        self.manifest.push(sealed);
        SealOutcome { replaces, is_degraded }
    }
}

/// `None`: the owner has stopped.
fn seal_ended(number: u64, written: Option<Written>) -> Event {
    written.map_or(Event::Nothing, |written| Event::Write(WriteEvent::ShardsWritten { number, written }))
}

/// Blocks are sorted by address, so that neighbours are read together. A block that was written again in the same segment is left
/// out: whoever has the segment has the newer one. `None`: the owner has stopped.
async fn seal_journal(shared: Arc<Shared>, journal: Footer, memory: OpenSegment) -> Option<Written> {
    let blocks = newest_by_address(blocks_of(&journal));
    count(&shared.counters.replaced_blocks, (journal.crcs.len() - blocks.len()) as u64);
    let tags = memory.tags().select(blocks.iter().map(|block| block.place.position));
    let (mut footer, mut changes) = describe_moved(journal.segment, &blocks, tags);
    footer.entries.extend(journal.entries.iter().filter(|entry| entry.kind == EntryKind::Zero));
    if blocks.iter().map(|block| block.place.position).eq(0..journal.crcs.len() as u32) {
        changes.clear();
    }
    let mut pieces = Vec::<Buf>::new();
    for block in &blocks {
        let bytes = memory.block(block.place.position).expect("a record has each block of its segment");
        match pieces.last_mut() {
            Some(last) => {
                let apart = last.extend(bytes).err();
                pieces.extend(apart);
            }
            None => pieces.push(bytes),
        }
    }
    let ((tail, mut sealed), protection) = (encode_footer(&shared.buffers, &footer), Protection::of(&footer));
    pieces.push(tail);
    // The seal may wait for long.
    drop((journal, memory, blocks, footer));
    if shared.compresses() {
        (sealed, pieces) = compress(&shared, Saving::Eighth, sealed, pieces).await;
    }
    let holes = seal_until_done(&shared, sealed.name, &pieces).await?;
    Some(Written { sealed, holes, protection, changes, lost: Vec::new() })
}

/// Repeats what a seal needs until it is done, for as long as it takes: too few positions can be reached or there is no space,
/// and the bytes are safe on the open replicas meanwhile. At once when nodes change, else after a pause that grows.
/// `None`: the owner has stopped.
async fn until_done<T, F: Future<Output = Result<T, StoreError>>>(
    shared: &Shared,
    segment: SegmentName,
    call: impl Fn() -> F,
) -> Option<T> {
    let mut pause = RETRY_AFTER;
    loop {
        let mut changes = shared.store.changes();
        let error = match call().await {
            Ok(done) => return Some(done),
            Err(_) if shared.is_stopped() => return None,
            Err(error) => error,
        };
        // No checkpoint ends before this seal, so nothing is freed.
        shared.jobs.is_stuck.fetch_or(error == StoreError::NoSpace, Ordering::Relaxed);
        if shared.should_log_stalled_seal() {
            match error {
                StoreError::Corrupt { .. } => {
                    tracing::error!(%segment, %error, "an open segment is damaged; sealing is postponed")
                }
                _ => tracing::warn!(%segment, %error, "seal waits"),
            }
        }
        let changed = shared.env.timeout(pause, changes.changed()).await.is_some();
        pause = if changed { RETRY_AFTER } else { (pause * 2).min(RETRY_AFTER_MAX) };
    }
}

async fn seal_until_done(shared: &Shared, name: SegmentName, body: &[Buf]) -> Option<Holes> {
    until_done(shared, name, || shared.store.seal(name, body.to_vec())).await
}

/// The seal of a row segment.
struct RowSeal {
    shared: Arc<Shared>,
    name: SegmentName,
    last: Band,
    tags: Tags,
    writer: Arc<dyn RowWriter>,
    /// Those that are acknowledged.
    blocks: Vec<BlockRef>,
    /// The positions of those that are flushed.
    flushed: BTreeSet<u32>,
}

impl RowSeal {
    /// `None`: the owner has stopped.
    async fn run(mut self, failed: bool) -> Option<Written> {
        self.blocks.sort_by_key(|block| block.place.position);
        if !failed {
            match self.finish().await {
                Ok(written) => return Some(written),
                Err(error) => tracing::warn!(segment = %self.name, %error, "finishing rows failed"),
            }
        }
        self.evacuate().await
    }

    /// Fills the last row with zeroes, and puts the footer behind it.
    async fn finish(&self) -> Result<Written, StoreError> {
        let rest = self.last.rest_of_row();
        if rest.blocks() > 0 {
            let zeroes = self.shared.buffers.get_zeroed(rest.blocks() as usize * BLOCK).freeze();
            self.writer.append(rest, vec![zeroes], false).await?;
        }
        let positions = (self.last.segment_bytes() / BLOCK_BYTES) as u32;
        let footer = describe_rows(self.name, &self.blocks, self.tags.clone(), positions);
        let (tail, sealed) = encode_footer(&self.shared.buffers, &footer);
        self.writer.finish(tail).await?;
        let protection = Protection::of(&footer);
        Ok(Written { sealed, holes: Holes::default(), protection, changes: Vec::new(), lost: Vec::new() })
    }

    /// Takes what is acknowledged from memory, or reads it back, and seals it under a new name, versions kept.
    /// The old name is never listed. It is deleted when a registered checkpoint has decided it, not before: until the new name
    /// stands in the manifests, a new owner needs the rows (P7).
    async fn evacuate(self) -> Option<Written> {
        let name = self.shared.new_name();
        let (mut body, mut lost) = (Vec::new(), Vec::new());
        let mut held = MemoryCharge::new(&self.shared.memory);
        let kept = |block: &BlockRef| self.shared.open.tagged_block(&block.place).map(|(bytes, _)| bytes);
        let is_flushed = |block: &BlockRef| self.flushed.contains(&block.place.position);
        let goes_on = |a: &BlockRef, b: &BlockRef| {
            a.place.position + 1 == b.place.position && is_flushed(a) == is_flushed(b) && kept(a).or(kept(b)).is_none()
        };
        let chunks: Vec<_> = self.blocks.chunk_by(goes_on).flat_map(|run| run.chunks(EVACUATE_BLOCKS)).collect();
        for batch in chunks.chunks(EVACUATE_READS) {
            let mut reads = Vec::with_capacity(batch.len());
            for &chunk in batch {
                reads.push(match kept(&chunk[0]) {
                    Some(bytes) => std::future::ready(Ok(bytes)).boxed(),
                    None => {
                        held.add(chunk.len() * BLOCK);
                        self.rows().read(&*self.shared.store, chunk)
                    }
                });
            }
            let results = futures::future::join_all(reads).await;
            for (&chunk, result) in batch.iter().zip(results) {
                let is_loss_sure = is_flushed(&chunk[0]) || !lost.is_empty();
                let read = match result {
                    Ok(bytes) => Some(bytes),
                    Err(_) => until_done(&self.shared, self.name, || self.read_back(chunk, is_loss_sure)).await?,
                };
                match read {
                    Some(bytes) => body.push(bytes),
                    None => self.rescue(chunk, &mut body, &mut lost).await?,
                }
            }
        }
        let tags = self.tags.select(self.blocks.iter().map(|block| block.place.position));
        let (footer, changes) = describe_moved(name, &self.blocks, tags);
        let (tail, sealed) = encode_footer(&self.shared.buffers, &footer);
        body.push(tail);
        let holes = seal_until_done(&self.shared, name, &body).await?;
        Some(Written { sealed, holes, protection: Protection::of(&footer), changes, lost })
    }

    fn rows(&self) -> OpenRows {
        OpenRows { name: self.name, bytes: self.last.segment_bytes() }
    }

    /// `None`: they are gone with too many disks. Rows that may have gone with the power (R7) are left to a new owner.
    async fn read_back(&self, blocks: &[BlockRef], is_loss_sure: bool) -> Result<Option<Buf>, StoreError> {
        let store = &*self.shared.store;
        let read = self.rows().read(store, blocks).await;
        if read.is_err() {
            self.shared.open.note_unreadable(self.name, self.shared.env.now());
        }
        match read {
            Err(StoreError::NotFound)
                if is_loss_sure || store.group_loss(self.name.pg).await == GroupLoss::MarkedLost =>
            {
                Ok(None)
            }
            read => read.map(Some),
        }
    }

    /// `None`: the owner has stopped.
    async fn rescue(&self, blocks: &[BlockRef], body: &mut Vec<Buf>, lost: &mut Vec<BlockRef>) -> Option<()> {
        for &block in blocks {
            let left = until_done(&self.shared, self.name, || self.rows().rescue(&*self.shared.store, block)).await?;
            lost.extend(left.is_none().then_some(block));
            body.push(left.unwrap_or_else(|| self.shared.buffers.get_zeroed(BLOCK).freeze()));
        }
        Some(())
    }
}
