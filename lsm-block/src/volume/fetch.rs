//! What the cleaner copies because it is wanted here, and not to get room back: out of other pools (RFC 0020), out of other
//! volumes (RFC 0016), and out of the bucket (RFC 0018).

use super::writer::Writer;
use crate::store::{Cooling, Need};
use std::collections::BTreeSet;
use xsan_types::PoolId;

/// Above this part of a pool what guests read stays in the bucket as well: it must not push others out.
const RETURN_BELOW: f64 = 0.65;

/// What the next pass does about it.
pub(super) enum Fetch {
    /// It copies out of these segments.
    Segments(Vec<u64>),
    /// All is copied. What refers to it still is gone when the trees are one.
    References,
    /// There is nothing, or it has to wait.
    Nothing,
}

impl Writer {
    /// See [`Writer::next_fetch`]. Whoever asks how far it is learns what it waits for.
    pub(super) fn fetch(
        &mut self,
        need: &Need,
        emptied: &BTreeSet<u64>,
        skipped: &BTreeSet<u64>,
        bytes_max: u64,
    ) -> Fetch {
        let why = match (need.part > 0.0, self.may_copy()) {
            (true, _) => "its pool has too little free space",
            (false, false) => "hosts are offline",
            (false, true) => "a shard could not be read or written; retrying",
        };
        let next = self.next_fetch(need, emptied, skipped, bytes_max);
        let waits = matches!(next, Fetch::Nothing) && self.shared.index.has_unwanted();
        *self.shared.fetch_waits.lock().expect("fetch lock") = waits.then_some(why);
        next
    }

    /// `emptied`: segments from which all was copied; `skipped`: these, and those that cannot be read.
    fn next_fetch(&mut self, need: &Need, emptied: &BTreeSet<u64>, skipped: &BTreeSet<u64>, bytes_max: u64) -> Fetch {
        if std::mem::take(&mut self.cleaning.fetch_failed) || !self.may_copy() {
            return Fetch::Nothing;
        }
        let index = &self.shared.index;
        if !index.has_unwanted() {
            let returning = if need.part == 0.0 { self.returning(skipped, bytes_max, need.taken) } else { Vec::new() };
            return if returning.is_empty() { Fetch::Nothing } else { Fetch::Segments(returning) };
        }
        let unwanted = match need.part == 0.0 {
            true => index.unwanted(skipped, bytes_max),
            // Where room is short only that moves which takes less of it then.
            false => index.saving(skipped, bytes_max, |pool| self.is_cheaper_here(pool)),
        };
        if !unwanted.is_empty() {
            return Fetch::Segments(unwanted);
        }
        if index.unwanted(emptied, u64::MAX).is_empty() { Fetch::References } else { Fetch::Nothing }
    }

    /// Whether data takes less of devices in the home pool than in this one.
    pub(super) fn is_cheaper_here(&self, pool: PoolId) -> bool {
        let store = &self.shared.store;
        store.overhead(store.home().pool) < store.overhead(pool)
    }

    /// The contrary.
    pub(super) fn is_cheaper_there(&self, pool: PoolId) -> bool {
        let store = &self.shared.store;
        store.overhead(store.home().pool) > store.overhead(pool)
    }

    /// Cold segments that guests have read of while there is plenty of room, or all of them if the pool gives its bucket up.
    fn returning(&self, skipped: &BTreeSet<u64>, bytes_max: u64, taken: f64) -> Vec<u64> {
        match self.shared.store.cooling() == Cooling::Back {
            false if taken > RETURN_BELOW => Vec::new(),
            all => self.shared.index.returning(all, skipped, bytes_max),
        }
    }
}
