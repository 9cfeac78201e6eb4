//! Reads the blocks of listed data segments, wherever they are stored: under their own name, or in a pack (docs/design/space.md#packs).
//!
//! Only a segment's owner knows its current location. Snapshots and clones have a copy of an older live list, so after a failed
//! read they look the segment up in the owner's registered checkpoint.

use super::compression::Decompressor;
use super::footers::{BlockRef, Tier, blocks_of, read_footer};
use super::tag_pages::TagPages;
use crate::error::VolumeError;
use crate::index::{Index, MapRef, PageKey, Place, SegmentLocation};
use crate::segment::map::{BlockMap, MapError, decode_maps};
use crate::segment::tags::{BlockTag, Protection, Tags};
use crate::store::Cooling;
use crate::store::{Check, SegmentRead, StoreError, StoreResult, WantedBy};
use crate::volume::VolumeConfig;
use crate::volume::repair::losses::Losses;
use crate::volume::salvage::packs::{FoundPacks, find_packs};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use xsan_env::Buf;
use xsan_env::runtime::BoxFuture;
use xsan_types::{
    BLOCK_BYTES, CheckpointRef, Crc32c, ErrorKind, RegisterError, SealedSegment, SegmentName, VolumeId, VolumeState,
};

/// How long one attempt waits for the register.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Consecutive blocks of a segment, and how they are read.
#[derive(Clone)]
pub struct Blocks {
    pub position: u32,
    pub crcs: Vec<Crc32c>,
    pub wanted_by: WantedBy,
    /// A failure is final for the caller, so the bucket and the segment's owner are asked too.
    pub is_thorough: bool,
}

/// What the footer of a stored segment says.
pub struct Description {
    name: SegmentName,
    /// Of all positions.
    pub crcs: Arc<[Crc32c]>,
    pub tags: Arc<Tags>,
    blocks: Vec<BlockRef>,
}

/// A logical segment with the footer and the map that describe it.
pub struct Contents {
    pub location: SegmentLocation,
    pub stored: Arc<Description>,
    pub map: Option<BlockMap>,
}

impl Contents {
    /// The blocks that it still has, at their logical places and in that order.
    pub fn blocks(&self) -> Vec<BlockRef> {
        let stored = &self.stored.blocks;
        let Some(map) = &self.map else { return stored.clone() };
        let logical = |(position, packed): (u32, u32)| {
            let block = stored[stored.binary_search_by_key(&packed, |block| block.place.position).ok()?];
            Some(BlockRef { place: Place { number: map.number, position, ..block.place }, ..block })
        };
        map.positions().filter_map(logical).collect()
    }
}

/// What is known of the segments of another owner.
enum List {
    /// Its registered checkpoint.
    Registered(Box<Index>),
    /// That checkpoint is lost, and these packs were on the online devices at this count of node changes.
    Found(FoundPacks, u64),
}

impl List {
    fn locate(&self, name: SegmentName) -> Option<SegmentLocation> {
        match self {
            Self::Registered(index) => index.locate(name.number).filter(|location| location.name == name),
            Self::Found(packs, _) => {
                let &(stored, protection, map) = packs.get(&name.number)?;
                Some(SegmentLocation { name, stored, is_cold: false, map: Some(map), protection })
            }
        }
    }
}

/// Reads something of blocks by their positions in the stored segment. The locations are the listed one, and the one to try.
type ReadStored<T> = fn(&Arc<SegmentReader>, &SegmentLocation, &SegmentLocation, Blocks) -> StoreResult<T>;

/// The result of the last refresh of a list, and the last request that it answers.
type Refreshed = (u64, Result<(), StoreError>);

