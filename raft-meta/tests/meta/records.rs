//! Records: atomic, conditional, and deleted with their volume.

use crate::support::{VOLUME, ask, change, state_after, whole_cluster};
use raft_meta::format::{CLOCKS_SINCE, RECORDS_SINCE, decode_snapshot, encode_command, encode_snapshot};
use raft_meta::records::RECORD_BYTES_MAX;
use raft_meta::{Command, MetaError, MetaState, Record, ScheduleId, SnapshotCommand, Table, Transaction};
use serde::{Deserialize, Serialize};
use xsan_types::{RegisterChange, VolumeId};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Note(String);

impl Record for Note {
    const TABLE: Table = Table::Grants;
}

fn put(view: &MetaState, volume: Option<VolumeId>, notes: &[(&str, &str)]) -> Transaction {
    let mut transaction = Transaction::default();
    notes.iter().for_each(|(name, text)| transaction.put(view, volume, name, &Note((*text).into())));
    transaction
}

fn names(state: &MetaState, volume: Option<VolumeId>) -> Vec<&str> {
    state.records::<Note>(volume).map(|(name, _)| name).collect()
}

#[test]
fn a_transaction_from_a_stale_view_changes_nothing() {
    let stale = state_after(&whole_cluster());
    let mut state = stale.clone();
    ask(&mut state, put(&stale, None, &[("b", "first")])).unwrap();
    let before = state.clone();
    assert_eq!(ask(&mut state, put(&stale, None, &[("a", "new"), ("b", "second")])), Err(MetaError::RecordChanged));
    let mut dependent = put(&stale, None, &[("a", "new")]);
    dependent.require::<Note>(&stale, None, "b");
    assert_eq!(ask(&mut state, dependent), Err(MetaError::RecordChanged));
    let large = ask(&mut state, put(&before, None, &[("a", &"x".repeat(RECORD_BYTES_MAX))]));
    assert!(matches!(large, Err(MetaError::RecordTooLarge { .. })), "{large:?}");
    assert_eq!(state, before);
}

#[test]
fn records_survive_a_snapshot_and_are_deleted_with_their_volume() {
    let before = state_after(&whole_cluster());
    let mut state = before.clone();
    ask(&mut state, put(&before, Some(VOLUME), &[("b", ""), ("a", "")])).unwrap();
    ask(&mut state, put(&before, None, &[("c", "")])).unwrap();
    assert_eq!((state.version(), state.changed_volumes(&before)), (RECORDS_SINCE, [VOLUME].into()));
    let (mut state, _) = decode_snapshot(&encode_snapshot(&state, 1)).unwrap();
    assert_eq!((names(&state, Some(VOLUME)), names(&state, None)), (vec!["a", "b"], vec!["c"]));

    let version = state.volumes[&VOLUME].register().version;
    ask(&mut state, change(0, version, 1, RegisterChange::Take)).unwrap();
    let register = state.volumes[&VOLUME].register().clone();
    ask(&mut state, change(register.generation.0, register.version, 2, RegisterChange::Retire)).unwrap();
    assert_eq!((names(&state, Some(VOLUME)), names(&state, None)), (vec![], vec!["c"]));
    let late = put(&state, Some(VOLUME), &[("a", "")]);
    assert_eq!(ask(&mut state, late), Err(MetaError::NoVolume(VOLUME)));
}

#[test]
fn a_value_that_cannot_be_decoded_is_an_error_and_not_an_absent_record() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Other(bool);
    impl Record for Other {
        const TABLE: Table = Table::Grants;
    }
    let before = state_after(&whole_cluster());
    let mut state = before.clone();
    ask(&mut state, put(&before, None, &[("a", "text")])).unwrap();
    assert_eq!(state.record::<Other>(None, "a").unwrap_err(), MetaError::RecordInvalid(Table::Grants));
}

#[test]
fn a_time_zone_needs_version_24_has_the_documented_bytes_and_is_deleted_with_its_schedule() {
    let (mut state, schedule) = (state_after(&whole_cluster()), ScheduleId::Snapshots(VOLUME));
    let mut transaction = Transaction::default();
    transaction.set_time_zone(&state, schedule, None);
    assert!(transaction.is_empty(), "UTC needs no record");
    transaction.set_time_zone(&state, ScheduleId::Backups(0xab), Some("CET"));
    assert!(encode_command(&transaction.clone().into()).ends_with(b"\x01\x00\x0c\x08000000ab\x00\x01\x04\x03CET"));
    transaction.set_time_zone(&state, schedule, Some("Europe/Berlin"));
    ask(&mut state, transaction).unwrap();
    assert_eq!((state.version(), state.time_zone(schedule).as_deref()), (CLOCKS_SINCE, Some("Europe/Berlin")));
    ask(&mut state, Command::Snapshot(SnapshotCommand::SetSchedule { volume: VOLUME, schedule: None })).unwrap();
    assert_eq!(state.time_zone(schedule), None);
}
