//! Where the blocks of a volume lie: extents, sorted in runs. Pure.

pub mod lookup;
pub mod merge;
pub mod needs;
pub mod tiers;
pub mod writer;

use crate::format::name::BackupId;
use std::collections::BTreeMap;

/// No volume has blocks from here on.
pub const LBA_END: u64 = 1 << 48;

/// Blocks of a volume that lie one behind the other in the packs of one backup, or are zeroes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// First block in the volume.
    pub first: u64,
    /// Blocks.
    pub count: u64,
    /// Where they are.
    pub place: Place,
}

/// Where the blocks of an extent are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// Nowhere: they read as zeroes.
    Zeroes,
    /// In packs.
    Packs {
        /// Who sent them: a number of [`Senders`].
        sender: u32,
        /// Of the first block, counted over all packs of the sender, each as long as the longest.
        position: u64,
    },
    /// Unknown: the part of the index that tells it is damaged.
    Lost,
}

impl Extent {
    /// One past the last block.
    pub fn end(&self) -> u64 {
        self.first + self.count
    }

    /// What lies in `from..end` of it; both must be inside.
    pub fn cut(&self, from: u64, end: u64) -> Self {
        debug_assert!(self.first <= from && from < end && end <= self.end());
        let place = match self.place {
            Place::Packs { sender, position } => Place::Packs { sender, position: position + (from - self.first) },
            other => other,
        };
        Self { first: from, count: end - from, place }
    }

    /// Whether `next` only goes on with this one.
    pub fn goes_on_in(&self, next: &Self) -> bool {
        self.end() == next.first && {
            let whole = Self { count: self.count + next.count, ..*self };
            whole.cut(next.first, whole.end()).place == next.place
        }
    }
}

/// Backups by small numbers, for the time of one operation.
#[derive(Default)]
pub struct Senders {
    ids: Vec<BackupId>,
    numbers: BTreeMap<BackupId, u32>,
}

impl Senders {
    /// The number of a backup, given to it if it has none yet.
    pub fn number(&mut self, id: BackupId) -> u32 {
        *self.numbers.entry(id).or_insert_with(|| {
            self.ids.push(id);
            u32::try_from(self.ids.len() - 1).expect("a repository has fewer backups")
        })
    }

    /// The backup with a number that was given.
    pub fn id(&self, number: u32) -> BackupId {
        self.ids[number as usize]
    }
}
