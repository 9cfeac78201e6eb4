//! Which blocks of old segments the volume or a pin still needs (docs/design/space.md#packs). The cleaner drops the others for ever.

use super::Index;
use super::checkpoint::lookup_trees;
use super::entry::{Found, IndexError, Place};
use super::scan::{Bitmap, Bitmaps, ScanTarget};
use super::segments::Line;
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_env::yield_now;
use xsan_types::{BlockRange, CheckpointRef, Lba};

/// Look-ups between two chances for other tasks.
const LOOKUPS_PER_YIELD: usize = 256;

/// Whether a bitmap shows nearly all the garbage that merges have found in its segment since.
fn is_current(bitmap: &Bitmap, line: &Line) -> bool {
    bitmap.count().saturating_sub(line.referenced()) <= line.blocks().saturating_sub(line.referenced()) / 4
}

impl Index {
    /// For each block, whether the installed checkpoint or a pinned one may refer to it. No later checkpoint refers to any other.
    ///
    /// Changes in memory do not count: a crash may undo them. `protect` returns a guard that keeps listed segments from being deleted.
    /// `None`: a pin was released before it was asked.
    pub(crate) async fn needed<Guard>(
        &self,
        blocks: &[(Lba, Place)],
        protect: impl Fn() -> Guard,
    ) -> Result<Option<Vec<bool>>, IndexError> {
        // For each segment, the newest root that may refer to it.
        let mut last: BTreeMap<u64, u64> = blocks.iter().map(|(_, place)| (place.number, u64::MAX)).collect();
        let mut guard = Some(protect());
        // Under one lock: a checkpoint that was installed in between could have been pinned unnoticed.
        let (checkpoints, border, mut installed) = {
            let state = self.state();
            for (number, last) in &mut last {
                *last = state.segments.line(*number).map(|line| line.held).filter(|held| *held > 0).unwrap_or(u64::MAX);
            }
            let bitmaps = last.keys().filter_map(|number| state.scanned.bitmaps.get_key_value(number));
            let current = bitmaps
                .filter(|(number, bitmap)| state.segments.line(**number).is_some_and(|line| is_current(bitmap, line)));
            let bitmaps: Bitmaps = current.map(|(number, bitmap)| (*number, Arc::clone(bitmap))).collect();
            (
                state.pins.all().iter().copied().chain(state.roots.at).collect::<Vec<_>>(),
                state.roots.root.border,
                bitmaps,
            )
        };
        // Later checkpoints may add references to segments from the border on.
        let mut needed: Vec<bool> = blocks.iter().map(|(_, place)| place.number >= border).collect();
        let mut open: Vec<usize> = (0..blocks.len()).collect();
        open.sort_unstable_by_key(|&at| blocks[at].0);
        // The installed checkpoint comes first, because only the first guard protects it.
        for (index, &checkpoint) in checkpoints.iter().enumerate().rev() {
            let (root, first_guard) = (checkpoint.segment.number, guard.take());
            // Only a rollback revives blocks, and it takes a generation of its own.
            let ancestor =
                checkpoints[..index].last().filter(|it| it.segment.generation == checkpoint.segment.generation);
            let from = ancestor.map_or(0, |ancestor| ancestor.border);
            let is_asked = |number: u64| (from..=root).contains(&number) && root <= last[&number];
            if !last.keys().any(|number| is_asked(*number)) {
                continue;
            }
            // One guard for all pins would delay deletions for as long as the whole survey takes.
            let _guard = protect();
            if first_guard.is_none() && self.state().pins.within(root..=root).is_empty() {
                return Ok(None);
            }
            open.retain(|&at| !needed[at]);
            let target = if first_guard.is_some() { ScanTarget::Installed } else { ScanTarget::Pin(checkpoint) };
            let bitmaps = match target {
                ScanTarget::Installed => std::mem::take(&mut installed),
                ScanTarget::Pin(_) => {
                    self.state().scanned(target).map(|scanned| scanned.bitmaps.clone()).unwrap_or_default()
                }
            };
            let mut wanted = Vec::new();
            for at in open.iter().copied().filter(|&at| is_asked(blocks[at].1.number)) {
                match bitmaps.get(&blocks[at].1.number) {
                    Some(bitmap) => needed[at] = bitmap.has(blocks[at].1.position),
                    None => wanted.push(at),
                }
            }
            let reads = self.mark_referenced(checkpoint, blocks, &wanted, &mut needed).await?;
            if let Some(scanned) = self.state().scanned(target) {
                scanned.page_reads += reads;
            }
        }
        Ok(Some(needed))
    }

    /// `wanted` are indexes into `blocks` and `needed`, in the order of their addresses. Returns how often it had to read.
    async fn mark_referenced(
        &self,
        checkpoint: CheckpointRef,
        blocks: &[(Lba, Place)],
        wanted: &[usize],
        needed: &mut [bool],
    ) -> Result<u64, IndexError> {
        if wanted.is_empty() {
            return Ok(0);
        }
        let mut reads = 0;
        let pages = self.open_root(checkpoint).await?;
        let address = |at: usize| blocks[at].0.0;
        for (done, run) in wanted.chunk_by(|a, b| address(*b) - address(*a) <= 1).enumerate() {
            let (start, end) = (address(run[0]), address(run[run.len() - 1]) + 1);
            let mut found = vec![Found::Hole; (end - start) as usize];
            reads += lookup_trees(&pages, &[(start, end)], BlockRange::between(start, end), &mut found).await?;
            for &at in run {
                let entry = found[(address(at) - start) as usize];
                let (number, position) = (blocks[at].1.number, blocks[at].1.position);
                needed[at] =
                    matches!(entry, Found::Data { place, .. } if (place.number, place.position) == (number, position));
            }
            if done % LOOKUPS_PER_YIELD == LOOKUPS_PER_YIELD - 1 {
                yield_now().await;
            }
        }
        Ok(reads)
    }
}
