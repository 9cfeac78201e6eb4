//! The index of a volume: which block lies where (docs/design/index.md, docs/format/index.md).
//!
//! Two tiers. The *delta* holds everything acknowledged since the registered checkpoint, in memory, bounded by
//! checkpoints. The *checkpoint* lies in sealed index segments: copy-on-write trees of pages under one root, read on
//! demand through a cache that all volumes share. The newest version of a block wins wherever it is found (P1).
//!
//! What the owner promises, and the index relies on:
//! - At [`Index::freeze`] everything with a version up to the newest applied one has been applied. So a later change with
//!   such a version is a copy of known bytes (re-sealed, cleaned); it counts only while that version is still current.
//! - Segments of frozen changes are sealed ([`Index::list_segment`]) before [`Index::build_checkpoint`].
//! - A segment below the border holds nothing that was first applied after the freeze. (Checked; replay would miss it.)
//!
//! Reading order: [`entry`], [`delta`], [`pins`], [`origins`], [`segments`], [`mod@format`], [`pages`], [`lookup`], [`overlay`],
//! [`build`], [`plan`], [`checkpoint`], [`rollback`], [`changes`], [`cold`], [`damage`], [`rewrite`], [`packs`], [`needed`], [`usage`],
//! [`scan`], [`space`], [`plain`], [`live_plan`], [`live_pages`], [`unfetched`].

mod build;
mod cache;
mod changes;
mod checkpoint;
mod cold;
mod damage;
mod delta;
mod entry;
mod format;
mod garbage;
pub(crate) mod hash;
mod ledger;
mod live_pages;
mod live_plan;
mod lookup;
mod missing;
mod needed;
mod newest;
mod origins;
mod overlay;
mod packed;
mod packs;
mod pages;
mod pins;
mod plain;
mod plan;
mod rewrite;
mod rollback;
mod scan;
mod segments;
mod sorted;
mod space;
mod tally;
mod unfetched;
mod unwanted;
mod usage;
mod writer;

pub use cache::PageCache;
pub(crate) use cache::{Loan, PageKey};
pub use changes::ChangedRun;
pub use cold::Cold;
pub use entry::{
    Change, Found, IndexError, LBA_MAX, NUMBER_MAX, POSITIONS_MAX, PageError, Place, SegmentKind, SegmentRecord,
    StatusRun,
};
pub use format::{PAGE_MAGIC, ROOT_MAGIC};
pub use garbage::PassLimits;
pub(crate) use garbage::{Cleanable, LIVE_PART_MAX};
pub(crate) use ledger::Sample;
pub(crate) use missing::{GroupHoles, holes_of, mask_of};
pub(crate) use newest::{NewestChange, begins_index_segment};
pub(crate) use packed::Packed;
pub(crate) use packs::Forward;
pub use packs::{MapRef, SegmentLocation};
pub use plan::{Policy, Upkeep};
pub(crate) use scan::ScanTarget;
pub(crate) use space::Sharing;
pub use space::SpaceUse;
pub use unwanted::Elsewhere;

use crate::segment::tags::Protection;
use crate::store::SegmentStore;
use checkpoint::Built;
use damage::Damage;
pub(crate) use delta::Delta;
use delta::REGION_BLOCKS;
use format::{LiveRow, Location, PAGE_ALIGN, Root};
use ledger::Ledger;
use lookup::{InDelta, Runs, Sweep};
use origins::Origins;
use pages::{Held as HeldPages, Pages, Roots};
use pins::Pins;
use scan::{Hiding, Scanned};
use segments::Segments;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use usage::Counted;
use xsan_types::{BlockRange, CheckpointRef, PgId, SealedSegment, SegmentName, ShardIndex, Version, VolumeId};

/// Pieces of an allocation map worked out under one lock.
const STATUS_PIECES: usize = 64;

/// Stored bytes that pins alone need, before redundancy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// All of them.
    pub bytes: u64,
    /// What goes with one pin, by the number of its root's segment.
    pub alone: BTreeMap<u64, u64>,
}

