//! Finds what is left of a volume: checkpoints that open, segments with a footer, and journal records.

use super::segments::{Kind, Reader, Stored};
use super::{CHUNK_BLOCKS, FOOTERS_AT_ONCE, Salvage, SalvageProgress};
use crate::error::VolumeError;
use crate::index::{Change, Index, SegmentKind};
use crate::segment::Band;
use crate::segment::tags::{Protection, Tags};
use crate::store::stand_ins;
use crate::volume::VolumeConfig;
use crate::volume::recover::replay::{self, Replayed};
use crate::volume::segments::footers::{changes_of, footer_of_record};
use crate::volume::snapshot::with_retries;
use futures::future::{join_all, try_join_all};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::watch;
use xsan_env::Buf;
use xsan_types::{
    BLOCK_BYTES, CheckpointRef, ClosedMember, DeviceId, Generation, MemberState, Register, SealedSegment, SegmentName,
    Version,
};

/// Checkpoints of the volume itself that are used. Each keeps its live list in memory.
const CHECKPOINTS_MAX: usize = 2;

/// A checkpoint that opens.
pub(super) struct Checkpoint {
    pub index: Index,
    pub horizon: Version,
    /// Of the owner that wrote it.
    pub generation: Generation,
}

/// A segment or a journal record.
pub(super) struct Source {
    pub content: Content,
    /// Of the owner that stored it.
    pub generation: Generation,
    /// All its changes lie within these.
    pub blocks: Range<u64>,
}

pub(super) enum Content {
    /// Its footer is read again when it is needed.
    Segment(SealedSegment, Protection),
    /// A record and its blocks.
    Inline(Buf, Tags, Vec<Change>),
    /// A record whose blocks lie in a band of rows.
    Rows(Stored, Band, Tags, Vec<Change>),
}

impl Source {
    /// `None`: the footer cannot be read any more.
    pub async fn changes(&self, reader: &Reader<'_>) -> Result<Option<Vec<Change>>, VolumeError> {
        Ok(match &self.content {
            Content::Segment(sealed, _) => reader.footer(sealed).await?.map(|footer| changes_of(&footer)),
            Content::Inline(.., changes) | Content::Rows(.., changes) => Some(changes.clone()),
        })
    }
}

/// What is known of a sealed segment before it is read.
#[derive(Default)]
pub(super) struct Known {
    shards: usize,
    pub shard_bytes: u64,
    description: Option<SealedSegment>,
    is_index: bool,
    /// Only a pin lists it, so it may have been packed and deleted (docs/design/space.md#packs).
    may_be_packed: bool,
}

type Inventory = BTreeMap<SegmentName, Known>;

pub(super) struct Survey {
    pub register: Register,
    /// Newest first.
    pub checkpoints: Vec<Checkpoint>,
    /// Those with the most shards last: of equal versions the last one is taken.
    pub sources: Vec<Source>,
    /// How many changes begin in each chunk of the target.
    pub versions: BTreeMap<u64, u64>,
    /// The first checkpoint is the registered one, and every change since is among the sources.
    pub is_current: bool,
    pub notes: Vec<String>,
    is_checkpointed: bool,
    /// Blocks of the target.
    end: u64,
    /// The block behind the last one that any source has data for.
    data_end: u64,
}

pub(super) async fn read_register(config: &VolumeConfig) -> Result<Register, VolumeError> {
    with_retries(config, || config.registers.read(config.id)).await
}

impl Survey {
    pub async fn take(
        salvage: &Salvage,
        reader: &Reader<'_>,
        end: u64,
        progress: &watch::Sender<SalvageProgress>,
    ) -> Result<Self, VolumeError> {
        let config = &salvage.source;
        let (mut inventory, listed_generation, silent) = list_shards(config).await;
        // After the listing: then only an outdated register has an older generation than a name.
        let register = read_register(config).await?;
        let mut survey = Self {
            register,
            checkpoints: Vec::new(),
            sources: Vec::new(),
            versions: BTreeMap::new(),
            is_current: true,
            notes: Vec::new(),
            is_checkpointed: salvage.is_checkpointed,
            end,
            data_end: 0,
        };
        if silent > 0 {
            survey.notes.push(format!("{silent} device(s) did not list their shards"));
        }
        if salvage.is_suspect {
            survey.doubt("the source is suspect: its newest writes may be missing".into());
        }
        if listed_generation > survey.register.generation {
            survey.doubt("the disks hold newer data than the metadata knows of; its journal is not read".into());
        }
        survey.open_checkpoints(salvage, reader, &mut inventory).await?;
        if !salvage.is_checkpointed {
            survey.read_journal(reader, &mut inventory).await?;
        }
        survey.look_for_cold(config, &mut inventory).await;
        survey.read_footers(reader, inventory, progress).await?;
        if !survey.is_current && survey.data_end > end {
            let size = survey.data_end * BLOCK_BYTES;
            survey.notes.push(format!("data beyond the new volume's end is not copied; `--size {size}` includes it"));
        }
        Ok(survey)
    }

