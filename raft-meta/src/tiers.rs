//! Buckets of pools, for segments that nobody touches (docs/design/object-storage.md#cold-tier).

use crate::command::Outcome;
use crate::error::MetaError;
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use xsan_types::{PoolId, RegisterError};

/// Longest place of a bucket, in bytes.
pub const PLACE_BYTES_MAX: usize = 1024;

/// A pool's bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tier {
    /// Where it is, as people wrote it.
    pub place: String,
    /// After so many seconds a segment goes there that nobody touches; 0: what is there comes back.
    pub cold_after_seconds: u32,
}

/// Whoever prints it prints one line.
pub(crate) fn is_place(text: &str) -> bool {
    (1..=PLACE_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

impl MetaState {
    pub(crate) fn set_tier(&mut self, pool: PoolId, tier: Option<&Tier>) -> Result<Outcome, MetaError> {
        if !self.pools.contains_key(&pool) {
            return Err(MetaError::NoPool(pool));
        }
        match tier {
            Some(tier) if !is_place(&tier.place) => {
                return Err(RegisterError::Invalid.into());
            }
            Some(tier) => self.tiers.insert(pool, tier.clone()),
            None => self.tiers.remove(&pool),
        };
        Ok(Outcome::Done)
    }
}
