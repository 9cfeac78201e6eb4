//! The table of placement groups: group -> ordered list of devices, one per shard position.

use crate::error::PlacementError;
use crate::topology::FailureDomain;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xsan_types::{DeviceId, PgId, PoolId};

/// Largest number of groups of a pool: keeps every count inside u32 and the table inside memory.
pub const PG_COUNT_MAX: u32 = 1 << 20;
/// Largest number of positions of a group (`xsan_types::scheme::SHARDS_MAX`).
pub const WIDTH_MAX: usize = 64;

/// What a table should look like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The pool.
    pub pool: PoolId,
    /// Positions of each group: the width of the scheme, 1..=64.
    pub width: usize,
    /// No two positions of a group share one.
    pub failure_domain: FailureDomain,
    /// Number of groups, 1..=2^20.
    pub pg_count: u32,
}

/// One position of one group of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The group's number in its pool.
    pub group: u32,
    /// The shard index.
    pub index: u8,
}

/// Positions that devices held before they went away.
pub type FormerPositions = BTreeMap<DeviceId, BTreeSet<Position>>;

/// The groups of one pool. Serialised compactly (a list of devices and indices into it); what is read back is checked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Stored", try_from = "Stored")]
pub struct PgTable {
    /// The pool.
    pub pool: PoolId,
    /// Positions of each group.
    pub width: usize,
    /// No two positions of a group share one.
    pub failure_domain: FailureDomain,
    /// Per group its devices in the order of the shard index; `None` is a hole. Every inner list has `width` entries.
    pub positions: Vec<Vec<Option<DeviceId>>>,
}

impl PgTable {
    /// The shape of this table.
    pub fn shape(&self) -> Shape {
        Shape {
            pool: self.pool,
            width: self.width,
            failure_domain: self.failure_domain,
            pg_count: u32::try_from(self.positions.len()).unwrap_or(u32::MAX),
        }
    }

    /// The devices of a group, one entry per position; `None` for a group of another pool or the name of a stand-in.
    ///
    /// A group beyond the end comes from a split that this table does not know yet. It has the devices of its parent
    /// (docs/design/placement.md#placement-groups).
    pub fn group(&self, pg: PgId) -> Option<&[Option<DeviceId>]> {
        if pg.pool != self.pool || pg.index >= PG_COUNT_MAX {
            return None;
        }
        self.positions.get((pg.index as usize).checked_rem(self.positions.len())?).map(Vec::as_slice)
    }

    /// This table with `pg_count` groups, a multiple of its own number. [`PgTable::group`] gives the same results for both.
    #[must_use]
    pub fn split(&self, pg_count: u32) -> Self {
        Self { positions: self.positions.iter().cycle().take(pg_count as usize).cloned().collect(), ..*self }
    }

    /// The device of a position; `None` for a hole.
    pub fn get(&self, at: Position) -> Option<DeviceId> {
        *self.positions.get(at.group as usize)?.get(usize::from(at.index))?
    }

    /// Changes the device of a position, if the table has that position.
    pub fn set(&mut self, at: Position, device: Option<DeviceId>) {
        if let Some(cell) = self.positions.get_mut(at.group as usize).and_then(|all| all.get_mut(usize::from(at.index)))
        {
            *cell = device;
        }
    }

    /// Every position, group by group.
    pub fn all_positions(&self) -> impl Iterator<Item = Position> {
        let groups = (0..).take(self.positions.len());
        groups.flat_map(|group| (0..).take(self.width).map(move |index| Position { group, index }))
    }

    /// The devices that hold a position.
    pub fn devices(&self) -> BTreeSet<DeviceId> {
        self.positions.iter().flatten().flatten().copied().collect()
    }

    /// Whether any position is held by `device`.
    pub fn holds(&self, device: DeviceId) -> bool {
        self.positions.iter().flatten().any(|position| *position == Some(device))
    }

    /// The positions that `device` holds.
    pub fn positions_of(&self, device: DeviceId) -> impl Iterator<Item = Position> {
        (0..).zip(&self.positions).filter_map(move |(group, devices)| {
            let (index, _) = (0..).zip(devices).find(|(_, holder)| **holder == Some(device))?;
            Some(Position { group, index })
        })
    }
}

/// What is written: each device once, positions as indices into the list plus one, 0 for a hole.
#[derive(Serialize, Deserialize)]
struct Stored {
    pool: PoolId,
    width: u32,
    failure_domain: FailureDomain,
    devices: Vec<DeviceId>,
    positions: Vec<u32>,
}

impl From<PgTable> for Stored {
    fn from(table: PgTable) -> Self {
        let numbers: BTreeMap<DeviceId, u32> = table.devices().into_iter().zip(1..).collect();
        let number = |position: &Option<DeviceId>| position.and_then(|id| numbers.get(&id).copied()).unwrap_or(0);
        Self {
            pool: table.pool,
            width: u32::try_from(table.width).unwrap_or(u32::MAX),
            failure_domain: table.failure_domain,
            positions: table.positions.iter().flatten().map(number).collect(),
            devices: numbers.keys().copied().collect(),
        }
    }
}

impl TryFrom<Stored> for PgTable {
    type Error = PlacementError;

    fn try_from(stored: Stored) -> Result<Self, PlacementError> {
        let width = usize::try_from(stored.width).map_err(|_| PlacementError::Table)?;
        if width == 0 || width > WIDTH_MAX || !stored.positions.len().is_multiple_of(width) {
            return Err(PlacementError::Table);
        }
        if stored.positions.len() / width > PG_COUNT_MAX as usize {
            return Err(PlacementError::Table);
        }
        let device = |number: &u32| match number.checked_sub(1) {
            None => Ok(None),
            Some(at) => stored.devices.get(at as usize).copied().map(Some).ok_or(PlacementError::Table),
        };
        let positions = stored
            .positions
            .chunks(width)
            .map(|group| group.iter().map(device).collect::<Result<Vec<_>, _>>())
            .collect::<Result<Vec<_>, _>>()?;
        Ok(Self { pool: stored.pool, width, failure_domain: stored.failure_domain, positions })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(width: u32, positions: Vec<u32>) -> Stored {
        let devices = vec![DeviceId(5), DeviceId(9)];
        Stored { pool: PoolId(1), width, failure_domain: FailureDomain::Host, devices, positions }
    }

    #[test]
    fn a_table_survives_its_stored_form() {
        let table = PgTable::try_from(stored(2, vec![1, 2, 2, 0])).unwrap();
        assert_eq!(table.positions, [[Some(DeviceId(5)), Some(DeviceId(9))], [Some(DeviceId(9)), None]]);
        let bytes = postcard::to_vec(&table).unwrap();
        // Two devices of 33 bytes each, then one byte per position.
        assert_eq!(bytes.len(), 3 + 1 + 2 * 33 + 1 + 4);
        assert_eq!(postcard::from_bytes(&bytes), Ok(table));
    }

    #[test]
    fn a_stored_table_that_does_not_fit_together_is_refused() {
        for wrong in [stored(0, vec![]), stored(65, vec![]), stored(2, vec![1]), stored(1, vec![3])] {
            assert_eq!(PgTable::try_from(wrong), Err(PlacementError::Table));
        }
    }
}
