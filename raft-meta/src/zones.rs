//! Pools with several copies in each zone (docs/design/placement.md#copies-per-zone). The record is specified in
//! docs/format/records.md.

use crate::error::MetaError;
use crate::name::Name;
use crate::records::{Record, Table};
use crate::state::{MetaState, Pool};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use xsan_placement::{PgTable, Shape, assign};
use xsan_types::{DeviceId, PoolId};

#[derive(Serialize, Deserialize)]
struct PoolZones(Vec<Name>);

impl Record for PoolZones {
    const TABLE: Table = Table::PoolClasses;
}

fn record_name(pool: PoolId) -> String {
    format!("zones/{}", pool.0)
}

impl MetaState {
    /// The zones that share the copies of a pool equally, in the order of its positions. Empty for other pools.
    pub fn zones_of(&self, pool: PoolId) -> Vec<Name> {
        self.record::<PoolZones>(None, &record_name(pool)).ok().flatten().map_or_else(Vec::new, |zones| zones.0)
    }

    /// Which of these zones has the device.
    pub fn zone_among(&self, zones: &[Name], device: DeviceId) -> Option<usize> {
        let own = self.node(self.devices.get(&device)?.node)?.zone.as_ref()?;
        zones.iter().position(|zone| zone == own)
    }

    /// The most positions of one placement group that are outside their zone. Zero unless a disk has moved to another zone.
    pub fn misplaced_positions(&self, pool: &Pool) -> usize {
        let zones = self.zones_of(pool.id);
        let Some(copies) = pool.table.width.checked_div(zones.len()) else { return 0 };
        let is_misplaced = |(at, device): &(usize, &Option<DeviceId>)| {
            device.is_some_and(|id| {
                self.devices.contains_key(&id) && self.zone_among(&zones, id) != at.checked_div(copies)
            })
        };
        let groups = pool.table.positions.iter().chain(&pool.places().positions);
        groups.map(|group| group.iter().enumerate().filter(is_misplaced).count()).max().unwrap_or(0)
    }

    /// Replaces the table of a pool that has just been created.
    pub(crate) fn place_in_zones(&mut self, id: PoolId, zones: Vec<Name>) -> Result<(), MetaError> {
        if zones.is_empty() {
            return Ok(());
        }
        self.insert_record(None, &record_name(id), &PoolZones(zones));
        let topology = self.topology_of(id)?;
        let pool = self.pools.get(&id).ok_or(MetaError::NoPool(id))?.clone();
        let table = Arc::new(assign(&topology, pool.table.shape(), None)?);
        self.pools.insert(id, Pool { table, ..pool });
        Ok(())
    }

    /// Checks that each zone has enough hosts for the pools that fitted `before`.
    pub(crate) fn check_zones(&self, before: &Self) -> Result<(), MetaError> {
        for pool in before.pools.values().filter(|pool| !before.zones_of(pool.id).is_empty()) {
            let fit = |state: &Self| -> Result<PgTable, _> {
                assign(&state.topology_of(pool.id)?, Shape { pg_count: 1, ..pool.table.shape() }, None)
            };
            if fit(before).is_ok() {
                fit(self)?;
            }
        }
        Ok(())
    }

    pub(crate) fn forget_zones(&mut self, pool: PoolId) {
        self.remove_record::<PoolZones>(None, &record_name(pool));
    }
}
