//! Sums over the live list. Each change of a line updates them, so that no checkpoint has to visit all lines.

use super::{Line, Segments};
use crate::index::plain::Plain;
use crate::index::unwanted::Elsewhere;
use crate::segment::tags::Protection;
use xsan_types::BLOCK_BYTES;

/// One of the sums.
#[derive(Clone, Copy)]
pub(super) enum Term {
    /// Entries of the installed trees that are not known to be hidden.
    Live,
    /// Bytes of the volume's own segments.
    Bytes,
    /// Live blocks in the volume's own segments.
    OwnLive,
    /// Of them those that are cold…
    ColdLive,
    /// …and the bytes of their segments, which are no part of `Bytes`.
    ColdBytes,
    /// What compression saves of the live blocks in `Bytes`.
    SavedBytes,
    /// The same of segments whose live blocks no checkpoint has counted…
    FreshSavedBytes,
    /// …and their plain bytes.
    FreshBytes,
    Elsewhere,
    ElsewhereLiveBytes,
    WithCiphertext,
    PlainBorrowedBytes,
    PlainDead,
    PlainHeldBytes,
    PlainLiveBytes,
}

/// The value of each [`Term`]. They are wide, because a damaged list may say anything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sums([i128; Term::PlainLiveBytes as usize + 1]);

impl Sums {
    pub fn get(&self, term: Term) -> u64 {
        self.0[term as usize].try_into().unwrap_or(u64::MAX)
    }

    pub fn add(&mut self, term: Term, value: u64) {
        self.0[term as usize] += i128::from(value);
    }
}

impl Segments {
    fn each_term(&self, line: &Line, mut add: impl FnMut(Term, u64)) {
        let is_own = self.is_own(line.number);
        add(Term::WithCiphertext, (is_own && !line.is_pack() && line.protection != Protection::Plain).into());
        if line.is_member() {
            return;
        }
        let (visible, live_bytes) = (line.referenced(), line.live.saturating_mul(BLOCK_BYTES));
        add(Term::Live, visible);
        if self.is_elsewhere(line.number, line.pg) {
            add(Term::Elsewhere, 1);
            add(Term::ElsewhereLiveBytes, live_bytes);
        }
        match (is_own, live_bytes, line.held) {
            _ if !line.has_plain_blocks() => {}
            (false, ..) => add(Term::PlainBorrowedBytes, live_bytes),
            (true, 0, 0) => add(Term::PlainDead, 1),
            (true, 0, _) => add(Term::PlainHeldBytes, line.bytes),
            (true, ..) => add(Term::PlainLiveBytes, live_bytes),
        }
        if !is_own {
            return;
        }
        add(Term::OwnLive, visible);
        if line.is_cold {
            add(Term::ColdLive, visible);
            return add(Term::ColdBytes, line.bytes);
        }
        add(Term::Bytes, line.bytes);
        add(Term::SavedBytes, visible.saturating_mul(BLOCK_BYTES) - line.live_share(line.bytes));
        if line.fresh {
            add(Term::FreshSavedBytes, line.footer_offset.saturating_sub(line.bytes));
            add(Term::FreshBytes, line.footer_offset);
        }
    }

    /// Adds the line at a position to the running sums, or with a `sign` of -1 takes it out.
    pub(super) fn count(&mut self, at: usize, sign: i128) {
        let mut running = self.running;
        self.each_term(&self.lines[at], |term, value| running.0[term as usize] += sign * i128::from(value));
        self.running = running;
    }

    /// Changes the line at a position in a way that the sums may depend on.
    pub(super) fn change(&mut self, at: usize, change: impl FnOnce(&mut Line)) {
        self.count(at, -1);
        change(&mut self.lines[at]);
        self.count(at, 1);
    }

    /// The running sums, from all lines.
    pub(super) fn sum_of_all_lines(&self) -> Sums {
        let mut running = Sums::default();
        for line in &self.lines {
            self.each_term(line, |term, value| running.add(term, value));
        }
        running
    }

    /// Makes the running sums count.
    pub fn add_up(&mut self) {
        #[cfg(test)]
        assert_eq!(self.running, self.sum_of_all_lines(), "a change of a line was not counted");
        (self.sums, self.elsewhere, self.plain) = (self.running, self.count_elsewhere(), self.count_plain());
        let index = self.index.values().filter(|one| self.origins.is_own(one.name.number));
        index.for_each(|one| self.sums.add(Term::Bytes, one.bytes));
    }

    pub(super) fn count_elsewhere(&self) -> Elsewhere {
        let (segments, live_bytes) = (self.running.get(Term::Elsewhere), self.running.get(Term::ElsewhereLiveBytes));
        let index = self.index.values().filter(|one| self.is_elsewhere(one.name.number, one.name.pg));
        index.fold(Elsewhere { segments, live_bytes, page_bytes: 0 }, |sum, one| Elsewhere {
            segments: sum.segments + 1,
            live_bytes: sum.live_bytes.saturating_add(one.live),
            page_bytes: sum.page_bytes.saturating_add(one.live),
        })
    }

    pub(super) fn count_plain(&self) -> Plain {
        if !self.is_encrypted {
            return Plain::default();
        }
        let mut plain = Plain {
            live_bytes: self.running.get(Term::PlainLiveBytes),
            borrowed_bytes: self.running.get(Term::PlainBorrowedBytes),
            held_bytes: self.running.get(Term::PlainHeldBytes),
            dead_segments: self.running.get(Term::PlainDead),
            page_bytes: 0,
            needs_own_key: self.running.get(Term::WithCiphertext) > 0,
        };
        for segment in self.index.values().filter(|segment| self.has_plain_checksums(segment)) {
            if segment.held > 0 {
                plain.held_bytes = plain.held_bytes.saturating_add(segment.bytes);
            } else if plain.live_bytes == 0 && plain.borrowed_bytes == 0 {
                plain.page_bytes = plain.page_bytes.saturating_add(segment.live);
            }
        }
        plain
    }
}
