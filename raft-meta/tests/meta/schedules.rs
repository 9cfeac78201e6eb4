//! A schedule changes together with its records.

use crate::support::{VOLUME, name, state_after, whole_cluster};
use raft_meta::format::{CLOCKS_SINCE, encode_command};
use raft_meta::{
    BackupCommand, BackupSettings, MetaState, NewSchedule, Record, Schedule, ScheduleId, Table, Transaction,
};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Guest(u8);

impl Record for Guest {
    const TABLE: Table = Table::BackupGuests;
}

fn backups(id: u32, every_seconds: u32) -> NewSchedule {
    let settings = BackupSettings {
        volumes: [VOLUME].into(),
        place: "/a".into(),
        repository: "r".into(),
        key_file: None,
        rule: Schedule { every_seconds, keep: 1, daily: 2, weekly: 3 },
        offset_seconds: 4,
        nodes: [].into(),
    };
    NewSchedule::Backups { name: name("s"), id, settings, now_millis: 5 }
}

fn guest(view: &MetaState, id: u32, value: u8) -> Transaction {
    let mut records = Transaction::default();
    records.put(view, None, &format!("{id:08x}"), &Guest(value));
    records
}

#[test]
fn a_schedule_and_its_guest_are_set_and_removed_together_or_not_at_all() {
    let empty = state_after(&whole_cluster());
    let mut state = empty.clone();
    state.apply(&backups(7, 60).with(guest(&empty, 7, 1))).unwrap();
    let before = state.clone();
    for (refused, why) in [
        (backups(7, 0).with(guest(&before, 7, 2)), "the schedule is invalid"),
        (backups(7, 90).with(guest(&empty, 7, 2)), "the guest has changed"),
        (backups(8, 90).with(guest(&empty, 8, 2)), "another request has created the schedule"),
    ] {
        assert!(state.apply(&refused).is_err() && state == before, "{why}");
    }
    assert_eq!((state.backup_schedules.len(), state.records::<Guest>(None).count()), (1, 1));
    state.apply(&BackupCommand::Remove { name: name("s") }.into()).unwrap();
    assert_eq!(state.records::<Guest>(None).count(), 0);
}

#[test]
fn a_schedule_with_records_has_the_documented_bytes() {
    let mut state = state_after(&whole_cluster());
    let bytes = encode_command(&backups(7, 60).with(guest(&state, 7, 1)));
    let schedule = b"\x01\x00\x36\x01\x01s\x07\x01\x01\x02/a\x01r\x00\x3c\x01\x02\x03\x04\x00\x05";
    assert_eq!(bytes, [&schedule[..], &b"\x01\x00\x09\x0800000007\x00\x01\x01\x01"[..]].concat());

    let (id, mut records) = (ScheduleId::Snapshots(VOLUME), Transaction::default());
    records.set_time_zone(&state, id, Some("CET"));
    let schedule = Schedule { every_seconds: 60, keep: 1, daily: 2, weekly: 3 };
    let command = NewSchedule::Snapshots { volume: VOLUME, schedule }.with(records);
    assert!(encode_command(&command).starts_with(&[1, 0, 54, 0, 1, 60, 1, 2, 3, 1]));
    state.apply(&command).unwrap();
    assert_eq!(state.schedules.get(&VOLUME), Some(&schedule));
    assert_eq!((state.version(), state.time_zone(id).as_deref()), (CLOCKS_SINCE, Some("CET")));
}
