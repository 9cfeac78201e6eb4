//! Tracks the pool that receives new segments (docs/design/index.md#changing-pools), and whether a checkpoint has completed the move to it.
//! The pool may change while the volume is served. The cleaner copies the data that is in other pools.

use crate::store::TargetPool;
use crate::volume::shared::Shared;

#[derive(Default)]
pub struct TargetTracker {
    current: TargetPool,
    /// Segments from this number on are certainly in the target pool.
    since: u64,
    /// The border of the last registered checkpoint, which decides all names below it.
    border: u64,
}

impl TargetTracker {
    /// Reads the target pool from the store, and returns whether it has changed.
    pub fn update(&mut self, shared: &Shared) -> bool {
        let target = shared.store.target_pool();
        if self.current == target {
            return false;
        }
        if (self.current.pool, self.current.change) != (target.pool, target.change) {
            // Read the pool first: a name gets its number before its placement group.
            self.since = shared.next_number();
        }
        self.current = target;
        shared.index.set_pools(target.pool, target.index_pool);
        true
    }

    /// A checkpoint with this border was registered.
    pub fn note_border(&mut self, border: u64) {
        self.border = border;
    }

    /// The version of the current target, if no segment is or will be in another pool.
    pub fn settled(&self, shared: &Shared) -> Option<u64> {
        (self.border >= self.since && shared.index.elsewhere().segments == 0).then_some(self.current.change)
    }
}
