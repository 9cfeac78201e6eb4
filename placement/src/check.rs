//! Whether a table keeps its promises; the oracle of the tests and the simulator.

use crate::table::PgTable;
use crate::targets::Layout;
use crate::topology::{Topology, domain_of};
use std::collections::BTreeMap;
use xsan_types::DeviceId;

/// How much a device holds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DeviceLoad {
    /// Which.
    pub device: DeviceId,
    /// Positions it holds.
    pub positions: u32,
    /// Positions that are its fair share by weight, as far as failure domains allow.
    pub fair: f64,
}

/// What [`check`] found.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// Broken promises, by group and position.
    pub violations: Vec<String>,
    /// Positions that nobody holds.
    pub holes: u64,
    /// Every device that takes data.
    pub loads: Vec<DeviceLoad>,
}

/// Checks `table` against `topology`.
pub fn check(topology: &Topology, table: &PgTable) -> Report {
    let mut report = Report::default();
    let mut counts: BTreeMap<DeviceId, u32> = BTreeMap::new();
    for (pg, group) in table.positions.iter().enumerate() {
        if group.len() != table.width {
            report.violations.push(format!("group {pg} has {} positions", group.len()));
        }
        let mut domains = BTreeMap::new();
        for (position, device) in group.iter().enumerate() {
            let Some(device) = *device else {
                report.holes += 1;
                continue;
            };
            *counts.entry(device).or_default() += 1;
            let Some(known) = topology.device(device) else {
                report.violations.push(format!("position {position} of group {pg} is on an unknown device"));
                continue;
            };
            if !known.takes_data() {
                report.violations.push(format!("position {position} of group {pg} is on a device that is out"));
            }
            if let Some(first) = domains.insert(domain_of(known, table.failure_domain), position) {
                report
                    .violations
                    .push(format!("positions {first} and {position} of group {pg} share a failure domain"));
            }
        }
    }
    report.loads = Layout::new(topology, table.shape())
        .slots
        .iter()
        .map(|slot| DeviceLoad {
            device: slot.id,
            positions: counts.get(&slot.id).copied().unwrap_or(0),
            fair: slot.target,
        })
        .collect();
    report.loads.sort_by_key(|load| load.device);
    report
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::{Device, DeviceState, FailureDomain};
    use xsan_types::{NodeId, PoolId};

    #[test]
    fn every_kind_of_broken_promise_is_found() {
        let device = |id: u32, node, state| Device {
            id: DeviceId(id.into()),
            node: NodeId(node),
            host: format!("h{node}"),
            rack: String::new(),
            zone: String::new(),
            weight: 1,
            state,
        };
        let (inside, out) = (DeviceState::In, DeviceState::Out);
        let topology =
            Topology::new(vec![device(1, 1, inside), device(2, 1, inside), device(3, 2, inside), device(4, 3, out)])
                .unwrap();
        let at = |id: u128| Some(DeviceId(id));
        let table = PgTable {
            pool: PoolId(1),
            width: 2,
            failure_domain: FailureDomain::Node,
            positions: vec![vec![at(1), at(3)], vec![at(1), at(2)], vec![at(4), at(9)], vec![None]],
        };
        let report = check(&topology, &table);
        assert_eq!(
            report.violations,
            [
                "positions 0 and 1 of group 1 share a failure domain",
                "position 0 of group 2 is on a device that is out",
                "position 1 of group 2 is on an unknown device",
                "group 3 has 1 positions",
            ]
        );
        assert_eq!(report.holes, 1);
        let loads: Vec<_> = report.loads.iter().map(|load| (load.device.0, load.positions, load.fair)).collect();
        assert_eq!(loads, [(1, 2, 2.0), (2, 1, 2.0), (3, 1, 4.0)]);
    }
}