    /// Any block may have a newer version than the one that is found.
    fn doubt(&mut self, why: String) {
        self.is_current = false;
        if !self.notes.contains(&why) {
            self.notes.push(why);
        }
    }

    /// Whether a segment may hold changes that the registered checkpoint lacks.
    fn may_be_newer(&self, name: SegmentName) -> bool {
        let is_undecided =
            |root: CheckpointRef| name.number >= root.border && name.generation >= root.segment.generation;
        !self.is_checkpointed && self.register.checkpoint.is_none_or(is_undecided)
    }

    /// The footer of a source was readable, and is no longer.
    pub fn source_vanished(&mut self, at: usize) {
        if matches!(self.sources[at].content, Content::Segment(sealed, _) if self.may_be_newer(sealed.name)) {
            self.doubt("a segment became unreadable during the salvage".into());
        }
    }

    async fn open_checkpoints(
        &mut self,
        salvage: &Salvage,
        reader: &Reader<'_>,
        inventory: &mut Inventory,
    ) -> Result<(), VolumeError> {
        let config = &salvage.source;
        let registered = self.register.checkpoint;
        let mut roots: Vec<CheckpointRef> = registered.iter().chain(&self.register.pins).copied().collect();
        roots.sort_by_key(|root| std::cmp::Reverse(root.segment.number));
        roots.dedup();
        for root in roots.iter().filter(|root| root.segment.volume == config.id) {
            inventory.entry(root.segment).or_default().is_index = true;
        }
        if registered.is_none() {
            let index = Index::new(config.id, Arc::clone(&config.store), Arc::clone(&config.cache));
            self.checkpoints.push(Checkpoint { index, horizon: Version::default(), generation: Generation(0) });
        }
        for root in roots {
            if self.checkpoints.len() < CHECKPOINTS_MAX
                && !self.open_checkpoint(reader, root, inventory).await?
                && Some(root) == registered
            {
                self.doubt("the current checkpoint of the index cannot be read".into());
            }
        }
        if let Some(origin) = salvage.origin
            && !self.open_checkpoint(reader, origin, inventory).await?
        {
            self.notes.push("the snapshot that the source was cloned from cannot be read".into());
        }
        Ok(())
    }

    /// `false`: it is lost.
    async fn open_checkpoint(
        &mut self,
        reader: &Reader<'_>,
        root: CheckpointRef,
        inventory: &mut Inventory,
    ) -> Result<bool, VolumeError> {
        let config = reader.config;
        let open = || config.open_index(root.segment.volume, root);
        let Some(index) = reader.unless_lost(open).await? else { return Ok(false) };
        // A parent's segments also hold what it wrote after the clone was made: their footers do not count.
        for record in index.segments().into_iter().filter(|record| record.sealed.name.volume == config.id) {
            let known = inventory.entry(record.sealed.name).or_default();
            match record.kind {
                SegmentKind::Data => {
                    known.may_be_packed |= known.description.is_none() && Some(root) != self.register.checkpoint;
                    known.description = Some(record.sealed);
                }
                SegmentKind::Index => known.is_index = true,
            }
        }
        self.checkpoints.push(Checkpoint { horizon: index.horizon(), index, generation: root.segment.generation });
        Ok(true)
    }

