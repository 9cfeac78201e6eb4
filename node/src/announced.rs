//! Shards that an owner has announced and not begun (P9).
//!
//! That a shard is not here proves nothing: the disk may be new, or its host may have lost power. Of an announced one this process
//! knows that nothing of it was ever answered for. In memory only: whoever forgets one makes a taker wait, and nothing is lost.

use std::collections::VecDeque;
use xsan_types::ShardId;

/// A volume announces two segments at a time, and may never use them. The oldest are forgotten.
const ANNOUNCED_MAX: usize = 4096;

/// Oldest first.
#[derive(Default)]
pub(crate) struct Announced(VecDeque<ShardId>);

impl Announced {
    pub(crate) fn add(&mut self, shard: ShardId) {
        if self.0.len() == ANNOUNCED_MAX {
            self.0.pop_front();
        }
        self.0.push_back(shard);
    }

    /// Its first bytes come.
    pub(crate) fn begin(&mut self, shard: ShardId) {
        self.0.retain(|other| *other != shard);
    }

    pub(crate) fn has(&self, shard: ShardId) -> bool {
        self.0.contains(&shard)
    }
}
