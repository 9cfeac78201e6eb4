//! What becomes of devices when a host joins with disks of the cluster, or replaces a node (docs/design/disks.md#moved-and-replaced-disks).
//! Pure.

use super::messages::BroughtDisk;
use super::new_disks::check_count;
use raft_meta::disks::superseding_stamp;
use raft_meta::{Candidacy, DeviceRecord, MetaState, Name, NodeState};
use std::collections::BTreeMap;
use xsan_api::command;
use xsan_cluster::error::ClusterError;
use xsan_types::{DeviceId, NodeId};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// Devices of the replaced node that continue on blank disks, with the stamps that these get.
    pub blank: BTreeMap<DeviceId, u64>,
    /// Devices of other nodes whose disks the host brings, with their nodes.
    pub moved: BTreeMap<DeviceId, NodeId>,
    /// For the operator.
    pub warnings: Vec<String>,
}

/// `disks`: how many the host has. `brought`: those that hold devices of the cluster.
pub(super) fn plan(
    view: &MetaState,
    candidacy: &Candidacy,
    disks: usize,
    brought: &[BroughtDisk],
) -> Result<Plan, ClusterError> {
    let own = match candidacy.replaces {
        true => Some(replaced_node(view, candidacy)?),
        false => view.admitted_before(candidacy),
    };
    let mut plan = Plan::default();
    for BroughtDisk { device, stamp, path } in brought {
        let Some(record) = view.devices.get(device).filter(|_| !view.is_refused(*device)) else {
            return Err(ClusterError::GivenUp { path: path.clone(), device: *device });
        };
        if Some(record.node) != own {
            plan.moved.insert(*device, record.node);
        }
        if *stamp < view.witnessed_stamp(*device) {
            let refusal = xsan_storage::disks::label::older_copy(view, *device, path);
            if Some(record.node) != own {
                return Err(ClusterError::Invalid(format!("{refusal}. Join without it")));
            }
            plan.warnings.push(format!("{refusal}; {}", refusal.next_step().unwrap_or_default()));
        }
    }
    let Some(old) = own.filter(|_| candidacy.replaces) else { return Ok(plan) };
    let is_absent = |device: &DeviceId| brought.iter().all(|disk| disk.device != *device);
    let absent: Vec<DeviceId> = inherited(view, old).map(|device| device.id).filter(is_absent).collect();
    let kept = brought.len() - plan.moved.len();
    let blanks = disks.saturating_sub(brought.len());
    if kept > 0 && blanks == 0 {
        plan.warnings.extend(absent.iter().map(|device| {
            format!(
                "no disk was specified for device {device}, so it is missing: run `xsan device add PATH` when its disk is \
                 available, or `{}` with a blank disk", command!("device replace {} PATH", device))
        }));
        return Ok(plan);
    }
    if !absent.is_empty() {
        check_count(kept + absent.len(), kept + blanks)?;
    }
    // One stamp for all: the host decides which disk gets which device.
    let stamp = superseding_stamp(absent.iter().map(|device| view.witnessed_stamp(*device)).max().unwrap_or(0));
    plan.blank = absent.into_iter().map(|device| (device, stamp)).collect();
    Ok(plan)
}

/// The devices that continue on a host which replaces `node`. The daemon would drop a disk with the id of one that was given up.
pub(super) fn inherited(view: &MetaState, node: NodeId) -> impl Iterator<Item = &DeviceRecord> {
    view.devices_of(node).filter(|device| !view.is_refused(device.id))
}

/// The devices of the witness for which its replacement has none of its blank `disks`. They have no positions to inherit.
pub(super) fn surplus_of_witness(view: &MetaState, disks: Option<usize>) -> Vec<DeviceId> {
    let surplus = view.witness().zip(disks).map(|(witness, disks)| inherited(view, witness.id).skip(disks));
    surplus.into_iter().flatten().map(|device| device.id).collect()
}

fn replaced_node(view: &MetaState, candidacy: &Candidacy) -> Result<NodeId, ClusterError> {
    let name = candidacy.name.as_str();
    let refusal = match view.node_named(name) {
        None => {
            format!("there is no node {name}: a replacement takes the name of the failed node, `--replace --name NODE`")
        }
        Some(old) if view.admitted_before(candidacy) == Some(old.id) => return Ok(old.id),
        Some(old) if !matches!(old.state, NodeState::Down | NodeState::Joining) => {
            format!("{name} is not down, so it cannot be replaced")
        }
        Some(old) if (&old.host, &old.rack, &old.zone) != (&candidacy.host, &candidacy.rack, &candidacy.zone) => {
            let (rack, zone) = (old.rack.as_ref().map(Name::as_str), old.zone.as_ref().map(Name::as_str));
            let flags = super::location_flags(old.host.as_str(), rack, zone);
            format!("a replacement of {name} must have the same host, rack and zone: pass exactly `{flags}`")
        }
        Some(old) => return Ok(old.id),
    };
    Err(ClusterError::Invalid(refusal))
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::{Command, Outcome};
    use xsan_types::ClusterId;

    #[test]
    fn a_replacement_does_not_continue_a_device_that_was_given_up() {
        let (mut view, name) = (MetaState::new(ClusterId(1), true), "h3".parse::<Name>().expect("a name"));
        let add = Command::AddNode { name: name.clone(), host: name.clone(), rack: None, zone: None };
        let Ok(Outcome::Node(node)) = view.apply(&add) else { panic!("not added") };
        let (kept, lost) = (DeviceId(1), DeviceId(2));
        for device in [kept, lost] {
            view.apply(&Command::AddDevice { device, node, capacity: 1 << 30 }).expect("added");
        }
        view.apply(&Command::LoseDevice { device: lost }).expect("given up");
        let candidacy =
            Candidacy { name: name.clone(), host: name, replaces: true, ..crate::join::tests::candidacy([0; 32]) };
        let plan = plan(&view, &candidacy, 1, &[]).expect("one disk is enough");
        assert_eq!(plan.blank.into_keys().collect::<Vec<_>>(), [kept]);
    }
}
