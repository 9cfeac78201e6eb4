//! Former names of public items, for code that was written against earlier releases.

#[doc(hidden)]
pub type Turn = crate::store::Permit;

impl crate::index::Index {
    /// The stored segment of which a guest reads. Reads need [`Self::locate`], which also finds the members of packs.
    #[doc(hidden)]
    #[must_use]
    pub fn segment_to_read(&self, number: u64) -> Option<crate::index::SegmentRecord> {
        self.segment(self.locate_to_read(number)?.stored.name.number)
    }

    /// The first listed segment after number `after` that lacks shards.
    #[doc(hidden)]
    #[must_use]
    pub fn next_segment_with_holes(&self, after: u64) -> Option<crate::index::SegmentRecord> {
        self.segment(self.holes().into_iter().filter_map(|holes| self.next_segment_with(holes, after)).min()?)
    }
}
