//! Pools with several positions in each zone (docs/design/placement.md#copies-per-zone).
//!
//! Each zone has consecutive columns of the table, which are planned like a narrower pool on the devices of that zone.

use crate::assign::assign_with_returns;
use crate::error::PlacementError;
use crate::holders::Holders;
use crate::table::{FormerPositions, PgTable, Position, Shape};
use crate::topology::Topology;
use std::collections::BTreeSet;
use std::ops::Range;
use xsan_types::DeviceId;

/// One zone of a pool.
struct Part<'a> {
    zone: &'a str,
    columns: Range<usize>,
    /// The devices of other zones are out.
    topology: Topology,
}

fn parts(topology: &Topology, width: usize) -> Result<Vec<Part<'_>>, PlacementError> {
    let zones = topology.zones();
    if width == 0 || !width.is_multiple_of(zones.len()) {
        return Err(PlacementError::Width { width });
    }
    let each = width / zones.len();
    let part =
        |(at, zone): (usize, _)| Part { zone, columns: at * each..(at + 1) * each, topology: topology.only(zone) };
    Ok(zones.iter().map(String::as_str).enumerate().map(part).collect())
}

impl Part<'_> {
    fn table(&self, whole: &PgTable) -> PgTable {
        let positions = whole.positions.iter().map(|group| group[self.columns.clone()].to_vec()).collect();
        PgTable { width: self.columns.len(), positions, ..*whole }
    }

    fn former(&self, whole: &FormerPositions) -> FormerPositions {
        let own = |at: &&Position| self.columns.contains(&at.index.into());
        let shifted = |at: &Position| Position { index: at.index - self.columns.start as u8, ..*at };
        whole.iter().map(|(device, held)| (*device, held.iter().filter(own).map(shifted).collect())).collect()
    }

    fn blame(&self, error: PlacementError) -> PlacementError {
        match error {
            PlacementError::TooFewDomains { found, .. } => {
                PlacementError::TooFewInZone { zone: self.zone.to_owned(), found, needed: self.columns.len() }
            }
            other => other,
        }
    }
}

pub(crate) fn assign(
    topology: &Topology,
    shape: Shape,
    least: usize,
    previous: Option<&PgTable>,
    former: &FormerPositions,
) -> Result<PgTable, PlacementError> {
    if previous.is_some_and(|table| table.width != shape.width) {
        return Err(PlacementError::PreviousShape);
    }
    let mut positions = Vec::new();
    for part in parts(topology, shape.width)? {
        let (width, previous) = (part.columns.len(), previous.map(|table| part.table(table)));
        let least = least.saturating_sub(shape.width - width);
        let table = assign_with_returns(
            &part.topology,
            Shape { width, ..shape },
            least,
            previous.as_ref(),
            &part.former(former),
        );
        let table = table.map_err(|error| part.blame(error))?;
        positions.resize(table.positions.len(), Vec::new());
        positions.iter_mut().zip(table.positions).for_each(|(group, columns)| group.extend(columns));
    }
    Ok(PgTable { pool: shape.pool, width: shape.width, failure_domain: shape.failure_domain, positions })
}

pub(crate) fn plan(
    holders: &Holders<'_>,
    first_groups: u32,
    returned: &FormerPositions,
    full: &BTreeSet<DeviceId>,
    available: &BTreeSet<DeviceId>,
) -> Result<PgTable, PlacementError> {
    let mut plan = holders.targets.clone();
    for part in parts(holders.topology, plan.width)? {
        let targets = &part.table(holders.targets);
        let earlier: Vec<PgTable> = holders.earlier.iter().map(|table| part.table(table)).collect();
        let own = Holders { topology: &part.topology, targets, earlier: &Vec::from_iter(&earlier), ..*holders };
        let planned = crate::plan(&own, first_groups, &part.former(returned), full, available);
        let planned = planned.map_err(|error| part.blame(error))?;
        for at in planned.all_positions() {
            // A disk that was moved to this zone may hold other columns, so the rule is checked for the entire group.
            if let Some(device) = planned.get(at).filter(|device| targets.get(at) != Some(*device)) {
                holders.retarget(&mut plan, Position { index: at.index + part.columns.start as u8, ..at }, device);
            }
        }
    }
    Ok(plan)
}
