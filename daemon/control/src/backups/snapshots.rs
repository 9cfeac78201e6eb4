//! The snapshots of backup schedules. A name holds the schedule's ID and the number of the attempt that created it.

use raft_meta::{BackupSchedule, Command, MetaState, Name, Snapshot, SnapshotCommand, Volume};
use std::collections::BTreeSet;
use std::ops::RangeBounds;
use xsan_cluster::backup_tasks::scheduled_volumes;
use xsan_cluster::changes::Cursor;
use xsan_types::VolumeId;

const PREFIX: &str = "backup-schedule-";

/// The name of the snapshots that an attempt creates.
pub fn name(id: u32, number: u64) -> String {
    format!("{PREFIX}{id:08x}-{number}")
}

/// The inverse of [`name`].
fn parse(text: &Name) -> Option<(u32, u64)> {
    let (id, number) = text.as_str().strip_prefix(PREFIX)?.split_once('-')?;
    let (id, number) = (u32::from_str_radix(id, 16).ok()?, number.parse().ok()?);
    (name(id, number) == text.as_str()).then_some((id, number))
}

/// The snapshots that schedules have created of a volume, each with the schedule's ID and the attempt's number.
fn of_volume(view: &MetaState, volume: VolumeId) -> impl Iterator<Item = (u32, u64, &Snapshot)> {
    view.snapshots_of(volume)
        .filter_map(|(.., snapshot)| parse(&snapshot.name).map(|(id, number)| (id, number, snapshot)))
}

fn delete(view: &MetaState, volume: VolumeId, snapshot: &Snapshot, now_millis: u64) -> Option<Command> {
    let command =
        || Command::Snapshot(SnapshotCommand::DeleteUnmapped { volume, name: snapshot.name.clone(), now_millis });
    let is_mapped = xsan_cluster::mapped::snapshot_device(view, volume, Some(snapshot.name.as_str())).is_some();
    (snapshot.locked_until_millis <= now_millis && !is_mapped).then(command)
}

/// The newest attempt before `current` that left snapshots and did not succeed. Completing it reuses the data that it sent.
pub fn interrupted(view: &MetaState, schedule: &BackupSchedule, current: u64) -> Option<u64> {
    let succeeded = schedule.success.map_or(0, |success| success.attempt.number);
    let snapshots = super::volumes(view, schedule).into_iter().flat_map(|volume| of_volume(view, volume.id));
    let own = snapshots.filter(|(id, ..)| *id == schedule.id).map(|(_, number, _)| number);
    own.filter(|number| succeeded < *number && *number < current).max()
}

/// The usable volumes of a schedule that have the snapshot of an attempt.
pub fn volumes_with<'a>(view: &'a MetaState, schedule: &BackupSchedule, number: u64) -> Vec<&'a Volume> {
    let name = name(schedule.id, number);
    super::volumes(view, schedule)
        .into_iter()
        .filter(|volume| view.snapshot_named(volume.id, &name).is_some())
        .collect()
}

/// Deletes the snapshots of the attempts `deleted`, of the volumes that have the snapshot of attempt `number`.
pub fn deletions(
    view: &MetaState,
    schedule: &BackupSchedule,
    number: u64,
    deleted: impl RangeBounds<u64>,
    now_millis: u64,
) -> Vec<Command> {
    let mut commands = Vec::new();
    for volume in volumes_with(view, schedule, number) {
        let own = of_volume(view, volume.id).filter(|(id, number, _)| *id == schedule.id && deleted.contains(number));
        commands.extend(own.filter_map(|(.., snapshot)| delete(view, volume.id, snapshot, now_millis)));
    }
    commands
}

/// The volumes that may have snapshots whose schedule was removed or no longer includes them.
#[derive(Default)]
pub struct Orphans {
    cursor: Cursor,
    volumes: BTreeSet<VolumeId>,
    /// The IDs of schedules, each with its volumes. That of all guests is expensive to read at every change of a volume.
    used: BTreeSet<(u32, VolumeId)>,
}

impl Orphans {
    /// Deletes one such snapshot.
    pub fn next(&mut self, view: &MetaState, now_millis: u64) -> Option<Command> {
        match self.cursor.advance(view) {
            Some(changed) => self.volumes.extend(changed),
            None => {
                self.volumes.extend(view.live_volumes().map(|volume| volume.id));
                self.used.clear();
            }
        }
        self.keep_candidates(view);
        if self.volumes.is_empty() {
            return None;
        }
        // Only current knowledge deletes a snapshot: a schedule may have found a new guest.
        let of_schedule = |it: &BackupSchedule| scheduled_volumes(view, it).into_iter().zip(std::iter::repeat(it.id));
        self.used = view.backup_schedules.values().flat_map(of_schedule).map(|(volume, id)| (id, volume)).collect();
        self.keep_candidates(view);
        self.volumes
            .iter()
            .find_map(|id| unused(view, &self.used, *id).find_map(|snapshot| delete(view, *id, snapshot, now_millis)))
    }

    fn keep_candidates(&mut self, view: &MetaState) {
        self.volumes.retain(|id| view.volume(*id).is_some() && unused(view, &self.used, *id).next().is_some());
    }
}

fn unused<'a>(
    view: &'a MetaState,
    used: &'a BTreeSet<(u32, VolumeId)>,
    volume: VolumeId,
) -> impl Iterator<Item = &'a Snapshot> {
    of_volume(view, volume).filter(move |(id, ..)| !used.contains(&(*id, volume))).map(|(.., snapshot)| snapshot)
}
