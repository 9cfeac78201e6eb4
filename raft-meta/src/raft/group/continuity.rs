//! Proves that a replica still has all that it has acknowledged (docs/design/history.md#continuity).

use super::suspension::ClockReading;
use super::{RaftGroup, Shared};
use std::sync::Arc;
use xsan_env::scratch::Scratch;
use xsan_env::{Env, Moment};

/// What a replica leaves in its host's memory for its next start. Words: docs/format/history.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark {
    /// The term and the index of the last entry that it has stored or knows of.
    end: (u64, u64),
    /// See [`ClockReading::most_millis`].
    clocks: [i64; 2],
}

impl Mark {
    fn load(memory: &Scratch) -> Option<Self> {
        let [is_valid, term, index, hardware, wall] = std::array::from_fn(|word| memory.load(word));
        (is_valid == 1).then_some(Self { end: (term, index), clocks: [hardware, wall].map(u64::cast_signed) })
    }

    /// A process that is killed meanwhile leaves no mark.
    fn store(mark: Option<Self>, memory: &Scratch) {
        memory.store(0, 0);
        if let Some(Self { end: (term, index), clocks }) = mark {
            let [hardware, wall] = clocks.map(i64::cast_unsigned);
            (1..).zip([term, index, hardware, wall]).for_each(|(word, value)| memory.store(word, value));
            memory.store(0, 1);
        }
    }
}

pub(super) struct Continuity {
    /// Since when the host may have gone back without having asked the others.
    pub doubted_at: Option<Moment>,
    memory: Option<Arc<Scratch>>,
    /// The highest [`Mark::end`]. The log of an observer ends earlier than that of its replica.
    end: (u64, u64),
}

impl Continuity {
    pub fn of_start(env: &Env) -> Self {
        Self { doubted_at: Some(env.now()), memory: None, end: (0, 0) }
    }
}

impl Shared {
    fn was_continuous(&self) -> bool {
        let is_doubted = self.continuity.lock().doubted_at.is_some();
        !is_doubted && self.known.unmet().borrow().hosts.is_empty() && !self.known.has_diverged()
    }

    /// Must precede every message, because that may acknowledge an entry.
    pub(super) fn leave_mark(&self) {
        let (is_continuous, end) = (self.was_continuous(), self.known.log_end().max(self.known.end()));
        let clocks = self.clocks.borrow().most_millis;
        let mut continuity = self.continuity.lock();
        continuity.end = continuity.end.max(end);
        let mark = is_continuous.then_some(Mark { end: continuity.end, clocks });
        if let Some(memory) = continuity.memory.as_ref().filter(|memory| Mark::load(memory) != mark) {
            Mark::store(mark, memory);
        }
    }
}

impl RaftGroup {
    /// Gives a guarded replica memory that outlives its process but is in no image of a disk, before its messages are allowed.
    pub fn continue_from(&self, env: &Env, memory: Arc<Scratch>) {
        let continues = Mark::load(&memory).is_some_and(|mark| {
            self.shared.known.log_end() >= mark.end && !ClockReading::take(env).has_stepped_since(mark.clocks)
        });
        let mut continuity = self.shared.continuity.lock();
        continuity.doubted_at.take_if(|_| continues);
        continuity.memory = Some(memory);
    }

    /// Whether the replica knows of every committed entry that it has ever stored, provided that its wall clock is right.
    pub fn is_continuous(&self, env: &Env) -> bool {
        let last = self.shared.clocks.borrow().most_millis;
        self.shared.was_continuous() && !ClockReading::take(env).has_stepped_since(last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_keeps_its_words() {
        let (memory, mark) = (Scratch::default(), Mark { end: (7, 9), clocks: [-1, 5] });
        assert_eq!(Mark::load(&memory), None);
        Mark::store(Some(mark), &memory);
        assert_eq!(
            (std::array::from_fn(|word| memory.load(word)), Mark::load(&memory)),
            ([1, 7, 9, u64::MAX, 5], Some(mark))
        );
        Mark::store(None, &memory);
        assert_eq!(Mark::load(&memory), None);
    }
}
