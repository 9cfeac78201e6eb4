//! What the replica of a group has, according to the metadata of its primary. Pure.

use crate::limits::{is_free, why_taken};
use crate::records::{AllGuests, Group, Named, Peer, Selection, volume_name};
use raft_meta::MetaState;
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::PointKind;
use xsan_cluster::guests::{GuestId, GuestRecord};
use xsan_cluster::points::{Doubt, Evidence, Point, is_state_volume};
use xsan_types::VolumeId;

/// How a recovery point has a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Covered {
    /// It equals the volume at the time of the point.
    Whole,
    /// It may have outdated blocks.
    Suspect,
    /// The volume was omitted, or has joined the group later.
    Missing,
}

/// A recovery point of the other site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Coverage {
    /// The ID of the point.
    pub point: u64,
    /// When the volumes were last known to have this content.
    pub current_millis: u64,
    /// The replica has reported on this point. Otherwise it only has it, and may not be able to read it.
    pub is_checked: bool,
    /// The volumes of the point, and the other members of the group.
    pub volumes: BTreeMap<VolumeId, Covered>,
}

/// What each group of which this site is the primary has of its guest or its volumes.
pub fn evidence(view: &MetaState, now_millis: u64) -> Vec<Evidence> {
    let of_plan = |name: &str, peer: &str| Evidence {
        kind: PointKind::Replica,
        plan: name.to_owned(),
        place: Some(peer.to_owned()),
        guest: None,
        volumes: BTreeSet::new(),
        point: None,
        late_seconds: None,
        is_working: false,
    };
    let mut all = Vec::new();
    for (name, group) in Group::all(view).filter(|(_, group)| !group.role.is_replica()) {
        let (guest, volumes) = match &group.settings.selection {
            Selection::Guest(_) => (group.guest(view).map(|(id, _)| id), BTreeSet::new()),
            _ => (None, group.selected().map(|(_, volume)| volume).collect()),
        };
        let point = point(view, &group, guest);
        let age = point.as_ref().map(|point| now_millis.saturating_sub(point.created_millis) / 1000);
        let late = age.filter(|age| *age > group.settings.warn_after_seconds().into());
        let late_seconds = late.map(|age| age.saturating_sub(group.settings.every_seconds.into()));
        let is_working = late.is_none() && group.fault.is_none() && group.seen.iter().all(|it| it.fault.is_none());
        all.push(Evidence { guest, volumes, point, late_seconds, is_working, ..of_plan(name, &group.peer) });
    }
    let grouped = BTreeSet::from_iter(all.iter().filter_map(|it| it.guest));
    for (name, plan) in AllGuests::all(view) {
        for (id, guest) in GuestRecord::all_but(view, &plan.excluded).filter(|(id, _)| !grouped.contains(id)) {
            let mut volumes = guest.parts.volumes(view);
            let point = match volumes.find(|it| view.replicated(*it).is_some()) {
                _ if guest.parts.volumes(view).any(|it| is_free(view, "", it)) => None,
                Some(taken) if !view.is_replica(taken) => {
                    let why = why_taken(view, taken, volume_name(view, taken).unwrap_or_default());
                    Some(Point { doubt: Some(Doubt::Unreadable(why)), ..Point::default() })
                }
                _ => continue,
            };
            all.push(Evidence { guest: Some(id), point, ..of_plan(name, &plan.peer) });
        }
    }
    all
}

/// The newest point of the replica, as the primary knows it.
fn point(view: &MetaState, group: &Group, guest: Option<GuestId>) -> Option<Point> {
    let (created_millis, peer) = (group.confirmed()?.current_millis, &group.peer);
    let doubtful = |doubt| Some(Point { created_millis, doubt: Some(doubt), ..Point::default() });
    let coverage = match of(group) {
        None => return doubtful(Doubt::Unreadable(format!("site {peer} has no readable recovery point"))),
        _ if !Peer::get(view, peer).is_ok_and(|peer| peer.is_some_and(|peer| peer.is_reached)) => {
            return doubtful(Doubt::Unchecked(format!("site {peer} does not respond")));
        }
        Some(coverage) if !coverage.is_checked => {
            return doubtful(Doubt::Unchecked(format!(
                "site {peer} has not said whether it can read its recovery point"
            )));
        }
        Some(coverage) => coverage,
    };
    let with = |wanted: &'static [Covered]| {
        coverage.volumes.iter().filter(move |(_, it)| wanted.contains(it)).map(|(id, _)| *id)
    };
    let described = group.marks.descriptions.get(&coverage.point).cloned().unwrap_or_default();
    let has_state = with(&[Covered::Whole]).any(|volume| is_state_volume(view, volume));
    Some(Point {
        created_millis,
        volumes: with(&[Covered::Whole, Covered::Suspect]).map(|volume| (volume, 0)).collect(),
        disks: coverage.volumes.keys().map(|volume| (String::new(), *volume)).collect(),
        suspect: with(&[Covered::Suspect]).collect(),
        has_definition: guest.is_some() && described.guest == guest,
        has_firmware: has_state && described.has_firmware,
        has_tpm: has_state && described.has_tpm,
        omissions: described.omissions,
        ..Point::default()
    })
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