/// Reads segments for one volume, snapshot or salvage.
pub struct SegmentReader {
    config: VolumeConfig,
    pub decompressor: Arc<Decompressor>,
    tag_pages: TagPages,
    /// The volume that the caller owns: the locations of its segments are current.
    owned: Option<VolumeId>,
    losses: Losses,
    /// Each with the checkpoint that was registered when it was read.
    lists: Mutex<BTreeMap<VolumeId, (CheckpointRef, List)>>,
    /// Stored segments that failed although the register confirmed their location. Only kept for a salvage.
    confirmed: Option<Mutex<BTreeSet<SegmentName>>>,
    /// Counts requests for a refresh. One refresh answers all that came before it began.
    requests: AtomicU64,
    refreshed: tokio::sync::Mutex<BTreeMap<VolumeId, Refreshed>>,
}

impl SegmentReader {
    /// For the owner of the volume. Failed reads of cold segments are noted in `losses`.
    pub fn for_owner(config: &VolumeConfig, losses: Losses) -> Arc<Self> {
        Arc::new(Self::new(config, Some(config.id), losses))
    }

    /// For a checkpoint that may not be the registered one.
    pub fn for_checkpoint(config: &VolumeConfig) -> Arc<Self> {
        Arc::new(Self::new(config, None, Losses::default()))
    }

    /// The same, but the register is asked once per damaged segment, and not for each of its blocks.
    pub fn for_salvage(config: &VolumeConfig) -> Arc<Self> {
        Arc::new(Self { confirmed: Some(Mutex::default()), ..Self::new(config, None, Losses::default()) })
    }

    fn new(config: &VolumeConfig, owned: Option<VolumeId>, losses: Losses) -> Self {
        let (lists, confirmed, requests, refreshed) = Default::default();
        let decompressor = Decompressor::new(config);
        let tag_pages = TagPages::new(&config.cache, &decompressor.loan);
        Self { config: config.clone(), decompressor, tag_pages, owned, losses, lists, confirmed, requests, refreshed }
    }

    /// Begins to read verified blocks. `NotFound` also means that they were dropped from a pack as unneeded.
    pub fn read(self: &Arc<Self>, listed: SegmentLocation, blocks: Blocks) -> StoreResult<Buf> {
        self.follow(listed, blocks, |this, listed, at, blocks| this.read_stored(listed, at, blocks))
    }

    /// What blocks take in a compressed segment of the owned volume.
    pub fn compressed_bytes(self: &Arc<Self>, listed: SegmentLocation, blocks: Blocks) -> StoreResult<usize> {
        self.read_at(&listed, listed, blocks, |this, _, at, blocks| {
            let (decompressor, end) = (Arc::clone(&this.decompressor), blocks.position + blocks.crcs.len() as u32);
            let read =
                SegmentRead::blocks(at.stored.name, at.stored.bytes, blocks.position, blocks.crcs, blocks.wanted_by);
            Box::pin(async move { Ok(decompressor.places(&read, end).await?.iter().map(Range::len).sum()) })
        })
    }

    /// Begins to read the tags of blocks.
    pub fn tags(self: &Arc<Self>, listed: SegmentLocation, blocks: Blocks) -> StoreResult<Vec<BlockTag>> {
        match listed.protection {
            // Packing encrypts nothing, so its location does not matter.
            Protection::Plain => self.stored_tags(&listed, &listed, blocks),
            _ => self.follow(listed, blocks, Self::stored_tags),
        }
    }

    /// Reads tags by the positions of the stored segment of `at`, from the pages of its footer. Only guests use the cache:
    /// a check for lost data must ask the devices.
    pub fn stored_tags(
        self: &Arc<Self>,
        listed: &SegmentLocation,
        at: &SegmentLocation,
        blocks: Blocks,
    ) -> StoreResult<Vec<BlockTag>> {
        let (this, listed, at) = (Arc::clone(self), *listed, *at);
        Box::pin(async move {
            let Blocks { position, ref crcs, wanted_by, is_thorough } = blocks;
            if at.protection == Protection::Plain {
                return Ok(vec![BlockTag::default(); crcs.len()]);
            }
            let read =
                |position, crcs| this.read_stored(&listed, &at, Blocks { position, crcs, wanted_by, is_thorough });
            let positions = position..position + crcs.len() as u32;
            this.tag_pages.tags(at.stored, positions, wanted_by == WantedBy::Guest, is_thorough, read).await
        })
    }

