//! What recovery points contain, and the volumes that have the state of guests (docs/design/guests.md#recovery-points).
//! The format is in docs/format/guests.md.

use crate::guests::{GuestId, prefixed};
use raft_meta::{MetaState, Record, Snapshot, Table, Transaction, Volume};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::{PointConsistency, PointKind};
use xsan_types::VolumeId;

/// Why a recovery point does not count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Doubt {
    /// It is damaged or gone.
    Unreadable(String),
    /// It could not be checked.
    Unchecked(String),
}

/// The description of a recovery point, wherever its data is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    /// The name of its snapshots, or the label of its backups.
    pub name: String,
    /// The schedule that has created it.
    pub schedule: Option<u32>,
    /// Its time, in milliseconds since 1970.
    pub created_millis: u64,
    /// The guest's state then.
    pub consistency: PointConsistency,
    /// Its volumes, each with the root of its snapshot; 0 while that is being created.
    pub volumes: BTreeMap<VolumeId, u64>,
    /// The volumes of the guest's disks, by target device.
    pub disks: Vec<(String, VolumeId)>,
    /// Those of its volumes that were suspect.
    pub suspect: BTreeSet<VolumeId>,
    /// It has the definition that the guest had at that instant.
    pub has_definition: bool,
    /// It has the guest's UEFI variables.
    pub has_firmware: bool,
    /// It has the state of the guest's TPM.
    pub has_tpm: bool,
    /// What it should have had, and why it does not.
    pub omissions: Vec<String>,
    /// It equals the previous point of its series.
    pub is_repeat: bool,
    /// The ID of the guest's record in the repository.
    pub backup: Option<String>,
    /// Why it does not count.
    pub doubt: Option<Doubt>,
}

impl Record for Point {
    const TABLE: Table = Table::BackupTasks;
}

/// The name of the record of a [`Point`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PointKey(String);

impl PointKey {
    /// That of the newest backup of a schedule's guest, or of its volumes.
    pub fn of_backup(schedule: u32, guest: Option<GuestId>) -> Self {
        Self(format!("{schedule:08x}/point/{}", guest.map_or_default(|id| id.to_string())))
    }

    /// That of the next point in snapshots. `subject` is a guest, or the ID of a schedule without one.
    pub fn next(view: &MetaState, subject: GuestId) -> Self {
        let last = Point::local(view, Some(subject)).pop();
        let number = last.and_then(|(key, _)| u64::from_str_radix(key.0.rsplit('/').next()?, 16).ok());
        Self(format!("points/{subject}/{:012x}", number.map_or(0, |number| number + 1)))
    }

    /// The guest of a backup, or the subject of a point in snapshots.
    pub fn subject(&self) -> Option<GuestId> {
        let id = self.0.strip_prefix("points/").map_or(self.0.rsplit('/').next(), |rest| rest.split('/').next());
        u64::from_str_radix(id?, 16).ok().map(GuestId)
    }

    /// Its point.
    pub fn get(&self, view: &MetaState) -> Option<Point> {
        view.record(None, &self.0).ok()?
    }

    /// Sets or removes its point. If that is unchanged, nothing is added.
    pub fn set(&self, view: &MetaState, records: &mut Transaction, point: Option<&Point>) {
        records.set(view, None, &self.0, point);
    }
}

impl Point {
    fn under(view: &MetaState, prefix: &str) -> Vec<(PointKey, Self)> {
        prefixed(view, prefix).map(|(rest, point)| (PointKey(format!("{prefix}{rest}")), point)).collect()
    }

    /// The points that one subject has in snapshots, or those of all; of each subject, the oldest first.
    pub fn local(view: &MetaState, subject: Option<GuestId>) -> Vec<(PointKey, Self)> {
        Self::under(view, &format!("points/{}", subject.map_or_default(|id| format!("{id}/"))))
    }

    /// The newest backup of each subject of a schedule.
    pub fn backups(view: &MetaState, schedule: u32) -> Vec<(PointKey, Self)> {
        Self::under(view, &PointKey::of_backup(schedule, None).0)
    }

    /// Whether its snapshots are still being created, or that was interrupted.
    pub fn is_pending(&self) -> bool {
        self.volumes.values().any(|root| *root == 0)
    }

    /// Whether it lacks nothing, and has nothing suspect.
    pub fn is_complete(&self) -> bool {
        self.omissions.is_empty() && self.suspect.is_empty()
    }

