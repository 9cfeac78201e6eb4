//! Identifies a history of the metadata by the entries that each term has committed (docs/design/history.md).
//! Bytes: docs/format/history.md.

use crate::command::Command;
use crate::copy::Position;
use crate::format::{HISTORY_SINCE, NUMBER_MAX};
use crate::records::{Record, Table, Transaction};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xsan_types::{CheckpointRef, Generation, VolumeId};

/// The terms that the metadata and a lineage keep.
pub(crate) const TERMS_MAX: usize = 1024;
/// The terms in which a volume was taken that it keeps.
const TAKES_MAX: usize = 16;

/// The first entry of a term.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct TermStart {
    term: u64,
    index: u64,
}

impl Record for TermStart {
    const TABLE: Table = Table::Terms;
}

/// The terms in which a volume was taken, each with the first generation of that term; the oldest first.
#[derive(Default, Serialize, Deserialize)]
struct Takes(Vec<(u64, Generation)>);

impl Record for Takes {
    const TABLE: Table = Table::Takes;
}

/// The last checkpoints at which a volume was taken, each as the number of its segment and the checksum of its root.
#[derive(Default, Serialize, Deserialize)]
struct Bases(Vec<(u64, u32)>);

impl Record for Bases {
    const TABLE: Table = Table::Takes;
}

impl Bases {
    const NAME: &str = "bases";

    fn entry(checkpoint: Option<CheckpointRef>) -> (u64, u32) {
        checkpoint.map_or((0, 0), |it| (it.segment.number, it.root_crc.0))
    }
}

impl MetaState {
    /// The newest first.
    fn term_starts(&self) -> impl Iterator<Item = (&str, TermStart)> {
        self.records(None).filter_map(|(name, start)| Some((name, start.ok()?)))
    }

    fn term(&self) -> Option<u64> {
        self.term_starts().next().map(|(_, start)| start.term)
    }

    /// The command that records entry `index` as the first of its term, if it is. Every replica derives it from the entry.
    pub(crate) fn start_of_term(&self, term: u64, index: u64) -> Option<Command> {
        if self.version < HISTORY_SINCE || self.term() >= Some(term) {
            return None;
        }
        let mut records = Transaction::default();
        records.put(self, None, &format!("{:016x}", !term), &TermStart { term, index });
        self.term_starts().skip(TERMS_MAX - 1).for_each(|(name, _)| records.delete::<TermStart>(self, None, name));
        Some(records.into())
    }

    fn takes(&self, volume: VolumeId) -> Takes {
        self.record(Some(volume), "").ok().flatten().unwrap_or_default()
    }

    pub(crate) fn note_take(&mut self, volume: VolumeId, generation: Generation) {
        let (Some(term), Takes(mut takes)) = (self.term(), self.takes(volume)) else { return };
        if let Some(record) = self.volume(volume) {
            self.note_base(volume, record.register().checkpoint);
        }
        if takes.last().is_none_or(|last| last.0 < term) {
            takes.push((term, generation));
            takes.drain(..takes.len().saturating_sub(TAKES_MAX));
            self.insert_record(Some(volume), "", &Takes(takes));
        }
    }

    fn bases(&self, volume: VolumeId) -> Bases {
        self.record(Some(volume), Bases::NAME).ok().flatten().unwrap_or_default()
    }

    fn note_base(&mut self, volume: VolumeId, checkpoint: Option<CheckpointRef>) {
        let (Bases(mut bases), base) = (self.bases(volume), Bases::entry(checkpoint));
        if bases.last() != Some(&base) {
            bases.push(base);
            bases.drain(..bases.len().saturating_sub(TAKES_MAX));
            self.insert_record(Some(volume), Bases::NAME, &Bases(bases));
        }
    }

    /// Whether a recent owner of the volume has continued from this checkpoint.
    pub(crate) fn was_taken_at(&self, volume: VolumeId, checkpoint: Option<CheckpointRef>) -> bool {
        self.bases(volume).0.contains(&Bases::entry(checkpoint))
    }

