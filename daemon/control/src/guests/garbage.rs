//! Deletes recovery points in snapshots, and the records that nothing needs (docs/design/guests.md#retention).

use super::{records, restarts};
use raft_meta::{Batch, Command, MetaState, PinId, SnapshotCommand, Transaction};
use std::collections::BTreeSet;
use xsan_cluster::clock::ClusterTime;
use xsan_cluster::guests::{Definition, GuestRecord, PlanId};
use xsan_cluster::mapped::snapshot_device;
use xsan_cluster::points::{self, Point, PointKey, is_state_volume};
use xsan_cluster::restarts::{Files, Rules};
use xsan_cluster::schedule::{Rule, kept_at};
use xsan_cluster::zone::Zone;
use xsan_types::VolumeId;

/// No run takes this long to create its snapshots.
const PENDING_MILLIS_MAX: u64 = 3_600_000;
/// An undefined guest is remembered for this long, because it may be restored.
const UNDEFINED_MILLIS_MAX: u64 = 7 * 86_400_000;

/// Deletes a point with its snapshots; `None` while one of them is locked or mapped, or a rollback may need it.
pub fn deletion(view: &MetaState, key: &PointKey, point: &Point, now_millis: u64) -> Option<Command> {
    let (mut batch, mut records) = (Batch::default(), Transaction::default());
    // Its snapshots are created together. If only some volumes have one of its name, that is somebody else's.
    let lacks = |volume: &VolumeId| view.volume(*volume).is_some() && point.snapshot(view, *volume).is_none();
    let has_snapshots = !point.is_pending() || !point.volumes.keys().any(lacks);
    for &volume in point.volumes.keys().filter(|_| has_snapshots) {
        let Some(snapshot) = point.snapshot(view, volume) else { continue };
        let (name, (pin, _)) = (&snapshot.name, view.snapshot_named(volume, &point.name)?);
        if snapshot.locked_until_millis > now_millis || snapshot_device(view, volume, Some(name.as_str())).is_some() {
            return None;
        }
        if view.incomplete(volume).is_some_and(|mark| mark.operation == xsan_api::GUEST_ROLLBACK) {
            return None;
        }
        let pin = PinId { volume, root: pin.segment.number };
        batch.push(Command::Snapshot(SnapshotCommand::Expect { pin, name: name.clone() }));
        batch.push(Command::Snapshot(SnapshotCommand::DeleteUnmapped { volume, name: name.clone(), now_millis }));
    }
    key.set(view, &mut records, None);
    batch.push(records);
    Some(batch.into())
}

/// The points of one series, oldest first, that its rule no longer keeps. Those that lack something displace no complete one.
pub fn expired<'a>(
    view: &MetaState,
    series: &'a [(PointKey, Point)],
    (rule, zone, time): (&Rule, &Zone, &ClusterTime),
) -> Vec<&'a (PointKey, Point)> {
    let created = || series.iter().filter(|(_, point)| !point.is_pending());
    let kept = |is_counted: &dyn Fn(&Point) -> bool| {
        let counted = created().filter(|(_, point)| is_counted(point));
        kept_at(time, zone, rule, &Vec::from_iter(counted.map(|(key, point)| (point.created_millis, key))))
    };
    let kept = &kept(&|_| true) | &kept(&|point| point.remaining(view).is_complete());
    created().filter(|(key, _)| !kept.contains(key)).collect()
}

/// What the leader deletes: interrupted points, those that have no snapshot left, and guests and state volumes that
/// nothing names.
pub fn unneeded(view: &MetaState, now_millis: u64) -> Vec<Command> {
    let (mut commands, mut needed) = (Vec::new(), PlanId::bound(view));
    let schedules: BTreeSet<u32> = view.backup_schedules.values().map(|it| it.id).collect();
    for (key, point) in Point::local(view, None) {
        let has_disk =
            point.volumes.keys().any(|it| point.snapshot(view, *it).is_some() && !is_state_volume(view, *it));
        let is_abandoned = point.created_millis.abs_diff(now_millis) > PENDING_MILLIS_MAX;
        if if point.is_pending() { is_abandoned } else { !has_disk } {
            commands.extend(deletion(view, &key, &point, now_millis));
        } else if point.disks.is_empty() && point.schedule.is_some_and(|id| !schedules.contains(&id)) {
            // The snapshots of volumes outlive their schedule as ordinary ones.
            let mut records = Transaction::default();
            key.set(view, &mut records, None);
            commands.push(records.into());
        }
        needed.extend(key.subject());
    }
    let (mut owned, rules) = (BTreeSet::new(), Rules::of(view));
    for (id, record) in GuestRecord::all(view) {
        let mut records = Transaction::default();
        let order = rules
            .order(view, id, &record)
            .filter(|_| record.restart.is_guarded() && record.is_active() && view.node(record.node).is_none());
        let record = order.into_iter().fold(record, |record, order| restarts::lost(record, order, now_millis));
        let removed = record.others.keys().chain([&record.node]).filter(|node| view.node(**node).is_none());
        let mut record = removed.fold(record.clone(), |record, node| records::gone(record, *node, now_millis));
        record.restart.former.retain(|node| view.node(*node).is_some());
        needed.extend((record.restart.due.is_some() || !record.restart.former.is_empty()).then_some(id));
        let is_old =
            record.restart.is_drill || now_millis.saturating_sub(record.undefined_millis) > UNDEFINED_MILLIS_MAX;
        let kept = (record.is_defined() || !is_old || needed.contains(&id)).then_some(&record);
        GuestRecord::set(view, &mut records, id, kept);
        if kept.is_none() {
            Definition::set(view, &mut records, id, None);
            Files::set(view, &mut records, id, None);
        }
        commands.extend((!records.is_empty()).then(|| records.into()));
        owned.extend(points::state_volume(view, id.0).map(|volume| volume.id));
    }
    let is_orphan =
        |id: &&VolumeId| is_state_volume(view, **id) && !owned.contains(*id) && view.replicated(**id).is_none();
    commands.extend(view.volume_names.values().filter(is_orphan).map(|id| points::discard(*id, now_millis)));
    commands
}
