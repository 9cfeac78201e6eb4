//! A set of places of a device, kept as runs. Pure.

use crate::format::Extent;
use std::collections::BTreeMap;

/// Runs that neither overlap nor touch.
#[derive(Clone, Debug, Default)]
pub(crate) struct Runs {
    /// Ends by beginnings.
    runs: BTreeMap<u64, u64>,
    bytes: u64,
}

impl Runs {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// From the lowest address.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = Extent> {
        self.runs.iter().map(|(&offset, &end)| Extent { offset, bytes: end - offset })
    }

    pub(crate) fn contains(&self, extent: Extent) -> bool {
        let around = self.runs.range(..=extent.offset).next_back();
        around.zip(extent.offset.checked_add(extent.bytes)).is_some_and(|((_, &end), needed)| needed <= end)
    }

    /// Adds an extent of which no part is in the set.
    pub(crate) fn insert(&mut self, extent: Extent) {
        let end = extent.offset + extent.bytes;
        let before = self.last_before(end);
        assert!(before.is_none_or(|(_, until)| until <= extent.offset), "extent {extent:?} freed twice");
        let from = before.filter(|(_, until)| *until == extent.offset).map_or(extent.offset, |(from, _)| from);
        let until = self.runs.remove(&end).unwrap_or(end);
        self.runs.insert(from, until);
        self.bytes += extent.bytes;
    }

    /// Takes out whatever the set has of an extent.
    pub(crate) fn remove(&mut self, extent: Extent) {
        let end = extent.offset + extent.bytes;
        while let Some((from, until)) = self.last_before(end).filter(|(_, until)| *until > extent.offset) {
            self.runs.remove(&from);
            self.runs.extend([(from, extent.offset), (end, until)].into_iter().filter(|(from, until)| from < until));
            self.bytes -= until.min(end) - from.max(extent.offset);
        }
    }

    fn last_before(&self, end: u64) -> Option<(u64, u64)> {
        self.runs.range(..end).next_back().map(|(&from, &until)| (from, until))
    }
}