    /// Its snapshot of a volume, unless that was deleted.
    pub fn snapshot<'a>(&self, view: &'a MetaState, volume: VolumeId) -> Option<&'a Snapshot> {
        let (pin, record) = view.snapshot_named(volume, &self.name)?;
        [0, pin.segment.number].contains(self.volumes.get(&volume)?).then_some(record.snapshot.as_ref()?)
    }

    /// What is left of a point in snapshots. Those of deleted snapshots and volumes become omissions.
    #[must_use]
    pub fn remaining(&self, view: &MetaState) -> Self {
        let mut left = self.clone();
        left.volumes.retain(|volume, _| self.snapshot(view, *volume).is_some() && !view.is_trashed(*volume));
        let lost = self.disks.iter().filter(|(_, volume)| !left.volumes.contains_key(volume));
        left.omissions
            .extend(lost.map(|(target, _)| format!("the snapshot or the volume of disk {target} was deleted")));
        if self.has_definition && left.state_volume(view).is_none() {
            (left.has_definition, left.has_firmware, left.has_tpm) = (false, false, false);
            left.omissions.push("the guest's stored state was deleted, or its key is lost".to_owned());
        }
        left
    }

    /// The one of its volumes that has the guest's state, if its key is known.
    pub fn state_volume(&self, view: &MetaState) -> Option<VolumeId> {
        self.volumes.keys().copied().find(|volume| StateKey::of(view, *volume).is_some())
    }
}

/// What a plan has of one of its subjects. Protection is computed from this.
#[derive(Clone, Debug)]
pub struct Evidence {
    /// Where its points are.
    pub kind: PointKind,
    /// See [`xsan_api::Coverage::plan`].
    pub plan: String,
    /// Its repository or peer.
    pub place: Option<String>,
    /// The guest that it follows.
    pub guest: Option<GuestId>,
    /// Otherwise, the volumes that it selects.
    pub volumes: BTreeSet<VolumeId>,
    /// Its newest point.
    pub point: Option<Point>,
    /// For how many seconds the next one is overdue.
    pub late_seconds: Option<u64>,
    /// The plan will run again, and its last run had no error.
    pub is_working: bool,
}

/// Marks a volume that has the state of a guest.
#[derive(Serialize, Deserialize)]
struct StateMark;

impl Record for StateMark {
    const TABLE: Table = Table::GuestStates;
}

/// The key of the content of such a volume. It is a secret, which the data disks never get.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateKey(pub [u8; 32]);

impl std::fmt::Debug for StateKey {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("StateKey")
    }
}

impl Record for StateKey {
    const TABLE: Table = Table::GuestStates;
}

impl StateKey {
    /// That of a volume.
    pub fn of(view: &MetaState, volume: VolumeId) -> Option<Self> {
        view.record(Some(volume), raft_meta::copy::STATE_KEY).ok()?
    }

    /// Makes a volume a state volume with this key.
    pub fn put(&self, view: &MetaState, records: &mut Transaction, volume: VolumeId) {
        records.put(view, Some(volume), "", &StateMark);
        records.put(view, Some(volume), raft_meta::copy::STATE_KEY, self);
    }
}

/// Whether a volume has the state of a guest. No client can open it, and lists omit it.
pub fn is_state_volume(view: &MetaState, volume: VolumeId) -> bool {
    !matches!(view.record::<StateMark>(Some(volume), ""), Ok(None))
}

/// The name of the state volume of the guest or the replication group with this ID.
pub fn state_volume_name(owner: u64) -> String {
    format!("guest-state-{owner:016x}")
}

/// Whether a name is reserved for state volumes.
pub fn is_state_name(name: &str) -> bool {
    name.rsplit('-')
        .next()
        .and_then(|id| u64::from_str_radix(id, 16).ok())
        .is_some_and(|id| state_volume_name(id) == name)
}

/// The state volume of a guest or a group, if it exists.
pub fn state_volume(view: &MetaState, owner: u64) -> Option<&Volume> {
    view.volume_named(&state_volume_name(owner)).filter(|volume| is_state_volume(view, volume.id))
}

/// Deletes a state volume as soon as no lock prevents that.
pub fn discard(volume: VolumeId, now_millis: u64) -> raft_meta::Command {
    raft_meta::TrashCommand::Put { volume, now_millis, seconds: 0 }.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_has_the_documented_bytes() {
        let point = Point {
            name: "p".into(),
            schedule: Some(7),
            created_millis: 9,
            consistency: PointConsistency::ShutOff,
            volumes: [(VolumeId(4), 5)].into(),
            disks: vec![("a".into(), VolumeId(4))],
            suspect: [VolumeId(4)].into(),
            has_definition: true,
            has_firmware: false,
            has_tpm: true,
            omissions: vec!["o".into()],
            is_repeat: false,
            backup: Some("b".into()),
            doubt: Some(Doubt::Unchecked("d".into())),
        };
        let bytes =
            b"\x01p\x01\x07\x09\x02\x01\x04\x05\x01\x01a\x04\x01\x04\x01\x00\x01\x01\x01o\x00\x01\x01b\x01\x01\x01d";
        assert_eq!(postcard::to_vec(&point).unwrap(), bytes);
    }
}
