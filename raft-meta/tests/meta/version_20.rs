//! Feature version 20: backup schedules, attachments and incomplete volumes.

use crate::golden::golden;
use crate::golden::inspect_snapshot;
use crate::snapshots::pinned;
use crate::support::{GIB, VOLUME, ask, change, name, state_after, whole_cluster};
use raft_meta::{
    Attachment, AttachmentChange, BackupAttempt, BackupCommand, BackupSettings, ClientId, Command, Incomplete,
    IncompleteCommand, MetaError, PinId, Schedule, Snapshot, SnapshotCommand, TrashCommand, format,
};
use xsan_types::{NodeId, PoolId, RegisterChange, VolumeId};

fn set(repository: &str) -> Command {
    let settings = BackupSettings {
        volumes: [VOLUME].into(),
        place: "/mnt/nas".into(),
        repository: repository.into(),
        key_file: Some("/etc/xsan/backup.key".into()),
        rule: Schedule { every_seconds: 86400, keep: 3, daily: 7, weekly: 8 },
        offset_seconds: 7200,
        nodes: [NodeId(1), NodeId(2)].into(),
    };
    BackupCommand::Set { name: name("nightly"), id: 7, settings, now_millis: 1000 }.into()
}

fn start(number: u64) -> Command {
    BackupCommand::Start { id: 7, attempt: BackupAttempt { number, node: NodeId(2), started_millis: 2000 } }.into()
}

fn finish(number: u64, sent_bytes: Option<u64>, error: Option<&str>) -> Command {
    BackupCommand::Finish { id: 7, number, seconds: 9, sent_bytes, error: error.map(Into::into) }.into()
}

fn attach(volume: VolumeId, is_attached: bool) -> Command {
    let client = ClientId { node: Some(NodeId(1)), key: "pid 12".into() };
    let attachment = is_attached.then(|| Attachment { description: "qemu".into(), since_millis: 3000 });
    Command::Attachments(vec![AttachmentChange { volume, client, attachment }])
}

fn mark(volume: VolumeId, token: u64, replaces: Option<u64>) -> Command {
    IncompleteCommand::Mark { volume, mark: Incomplete { token, operation: "restore".into() }, replaces }.into()
}

#[test]
fn only_the_newest_attempt_of_a_backup_records_a_result() {
    let mut state = state_after(&[whole_cluster(), vec![set("a"), start(1), start(2)]].concat());
    assert_eq!(ask(&mut state, start(2)), Err(MetaError::Outdated));
    assert_eq!(ask(&mut state, finish(1, Some(1), None)), Err(MetaError::Outdated));
    for command in [finish(2, Some(5), None), start(3), finish(3, None, Some(&"ü".repeat(999))), start(4), set("a")] {
        ask(&mut state, command).unwrap();
    }
    assert_eq!(ask(&mut state, finish(4, Some(1), None)), Err(MetaError::Outdated), "a change cancels the attempt");
    let schedule = &state.backup_schedules["nightly"];
    assert_eq!((schedule.success.unwrap().sent_bytes, schedule.requested), (5, 5));
    assert_eq!(schedule.failure.as_ref().unwrap().message.len(), 1024);
    ask(&mut state, set("b")).unwrap();
    assert_eq!(state.backup_schedules["nightly"].success, None, "the new repository has no backup");
}

#[test]
fn attachments_and_marks_are_deleted_with_their_volume() {
    let mut state = state_after(&[whole_cluster(), vec![attach(VOLUME, true), mark(VOLUME, 1, None)]].concat());
    ask(&mut state, TrashCommand::Put { volume: VOLUME, now_millis: 1, seconds: 1 }).unwrap();
    ask(&mut state, attach(VOLUME, true)).unwrap();
    assert!(state.attachments.is_empty() && state.incomplete(VOLUME).is_some());
    ask(&mut state, change(0, 0, 1, RegisterChange::Retire)).unwrap();
    assert_eq!(state.incomplete(VOLUME), None);
}

#[test]
fn an_incomplete_volume_has_one_writer_and_gets_no_snapshot() {
    let mut state =
        state_after(&[whole_cluster(), pinned(), vec![mark(VOLUME, 1, None), mark(VOLUME, 2, Some(1))]].concat());
    let refused = Err(MetaError::Incomplete(VOLUME));
    assert_eq!(ask(&mut state, mark(VOLUME, 3, Some(1))), refused);
    assert_eq!(ask(&mut state, IncompleteCommand::Clear { volume: VOLUME, token: 1 }), refused);
    let snapshot = Snapshot { name: name("s"), created_millis: 1, locked_until_millis: 0, is_scheduled: false };
    let pins = vec![PinId { volume: VOLUME, root: state.unneeded_pins(VOLUME)[0] }];
    let create = Command::Snapshot(SnapshotCommand::Name { pins, snapshot });
    assert_eq!(ask(&mut state, create.clone()), refused);
    ask(&mut state, IncompleteCommand::Clear { volume: VOLUME, token: 2 }).unwrap();
    ask(&mut state, create).unwrap();
}

#[test]
fn a_snapshot_of_version_20_and_its_commands_are_read_and_still_written_alike() {
    let (second, first_mark) = (VolumeId(2), Incomplete { token: 1, operation: "import".into() });
    let (pool, policy) = (PoolId(1), None);
    let commands = vec![
        set("a"),
        BackupCommand::Remove { name: name("nightly") }.into(),
        set("a"),
        BackupCommand::Request { name: name("nightly") }.into(),
        start(1),
        finish(1, Some(4096), Some("cannot prune")),
        start(2),
        attach(VOLUME, false),
        attach(VOLUME, true),
        IncompleteCommand::Create { name: name("vm2"), pool, size: GIB, ack: None, policy, mark: first_mark }.into(),
        IncompleteCommand::Clear { volume: second, token: 1 }.into(),
        mark(second, 2, None),
    ];
    assert!(commands.iter().all(|command| command.version() == 20));
    let state = state_after(&[whole_cluster(), commands.clone()].concat());
    let written = format::encode_snapshot(&state, 40);
    let bytes = golden("snapshot-feature-v20.bin", || written.clone());
    assert!(bytes == written, "the layout of feature version 20 has changed");
    assert_eq!(format::decode_snapshot(&bytes).unwrap(), (state, 40));
    let shown = inspect_snapshot(&bytes).to_string();
    assert!(
        ["backup schedule nightly", "attached: qemu", "incomplete (restore)"].iter().all(|text| shown.contains(text))
    );

    crate::golden::assert_commands("feature-v20-commands-v1.bin", &commands);
}