/// The index of one volume. Shared by reference; every lock inside is short.
pub struct Index {
    volume: VolumeId,
    origins: Origins,
    store: Arc<dyn SegmentStore>,
    cache: Arc<PageCache>,
    /// Set for a snapshot.
    loan: Option<Arc<Loan>>,
    policy: Policy,
    state: Mutex<State>,
    /// Held while the live lists of pins are read.
    counting: tokio::sync::Mutex<()>,
    /// Held during a scan.
    scanning: tokio::sync::Mutex<()>,
    /// See [`Index::hurry`].
    is_hurried: AtomicBool,
}

#[derive(Default)]
struct State {
    /// Changes since the last freeze.
    active: Delta,
    /// Changes that the checkpoint being made takes in. Unchanged while a build holds it too.
    frozen: Option<Arc<Delta>>,
    /// No block outside of these is unfetched.
    unfetched: Range<u64>,
    /// The same as of the frozen delta.
    frozen_unfetched: Option<Range<u64>>,
    /// The installed checkpoint.
    roots: Arc<Roots>,
    segments: Segments,
    /// Whatever they need stays listed.
    pins: Pins,
    /// What is known of the pins, by the numbers of their roots.
    counted: BTreeMap<u64, Counted>,
    /// The pages that were loaded for each of them.
    loans: BTreeMap<u64, Arc<Loan>>,
    ledger: Ledger,
    scanned: Scanned,
    policy: Policy,
    /// A compaction step has made as much garbage of inner pages as it has freed, and no entry has changed since.
    is_compaction_futile: bool,
    /// The next checkpoint will be pinned.
    expects_pin: bool,
    /// Nothing of other volumes is to be left.
    flattens: bool,
    /// Checkpoints read no more than they must.
    reads_less: bool,
    damage: Damage,
    built: Option<Built>,
    /// Names of index segments that no installed root lists yet.
    drawn: Vec<SegmentName>,
    dead: Vec<SegmentName>,
    /// Pages that the last checkpoint has replaced, until they are evicted.
    replaced: Vec<PageKey>,
}

impl State {
    /// Blocks that were holes in the last checkpoint, at most.
    fn newer_blocks(&self) -> u64 {
        (self.active.new_blocks() + self.frozen.as_ref().map_or(0, |frozen| frozen.new_blocks())) as u64
    }

    fn apply(&mut self, change: &Change) {
        if change.version() <= self.active.horizon {
            // Known below: a zeroed range has had its effect, data may have moved.
            // Not while a build reads the frozen delta, nor after: it would be lost with it.
            if self.built.is_none()
                && let Some(frozen) = self.frozen.as_mut().and_then(Arc::get_mut)
            {
                return frozen.apply(change);
            }
            if matches!(change, Change::Zero { .. }) {
                return;
            }
        }
        self.active.apply(change);
    }
}

/// What one step of an allocation map found without I/O.
enum Piece {
    Known { start: u64, end: u64, hole: bool },
    InTrees { start: u64, end: u64 },
}

impl Index {
    /// The index of a volume that never had a checkpoint: all holes.
    pub fn new(volume: VolumeId, store: Arc<dyn SegmentStore>, cache: Arc<PageCache>) -> Self {
        let origins = Origins::new(volume, &[]);
        Self::of(volume, Pages { origins, store, cache, roots: Arc::default(), loan: None }, &[])
    }

    /// The index of a checkpoint whose live list has these `rows`.
    fn of(volume: VolumeId, Pages { origins, store, cache, roots, loan }: Pages, rows: &[LiveRow]) -> Self {
        let state = Mutex::new(State {
            active: Delta::new(roots.horizon()),
            unfetched: roots.root.unfetched.clone(),
            scanned: Scanned::new(&roots),
            segments: Segments::load(origins.clone(), &roots.root, rows),
            roots,
            ..State::default()
        });
        let (policy, counting, scanning, is_hurried) = Default::default();
        Self { volume, origins, store, cache, loan, policy, state, counting, scanning, is_hurried }
    }

    /// With another policy for its checkpoints.
    #[must_use]
    pub fn with_policy(self, policy: Policy) -> Self {
        let mut state = self.state();
        state.policy = policy;
        state.update_usage();
        drop(state);
        Self { policy, ..self }
    }

