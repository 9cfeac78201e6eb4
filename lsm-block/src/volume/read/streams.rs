//! Detects sequential and strided read streams, forwards or backwards, and predicts their next blocks. No I/O.

use std::collections::VecDeque;
use xsan_types::BlockRange;

/// Streams that are followed at a time. Any read may be the beginning of one.
const STREAMS_MAX: usize = 16;
/// So many reads make a stream.
const READS_MIN: u32 = 3;
/// Reads that begin farther apart make none, in blocks.
const STEP_MAX: i64 = 4096;
/// How far ahead of a guest is read at first. It doubles with each read, so many times.
const AHEAD_BLOCKS: i64 = 64;
const DOUBLINGS_MAX: u32 = 3;
/// Blocks of one call, unless the guest reads more at a time. Larger buffers are not pooled, and fresh pages cost CPU time.
const PIECE_BLOCKS: i64 = 256;
/// Reads ahead of a stream with gaps: each is a call of its own.
const SPARSE_READS_MAX: i64 = 32;
/// A block that was read ahead in vain costs as much as so many useful ones bring.
const WASTE_COSTS: i64 = 4;
/// How long it is remembered that reading ahead paid, in blocks.
const GAIN_MAX: i64 = 1 << 13;
/// While it does not pay, a stream is read ahead by this part of what it has read.
const CAUTION_DIVISOR: i64 = 8;

/// Blocks are signed here: a stream may run out of the volume at its beginning.
#[derive(Clone, Copy)]
struct Stream {
    /// First block and length of its last read.
    start: i64,
    count: i64,
    /// From there to the first block of its next one.
    step: i64,
    reads: u32,
    /// So many of the blocks that it wants next were read ahead.
    ahead: i64,
}

impl Stream {
    /// Reads that simply follow each other may have any length.
    fn is_forwards(&self) -> bool {
        self.step == self.count
    }

    fn has_gaps(&self) -> bool {
        self.step.abs() != self.count
    }

    fn expects(&self, start: i64, count: i64) -> bool {
        start == self.start + self.step && (count == self.count || self.is_forwards())
    }

    /// How many blocks should be ahead of it: whole reads, so that none of them lies across two pieces.
    fn far(&self, pays: bool) -> i64 {
        let Some(doublings) = self.reads.checked_sub(READS_MIN) else { return 0 };
        let mut reads = ((AHEAD_BLOCKS << doublings.min(DOUBLINGS_MAX)) / self.count).max(2);
        if self.has_gaps() {
            reads = reads.min(SPARSE_READS_MAX);
        }
        if !pays {
            reads = reads.min(i64::from(self.reads) / CAUTION_DIVISOR);
        }
        reads * self.count
    }

    /// Where the blocks lie that it wants after the next `from`, up to the next `to`: beginnings and ends.
    fn coming(&self, from: i64, to: i64) -> Vec<(i64, i64)> {
        let Self { start, count, step, .. } = *self;
        if self.has_gaps() {
            let starts = (from / count + 1..=to / count).map(|read| start + read * step);
            return starts.map(|start| (start, start + count)).collect();
        }
        let most = (PIECE_BLOCKS / count).max(1) * count;
        let piece = |near: i64| match (self.is_forwards(), to.min(near + most)) {
            (true, far) => (start + count + near, start + count + far),
            (false, far) => (start - far, start - near),
        };
        (from..to).step_by(most.unsigned_abs() as usize).map(piece).collect()
    }
}

/// The streams of a volume.
#[derive(Default)]
pub(super) struct Streams {
    /// The one that read last comes last.
    all: VecDeque<Stream>,
    /// What reading ahead has brought lately, less what it has cost. Below zero it does not pay.
    gain: i64,
}

impl Streams {
    /// A guest reads these blocks, one at least.
    pub(super) fn follow(&mut self, range: BlockRange) {
        let (start, count) = (range.start.0.cast_signed(), range.count.cast_signed());
        let known = self.go_on(start, count).or_else(|| self.discover(start, count));
        if self.all.len() == STREAMS_MAX
            && let Some(ended) = self.all.pop_front()
        {
            self.gain = (self.gain - ended.ahead * WASTE_COSTS).max(-GAIN_MAX * WASTE_COSTS);
        }
        self.all.push_back(known.unwrap_or(Stream { start, count, step: count, reads: 1, ahead: 0 }));
    }

    /// Takes out the stream that expects this read, as it is afterwards.
    fn go_on(&mut self, start: i64, count: i64) -> Option<Stream> {
        let stream = self.all.remove(self.all.iter().position(|stream| stream.expects(start, count))?)?;
        let used = stream.ahead.min(count);
        self.gain = (self.gain + used).min(GAIN_MAX);
        let step = if stream.is_forwards() { count } else { stream.step };
        Some(Stream { start, count, step, reads: stream.reads.saturating_add(1), ahead: stream.ahead - used })
    }

