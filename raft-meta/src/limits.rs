//! Typed access to the options `on-full` and `quota`.

use crate::options::{ON_FULL, QUOTA, Target};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::fmt;
use xsan_types::{PoolId, VolumeId};

/// What becomes of guests' writes while their pool is full and nothing can be freed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnFull {
    /// They are refused.
    #[default]
    Error,
    /// They wait until there is room.
    Wait,
}

impl fmt::Display for OnFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl MetaState {
    /// What becomes of writes to a pool while it is full.
    pub fn on_full(&self, pool: PoolId) -> OnFull {
        if self.flag(Target::Pool(pool), ON_FULL) { OnFull::Wait } else { OnFull::Error }
    }

    /// Most bytes of live data that a volume may have, if there is a limit.
    pub fn quota(&self, volume: VolumeId) -> Option<u64> {
        self.option(Target::Volume(volume), QUOTA)
    }
}
