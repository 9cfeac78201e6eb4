//! Scans (docs/design/space.md#scans): count the entries that no newer tree hides, without writing and past the cache.
//!
//! References to a segment below the border only become fewer. A scan may therefore read each slice of addresses in another
//! checkpoint, and its result is an upper bound for all later ones.

use super::delta::Delta;
use super::entry::{IndexError, LBA_MAX, POSITIONS_MAX};
use super::format::PAGE_ALIGN;
use super::pages::Roots;
use super::segments::Line;
use super::tally::Tally;
use super::{Index, State};
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_env::yield_now;
use xsan_types::{BLOCK_BYTES, CheckpointRef};

/// A slice has one entry for so many bytes of a merge step.
const STEP_BYTES_PER_ENTRY: u64 = 32;
/// A scan keeps bitmaps for this fraction of its segments, within these bounds.
const BITMAPS_DIVISOR: usize = 8;
const BITMAPS: (usize, usize) = (32, 16_384);
/// Without a shortage, only an index of at most so many merge steps is scanned to correct its figures.
const CHEAP_STEPS: u64 = 16;

/// Changes that may hide entries which are still counted.
#[derive(Clone, Copy, Default)]
pub(super) struct Hiding {
    pub written: u64,
    pub zeroed: u64,
}

impl Hiding {
    const UNKNOWN: Self = Self { written: u64::MAX, zeroed: u64::MAX };

    pub fn of_delta(delta: &Delta) -> Self {
        Self { written: delta.len() as u64, zeroed: delta.zeroed_blocks() }
    }

    pub fn plus(self, more: Self) -> Self {
        Self { written: self.written.saturating_add(more.written), zeroed: self.zeroed.saturating_add(more.zeroed) }
    }

    /// No more than the runs of a checkpoint have.
    fn within(self, roots: &Roots) -> Self {
        let runs = || roots.root.trees.iter().rev().skip(1);
        let zeroed = if runs().any(|run| run.entries > run.blocks) { self.zeroed } else { 0 };
        Self { written: self.written.min(runs().map(|run| run.blocks).sum()), zeroed }
    }

    /// The stored bytes that they may have made garbage. An overwritten block is taken to have had `block_bytes`.
    pub fn bytes(self, block_bytes: u64) -> u64 {
        self.written.saturating_mul(block_bytes).saturating_add(self.zeroed.saturating_mul(BLOCK_BYTES))
    }
}

/// The positions of a segment that a scan has found referenced.
pub(super) struct Bitmap(Vec<u64>);

impl Bitmap {
    /// A position that it does not cover counts as referenced.
    pub fn has(&self, position: u32) -> bool {
        self.0.get(position as usize / 64).is_none_or(|word| word >> (position % 64) & 1 == 1)
    }

    pub fn count(&self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }
}

/// By the number of the segment.
pub(super) type Bitmaps = BTreeMap<u64, Arc<Bitmap>>;

/// What scans have found of the installed checkpoint or of a pin, and how much another one would gain.
#[derive(Clone, Default)]
pub(super) struct Scanned {
    /// Changes since the last scan began.
    newer: Hiding,
    /// Earlier changes, until a scan has ended.
    older: Hiding,
    pub bitmaps: Bitmaps,
    /// Pages that surveys have read since the last scan.
    pub page_reads: u64,
}

impl Scanned {
    /// Of a checkpoint that was never scanned.
    pub fn new(roots: &Roots) -> Self {
        Self { newer: Hiding::UNKNOWN.within(roots), ..Self::default() }
    }

    pub fn hiding(&self) -> Hiding {
        self.newer.plus(self.older)
    }

    /// A checkpoint with this delta is installed.
    pub fn install(&mut self, delta: Hiding, roots: &Roots) {
        (self.newer, self.older) = (self.newer.plus(delta).within(roots), self.older.within(roots));
    }
}

/// What is scanned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanTarget {
    Installed,
    Pin(CheckpointRef),
}

impl State {
    pub(super) fn scanned(&mut self, target: ScanTarget) -> Option<&mut Scanned> {
        match target {
            ScanTarget::Installed => Some(&mut self.scanned),
            ScanTarget::Pin(pin) => self.counted.get_mut(&pin.segment.number).map(|counted| &mut counted.scanned),
        }
    }

    /// A rollback revives entries.
    pub(super) fn forget_scans(&mut self) {
        self.scanned = Scanned { newer: Hiding::UNKNOWN, ..Scanned::default() };
        self.segments.set_visible(|_| None);
    }

