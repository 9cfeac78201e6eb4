//! What the replica of a group has, according to the metadata of its primary. Pure.

use crate::records::{Group, Named};
use raft_meta::MetaState;
use std::collections::BTreeMap;
use xsan_types::VolumeId;

/// How a recovery point has a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Covered {
    /// It equals the volume at the time of the point.
    Whole,
    /// It may have outdated blocks.
    Suspect,
    /// The volume was omitted, or has joined the group later.
    Missing,
}

/// A recovery point of the other site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Coverage {
    /// The ID of the point.
    pub point: u64,
    /// When the volumes were last known to have this content.
    pub current_millis: u64,
    /// The replica has reported on this point. Otherwise it only has it, and may not be able to read it.
    pub is_checked: bool,
    /// The volumes of the point, and the other members of the group.
    pub volumes: BTreeMap<VolumeId, Covered>,
}

/// The newest point that the replica has and can read. `None`: it has none, or it is not the replica of this site.
pub fn newest_readable(view: &MetaState, group: &str) -> Option<Coverage> {
    of(&Group::get(view, group).ok()??)
}

/// Whether both sites had feature version 26 in the last round. Release 0.3.0 has an older one.
pub fn is_peer_current(view: &MetaState, group: &str) -> bool {
    Group::get(view, group).is_ok_and(|group| group.is_some_and(|group| group.marks.report.is_some()))
}

pub(crate) fn of(group: &Group) -> Option<Coverage> {
    let has_replica = !group.role.is_replica() && group.seen.as_ref()?.role.is_replica();
    let report = group.marks.report.as_ref();
    // Older points may share the damage.
    let point = group.confirmed().filter(|_| has_replica && report.is_none_or(|report| !report.is_damaged))?;
    let report = report.filter(|report| report.point == Some(point.id));
    let covered = |key| match report {
        Some(report) if !report.volumes.contains(key) => Covered::Missing,
        Some(report) if report.suspect.contains(key) => Covered::Suspect,
        None if group.marks.flaw(point.id, *key).is_suspect => Covered::Suspect,
        _ => Covered::Whole,
    };
    let members = group.selected().map(|(_, volume)| (volume, Covered::Missing));
    let volumes = members.chain(point.pins.iter().map(|(key, pin)| (pin.volume, covered(key)))).collect();
    Some(Coverage { point: point.id, current_millis: point.current_millis, is_checked: report.is_some(), volumes })
}
