//! What a pool does when writes during an outage find no space for their redundancy (docs/design/space.md#outages).

use crate::options::{Target, UNPROTECTED_WRITES};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::fmt;
use xsan_types::PoolId;

/// The setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UnprotectedWrites {
    /// They continue with less redundancy.
    #[default]
    Allow,
    /// They wait.
    Wait,
}

impl fmt::Display for UnprotectedWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl MetaState {
    /// The setting of a pool.
    pub fn unprotected_writes(&self, pool: PoolId) -> UnprotectedWrites {
        match self.flag(Target::Pool(pool), UNPROTECTED_WRITES) {
            true => UnprotectedWrites::Wait,
            false => UnprotectedWrites::Allow,
        }
    }
}
