//! How far a device was written, kept in host memory that survives a crash of the daemon (docs/design/writes.md#watermarks). Layout:
//! docs/format/watermarks.md.
//!
//! A disk cannot show by itself that its newest writes are missing. With these marks a restarted journal member knows its length, as
//! a live one does.

use crate::shard_index::LogPosition;
use crate::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_env::scratch::{Scratch, WORDS};
use xsan_types::{DeviceId, Incarnation, SegmentName, SetId};
use xxhash_rust::xxh3::xxh3_64;

/// Word that names this series of marks; 0 if there is none.
const SERIES: usize = 0;
/// Word with the hash of the device and of its boot id.
const BOOT: usize = 1;
/// Words with the positions up to which the log was written, and flushed.
const LOG: usize = 2;
const STABLE: usize = 3;
/// From here on: pairs of a replica's key and its length.
const SLOTS: usize = 4;

/// The marks of one open device.
pub(crate) struct Watermarks {
    words: Arc<Scratch>,
    /// By key, the first word of its slot.
    slots: BTreeMap<u64, usize>,
    free: Vec<usize>,
}

fn hash<const N: usize>(numbers: [u64; N]) -> u64 {
    xxh3_64(numbers.map(u64::to_le_bytes).as_flattened())
}

/// Identifies a replica.
fn key(set: SetId, segment: SegmentName) -> u64 {
    hash([segment.volume.0, set.generation.0, set.number, segment.generation.0, segment.number])
}

fn boot_word(device: DeviceId, boot: u128) -> u64 {
    hash([device.0 as u64, (device.0 >> 64) as u64, boot as u64, (boot >> 64) as u64])
}

fn log_word(position: LogPosition) -> u64 {
    position.epoch << 32 | position.frames.min(u32::MAX.into())
}

impl Watermarks {
    /// Whether the marks show that the device's log was flushed beyond `position` during this boot.
    pub(crate) fn is_ahead(words: &Scratch, device: DeviceId, boot: u128, position: LogPosition) -> bool {
        Self::is_same_boot(words, device, boot) && words.load(STABLE) > log_word(position)
    }

    /// Whether the device was open before, during this boot.
    pub(crate) fn is_same_boot(words: &Scratch, device: DeviceId, boot: u128) -> bool {
        words.load(BOOT) == boot_word(device, boot)
    }

    /// Continues the series of marks if it describes this device. Otherwise it starts one.
    pub(crate) fn open(
        words: Arc<Scratch>,
        device: DeviceId,
        boot: u128,
        position: LogPosition,
        incarnation: Incarnation,
    ) -> Self {
        let is_same_boot = Self::is_same_boot(&words, device, boot);
        if words.load(SERIES) == 0 || !is_same_boot || words.load(LOG) > log_word(position) {
            // One process may open a device several times.
            let series = hash([incarnation.0, words.load(SERIES), log_word(position)]).max(1);
            // The series first and last: a crash in between leaves none.
            (0..WORDS).for_each(|index| words.store(index, 0));
            words.store(BOOT, boot_word(device, boot));
            words.store(SERIES, series);
        }
        let (used, free): (Vec<usize>, _) = (SLOTS..WORDS).step_by(2).partition(|slot| words.load(slot + 1) > 0);
        let slots = used.into_iter().map(|slot| (words.load(slot), slot)).collect();
        Self { words, slots, free }
    }

    /// Becomes part of the device's boot id. So a member that these marks do not cover counts as after a power loss.
    pub(crate) fn series(&self) -> u64 {
        self.words.load(SERIES)
    }

    /// The disk may have lost writes that the marks cover, so the next opening must not rely on them.
    pub(crate) fn end_series(&self) {
        self.words.store(SERIES, 0);
    }

    /// A write of the log has completed.
    pub(crate) fn log_written(&self, position: LogPosition) {
        self.words.store(LOG, log_word(position));
    }

    /// A flush has covered the log up to `position`.
    pub(crate) fn log_flushed(&self, position: LogPosition) {
        self.words.store(STABLE, log_word(position));
    }