    /// Takes out two single reads that make a stream with this one.
    fn discover(&mut self, start: i64, count: i64) -> Option<Stream> {
        let is_single = |read: &Stream| read.reads == 1 && read.count == count;
        let singles = || self.all.iter().enumerate().filter(|(_, read)| is_single(read));
        let (first, second, step) = singles().rev().find_map(|(second, read)| {
            let step = Some(start - read.start).filter(|step| (count..=STEP_MAX).contains(&step.abs()))?;
            let (first, _) =
                singles().find(|(first, earlier)| *first < second && earlier.start == read.start - step)?;
            Some((first, second, step))
        })?;
        self.all.remove(second);
        self.all.remove(first);
        Some(Stream { start, count, step, reads: READS_MIN, ahead: 0 })
    }

    /// What is to be read ahead of the last read now, in a volume of `blocks`. It counts as read.
    pub(super) fn read_ahead(&mut self, blocks: u64) -> Vec<BlockRange> {
        let Some(stream) = self.all.back_mut() else { return Vec::new() };
        let far = stream.far(self.gain >= 0);
        // Not before half is used: few large calls cost less than many small ones.
        if far == 0 || stream.ahead > far / 2 {
            return Vec::new();
        }
        let from = std::mem::replace(&mut stream.ahead, far);
        let inside = |block: i64| block.max(0).cast_unsigned().min(blocks);
        let ranges = stream.coming(from, far).into_iter();
        let ranges = ranges.map(|(start, end)| BlockRange::between(inside(start), inside(end)));
        ranges.filter(|range| range.count > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    const BLOCKS: u64 = 1 << 24;

    /// Streams, and the blocks that were read ahead and not asked for yet.
    #[derive(Default)]
    struct Guest {
        streams: Streams,
        ahead: BTreeSet<u64>,
    }

    impl Guest {
        /// Whether all of it was read ahead.
        fn read(&mut self, start: i64, count: u64) -> bool {
            let start = start.cast_unsigned();
            let found = (start..start + count).filter(|block| self.ahead.remove(block)).count();
            self.streams.follow(BlockRange::between(start, start + count));
            for range in self.streams.read_ahead(BLOCKS) {
                assert!((range.start.0..range.end().0).all(|block| self.ahead.insert(block)), "read ahead twice");
            }
            found as u64 == count
        }
    }

    #[test]
    fn large_reads_are_read_ahead_one_by_one() {
        let (mut streams, read) =
            (Streams::default(), |number: u64| BlockRange::between(number * 256, number * 256 + 256));
        (0..3).for_each(|number| streams.follow(read(number)));
        assert_eq!(streams.read_ahead(1 << 20), [read(3), read(4)]);
    }

    #[test]
    fn streams_of_every_kind_find_their_blocks_from_the_fourth_read_on_though_they_take_turns() {
        let kinds = [(1, 1), (32, 32), (1, -1), (32, -32), (1, 16), (4, 100), (4, -100), (256, -300)];
        let mut guest = Guest::default();
        for read in 0..600 {
            for (number, (count, step)) in (1..).zip(kinds) {
                let found = guest.read((number << 20) + read * step, count);
                assert_eq!(found, read >= 3, "read {read} of {count} blocks every {step}");
            }
        }
        assert!(guest.ahead.len() <= kinds.len() * 512);
    }

    #[test]
    fn reads_that_follow_each_other_may_have_any_length() {
        let (mut guest, mut start) = (Guest::default(), 0);
        for read in 0..500 {
            let count = 1 + read * 7 % 23;
            assert_eq!(guest.read(start, count), read >= 3, "read {read}");
            start += count.cast_signed();
        }
    }

    #[test]
    fn nothing_is_read_ahead_of_random_reads() {
        let mut guest = Guest::default();
        (1000..9000_i64).for_each(|n| _ = guest.read(n.pow(3) % 1_000_003, 1));
        assert!(guest.ahead.len() < 200, "{}", guest.ahead.len());
    }

    #[test]
    fn reading_ahead_stops_while_streams_end_early_and_begins_again_when_they_are_long() {
        let mut guest = Guest::default();
        let mut stream = |number: i64, reads: i64| {
            let found = (0..reads).filter(|read| guest.read(number * 5000 + read, 1)).count();
            (found, guest.ahead.len())
        };
        let wasted: Vec<usize> = (0..200).map(|number| stream(number, 6).1).collect();
        assert!(wasted[20] > 0 && wasted[20] == wasted[199], "{wasted:?}");
        assert!(stream(200, 50_000).0 > 49_980);
        assert_eq!(stream(300, 6).0, 3);
    }

    proptest! {
        #[test]
        fn nothing_outside_of_the_volume_is_read_ahead(reads in prop::collection::vec((0..24_u64, 1..4_u64), 0..300)) {
            let mut streams = Streams::default();
            for (start, count) in reads {
                streams.follow(BlockRange::between(start, start + count));
                prop_assert!(streams.read_ahead(26).iter().all(|range| range.count > 0 && range.end().0 <= 26));
            }
        }
    }
}
