//! The records of a backup schedule's verification, its consent to plain text, and its guests if it has all of them (docs/design/guest-backups.md).
//! The format is in docs/format/backup.md. They are removed together with their schedule.

use raft_meta::{BackupAttempt, BackupFailure, BackupSchedule, MetaState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_api::{FreezeMode, VerificationResult, VerifyDepth};
use xsan_types::{NodeId, VolumeId};

/// The longest stored message, in bytes.
const MESSAGE_BYTES_MAX: usize = 1024;
/// The part of a guest's name that fits into the name of a record.
const NAME_BYTES_MAX: usize = 240;

/// The regular verification of a schedule's backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// The interval.
    pub every_seconds: u32,
    /// How much it reads.
    pub depth: VerifyDepth,
    /// When it was turned on for this repository, in milliseconds since 1970.
    pub since_millis: u64,
    /// The number of the newest attempt.
    pub attempts: u64,
    /// The next attempt starts at once.
    pub is_requested: bool,
    /// The attempt in progress.
    pub running: Option<BackupAttempt>,
    /// The pass that has begun. Later attempts continue it.
    pub pass: Option<Pass>,
    /// The last pass that was completed.
    pub result: Option<VerificationResult>,
    /// The last attempt that failed, until another one makes progress.
    pub failure: Option<BackupFailure>,
}

/// A pass over the backups of a schedule, in the order of their volumes' IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pass {
    /// The start of its first attempt, in milliseconds since 1970.
    pub started_millis: u64,
    /// The backups of volumes with lower IDs are done.
    pub next_volume: VolumeId,
    /// Their number.
    pub backups: u64,
}

/// A schedule backs up all guests. It has no volumes of its own then.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllGuests {
    /// The guests to omit.
    pub excluded: BTreeSet<String>,
    /// Whether guests are frozen for their snapshots.
    pub freeze: FreezeMode,
    /// If the last attempt has left guests for a retry, the fewest failures that one of them has.
    pub retry: Option<u32>,
}

/// The series of one subject of a schedule: what its attempts know of a guest, or of its volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestRun {
    /// Its name in libvirt, or its number in Proxmox VE; empty without a guest.
    pub name: String,
    /// The node on which it was last found.
    pub node: NodeId,
    /// Its volumes. They are recorded before their snapshots are created, which the leader would delete otherwise.
    pub volumes: BTreeSet<VolumeId>,
    /// The last attempt that stored it.
    pub success: Option<BackupAttempt>,
    /// The attempts since then that have failed to store it.
    pub failures: u32,
    /// The error of its last backup, which may have been stored nevertheless.
    pub error: Option<String>,
    /// Another guest has used the attempt's snapshot of a volume that they share.
    pub is_deferred: bool,
    /// What its backups lack.
    pub omissions: Vec<String>,
    /// Its backups have the keys in a TPM.
    pub has_tpm: bool,
}

/// Whether a schedule without a key file may store encrypted volumes and TPM state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllowPlain(pub bool);

/// The label that selects the volumes of a schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledLabel(pub String);

impl Record for ScheduledLabel {
    const TABLE: Table = Table::Plans;
}

impl ScheduledLabel {
    /// That of the schedule with this ID.
    pub fn of(view: &MetaState, schedule: u32) -> Option<Self> {
        view.record(None, &key(schedule, "label")).ok()?
    }

    /// Sets or removes it.
    pub fn set(view: &MetaState, records: &mut Transaction, schedule: u32, value: Option<&Self>) {
        records.set(view, None, &key(schedule, "label"), value);
    }
}

impl Record for AllowPlain {
    const TABLE: Table = Table::BackupTasks;
}

impl Record for Verification {
    const TABLE: Table = Table::BackupTasks;
}

impl Record for AllGuests {
    const TABLE: Table = Table::BackupTasks;
}

impl Record for GuestRun {
    const TABLE: Table = Table::BackupTasks;
}

fn key(schedule: u32, name: &str) -> String {
    format!("{schedule:08x}/{name}")
}

fn start_of(text: &str, bytes: usize) -> &str {
    &text[..text.floor_char_boundary(bytes)]
}

/// A message as it is stored: bounded, and on one line.
pub fn message(text: &str) -> String {
    start_of(text, MESSAGE_BYTES_MAX).replace(char::is_control, " ")
}

impl Verification {
    /// That of the schedule with this ID; `None` if it is off.
    pub fn of(view: &MetaState, schedule: u32) -> Option<Self> {
        view.record(None, &key(schedule, "verification")).ok()?
    }

    /// Sets or removes it.
    pub fn set(view: &MetaState, records: &mut Transaction, schedule: u32, value: Option<&Self>) {
        records.set(view, None, &key(schedule, "verification"), value);
    }

