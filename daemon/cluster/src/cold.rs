//! The records of cold tiers: the progress of their scrub, and what they have lost (docs/design/object-storage.md#lost-cold-objects).
//! The format is in docs/format/cold.md.

use raft_meta::{MetaState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use xsan_types::VolumeId;

/// Most losses that are recorded for one volume. So many fit into a record.
pub const COLD_LOSSES_MAX: usize = 2000;

/// The segments of a volume that the cold tier has lost, by number, each with a range that covers its unreadable blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColdLosses(pub BTreeMap<u64, Range<u32>>);

impl Record for ColdLosses {
    const TABLE: Table = Table::ColdLosses;
}

impl ColdLosses {
    /// Those of a volume. An undecodable record counts as empty: the next scrub finds the losses again.
    pub fn of(view: &MetaState, volume: VolumeId) -> Self {
        view.record(Some(volume), "").ok().flatten().unwrap_or_default()
    }

    /// Adds unreadable blocks of a segment to `losses`. Those that are known stay.
    pub fn widen(losses: &mut BTreeMap<u64, Range<u32>>, number: u64, blocks: Range<u32>) {
        let known = losses.entry(number).or_insert(blocks.clone());
        if known.start >= known.end {
            *known = blocks;
        } else if !blocks.is_empty() {
            *known = known.start.min(blocks.start)..known.end.max(blocks.end);
        }
    }

    /// The transaction that applies `change` to the losses of a volume; `None` if they stay the same.
    pub fn change(
        view: &MetaState,
        volume: VolumeId,
        change: impl FnOnce(&mut BTreeMap<u64, Range<u32>>),
    ) -> Option<Transaction> {
        let (before, mut transaction) = (Self::of(view, volume), Transaction::default());
        let mut after = before.0.clone();
        change(&mut after);
        // Recorded losses stay: an owner takes their removal for a repair.
        let (mut after, new): (BTreeMap<_, _>, BTreeMap<_, _>) =
            after.into_iter().partition(|(number, _)| before.0.contains_key(number));
        let free = COLD_LOSSES_MAX.saturating_sub(after.len());
        after.extend(new.into_iter().take(free));
        if after == before.0 {
            return None;
        }
        match after.is_empty() {
            true => transaction.delete::<Self>(view, Some(volume), ""),
            false => transaction.put(view, Some(volume), "", &Self(after)),
        }
        Some(transaction)
    }
}

/// The scrub of all cold tiers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColdScrub {
    /// When the last pass began, or the first tier was set, in milliseconds since 1970.
    pub began_millis: u64,
    /// The pass in progress.
    pub running: Option<ColdPass>,
    /// The last complete pass, and when it ended.
    pub last: Option<(ColdPass, u64)>,
}

/// One pass over all volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColdPass {
    /// It was requested, so it reads every object, without pauses.
    pub is_requested: bool,
    /// The ID of the volume at which it continues.
    pub volume: u64,
    /// The number of the segment at which it continues.
    pub segment: u64,
    /// Bytes that it has read.
    pub read_bytes: u64,
    /// Volumes that it could not check completely.
    pub unchecked: u32,
}

impl Record for ColdScrub {
    const TABLE: Table = Table::ColdScrub;
}

impl ColdScrub {
    /// The current state; `None` before the first tier was set.
    pub fn of(view: &MetaState) -> Option<Self> {
        view.record(None, "").ok().flatten()
    }

    /// The state when a new pass begins.
    #[must_use]
    pub fn begin(self, now_millis: u64, is_requested: bool) -> Self {
        Self { began_millis: now_millis, running: Some(ColdPass { is_requested, ..ColdPass::default() }), ..self }
    }

    /// Replaces the state that `view` has.
    pub fn put(&self, view: &MetaState, transaction: &mut Transaction) {
        transaction.put(view, None, "", self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup_guests::ScheduledGuest;
    use xsan_types::ClusterId;

    /// A record of the table of `R` with exactly the bytes of `B`.
    #[derive(Serialize, Deserialize)]
    #[serde(bound = "B: Serialize + serde::de::DeserializeOwned")]
    struct Raw<B, R>(B, std::marker::PhantomData<R>);

    impl<B: Serialize + serde::de::DeserializeOwned, R: Record> Record for Raw<B, R> {
        const TABLE: Table = R::TABLE;
    }

    fn decoded<R: Record>(bytes: impl Serialize + serde::de::DeserializeOwned) -> R {
        let (mut state, mut transaction) = (MetaState::new(ClusterId(1), false), Transaction::default());
        transaction.put(&state, None, "", &Raw(bytes, std::marker::PhantomData::<R>));
        state.apply(&transaction.into()).unwrap();
        state.record(None, "").unwrap().unwrap()
    }

    #[test]
    fn a_recorded_loss_only_grows() {
        let mut losses = BTreeMap::new();
        for blocks in [0..0, 8..16, 10..11, 0..0, 20..24] {
            ColdLosses::widen(&mut losses, 1, blocks);
        }
        assert_eq!(losses.remove(&1), Some(8..24));
    }

    #[test]
    fn the_records_of_cold_tiers_and_guests_keep_their_bytes() {
        assert_eq!(decoded::<ColdLosses>([1u8, 7, 0, 0x80, 2]), ColdLosses([(7, 0..256)].into()));
        let pass = ColdPass { is_requested: true, volume: 2, segment: 3, read_bytes: 4, unchecked: 5 };
        let scrub = ColdScrub { began_millis: 9, running: None, last: Some((pass, 10)) };
        assert_eq!(decoded::<ColdScrub>([9u8, 0, 1, 1, 2, 3, 4, 5, 10]), scrub);
        let guest = ScheduledGuest { domain: "w".into(), freeze: xsan_api::FreezeMode::Required };
        assert_eq!(decoded::<ScheduledGuest>([1, b'w', 1]), guest);
    }
}