    /// Reads from wherever the segment is now.
    fn follow<T: Send + 'static>(
        self: &Arc<Self>,
        listed: SegmentLocation,
        blocks: Blocks,
        how: ReadStored<T>,
    ) -> StoreResult<T> {
        let mut location = self.newest_known(listed);
        if self.is_current(&listed) || !blocks.is_thorough {
            return self.read_at(&listed, location, blocks, how);
        }
        // The bucket may hang, so it is not asked for a segment that may have moved. A cold one moves only in a recall.
        let may_have_moved = !location.is_cold || !matches!(self.config.store.cooling(), Cooling::After(_));
        let from_devices = Blocks { is_thorough: false, ..blocks.clone() };
        let (this, first) =
            (Arc::clone(self), (!location.is_cold).then(|| self.read_at(&listed, location, from_devices, how)));
        Box::pin(async move {
            if let Some(first) = first
                && let Ok(bytes) = first.await
            {
                return Ok(bytes);
            }
            if may_have_moved {
                location = Box::pin(this.last_known(location)).await;
            }
            loop {
                match this.read_at(&listed, location, blocks.clone(), how).await {
                    Ok(bytes) => return Ok(bytes),
                    Err(error) => location = Box::pin(this.relocate(&location, error)).await?,
                }
            }
        })
    }

    /// Whether a segment is stored on devices, uncompressed and under its own name.
    pub fn is_plain(location: &SegmentLocation) -> bool {
        location.map.is_none() && !location.is_cold && !location.stored.is_compressed()
    }

    /// Begins to read positions of a plain segment. The caller verifies them (R6). `None`: it has moved, or the read has failed.
    pub fn read_unverified(
        &self,
        listed: SegmentLocation,
        positions: Range<u32>,
        wanted_by: WantedBy,
    ) -> BoxFuture<'static, Option<Buf>> {
        let location = self.newest_known(listed);
        if !Self::is_plain(&location) {
            return Box::pin(std::future::ready(None));
        }
        let SealedSegment { name, bytes, .. } = location.stored;
        let read = SegmentRead::new(name, bytes, positions.start.into(), positions.len(), Check::Unverified);
        let read = self.config.store.read(SegmentRead { wanted_by, ..read });
        Box::pin(async move { read.await.ok() })
    }

    fn read_at<T: Send + 'static>(
        self: &Arc<Self>,
        listed: &SegmentLocation,
        at: SegmentLocation,
        blocks: Blocks,
        how: ReadStored<T>,
    ) -> StoreResult<T> {
        let Some(map) = at.map else { return how(self, listed, &at, blocks) };
        let (this, listed) = (Arc::clone(self), *listed);
        Box::pin(async move {
            let map = this.map(&listed, &at, map, &blocks).await?;
            let position = map.translate(blocks.position, blocks.crcs.len() as u32).ok_or(StoreError::NotFound)?;
            how(&this, &listed, &at, Blocks { position, ..blocks }).await
        })
    }

    /// Reads by the positions of the stored segment of `at`. `listed` is what the caller's own list says.
    pub fn read_stored(
        self: &Arc<Self>,
        listed: &SegmentLocation,
        at: &SegmentLocation,
        blocks: Blocks,
    ) -> StoreResult<Buf> {
        let (stored, wanted) = (at.stored, blocks.position..blocks.position.saturating_add(blocks.crcs.len() as u32));
        let read = SegmentRead::blocks(stored.name, stored.bytes, blocks.position, blocks.crcs, blocks.wanted_by);
        let read = SegmentRead { may_be_cold: blocks.is_thorough, is_cold: at.is_cold, ..read };
        let read = self.decompressor.read(read, stored.is_compressed());
        // Whether a bucket has lost a segment is known only by reading it there.
        if !listed.is_cold || listed.stored.name != stored.name {
            return read;
        }
        let (this, at) = (Arc::clone(self), *at);
        let unless_recalled = async move {
            match read.await {
                Err(error @ StoreError::Corrupt { .. }) => {
                    this.relocate(&at, error).await.and(Err(StoreError::NotFound))
                }
                result => result,
            }
        };
        self.losses.watch(stored.name.number, wanted, Box::pin(unless_recalled))
    }

    async fn map(
        self: &Arc<Self>,
        listed: &SegmentLocation,
        at: &SegmentLocation,
        MapRef { position, crc }: MapRef,
        &Blocks { wanted_by, is_thorough, .. }: &Blocks,
    ) -> Result<BlockMap, StoreError> {
        let (cache, segment) = (&self.config.cache, at.stored.name);
        let key = PageKey::of_block(segment, position, crc);
        let page = match cache.maps(&key) {
            Some(page) => page,
            None => {
                let read = self.read_stored(listed, at, Blocks { position, crcs: vec![crc], wanted_by, is_thorough });
                let page = read.await?;
                self.decompressor.loan.add(key);
                cache.insert_maps(key, &page)
            }
        };
        match decode_maps(&page, |number| number == at.name.number).map(|mut maps| maps.pop()) {
            Ok(Some(map)) => Ok(map),
            Err(MapError::Newer) => Err(StoreError::Internal),
            _ => Err(StoreError::Corrupt { segment, offset: u64::from(position) * BLOCK_BYTES }),
        }
    }

    /// Reads what describes a segment. `known` is a footer that need not be read again.
    pub async fn contents(
        self: &Arc<Self>,
        listed: SegmentLocation,
        known: Option<Arc<Description>>,
    ) -> Result<Contents, VolumeError> {
        let mut location = self.last_known(listed).await;
        loop {
            match self.contents_at(&listed, location, known.clone()).await {
                Err(VolumeError::Store(error)) => location = self.relocate(&location, error).await?,
                result => return result,
            }
        }
    }

    async fn contents_at(
        self: &Arc<Self>,
        listed: &SegmentLocation,
        location: SegmentLocation,
        known: Option<Arc<Description>>,
    ) -> Result<Contents, VolumeError> {
        let stored = match known.filter(|known| known.name == location.stored.name) {
            Some(known) => known,
            None => {
                let tier = if location.is_cold { Tier::Cold } else { Tier::Either };
                let (footer, _) = read_footer(&self.decompressor, &location.stored, tier, WantedBy::Engine).await?;
                let blocks = blocks_of(&footer);
                Arc::new(Description {
                    name: footer.segment,
                    crcs: footer.crcs.into(),
                    tags: footer.tags.into(),
                    blocks,
                })
            }
        };
        let how = Blocks { position: 0, crcs: Vec::new(), wanted_by: WantedBy::Background, is_thorough: true };
        let map = match location.map {
            Some(map) => Some(self.map(listed, &location, map, &how).await?),
            None => None,
        };
        Ok(Contents { location, stored, map })
    }

    fn is_current(&self, location: &SegmentLocation) -> bool {
        self.owned == Some(location.name.volume)
    }

    fn lists(&self) -> MutexGuard<'_, BTreeMap<VolumeId, (CheckpointRef, List)>> {
        self.lists.lock().expect("lists lock")
    }

    fn newest_known(&self, location: SegmentLocation) -> SegmentLocation {
        if self.is_current(&location) {
            return location;
        }
        let known = self.lists().get(&location.name.volume).and_then(|(_, list)| list.locate(location.name));
        // A segment only ever moves to a newer pack.
        known.filter(|known| known.stored.name.number >= location.stored.name.number).unwrap_or(location)
    }

    /// The location according to this host's copy of the metadata. That needs no quorum, but may be outdated too.
    async fn last_known(&self, location: SegmentLocation) -> SegmentLocation {
        let volume = location.name.volume;
        let is_newer = |checkpoint: &CheckpointRef| {
            self.lists().get(&volume).is_none_or(|(known, _)| known.segment.number < checkpoint.segment.number)
        };
        if !self.is_current(&location)
            && let Some(checkpoint) = self.config.registers.last_known_checkpoint(volume).filter(is_newer)
        {
            let _alone = self.refreshed.lock().await;
            if is_newer(&checkpoint)
                && let Ok(index) = self.config.open_index(volume, checkpoint).await
            {
                self.lists().insert(volume, (checkpoint, List::Registered(Box::new(index))));
            }
        }
        self.newest_known(location)
    }

    /// The new location of a segment whose read has failed with `error`. If it has not moved, the error that the caller reports.
    pub async fn relocate(&self, tried: &SegmentLocation, error: StoreError) -> Result<SegmentLocation, StoreError> {
        // A read that knows its segment to be cold waits for a bucket that denies the object.
        let has_moved = |location: &SegmentLocation| {
            location.stored.name != tried.stored.name || location.is_cold && !tried.is_cold
        };
        if self.is_current(tried) {
            return Err(error);
        }
        if let Some(location) = Some(self.last_known(*tried).await).filter(has_moved) {
            return Ok(location);
        }
        let confirmed = || self.confirmed.as_ref().map(|names| names.lock().expect("confirmed lock"));
        if confirmed().is_some_and(|names| names.contains(&tried.stored.name)) {
            return Err(error);
        }
        if let Err(unknown) = self.refresh(tried.name.volume).await {
            // Nothing is lost as long as it may only have moved.
            return Err(if error.kind() == ErrorKind::Unavailable { error } else { unknown });
        }
        if let Some(location) = Some(self.newest_known(*tried)).filter(has_moved) {
            return Ok(location);
        }
        if let Some(mut names) = confirmed().filter(|_| error.kind() != ErrorKind::Unavailable) {
            names.insert(tried.stored.name);
        }
        let is_released = matches!(
            self.lists().get(&tried.name.volume),
            Some((_, list @ List::Registered(_))) if list.locate(tried.name).is_none()
        );
        Err(if is_released { StoreError::NotFound } else { error })
    }

    /// Afterwards the list of `volume` is no older than the call.
    async fn refresh(&self, volume: VolumeId) -> Result<(), StoreError> {
        let request = self.requests.fetch_add(1, Ordering::SeqCst) + 1;
        let mut refreshed = self.refreshed.lock().await;
        if let Some((_, result)) = refreshed.get(&volume).filter(|(answered, _)| *answered >= request) {
            return result.clone();
        }
        let answered = self.requests.load(Ordering::SeqCst);
        let result = self.read_list(volume).await;
        refreshed.insert(volume, (answered, result.clone()));
        result
    }

    async fn read_list(&self, volume: VolumeId) -> Result<(), StoreError> {
        let mut unreadable = None;
        while let Some(checkpoint) = self.registered(volume).await? {
            let changes = *self.config.store.changes().borrow();
            let is_outdated = |list: &List| matches!(list, List::Found(_, searched) if *searched != changes);
            if self.lists().get(&volume).is_some_and(|(known, list)| *known == checkpoint && !is_outdated(list)) {
                break;
            }
            let list = if unreadable == Some(checkpoint) {
                let config = VolumeConfig { id: volume, ..self.config.clone() };
                List::Found(find_packs(&config).await.map_err(|_| StoreError::Unlocated)?, changes)
            } else {
                match self.config.open_index(volume, checkpoint).await {
                    Ok(index) => List::Registered(Box::new(index)),
                    Err(error) if error.kind() == ErrorKind::Unavailable => return Err(StoreError::Unlocated),
                    // A newer checkpoint may have replaced it.
                    Err(_) => {
                        unreadable = Some(checkpoint);
                        continue;
                    }
                }
            };
            self.lists().insert(volume, (checkpoint, list));
            break;
        }
        Ok(())
    }

    /// `None`: the volume is deleted.
    async fn registered(&self, volume: VolumeId) -> Result<Option<CheckpointRef>, StoreError> {
        match self.config.env.timeout(REGISTER_TIMEOUT, self.config.registers.read(volume)).await {
            Some(Ok(register)) => Ok(register.checkpoint.filter(|_| register.state == VolumeState::Open)),
            Some(Err(RegisterError::NotFound)) => Ok(None),
            _ => Err(StoreError::Unlocated),
        }
    }
}