    /// Reads the members of all sets older than the register's generation. Its new owner closes the same ones, so this fences
    /// neither the current owner nor a later one.
    async fn read_journal(&mut self, reader: &Reader<'_>, inventory: &mut Inventory) -> Result<(), VolumeError> {
        let config = reader.config;
        let (devices, generation) = (config.store.devices(), self.register.generation);
        let closes: Vec<_> = devices.iter().map(|device| config.store.close(*device, config.id, generation)).collect();
        let mut members: Vec<(DeviceId, ClosedMember)> = Vec::new();
        for (device, answer) in devices.into_iter().zip(join_all(closes).await) {
            let older = answer.into_iter().flatten().filter(|member| member.set.generation < generation);
            members.extend(older.map(|member| (device, member)));
        }
        if let Some(set) = &self.register.set {
            let answered = || members.iter().filter(|(_, member)| member.set == set.id);
            match answered().map(|(_, member)| member.state).max() {
                None => self.doubt("the journal cannot be read: writes that were not sealed are missing".into()),
                // As in P10, step 3: a member that has lost power may lack acknowledged writes.
                Some(state) if state < MemberState::Whole && answered().count() < set.members.len() => {
                    self.doubt("a copy of the journal is offline or lost: it may have had newer writes".into());
                }
                Some(_) => {}
            }
        }
        let mut sealed = BTreeSet::new();
        for line in members.iter().flat_map(|(_, member)| &member.manifest) {
            inventory.entry(line.name).or_default().description = Some(*line);
            sealed.insert(line.name);
        }
        let open = members.iter().flat_map(|(_, member)| &member.replicas).map(|replica| replica.segment);
        for name in &open.collect::<BTreeSet<_>>() - &sealed {
            let mut scan = replay::Scan::new(config, name, &members);
            let is_intact = loop {
                match scan.next().await {
                    Ok(Some(record)) => self.add_record(reader, record, &sealed).await?,
                    Ok(None) => {
                        break scan
                            .tail()
                            .await
                            .is_ok_and(|tail| !tail.was_flushed && tail.damaged.len() < scan.copies());
                    }
                    Err(_) => break false,
                }
            };
            if !is_intact && self.may_be_newer(name) {
                self.doubt("the journal can be read only in part: its newest writes may be missing".into());
            }
        }
        Ok(())
    }

    async fn add_record(
        &mut self,
        reader: &Reader<'_>,
        record: Replayed,
        sealed: &BTreeSet<SegmentName>,
    ) -> Result<(), VolumeError> {
        let config = reader.config;
        let (header, generation) = (&record.header, record.header.segment.generation);
        let mut changes = changes_of(&footer_of_record(header));
        let Some(rows) = header.rows else {
            let (blocks, tags) = (self.count(&changes), record.header.tags);
            self.sources.push(Source { content: Content::Inline(record.data, tags, changes), generation, blocks });
            return Ok(());
        };
        let name = SegmentName { number: rows.number, pg: rows.pg, ..header.segment };
        let Some(band) = Band::at(config.store.data_shards(rows.pg), rows.first_block, header.crcs.len() as u32) else {
            self.doubt("a journal record is damaged: its writes are missing".into());
            return Ok(());
        };
        // Its footer has the same changes.
        if sealed.contains(&name) {
            return Ok(());
        }
        // Rows that a power loss has torn must not hide the flushed versions of their blocks (P9).
        let (stored, mut crcs) = (Stored::raw(name, band.segment_bytes()), header.crcs.iter().copied());
        for run in band.runs() {
            let crcs = crcs.by_ref().take(run.len()).collect();
            if reader.blocks(stored, run.start, crcs).await?.is_none() {
                if self.may_be_newer(name) {
                    self.doubt("some unsealed writes cannot be read: older data takes their place".into());
                }
                return Ok(());
            }
        }
        let places = changes.iter_mut().filter_map(|change| match change {
            Change::Data { place, .. } => Some(place),
            Change::Zero { .. } => None,
        });
        places.zip(band.positions()).for_each(|(place, position)| place.position = position);
        let (blocks, tags) = (self.count(&changes), record.header.tags);
        self.sources.push(Source { content: Content::Rows(stored, band, tags, changes), generation, blocks });
        Ok(())
    }

    /// The bucket's list gives no lengths, so the footer of a segment that is only there cannot be found.
    async fn look_for_cold(&mut self, config: &VolumeConfig, inventory: &mut Inventory) {
        let listed = config.store.list_cold(config.id).await;
        let cold: BTreeSet<SegmentName> = listed.iter().flatten().copied().collect();
        inventory.retain(|name, known| !known.may_be_packed || known.shards > 0 || cold.contains(name));
        let Ok(mut names) = listed else {
            return self.notes.push("the pool's bucket does not list its segments".into());
        };
        names.retain(|name| !inventory.contains_key(name));
        if !names.is_empty() {
            let count = names.len();
            self.notes.push(format!(
                "{count} segment(s) in the pool's bucket are not read: no readable checkpoint lists them"
            ));
        }
    }

