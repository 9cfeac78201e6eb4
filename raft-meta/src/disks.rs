//! Disks that change hosts, are replaced, or are restored from an image (docs/design/disks.md#moved-and-replaced-disks).
//!
//! Every disk carries a *stamp*, a number that its node increases while it writes to the disk. The metadata records it. A disk
//! with a lower stamp is an older copy of its device.

use crate::command::Outcome;
use crate::error::MetaError;
use crate::hosts::Candidacy;
use crate::state::{MetaState, Pool};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xsan_placement::{FailureDomain, Position};
use xsan_types::{DeviceId, NodeId, VolumeId};

/// The upper half of a stamp is its *era*. It changes when the device gets another disk or another node.
pub const STAMP_ERA: u64 = 1 << 32;
/// A superseded disk may have begun eras that were never recorded. Its successor skips this many.
const ERAS_SKIPPED: u64 = 1024;

/// The stamp with which a disk starts on another node.
pub fn next_era(stamp: u64) -> u64 {
    (stamp / STAMP_ERA + 1).saturating_mul(STAMP_ERA)
}

/// The stamp that makes every earlier disk of a device an older copy.
pub fn superseding_stamp(stamp: u64) -> u64 {
    (stamp / STAMP_ERA + ERAS_SKIPPED).saturating_mul(STAMP_ERA)
}

/// The commands. Stored in the log: new variants go to the end. Each can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskCommand {
    /// Records stamps that are stable on the disks of a node. Devices of other nodes are ignored.
    Witness {
        /// The node.
        node: NodeId,
        /// By device.
        stamps: BTreeMap<DeviceId, u64>,
    },
    /// Assigns a device to the node that has its disk now.
    Move {
        /// The device.
        device: DeviceId,
        /// The node that was found not to serve it.
        from: NodeId,
        /// Its new node.
        to: NodeId,
    },
    /// Accepts an older copy as the device. Volumes whose journal set names the device become suspect.
    AcceptCopy {
        /// The device.
        device: DeviceId,
        /// The stamp that the copy gets.
        stamp: u64,
    },
    /// As [`crate::Command::AdmitNode`], and records what becomes of devices in the same step.
    Admit {
        /// The host.
        candidacy: Box<Candidacy>,
        /// Devices of the replaced node that continue on blank disks, with the stamps that these get.
        blank: BTreeMap<DeviceId, u64>,
        /// Devices of other nodes whose disks the host brings, with the node that was found not to serve each.
        moved: BTreeMap<DeviceId, NodeId>,
    },
}

impl MetaState {
    /// The stamp that a disk must have reached to be this device.
    pub fn witnessed_stamp(&self, device: DeviceId) -> u64 {
        self.safeguards.stamps.get(&device).copied().unwrap_or(0)
    }

    /// Changes whenever the content of a device may have changed without any owner of a volume noticing.
    pub fn device_era(&self, device: DeviceId) -> u64 {
        self.witnessed_stamp(device) / STAMP_ERA
    }

    /// The most positions of one placement group that share a failure domain with an earlier position. The pool survives the
    /// loss of that many domains fewer. Zero unless a disk has moved to another host.
    pub fn shared_positions(&self, pool: &Pool) -> usize {
        let mut numbers = BTreeMap::new();
        let mut domains = BTreeMap::new();
        for device in self.devices.values() {
            let Some(node) = self.nodes.get(&device.node) else { continue };
            let key = match pool.failure_domain {
                FailureDomain::Device => return 0,
                FailureDomain::Node => (Some(node.id), None, None),
                FailureDomain::Host => (None, Some(&node.host), None),
                FailureDomain::Rack => (None, node.rack.as_ref(), node.zone.as_ref()),
                FailureDomain::Zone => (None, None, node.zone.as_ref()),
            };
            let next = numbers.len();
            domains.insert(device.id, *numbers.entry(key).or_insert(next));
        }
        let shared = |group: &Vec<Option<DeviceId>>| {
            let placed = || group.iter().flatten().filter_map(|device| domains.get(device));
            placed().count() - placed().collect::<BTreeSet<_>>().len()
        };
        // Only the origins and the targets are placements. The rule lets another holder share a domain once it is emptied,
        // so it counts only if its disk was ever moved or replaced (docs/design/placement.md#moves).
        let holders = |at| self.tables_of(pool).filter_map(move |table| table.get(at));
        let is_shared = |at: Position| {
            let others = || {
                (0..).take(pool.table.width).filter(|index| *index != at.index).map(|index| Position { index, ..at })
            };
            let mut moved = holders(at).filter(|device| self.device_era(*device) > 0);
            moved.any(|device| others().flat_map(holders).any(|other| domains.get(&other) == domains.get(&device)))
        };
        let of_holders = self.redirected.contains_key(&pool.id) && pool.table.all_positions().any(is_shared);
        pool.table
            .positions
            .iter()
            .chain(&pool.places().positions)
            .map(shared)
            .fold(usize::from(of_holders), usize::max)
    }