    /// For a snapshot: the pages that it loads leave the cache with it.
    pub(crate) fn with_loan(self) -> Self {
        Self { loan: Some(Loan::new(&self.cache)), ..self }
    }

    /// Opens a checkpoint: reads its root and live list; pages follow on demand. One of another volume is what a clone
    /// begins with.
    ///
    /// # Errors
    /// The root or the live list cannot be read or is damaged.
    pub async fn open(
        volume: VolumeId,
        store: Arc<dyn SegmentStore>,
        cache: Arc<PageCache>,
        root: CheckpointRef,
    ) -> Result<Self, IndexError> {
        Self::open_with(volume, store, cache, root, true).await
    }

    /// Without the live list, the index can be compared with others, but locates no data.
    pub(crate) async fn open_with(
        volume: VolumeId,
        store: Arc<dyn SegmentStore>,
        cache: Arc<PageCache>,
        root: CheckpointRef,
        has_live_list: bool,
    ) -> Result<Self, IndexError> {
        let SegmentName { number, volume: writer, .. } = root.segment;
        let mut pages = open_root(&store, &cache, root).await?;
        let rows = if has_live_list { live_pages::read(&pages, 0).await? } else { Vec::new() };
        if writer != volume {
            let last = rows.last().map_or(0, |row| row[0]).max(number);
            pages.origins = pages.origins.of_clone(volume, last);
        }
        let index = Self::of(volume, pages, &rows);
        drop(rows);
        if writer != volume {
            index.state().segments.drop_dead();
        }
        index.state().update_usage();
        Ok(index)
    }

    /// The trees of any checkpoint of the volume, without its live list.
    async fn open_root(&self, root: CheckpointRef) -> Result<Pages, IndexError> {
        let installed = self.pages();
        if installed.roots.at == Some(root) {
            return Ok(installed);
        }
        let loan = Arc::clone(self.state().loans.entry(root.segment.number).or_insert_with(|| Loan::new(&self.cache)));
        Ok(Pages { loan: Some(loan), ..open_root(&self.store, &self.cache, root).await? })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("index lock")
    }

    /// Those of the installed checkpoint.
    fn pages(&self) -> Pages {
        let roots = Arc::clone(&self.state().roots);
        self.pages_of(roots)
    }

    fn pages_of(&self, roots: Arc<Roots>) -> Pages {
        let (store, cache) = (Arc::clone(&self.store), Arc::clone(&self.cache));
        Pages { origins: self.origins.clone(), store, cache, roots, loan: self.loan.clone() }
    }

    fn is_installed(&self, pages: &Pages) -> bool {
        Arc::ptr_eq(&pages.roots, &self.state().roots)
    }

    /// Enters changes. The newest version of a block wins, whatever the order; of equal versions the later place.
    ///
    /// # Panics
    /// On blocks at or beyond [`LBA_MAX`] and positions at or beyond [`POSITIONS_MAX`]: the caller checks the volume's size.
    pub fn apply(&self, changes: &[Change]) {
        let mut state = self.state();
        for change in changes {
            state.apply(change);
        }
    }

    /// Whether a write of `range` with this version would change nothing that a guest reads: the index has it, or newer ones.
    pub fn supersedes(&self, range: BlockRange, version: Version) -> bool {
        let state = self.state();
        version <= state.roots.horizon()
            || lookup::is_at_least(range, [Some(&state.active), state.frozen.as_deref()], version)
    }

    /// What the deltas know of a range, and the trees to ask for the rest.
    fn ask_deltas(&self, range: BlockRange, out: &mut Vec<Found>, rest: &mut InDelta) -> Arc<Roots> {
        let state = self.state();
        let deltas = [Some(&state.active), state.frozen.as_deref()];
        lookup::answer(range, deltas, state.roots.horizon(), out, rest);
        Arc::clone(&state.roots)
    }