    async fn read_footers(
        &mut self,
        reader: &Reader<'_>,
        inventory: Inventory,
        progress: &watch::Sender<SalvageProgress>,
    ) -> Result<(), VolumeError> {
        let config = reader.config;
        let mut segments: Vec<(SegmentName, Known)> =
            inventory.into_iter().filter(|(_, known)| !known.is_index).collect();
        segments.sort_by_key(|(_, known)| known.shards);
        let bytes = |(name, known): &(SegmentName, Known)| match known.description {
            Some(sealed) => sealed.bytes,
            None => known.shard_bytes.saturating_mul(config.store.data_shards(name.pg) as u64),
        };
        let sum = |segments: &[(SegmentName, Known)]| segments.iter().map(bytes).fold(0, u64::saturating_add);
        progress.send_modify(|progress| progress.total_bytes = sum(&segments));
        let mut unreadable = 0;
        for some in segments.chunks(FOOTERS_AT_ONCE) {
            let reads: Vec<_> = some.iter().map(|(name, known)| examine(reader, *name, known)).collect();
            for (&(name, _), kind) in some.iter().zip(try_join_all(reads).await?) {
                match kind {
                    Kind::Data(sealed, footer) => {
                        let blocks = self.count(&changes_of(&footer));
                        let content = Content::Segment(sealed, Protection::of(&footer));
                        self.sources.push(Source { content, generation: name.generation, blocks });
                    }
                    Kind::Index => {
                        let is_after_root =
                            self.register.checkpoint.is_none_or(|root| name.number > root.segment.number);
                        if is_after_root && self.may_be_newer(name) {
                            self.doubt("the disks hold a newer checkpoint than the registered one".into());
                        }
                    }
                    Kind::Unreadable if self.may_be_newer(name) => {
                        unreadable += 1;
                        self.doubt("a segment that is newer than the checkpoint cannot be read".into());
                    }
                    Kind::Unreadable => unreadable += 1,
                }
            }
            progress.send_modify(|progress| progress.done_bytes = progress.done_bytes.saturating_add(sum(some)));
            xsan_env::yield_now().await;
        }
        if unreadable > 0 {
            self.notes.push(format!("{unreadable} segment(s) have no readable list of their blocks"));
        }
        Ok(())
    }

    /// Counts the changes of a source. Returns the blocks within which they lie.
    fn count(&mut self, changes: &[Change]) -> Range<u64> {
        let (mut start, mut end) = (u64::MAX, 0);
        for change in changes {
            let blocks = change.range().start.0..change.range().end().0;
            (start, end) = (start.min(blocks.start), end.max(blocks.end));
            if blocks.start < self.end {
                *self.versions.entry(blocks.start / CHUNK_BLOCKS).or_default() += 1;
            }
            if matches!(change, Change::Data { .. }) {
                self.data_end = self.data_end.max(blocks.end);
            }
        }
        start.min(end)..end
    }
}

async fn examine(reader: &Reader<'_>, name: SegmentName, known: &Known) -> Result<Kind, VolumeError> {
    match known.description {
        Some(sealed) => reader.described(sealed).await,
        None => reader.identify(name, known.shard_bytes).await,
    }
}

/// The sealed segments on the devices, the newest generation of any shard, and how many devices failed to list theirs.
pub(super) async fn list_shards(config: &VolumeConfig) -> (Inventory, Generation, usize) {
    let (mut inventory, mut generation, mut silent) = (Inventory::new(), Generation(0), 0);
    for device in config.store.devices() {
        let mut after = None;
        loop {
            let page = config.store.list(device, config.id, after).await;
            silent += usize::from(page.is_err());
            let page = page.unwrap_or_default();
            let Some(last) = page.last() else { break };
            after = Some(last.shard);
            for held in page {
                generation = generation.max(held.shard.segment.generation);
                if !held.open {
                    let shard = stand_ins::original(held.shard.segment).unwrap_or(held.shard);
                    let known = inventory.entry(shard.segment).or_default();
                    (known.shards, known.shard_bytes) = (known.shards + 1, held.bytes);
                }
            }
        }
    }
    (inventory, generation, silent)
}