    /// Ends the running attempt without a result.
    pub fn fail(&mut self, now_millis: u64, error: &str) {
        let Some(attempt) = self.running.take() else { return };
        let seconds = u32::try_from(now_millis.saturating_sub(attempt.started_millis) / 1000).unwrap_or(u32::MAX);
        let count = self.failure.as_ref().map_or(0, |failure| failure.count).saturating_add(1);
        self.failure = Some(BackupFailure { attempt, seconds, count, message: message(error) });
    }
}

impl AllowPlain {
    /// That of the schedule with this ID. Releases up to 0.3.0 wrote none.
    pub fn of(view: &MetaState, schedule: u32) -> Option<Self> {
        view.record(None, &key(schedule, "plain")).unwrap_or(Some(Self(false)))
    }

    /// Sets or removes it.
    pub fn set(view: &MetaState, records: &mut Transaction, schedule: u32, value: Option<Self>) {
        records.set(view, None, &key(schedule, "plain"), value.as_ref());
    }
}

impl AllGuests {
    /// That of the schedule with this ID.
    pub fn of(view: &MetaState, schedule: u32) -> Option<Self> {
        view.record(None, &key(schedule, "all")).ok()?
    }

    /// Sets or removes it, and removes the series of the guests that it excludes.
    pub fn set(view: &MetaState, records: &mut Transaction, schedule: u32, value: Option<&Self>) {
        records.set(view, None, &key(schedule, "all"), value);
        for run in GuestRun::all(view, schedule) {
            if value.is_some_and(|all| all.excluded.contains(&run.name)) {
                run.remove(view, records, schedule);
            }
        }
    }
}

impl GuestRun {
    /// A guest that has no backup yet.
    pub fn new(name: &str, node: NodeId) -> Self {
        Self { name: name.to_owned(), node, ..Self::default() }
    }

    fn key(schedule: u32, name: &str) -> String {
        key(schedule, &format!("guest/{}", start_of(name, NAME_BYTES_MAX)))
    }

    /// Those of the schedule with this ID, by name.
    pub fn all(view: &MetaState, schedule: u32) -> Vec<Self> {
        crate::guests::prefixed(view, &Self::key(schedule, "")).map(|(_, run)| run).collect()
    }

    /// Stores it, unless the schedule is removed or its guests are changed meanwhile.
    pub fn put(&self, view: &MetaState, records: &mut Transaction, schedule: u32) {
        records.set(view, None, &Self::key(schedule, &self.name), Some(self));
        if !records.is_empty() {
            records.require::<AllGuests>(view, None, &key(schedule, "all"));
        }
    }

    /// Removes it. The leader then deletes the snapshots of its volumes.
    pub fn remove(&self, view: &MetaState, records: &mut Transaction, schedule: u32) {
        records.set::<Self>(view, None, &Self::key(schedule, &self.name), None);
    }
}

/// The volumes that a schedule lists, and those that its last run has selected.
pub fn scheduled_volumes(view: &MetaState, schedule: &BackupSchedule) -> BTreeSet<VolumeId> {
    let of_guests = GuestRun::all(view, schedule.id).into_iter().flat_map(|run| run.volumes);
    schedule.settings.volumes.iter().copied().chain(of_guests).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded<R: Record>(bytes: &[u8]) -> R {
        postcard::from_bytes(bytes).unwrap()
    }

    #[test]
    fn the_records_have_the_documented_bytes() {
        let attempt = BackupAttempt { number: 7, node: NodeId(2), started_millis: 9 };
        let verification = Verification {
            every_seconds: 60,
            depth: VerifyDepth::Full,
            since_millis: 3,
            attempts: 7,
            is_requested: false,
            running: Some(attempt),
            pass: Some(Pass { started_millis: 8, next_volume: VolumeId(4), backups: 5 }),
            result: Some(VerificationResult {
                attempt: 6,
                started_millis: 4,
                depth: VerifyDepth::Quick,
                backups: 3,
                damaged: 2,
            }),
            failure: Some(BackupFailure { attempt, seconds: 5, count: 1, message: "e".into() }),
        };
        let bytes = [60, 1, 3, 7, 0, 1, 7, 2, 9, 1, 8, 4, 5, 1, 6, 4, 0, 3, 2, 1, 7, 2, 9, 5, 1, 1, b'e'];
        assert_eq!(decoded::<Verification>(&bytes), verification);
        let all = AllGuests { excluded: ["x".to_owned()].into(), freeze: FreezeMode::Never, retry: Some(3) };
        assert_eq!(decoded::<AllGuests>(&[1, 1, b'x', 2, 1, 3]), all);
        assert_eq!(decoded::<AllowPlain>(&[1]), AllowPlain(true));
        let run = GuestRun {
            volumes: [VolumeId(4)].into(),
            success: Some(attempt),
            failures: 3,
            error: Some("e".into()),
            omissions: vec!["o".into()],
            has_tpm: true,
            ..GuestRun::new("w", NodeId(5))
        };
        assert_eq!(decoded::<GuestRun>(&[1, b'w', 5, 1, 4, 1, 7, 2, 9, 3, 1, 1, b'e', 0, 1, 1, b'o', 1]), run);
    }
}