    /// The generation with which a volume was or would be continued from `term` on; `None` if the records do not go back so far.
    pub(crate) fn first_generation_since(&self, volume: VolumeId, term: u64) -> Option<Generation> {
        let Takes(takes) = self.takes(volume);
        self.term_starts().find(|(_, start)| start.term < term)?;
        match takes.iter().position(|take| take.0 >= term) {
            Some(0) if takes.len() == TAKES_MAX => None,
            Some(at) => Some(takes[at].1),
            None => Some(self.volume(volume)?.register().generation.next()),
        }
    }
}

/// Two histories have committed different entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Conflict {
    /// The first entry that is known to differ.
    pub index: u64,
    /// The term that one of them begins there.
    pub term: u64,
}

/// What is known of a history. Nothing is known of the entries outside its ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Compact", try_from = "Compact")]
pub(crate) struct Lineage {
    /// Only lineages with the same number of recoveries can be compared.
    pub recoveries: u64,
    /// The first and the last known entry of each term.
    terms: BTreeMap<u64, (u64, u64)>,
}

impl Lineage {
    /// The history of the state at `position`.
    pub fn of(state: &MetaState, position: Position) -> Self {
        let mut terms = BTreeMap::new();
        let (mut newest, mut last) = (position.term, position.index);
        if last > 0 {
            terms.insert(newest, (last, last));
        }
        let starts = state.term_starts().map(|(_, start)| start);
        for TermStart { term, index } in starts.skip_while(|start| start.term > position.term) {
            let is_in_order = if last == position.index { term == newest } else { term < newest };
            if !is_in_order || !(1..=last).contains(&index) {
                break;
            }
            terms.insert(term, (index, last));
            (newest, last) = (term, index - 1);
        }
        Self { recoveries: position.recoveries, terms }
    }

    /// The term and the index of its last entry.
    pub fn end(&self) -> (u64, u64) {
        self.terms.last_key_value().map_or((0, 0), |(term, range)| (*term, range.1))
    }

    pub fn has_term(&self, term: u64) -> bool {
        self.terms.contains_key(&term)
    }

    /// The part up to entry `index`.
    pub fn until(mut self, index: u64) -> Self {
        self.terms.retain(|_, range| {
            range.1 = range.1.min(index);
            range.0 <= index
        });
        self
    }

    /// Its last `count` terms.
    pub fn recent(&self, count: usize) -> Self {
        let terms = self.terms.iter().rev().take(count).map(|(term, range)| (*term, *range)).collect();
        Self { recoveries: self.recoveries, terms }
    }

    /// Adds entries of a term. After a conflict it is unchanged.
    pub fn add(&mut self, term: u64, (first, last): (u64, u64)) -> Result<(), Conflict> {
        if self.terms.range(..term).next_back().is_some_and(|(_, earlier)| earlier.1 >= first) {
            return Err(Conflict { index: first, term });
        }
        let later = self.terms.range(term..).find(|(later, _)| **later != term);
        if let Some((&term, &(index, _))) = later.filter(|(_, later)| later.0 <= last) {
            return Err(Conflict { index, term });
        }
        let range = self.terms.entry(term).or_insert((first, last));
        *range = (range.0.min(first), range.1.max(last));
        if self.terms.len() > TERMS_MAX {
            self.terms.pop_first();
        }
        Ok(())
    }

    /// Adds the entries of another lineage, up to the first conflict.
    pub fn merge(&mut self, other: &Self) -> Result<(), Conflict> {
        other.terms.iter().try_for_each(|(term, range)| self.add(*term, *range))
    }

    pub fn conflict(&self, other: &Self) -> Option<Conflict> {
        self.clone().merge(other).err().filter(|_| self.recoveries == other.recoveries)
    }
}

/// Each term, its first index and its last index, as differences from the preceding term and index.
#[derive(Serialize, Deserialize)]
struct Compact(u64, Vec<[u64; 3]>);

