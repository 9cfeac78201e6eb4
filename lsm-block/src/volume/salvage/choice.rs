//! Which version of a block salvage takes, and whether that is certain. Pure.

use crate::index::{Found, NewestChange, Place};
use std::ops::Range;
use xsan_types::{Generation, Version};

/// Where the bytes of a block are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Spot {
    /// The checkpoint that lists the segment. `None`: the number of `place` is that of a surveyed source.
    pub checkpoint: Option<usize>,
    pub place: Place,
}

impl Spot {
    pub fn is_followed_by(self, next: Self) -> bool {
        (self.checkpoint, self.place.number, self.place.position + 1)
            == (next.checkpoint, next.place.number, next.place.position)
    }
}

/// What a checkpoint says of a range of blocks.
pub(super) struct Answers {
    horizon: Version,
    generation: Generation,
    start: u64,
    /// `None`: the page is gone.
    found: Vec<Option<Found>>,
}

impl Answers {
    pub fn new(horizon: Version, generation: Generation, start: u64, found: Vec<Found>, gaps: &[Range<u64>]) -> Self {
        let mut found: Vec<Option<Found>> = found.into_iter().map(Some).collect();
        for gap in gaps {
            found[(gap.start - start) as usize..(gap.end - start) as usize].fill(None);
        }
        Self { horizon, generation, start, found }
    }
}

/// What is copied of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Choice {
    pub lba: u64,
    /// `None`: zeroes.
    pub data: Option<Spot>,
    /// The same version, perhaps in another segment: the cleaner may have moved it since the checkpoint.
    pub duplicate: Option<Spot>,
    /// It is what a guest would have read.
    pub is_confirmed: bool,
}

/// `newest`: the newest change in any footer or record, and the generation that stored it. `checkpoints`: newest first.
/// `is_current`: the first one is the registered one, and all changes since were found.
pub(super) fn choose(
    lba: u64,
    newest: Option<(NewestChange, Generation)>,
    checkpoints: &[Answers],
    is_current: bool,
) -> Choice {
    let spot_of = |(change, _): (NewestChange, Generation)| Some(Spot { checkpoint: None, place: change.place? });
    let unconfirmed = Choice { lba, data: newest.and_then(spot_of), duplicate: None, is_confirmed: false };
    for (at, checkpoint) in checkpoints.iter().enumerate() {
        let is_confirmed = is_current && at == 0;
        // What earlier owners left above the horizon was never acknowledged (P10).
        if newest.is_some_and(|(change, by)| change.version > checkpoint.horizon && by >= checkpoint.generation) {
            return Choice { is_confirmed, ..unconfirmed };
        }
        match checkpoint.found[(lba - checkpoint.start) as usize] {
            Some(Found::Hole) => return Choice { lba, data: None, duplicate: None, is_confirmed },
            Some(Found::Unfetched) => return Choice { lba, data: None, duplicate: None, is_confirmed: false },
            Some(Found::Data { place, version }) => {
                let duplicate = newest.filter(|(change, _)| change.version == version).and_then(spot_of);
                return Choice { lba, data: Some(Spot { checkpoint: Some(at), place }), duplicate, is_confirmed };
            }
            None => {}
        }
    }
    unconfirmed
}
