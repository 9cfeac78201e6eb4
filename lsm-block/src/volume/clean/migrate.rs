//! Chooses the segments that the cleaner copies because they are in the wrong place, and not to free space: those in other pools
//! (docs/design/index.md#changing-pools), those of other volumes (docs/design/index.md#clones), those in the bucket
//! (docs/design/object-storage.md#cold-tier), sparse members of packs (docs/design/space.md#packs), and those that must be encrypted
//! (docs/design/security.md#conversion).

use super::Cleaner;
use super::copying::degraded_shards;
use crate::store::Cooling;
use crate::volume::shared::Shared;
use std::collections::BTreeSet;
use xsan_types::BLOCK_BYTES;

/// Above this usage of the pool, cold data that guests read stays in the bucket, so that it displaces no other data.
const RECALL_BELOW: f64 = 0.65;

/// A member of a pack is sparse if its live blocks are at most this fraction of a segment.
const SPARSE_DIVISOR: u64 = 32;

/// What the next pass migrates.
pub(super) enum Migration {
    /// It copies out of these segments.
    Segments(Vec<u64>),
    /// Everything is copied. The remaining references disappear when the index is merged into one tree.
    References,
    /// There is nothing to migrate, or it has to wait.
    Nothing,
}

fn waits_for_key(shared: &Shared) -> bool {
    shared.cipher.check_key().is_err() && shared.index.plain().live_bytes > 0
}

impl Cleaner {
    /// Chooses the next migration, or publishes why it has to wait. `skipped`: segments that are emptied or unreadable.
    pub(super) fn plan_migration(&mut self, shared: &Shared, skipped: &BTreeSet<u64>, bytes_max: u64) -> Migration {
        let why = match (self.is_urgent(), degraded_shards(shared).is_none()) {
            _ if waits_for_key(shared) => "its encryption key is not available",
            _ if self.pool_space.keeps_garbage => "garbage is kept for a missing host",
            (true, _) => "its pool has too little free space",
            (false, false) => "hosts are offline",
            (false, true) => "a shard could not be read or written; retrying",
        };
        let next = self.next_migration(shared, skipped, bytes_max);
        let waits = matches!(next, Migration::Nothing)
            && shared.index.has_unwanted()
            && (!shared.index.is_merging() || self.is_urgent());
        *shared.jobs.fetch_waits.lock().expect("fetch lock") = waits.then_some(why);
        next
    }

    fn next_migration(&mut self, shared: &Shared, skipped: &BTreeSet<u64>, bytes_max: u64) -> Migration {
        let must_wait = self.pool_space.keeps_garbage || degraded_shards(shared).is_some() || waits_for_key(shared);
        if std::mem::take(&mut self.migration_failed) || must_wait {
            return Migration::Nothing;
        }
        let (index, store) = (&shared.index, &shared.store);
        let segments = match (index.has_unwanted(), self.is_urgent()) {
            (false, true) => Vec::new(),
            // Cold segments that guests have read, or all of them if the pool gives up its bucket.
            (false, false) => match store.cooling() == Cooling::Back {
                false if self.pool_space.taken > RECALL_BELOW => Vec::new(),
                all => index.returning(all, skipped, bytes_max),
            },
            (true, false) => index.unwanted(skipped, bytes_max),
            // When space is short, only data that takes less of it in the target pool is moved.
            (true, true) => {
                index.saving(skipped, bytes_max, |pool| store.overhead(store.target_pool().pool) < store.overhead(pool))
            }
        };
        let sparse_blocks = shared.tuning.segment_bytes / BLOCK_BYTES / SPARSE_DIVISOR;
        let segments = match segments.is_empty() && !self.is_urgent() && (index.newest_pin() > 0 || index.is_large()) {
            true => index.sparse_members(skipped, sparse_blocks, bytes_max),
            false => segments,
        };
        if !segments.is_empty() {
            Migration::Segments(segments)
        } else if index.has_unwanted() && !index.is_merging() && index.unwanted(&self.emptied, u64::MAX).is_empty() {
            Migration::References
        } else {
            Migration::Nothing
        }
    }
}
