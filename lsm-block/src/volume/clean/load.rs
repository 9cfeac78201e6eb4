//! Tells whether guests write so little that cleaning early costs nothing that matters (docs/design/space.md#pressure).
//! A running guest is hardly ever idle: its file system commits every few seconds.

/// A light load writes less than this fraction of a segment in each period.
const LIGHT_DIVISOR: u64 = 4;

#[derive(Default)]
pub(super) struct Load {
    /// The volume's count of written bytes when the current period began.
    began_at_bytes: u64,
    was_light: bool,
}

impl Load {
    /// Returns whether the period was light, and the one before it was not.
    pub(super) fn end_period(&mut self, written_bytes: u64, segment_bytes: u64) -> bool {
        let is_light = self.is_period_light(written_bytes, segment_bytes);
        let before = std::mem::replace(self, Self { began_at_bytes: written_bytes, was_light: is_light });
        is_light && !before.was_light
    }

    /// Whether the last period was light, and the current one is so far.
    pub(super) fn is_light(&self, written_bytes: u64, segment_bytes: u64) -> bool {
        self.was_light && self.is_period_light(written_bytes, segment_bytes)
    }

    fn is_period_light(&self, written_bytes: u64, segment_bytes: u64) -> bool {
        written_bytes - self.began_at_bytes < segment_bytes / LIGHT_DIVISOR
    }
}