impl From<Lineage> for Compact {
    fn from(lineage: Lineage) -> Self {
        let steps = lineage.terms.into_iter().scan((0, 0), |before, (term, (first, last))| {
            let before = std::mem::replace(before, (term, last));
            Some([term - before.0, first - before.1, last - first])
        });
        Self(lineage.recoveries, steps.collect())
    }
}

impl TryFrom<Compact> for Lineage {
    type Error = &'static str;

    fn try_from(Compact(recoveries, steps): Compact) -> Result<Self, Self::Error> {
        let mut lineage = Self { recoveries, terms: BTreeMap::new() };
        for [terms, gap, length] in steps {
            let (term, index) = lineage.end();
            let (term, first) = (term.saturating_add(terms), index.saturating_add(gap));
            let last = first.saturating_add(length);
            if gap == 0 || term.max(last) > NUMBER_MAX || lineage.add(term, (first, last)).is_err() {
                return Err("the terms of a lineage are out of order");
            }
        }
        Ok(lineage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_types::ClusterId;

    /// The state and the lineage after entries of these terms.
    fn after(terms: &[u64]) -> (MetaState, Lineage) {
        let mut state = MetaState::new(ClusterId(1), false);
        state.version = HISTORY_SINCE;
        let mut position = Position::default();
        for (index, &term) in (1..).zip(terms) {
            state.start_of_term(term, index).inspect(|command| drop(state.apply(command).unwrap()));
            (position.term, position.index) = (term, index);
        }
        let lineage = Lineage::of(&state, position);
        (state, lineage)
    }

    #[test]
    fn lineages_conflict_exactly_where_their_logs_differ() {
        let logs = (0..=4).flat_map(|length| {
            (0..256).map(move |digits| (0..length).map(|at| (digits >> (2 * at) & 3) + 1).collect::<Vec<u64>>())
        });
        let logs: BTreeMap<_, _> = logs.filter(|log| log.is_sorted()).map(|log| (log.clone(), after(&log).1)).collect();
        for (one, lineage) in &logs {
            for (other, theirs) in &logs {
                let differs = (1..).zip(one.iter().zip(other)).find(|(_, (a, b))| a != b);
                let expected = differs.map(|(index, (a, b))| Conflict { index, term: *a.max(b) });
                assert_eq!(lineage.conflict(theirs), expected, "{one:?} {other:?}");
                assert!(expected.is_some() || lineage.recent(1).conflict(&theirs.recent(2)).is_none());
            }
        }
    }

    #[test]
    fn the_metadata_keeps_only_recent_terms() {
        let (state, lineage) = after(&Vec::from_iter(1..=TERMS_MAX as u64 + 5));
        assert_eq!((state.term_starts().count(), lineage.has_term(5), lineage.has_term(6)), (TERMS_MAX, false, true));
    }

    #[test]
    fn the_bytes_of_version_1_are_stable() {
        let (mut state, lineage) = after(&[1, 1, 300, 300, 300]);
        let bytes = [0, 2, 1, 1, 1, 0xab, 2, 1, 2];
        assert_eq!(postcard::to_vec(&lineage).unwrap(), bytes);
        assert_eq!(postcard::from_bytes(&bytes), Ok(lineage));
        state.note_take(VolumeId(1), Generation(7));
        state.note_take(VolumeId(1), Generation(8));
        state.note_base(VolumeId(1), None);
        let records = state.records.iter().map(|(key, value)| (key.table as u8, key.name.as_str(), &value[..]));
        let expected: [(_, _, &[u8]); 4] = [
            (28, "fffffffffffffed3", &[0xac, 2, 3]),
            (28, "fffffffffffffffe", &[1, 1]),
            (29, "", &[1, 0xac, 2, 7]),
            (29, "bases", &[1, 0, 0]),
        ];
        assert_eq!(Vec::from_iter(records), expected);
    }
}