    pub(crate) fn apply_disk(&mut self, command: &DiskCommand) -> Result<Outcome, MetaError> {
        match command {
            DiskCommand::Witness { node, stamps } => self.raise_stamps(*node, stamps),
            DiskCommand::Move { device, from, to } => {
                self.node(*to).ok_or(MetaError::NoNode(*to))?;
                if self.is_witness(*to) {
                    return Err(crate::WitnessError::HoldsNoData.into());
                }
                self.check_move(*device, *from, Some(*to))?;
                self.move_device(*device, *to);
            }
            DiskCommand::AcceptCopy { device, stamp } => self.accept_copy(*device, *stamp)?,
            DiskCommand::Admit { candidacy, blank, moved } => {
                let admitted = self.admitted_before(candidacy);
                moved.iter().try_for_each(|(device, from)| self.check_move(*device, *from, admitted))?;
                let node = self.admit(candidacy)?;
                self.raise_stamps(node, blank);
                moved.keys().for_each(|device| self.move_device(*device, node));
                return Ok(Outcome::Node(node));
            }
        }
        Ok(Outcome::Done)
    }

    fn raise_stamps(&mut self, node: NodeId, stamps: &BTreeMap<DeviceId, u64>) {
        self.safeguards.stamps.retain(|device, _| self.devices.contains_key(device));
        for (&device, &stamp) in stamps {
            let is_own = self.devices.get(&device).is_some_and(|record| record.node == node);
            if is_own && stamp > self.witnessed_stamp(device) {
                if stamp / STAMP_ERA != self.device_era(device) {
                    // Owners of volumes check again what the device holds.
                    self.bump_epoch();
                }
                self.safeguards.stamps.insert(device, stamp);
            }
        }
    }

    /// The node of a device whose disk the cluster accepts.
    fn node_of_usable(&self, device: DeviceId) -> Result<NodeId, MetaError> {
        if self.is_refused(device) {
            return Err(MetaError::DeviceLost(device));
        }
        Ok(self.devices.get(&device).ok_or(MetaError::NoDevice(device))?.node)
    }

    fn check_move(&self, device: DeviceId, from: NodeId, to: Option<NodeId>) -> Result<(), MetaError> {
        let node = self.node_of_usable(device)?;
        if node == from || Some(node) == to { Ok(()) } else { Err(MetaError::Outdated) }
    }

    fn move_device(&mut self, device: DeviceId, to: NodeId) {
        self.readmit(device);
        let Some(record) = self.devices.get_mut(&device).filter(|record| record.node != to) else { return };
        let from = std::mem::replace(&mut record.node, to);
        self.settle_draining(from);
        self.settle_draining(to);
        self.bump_epoch();
    }

    fn accept_copy(&mut self, device: DeviceId, stamp: u64) -> Result<(), MetaError> {
        let node = self.node_of_usable(device)?;
        if stamp <= self.witnessed_stamp(device) {
            return Ok(());
        }
        let reason = format!("a copy of its journal is on device {device}, which was restored from an older copy");
        let volumes: Vec<VolumeId> = self.journals_on(device).map(|volume| volume.id).collect();
        for volume in volumes {
            self.mark_suspect(volume, &reason);
        }
        self.raise_stamps(node, &BTreeMap::from([(device, stamp)]));
        Ok(())
    }
}