    fn begin_scan(&mut self, target: ScanTarget) -> Tally {
        if let Some(scanned) = self.scanned(target) {
            (scanned.older, scanned.newer, scanned.page_reads) = (scanned.hiding(), Hiding::default(), 0);
        }
        let border = match target {
            ScanTarget::Installed => self.roots.root.border,
            ScanTarget::Pin(pin) => pin.border,
        };
        let lines = || self.segments.all_lines().iter().filter(|line| line.number < border && !line.is_pack());
        // Surveys ask the previous pin about older segments.
        let is_earlier = |pin: &&CheckpointRef| target != ScanTarget::Pin(**pin) && pin.border <= border;
        let from = self.pins.all().iter().rfind(is_earlier).map_or(0, |pin| pin.border);
        let mut likely: Vec<&Line> = lines()
            .filter(|line| line.number >= from && line.blocks() > 0 && self.segments.is_packable(line))
            .collect();
        likely.sort_by_cached_key(|line| {
            let stored = self.segments.stored_line(line).unwrap_or(line);
            (stored.is_cold, stored.referenced().saturating_mul(1024) / stored.blocks().max(1), stored.number)
        });
        likely.truncate((likely.len() / BITMAPS_DIVISOR).clamp(BITMAPS.0, BITMAPS.1));
        let mut tally = Tally::of(lines().map(|line| line.number));
        for line in likely {
            let positions = (line.footer_offset / BLOCK_BYTES).min(POSITIONS_MAX.into());
            tally.map_positions(line.number, positions);
        }
        tally
    }

    fn end_scan(&mut self, target: ScanTarget, tally: Tally) {
        match target {
            ScanTarget::Installed => self.segments.set_visible(|number| tally.count(number)),
            ScanTarget::Pin(pin) => {
                let counts =
                    self.counted.get_mut(&pin.segment.number).into_iter().flat_map(|counted| &mut counted.live);
                counts.for_each(|(number, live)| *live = tally.count(*number).map_or(*live, u64::from));
            }
        }
        if let Some(scanned) = self.scanned(target) {
            scanned.bitmaps = tally.into_maps().map(|(number, words)| (number, Arc::new(Bitmap(words)))).collect();
            scanned.older = Hiding::default();
        }
        self.update_usage();
    }
}

impl Index {
    /// Whether scans are worth their cost while there is no shortage.
    pub(crate) fn is_cheap_to_scan(&self) -> bool {
        self.state().roots.tree_bytes() / CHEAP_STEPS <= self.policy.step_bytes
    }

    /// The checkpoint that may hide the most garbage, if all together may hide more than `hidden_bytes_max`.
    pub(crate) fn scan_for_garbage(&self, hidden_bytes_max: u64) -> Option<ScanTarget> {
        let hidden = self.state().hidden_bytes();
        let sum = hidden.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add);
        hidden.into_iter().filter(|_| sum > hidden_bytes_max).max_by_key(|(_, bytes)| *bytes).map(|(target, _)| target)
    }

    /// A checkpoint in which surveys have read more pages than a scan would.
    pub(crate) fn scan_for_surveys(&self) -> Option<ScanTarget> {
        let mut state = self.state();
        let (pages, pins) = (state.roots.tree_bytes() / PAGE_ALIGN, state.pins.clone());
        let mut targets = pins.all().iter().copied().map(ScanTarget::Pin).chain([ScanTarget::Installed]);
        targets.find(|target| {
            state.is_large() && state.scanned(*target).is_some_and(|scanned| scanned.page_reads > pages / 2)
        })
    }

    /// Whether a scan of the installed checkpoint may lower [`Index::live_blocks`].
    pub(crate) fn may_hide_entries(&self) -> bool {
        self.state().scanned.hiding().bytes(1) > 0
    }

    /// Scans a checkpoint. For each slice, `protect` returns a guard that keeps listed segments from being deleted, or ends the scan.
    pub(crate) async fn scan<Guard>(
        &self,
        target: ScanTarget,
        protect: impl Fn() -> Option<Guard>,
    ) -> Result<(), IndexError> {
        let _alone = self.scanning.lock().await;
        let (mut tally, mut from, mut pinned) = (self.state().begin_scan(target), 0, None);
        while from < LBA_MAX {
            let Some(_guard) = protect() else { return Ok(()) };
            let pages = match (target, pinned.take()) {
                (ScanTarget::Installed, _) => self.pages(),
                (ScanTarget::Pin(pin), _) if !self.state().pins.all().contains(&pin) => return Ok(()),
                (ScanTarget::Pin(_), Some(opened)) => opened,
                (ScanTarget::Pin(pin), None) => self.open_root(pin).await?,
            };
            from = tally.add_slice(&pages, from, self.policy.step_bytes / STEP_BYTES_PER_ENTRY).await?;
            pinned = Some(pages);
            yield_now().await;
        }
        self.state().end_scan(target, tally);
        Ok(())
    }
}
