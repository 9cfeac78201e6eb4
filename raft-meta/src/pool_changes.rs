//! Volumes that change their pool (docs/design/index.md#changing-pools).

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::state::{MetaState, Volume};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_types::{Epoch, PoolId, VolumeId};

/// Of a volume that may have data in pools that are not its own any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaving {
    /// Those pools.
    pub pools: BTreeSet<PoolId>,
    /// Since which version of the map its pool is its pool.
    pub since: Epoch,
}

/// A change of a volume's pool. Stored in the log like [`crate::Command`]: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolCommand {
    /// New data of a volume goes to another pool, and what it has follows.
    Change {
        /// Which.
        volume: VolumeId,
        /// Its pool from now on.
        pool: PoolId,
    },
    /// All of it is there.
    Settled {
        /// Which.
        volume: VolumeId,
        /// Since when it is its pool: refused if that has changed again.
        since: Epoch,
    },
}

impl From<PoolCommand> for Command {
    fn from(command: PoolCommand) -> Self {
        Self::Pool(command)
    }
}

impl MetaState {
    /// The pools in which a volume may have data, its own first. Their index pools are included.
    pub fn pools_of(&self, volume: &Volume) -> impl Iterator<Item = PoolId> {
        let left = self.leaving.get(&volume.id).into_iter().flat_map(|leaving| &leaving.pools);
        std::iter::once(volume.pool)
            .chain(left.copied())
            .flat_map(|pool| std::iter::once(pool).chain(self.index_pool(pool)))
    }

    /// Pools in which a clone reads data of others, other than its own.
    pub fn pools_read_by(&self, clone: &Volume) -> BTreeSet<PoolId> {
        let parents = self.origins.get(&clone.id).into_iter().flatten().filter_map(|pin| self.volume(pin.volume));
        parents
            .flat_map(|parent| self.pools_of(parent))
            .filter(|pool| *pool != clone.pool && Some(*pool) != self.index_pool(clone.pool))
            .collect()
    }

    /// Volumes that may have data in a pool, also those in the trash.
    pub fn volumes_in(&self, pool: PoolId) -> impl Iterator<Item = &Volume> {
        let pool = self.data_pool(pool).unwrap_or(pool);
        let is_leaving = move |id| self.leaving.get(&id).is_some_and(|leaving| leaving.pools.contains(&pool));
        self.live_volumes().filter(move |volume| volume.pool == pool || is_leaving(volume.id))
    }

    pub(crate) fn change_pool(&mut self, command: &PoolCommand) -> Result<Outcome, MetaError> {
        match *command {
            PoolCommand::Change { volume, pool } => {
                if !self.pools.contains_key(&pool) {
                    return Err(MetaError::NoPool(pool));
                }
                self.refuse_index_pool(pool)?;
                let volume = self.open_volume(volume)?;
                let before = std::mem::replace(&mut volume.pool, pool);
                let id = volume.id;
                // Also if nothing is known of it: somebody may be taking it over for the first time.
                if before != pool {
                    self.bump_epoch();
                    let since = self.epoch;
                    let leaving = self.leaving.get_or_insert(id, Leaving { pools: BTreeSet::new(), since });
                    leaving.since = since;
                    leaving.pools.insert(before);
                    leaving.pools.remove(&pool);
                }
            }
            PoolCommand::Settled { volume, since } => {
                if self.leaving.get(&volume).is_none_or(|leaving| leaving.since != since) {
                    return Err(MetaError::Outdated);
                }
                self.leaving.remove(&volume);
            }
        }
        Ok(Outcome::Done)
    }
}
