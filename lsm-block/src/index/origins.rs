//! Whose segments an index refers to. A clone begins with those of other volumes (docs/design/index.md#clones).

use std::sync::Arc;
use xsan_types::VolumeId;

/// Most volumes of which a clone reads segments.
pub const ORIGINS_MAX: usize = 16;

/// Another volume whose segments a clone reads: those up to number `last` that no earlier origin has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub volume: VolumeId,
    pub last: u64,
}

/// Tells by its number whose a segment is.
#[derive(Clone, Debug, Default)]
pub(super) struct Origins {
    own: VolumeId,
    /// By number; `None` for all volumes that are no clones.
    others: Option<Arc<[Origin]>>,
}

impl Origins {
    pub fn new(own: VolumeId, others: &[Origin]) -> Self {
        Self { own, others: (!others.is_empty()).then(|| others.into()) }
    }

    pub fn others(&self) -> &[Origin] {
        self.others.as_deref().unwrap_or_default()
    }

    pub fn owner(&self, number: u64) -> VolumeId {
        self.others().iter().find(|origin| number <= origin.last).map_or(self.own, |origin| origin.volume)
    }

    pub fn is_own(&self, number: u64) -> bool {
        self.others().last().is_none_or(|origin| number > origin.last)
    }

    /// Of a clone that has just been made: what was the volume's own is another one's from number `last` down.
    pub fn of_clone(&self, clone: VolumeId, last: u64) -> Self {
        let parent = Origin { volume: self.own, last };
        Self::new(clone, &[self.others(), &[parent]].concat())
    }
}