    /// The contiguous length of a replica; 0 if nothing is known.
    pub(crate) fn length(&self, set: SetId, segment: SegmentName) -> u64 {
        self.slots.get(&key(set, segment)).map_or(0, |slot| self.words.load(slot + 1))
    }

    /// Notes the contiguous length of a replica. Must precede the answer to the append.
    pub(crate) fn appended(&mut self, state: &State, set: SetId, segment: SegmentName, length: u64) {
        let key = key(set, segment);
        if let Some(slot) = self.slots.get(&key) {
            return self.words.store(slot + 1, length);
        }
        if self.series() == 0 {
            // The marks will not be used, and looking for a slot walks all members.
            return;
        }
        if self.free.is_empty() {
            self.release_slots(state);
        }
        // Without a slot the marks are incomplete, so the next start must not rely on them.
        let Some(slot) = self.free.pop() else { return self.words.store(SERIES, 0) };
        self.words.store(slot, key);
        self.words.store(slot + 1, length);
        self.slots.insert(key, slot);
    }

    /// Frees the slots of replicas that no longer exist.
    fn release_slots(&mut self, state: &State) {
        let members = state.members.iter();
        let open: BTreeSet<u64> =
            members.flat_map(|((_, set), member)| member.replicas.keys().map(|segment| key(*set, *segment))).collect();
        let (kept, closed): (_, BTreeMap<u64, usize>) = self.slots.iter().partition(|(key, _)| open.contains(key));
        self.slots = kept;
        for slot in closed.into_values() {
            self.words.store(slot + 1, 0);
            self.free.push(slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Growing, Member};
    use xsan_types::{Generation, PgId, VolumeId};

    const SET: SetId = SetId { generation: Generation(2), number: 3 };
    const POSITION: LogPosition = LogPosition { epoch: 6, frames: 7 };

    fn segment(number: u64) -> SegmentName {
        SegmentName { volume: VolumeId(1), generation: Generation(2), number, pg: PgId::default() }
    }

    fn open(words: &Arc<Scratch>, incarnation: u64) -> Watermarks {
        Watermarks::open(Arc::clone(words), DeviceId(8), 9, POSITION, Incarnation(incarnation))
    }

    #[test]
    fn the_words_are_laid_out_as_the_format_says() {
        let words = Arc::default();
        let mut marks = open(&words, 5);
        marks.log_written(POSITION);
        marks.log_flushed(LogPosition { frames: 1, ..POSITION });
        marks.appended(&State::default(), SET, segment(4), 512);
        let found = [0, 1, 2, 3, WORDS - 2, WORDS - 1].map(|index| words.load(index));
        assert_eq!(
            found,
            [hash([5, 0, 6 << 32 | 7]), hash([8, 0, 9, 0]), 6 << 32 | 7, 6 << 32 | 1, hash([1, 2, 3, 2, 4]), 512]
        );
    }

    #[test]
    fn slots_of_sealed_replicas_are_reused_and_too_many_open_ones_end_the_series() {
        let (words, mut state) = (Arc::default(), State::default());
        let replicas = BTreeMap::from([(segment(0), Growing::default())]);
        let member = Member {
            boot: 0,
            incarnation: Incarnation(1),
            closed: false,
            manifest: Vec::new(),
            replicas,
            in_flight: 0,
        };
        state.members.insert((VolumeId(1), SET), member);
        let mut marks = open(&words, 1);
        let series = marks.series();
        (0..WORDS as u64).for_each(|number| marks.appended(&state, SET, segment(number), 512 + number));
        let mut marks = open(&words, 2);
        assert_eq!((marks.series(), marks.length(SET, segment(0))), (series, 512));
        for number in 0..WORDS as u64 {
            state
                .members
                .values_mut()
                .for_each(|member| drop(member.replicas.insert(segment(number), Growing::default())));
            marks.appended(&state, SET, segment(number), 512);
        }
        assert_ne!(open(&words, 3).series(), series);
    }
}
