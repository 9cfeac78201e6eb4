//! Remembers the regions of a volume in which large reads need many requests, so that the cleaner can rewrite them in order.
//!
//! A region is due when it is read for the second time: a single pass, such as an export, would gain nothing from a rewrite.

use super::{Run, spans};
use std::collections::BTreeMap;
use xsan_env::Mutex;
use xsan_types::BlockRange;
use xsan_types::random::mix;

/// Blocks of a region.
pub const REGION_BLOCKS: u64 = 256;
/// Shorter reads gain little from a rewrite.
const READ_BLOCKS_MIN: u64 = 32;
/// Blocks are fragmented if they need a request for every so many. That also bounds what is rewritten per overwritten block.
const BLOCKS_PER_REQUEST: u64 = 8;
/// Groups of 64 regions that are remembered: 16 TiB of fragmented data, in about 8 MiB. Further ones replace some of them at random.
const GROUPS_MAX: usize = 1 << 18;

/// Whether so many blocks, which are these runs, are worth a rewrite.
pub(in crate::volume) fn is_fragmented(blocks: u64, runs: &[Run]) -> bool {
    blocks >= READ_BLOCKS_MIN && spans::requests(runs) as u64 * BLOCKS_PER_REQUEST >= blocks
}

/// One bit per region, by group.
#[derive(Default)]
struct Regions {
    read_once: BTreeMap<u64, u64>,
    due: BTreeMap<u64, u64>,
}

impl Regions {
    /// Forgets a group that was read once, if there is one. Evicting the oldest would forget each before a long scan returns to it.
    fn evict(&mut self, seed: u64) -> bool {
        let from = self.read_once.last_key_value().map_or(0, |(last, _)| mix(seed) % (last + 1));
        let group = self.read_once.range(from..).next().map(|(group, _)| *group);
        group.and_then(|group| self.read_once.remove(&group)).is_some()
    }
}

/// The fragmented regions that guests have read.
#[derive(Default)]
pub struct Fragments(Mutex<Regions>);

impl Fragments {
    /// Notes a fragmented read. It counts for the regions whose first block it includes, so once per pass. Returns whether the
    /// first region has become due.
    pub(super) fn note(&self, range: BlockRange) -> bool {
        let mut regions = self.0.lock();
        let had_none = regions.due.is_empty();
        for region in range.start.0.div_ceil(REGION_BLOCKS)..range.end().0.div_ceil(REGION_BLOCKS) {
            let (group, bit) = (region / 64, 1 << (region % 64));
            let read_once = regions.read_once.remove(&group);
            if read_once.is_none() && regions.read_once.len() + regions.due.len() >= GROUPS_MAX && !regions.evict(group)
            {
                continue;
            }
            let read_once = read_once.unwrap_or(0) ^ bit;
            regions.read_once.extend((read_once != 0).then_some((group, read_once)));
            if read_once & bit == 0 {
                *regions.due.entry(group).or_default() |= bit;
            }
        }
        had_none && !regions.due.is_empty()
    }

    pub fn are_due(&self) -> bool {
        !self.0.lock().due.is_empty()
    }

    pub fn forget_due(&self) {
        self.0.lock().due.clear();
    }

    /// Removes the first regions that are due, and returns their numbers.
    pub fn take(&self, count: usize) -> Vec<u64> {
        let (mut regions, mut taken) = (self.0.lock(), Vec::new());
        while taken.len() < count
            && let Some(mut group) = regions.due.first_entry()
        {
            let bits = *group.get();
            taken.push(group.key() * 64 + u64::from(bits.trailing_zeros()));
            *group.get_mut() &= bits - 1;
            if *group.get() == 0 {
                group.remove();
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_of_more_than_can_be_remembered_is_rewritten_in_parts() {
        let (fragments, groups) = (Fragments::default(), GROUPS_MAX as u64 + 10);
        let scan = |first| {
            for start in (first..groups).map(|group| group * 64 * REGION_BLOCKS) {
                fragments.note(BlockRange::between(start, start + REGION_BLOCKS));
            }
            fragments.take(usize::MAX).len()
        };
        assert_eq!(scan(0), 0);
        assert!(scan(groups - 10) >= 9, "the end of the scan is remembered");
        assert!(scan(0) > GROUPS_MAX - 100, "and so is nearly all of the rest");
    }
}