    /// One [`Found`] per block of `range`, without I/O. `false`: a page is not in memory, or a page is damaged; `out` is
    /// unspecified then, and [`Index::lookup`] tells.
    pub fn try_lookup(&self, range: BlockRange, out: &mut Vec<Found>) -> bool {
        let mut rest = InDelta::default();
        let roots = self.ask_deltas(range, out, &mut rest);
        if rest.open.is_empty() {
            return true;
        }
        let done = Sweep::new(&self.pages_of(roots), &rest.open).fill(range.start.0, out, &HeldPages::new()).is_ok();
        lookup::settle_copies(range.start.0, &rest.copies, out);
        done
    }

    /// One [`Found`] per block of `range`.
    ///
    /// # Errors
    /// A page cannot be read.
    pub async fn lookup(&self, range: BlockRange, out: &mut Vec<Found>) -> Result<(), IndexError> {
        loop {
            let mut rest = InDelta::default();
            let roots = self.ask_deltas(range, out, &mut rest);
            if rest.open.is_empty() {
                return Ok(());
            }
            let pages = self.pages_of(roots);
            match checkpoint::lookup_trees(&pages, &rest.open, range, out).await {
                Ok(_) => {
                    lookup::settle_copies(range.start.0, &rest.copies, out);
                    return Ok(());
                }
                // A page of a replaced checkpoint was deleted under this look-up: the new one has the answer.
                Err(_) if !self.is_installed(&pages) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// The allocation map from the start of `range`: at most `runs_max` runs, neighbours differ, nothing of `range` is left
    /// out before the last one ends.
    ///
    /// # Errors
    /// A page cannot be read.
    pub async fn status(&self, range: BlockRange, runs_max: usize) -> Result<Vec<StatusRun>, IndexError> {
        loop {
            let pages = self.pages();
            match self.status_once(range, runs_max).await {
                // See `lookup`.
                Err(_) if !self.is_installed(&pages) => {}
                result => return result,
            }
        }
    }

    async fn status_once(&self, range: BlockRange, runs_max: usize) -> Result<Vec<StatusRun>, IndexError> {
        let mut runs = Runs::new(range.start.0, runs_max);
        let (mut at, end) = (range.start.0, range.end().0);
        while at < end && !runs.is_full() {
            let (pieces, reached, roots) = self.status_pieces(at, end);
            at = reached;
            let pages = self.pages_of(roots);
            for piece in pieces {
                match piece {
                    Piece::Known { start, end, hole } => runs.add(start, end, hole),
                    Piece::InTrees { start, end } => {
                        let (mut sweep, mut held) = (Sweep::new(&pages, &[(start, end)]), HeldPages::new());
                        while let Err(stop) = sweep.runs(&mut runs, &held) {
                            pages.fetch(stop, sweep.end(), &mut held).await?;
                        }
                    }
                }
                if runs.is_full() {
                    break;
                }
            }
        }
        Ok(runs.finish(end))
    }

    /// A part of an allocation map from `at` on, where it ends, and the trees for the pieces that need them. Regions without
    /// data in the deltas are passed over at once.
    fn status_pieces(&self, at: u64, end: u64) -> (Vec<Piece>, u64, Arc<Roots>) {
        let state = self.state();
        let deltas = [Some(&state.active), state.frozen.as_deref()];
        let mut pieces = Vec::new();
        let mut found = Vec::new();
        let mut at = at;
        while at < end && pieces.len() < STATUS_PIECES {
            let next = deltas.iter().flatten().filter_map(|delta| delta.data_from(at)).min();
            let next = next.map_or(end, |next| next.min(end));
            if at < next {
                let zero = deltas.iter().flatten().filter_map(|delta| delta.zero_from(at)).min_by_key(|zero| zero.0);
                at = match zero {
                    Some((start, zero)) if start == at => {
                        let end = zero.end.min(next);
                        pieces.push(Piece::Known { start: at, end, hole: true });
                        end
                    }
                    zero => {
                        let end = zero.map_or(next, |(start, _)| start.min(next));
                        pieces.push(Piece::InTrees { start: at, end });
                        end
                    }
                };
                continue;
            }
            let stop = ((at / REGION_BLOCKS + 1) * REGION_BLOCKS).min(end);
            let mut rest = InDelta::default();
            let range = BlockRange::between(at, stop);
            lookup::answer(range, deltas, state.roots.horizon(), &mut found, &mut rest);
            pieces_of(range, &found, &rest, &mut pieces);
            at = stop;
        }
        (pieces, at, Arc::clone(&state.roots))
    }

    /// A data segment entered the live list. Idempotent: a listed one stays as it is.
    pub fn list_segment(&self, sealed: SealedSegment, holes: &[ShardIndex], protection: Protection) {
        self.state().segments.sealed(&sealed, holes, protection);
    }

    /// A listed segment that is stored under its name. See [`Index::locate`] for the members of packs.
    pub fn segment(&self, number: u64) -> Option<SegmentRecord> {
        self.state().segments.get(number)
    }

    /// Replaces the holes of a listed segment.
    pub fn set_holes(&self, number: u64, holes: Vec<ShardIndex>) {
        self.state().segments.set_holes(number, &holes);
    }

    /// What listed segments miss, each kind once.
    pub(crate) fn holes(&self) -> Vec<GroupHoles> {
        self.state().segments.missing().holes()
    }

    /// The first listed segment behind number `after` that has just these holes.
    pub(crate) fn next_segment_with(&self, holes: GroupHoles, after: u64) -> Option<u64> {
        self.state().segments.missing().next_with(holes, after)
    }

    /// Positions that some listed segment misses.
    pub fn missing(&self) -> BTreeSet<(PgId, ShardIndex)> {
        let of_group = |holes: GroupHoles| holes_of(holes.mask).into_iter().map(move |index| (holes.pg, index));
        self.holes().into_iter().flat_map(of_group).collect()
    }

    /// How many listed segments miss positions.
    pub fn hole_count(&self) -> usize {
        self.state().segments.missing().segment_count()
    }

    /// Listed segments.
    pub fn segment_count(&self) -> usize {
        self.state().segments.len()
    }

    /// The listed segments that are stored under their names, in order of numbers, data segments first.
    pub fn segments(&self) -> Vec<SegmentRecord> {
        let state = self.state();
        state.segments.numbers().filter_map(|number| state.segments.get(number)).collect()
    }

    /// The largest number of a listed segment, or that stands for a segment of a parent; 0 if there is none.
    pub fn largest_number(&self) -> u64 {
        let of_parents = self.origins.others().iter().map(|origin| origin.last);
        self.state().segments.numbers().chain(of_parents).max().unwrap_or(0)
    }

    /// Blocks with data, at most: what was zeroed or written again since the checkpoint counts until the next one, and longer if that
    /// leaves it to a later one to merge trees.
    pub fn live_blocks(&self) -> u64 {
        let state = self.state();
        state.segments.live_blocks().saturating_add(state.newer_blocks())
    }

    /// Bytes of the listed segments, before redundancy.
    pub fn stored_bytes(&self) -> u64 {
        self.state().segments.stored_bytes()
    }

    /// By so much live data takes less of them, because it is compressed.
    pub fn saved_bytes(&self) -> u64 {
        let state = self.state();
        state.segments.saved_bytes(state.newer_blocks())
    }

    /// Bytes that cleaning could give back.
    pub fn garbage_bytes(&self) -> u64 {
        let state = self.state();
        state.segments.dead_bytes(state.newer_blocks()).saturating_sub(state.ledger.figures().held_bytes)
    }

    /// Whatever these checkpoints need stays listed from the next one on.
    pub fn set_pins(&self, pins: &[CheckpointRef]) {
        let (pins, mut state) = (Pins::new(pins), self.state());
        state.segments.resume_releases(&pins);
        if state.pins != pins {
            if !pins.all().starts_with(state.pins.all()) {
                state.segments.forget_surveys();
            }
            state.loans.retain(|root, _| !pins.within(*root..=*root).is_empty());
            state.pins = pins;
            state.update_usage();
        }
    }

    /// Whether segments of other volumes are listed: the index is a clone's.
    pub fn has_origins(&self) -> bool {
        let state = self.state();
        let is_new = state.roots.at.is_some_and(|at| at.segment.volume != self.volume);
        is_new || !state.roots.root.origins.is_empty()
    }

    /// Bytes of live data in segments of other volumes, and of this index's live pages there.
    pub fn borrowed_bytes(&self) -> (u64, u64) {
        self.state().segments.borrowed_bytes()
    }

    /// Segments that the cleaner should empty next, best first; none if a pass is not worth it.
    /// `skipped` are left alone, and so are pools of which `gains` says no.
    pub fn victims(
        &self,
        skipped: &BTreeSet<u64>,
        limits: PassLimits,
        admits: impl Fn(SegmentName) -> bool,
    ) -> Vec<u64> {
        let (candidates, border) = {
            let mut state = self.state();
            let (sample, _) = state.sample(Sample::Victims);
            let stored = sample.iter().flat_map(|numbers| state.stored_in(numbers));
            let candidates = stored.filter(|one| state.is_candidate(one) && !skipped.contains(&one.line.number));
            (candidates.map(|one| (state.segments.name(&one.line), one)).collect::<Vec<_>>(), state.roots.root.border)
        };
        let candidates: Vec<_> = candidates.into_iter().filter_map(|(name, one)| admits(name).then_some(one)).collect();
        // Look-ups need not wait while this sorts.
        let mut offline = BTreeMap::new();
        garbage::victims(&candidates, border, limits, |pg| {
            *offline.entry(pg).or_insert_with(|| self.store.offline_part(pg))
        })
    }

    /// Memory of the delta, frozen changes included; 0 when there is none.
    pub fn delta_bytes(&self) -> usize {
        let state = self.state();
        state.active.memory() + state.frozen.as_ref().map_or(0, |frozen| frozen.memory())
    }

    /// Memory of this index without the shared cache: delta, live list, root.
    pub fn memory(&self) -> usize {
        let (delta, state) = (self.delta_bytes(), self.state());
        let roots = state.roots.root.list_pages().count() * 48 + state.roots.segments.len() * 160;
        size_of::<Self>() + delta + state.segments.memory() + state.ledger.memory() + roots
    }

    /// The installed checkpoint.
    pub fn checkpoint(&self) -> Option<CheckpointRef> {
        self.state().roots.at
    }

    /// The delta becomes the frozen delta, which the next checkpoint takes in; a new one takes over. Look-ups see both.
    ///
    /// # Panics
    /// When there is a frozen delta: install or abandon it first.
    pub fn freeze(&self) {
        let mut state = self.state();
        assert!(state.frozen.is_none(), "one checkpoint at a time");
        let horizon = state.active.newest.max(state.active.horizon);
        let frozen = std::mem::replace(&mut state.active, Delta::new(horizon));
        state.frozen = Some(Arc::new(frozen));
        state.frozen_unfetched = Some(state.unfetched.clone());
        state.segments.freeze();
    }

    /// Merges the frozen delta into a new checkpoint and seals it, under names from `names`, with as much `upkeep` as there is time
    /// for. Look-ups do not change. May be repeated after an error, or abandoned.
    ///
    /// # Errors
    /// A page cannot be read, a segment cannot be sealed, or the caller broke its promises; nothing has changed then.
    pub async fn build_checkpoint(
        &self,
        border: u64,
        upkeep: Upkeep,
        names: &mut (dyn FnMut() -> SegmentName + Send),
    ) -> Result<CheckpointRef, IndexError> {
        let (built, at) = loop {
            let drawn = self.state().drawn.len();
            let result = self.build(border, upkeep, names).await;
            let written = self.state().drawn.get(drawn..).unwrap_or_default().to_vec();
            if result.is_err() && !written.is_empty() {
                // No root will name them, and the next attempt may need their space.
                let _ = self.store.discard(written).await;
            }
            match result {
                // The next attempt leaves lost pages where they are.
                Err(IndexError::Lost { number }) if self.note_lost(number) => {}
                built => break built?,
            }
        };
        self.state().built = Some(built);
        Ok(at)
    }

    /// The register accepted the checkpoint: look-ups use it, and the frozen delta goes.
    ///
    /// # Panics
    /// When none is built.
    pub fn install(&self) {
        let mut state = self.state();
        let Built { roots, list, dead, damage, replaced } =
            state.built.take().expect("a checkpoint is built before it is installed");
        let border = roots.root.border;
        let written = state.frozen.as_ref().map_or(0, |frozen| frozen.len() as u64);
        let dropped = state.segments.entries().saturating_add(written).saturating_sub(list.tally.entries);
        state.ledger.note_dropped(dropped);
        state.segments.clean_from = roots.root.clean_from;
        state.segments.install(&list, roots.segments.clone());
        let (passed, ledger) = (state.roots.root.border..=u64::MAX, &mut state.ledger);
        ledger.note_changed(passed);
        let changed = list.changed.iter().filter(|one| !one.line.is_member());
        changed.for_each(|one| ledger.note_changed(one.line.number..=one.line.number));
        list.dropped.iter().for_each(|name| ledger.note_removed(name.number));
        let mut gone = list.dropped;
        gone.extend(dead);
        // Names of builds that came to nothing can go once they are decided.
        let orphans: Vec<_> = state
            .drawn
            .extract_if(.., |name| roots.segments.contains_key(&name.number) || name.number < border)
            .collect();
        gone.extend(orphans.into_iter().filter(|name| !roots.segments.contains_key(&name.number)));
        // A clone deletes nothing of its parent.
        gone.retain(|name| name.volume == self.volume);
        state.dead.extend(gone);
        state.damage.install(&damage, &roots);
        let delta = state.frozen.take().as_deref().map(Hiding::of_delta).unwrap_or_default();
        state.scanned.install(delta, &roots);
        state.roots = roots;
        state.frozen_unfetched = None;
        state.replaced = replaced;
        state.expects_pin = false;
        state.add_up_changes();
    }

    /// The build failed, or the checkpoint will not be registered: the frozen delta goes back under the newer one.
    pub fn abandon(&self) {
        let mut state = self.state();
        (state.built, state.frozen_unfetched) = (None, None);
        if let Some(frozen) = state.frozen.take() {
            let frozen = Arc::into_inner(frozen).expect("no build runs while its checkpoint is abandoned");
            state.active.merge_beneath(frozen);
        }
    }

    /// Names that the installed checkpoint decides and does not list. The caller deletes them once no read needs them (R5).
    #[must_use]
    pub fn take_dead(&self) -> Vec<SegmentName> {
        std::mem::take(&mut self.state().dead)
    }
}

/// Turns answers for single blocks into pieces.
fn pieces_of(range: BlockRange, found: &[Found], rest: &InDelta, pieces: &mut Vec<Piece>) {
    let mut open = rest.open.iter().peekable();
    let mut at = range.start.0;
    let end = range.end().0;
    while at < end {
        if let Some(&(start, end)) = open.next_if(|&&(start, _)| start == at) {
            pieces.push(Piece::InTrees { start, end });
            at = end;
            continue;
        }
        let stop = open.peek().map_or(end, |&&(start, _)| start);
        for block in at..stop {
            let hole = found[(block - range.start.0) as usize] == Found::Hole;
            match pieces.last_mut() {
                Some(Piece::Known { end, hole: last, .. }) if *end == block && *last == hole => *end += 1,
                _ => pieces.push(Piece::Known { start: block, end: block + 1, hole }),
            }
        }
        at = stop;
    }
}

async fn open_root(
    store: &Arc<dyn SegmentStore>,
    cache: &Arc<PageCache>,
    root: CheckpointRef,
) -> Result<Pages, IndexError> {
    let SegmentName { number, volume, .. } = root.segment;
    let wrong = |error| IndexError::Page { number, offset: root.root_offset, error };
    let bytes = pages::read_root(&**store, root).await?;
    let offset = u32::try_from(root.root_offset / PAGE_ALIGN).map_err(|_| wrong(PageError::Misplaced))?;
    let parsed = Root::parse(&bytes, Location { volume, number, offset }).map_err(wrong)?;
    if parsed.border != root.border {
        return Err(wrong(PageError::Misplaced));
    }
    let (origins, roots) = (Origins::new(volume, &parsed.origins), Arc::new(Roots::new(Some(root), parsed)));
    Ok(Pages { origins, store: Arc::clone(store), cache: Arc::clone(cache), roots, loan: None })
}

#[cfg(test)]
mod tests;
