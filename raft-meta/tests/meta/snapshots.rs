//! Snapshots and clones: a pin stays as long as somebody needs it, and no longer.

use crate::support::{VOLUME, change, checkpoint, name, register_of, set, state_after, whole_cluster};
use raft_meta::{Command, MetaError, MetaState, Outcome, PinId, Schedule, Snapshot, SnapshotCommand};
use xsan_types::{Generation, RegisterChange, RegisterError, VolumeId};

pub fn snapshot(text: &str) -> Snapshot {
    Snapshot { name: name(text), created_millis: 1_000, locked_until_millis: 0, is_scheduled: false }
}

fn ask(state: &mut MetaState, command: SnapshotCommand) -> Result<Outcome, MetaError> {
    let before = state.clone();
    let outcome = state.apply(&Command::Snapshot(command));
    assert!(outcome.is_ok() || *state == before, "a refused command has changed something");
    state.check().expect("every rule holds");
    outcome
}

fn delete(text: &str, now_millis: u64) -> SnapshotCommand {
    SnapshotCommand::Delete { volume: VOLUME, name: name(text), now_millis }
}

/// The owner's changes up to a pinned checkpoint, whose root lies in segment 2.
pub fn pinned() -> Vec<Command> {
    vec![
        change(0, 0, 1, RegisterChange::Take),
        change(1, 1, 2, RegisterChange::Commit { set: set(1, 1), checkpoint: Some(checkpoint(1, 2, 3)) }),
        change(1, 2, 3, RegisterChange::Pin),
    ]
}

fn with_snapshot(text: &str) -> MetaState {
    let mut state = state_after(&[whole_cluster(), pinned()].concat());
    let pins = vec![PinId { volume: VOLUME, root: 2 }];
    ask(&mut state, SnapshotCommand::Name { pins, snapshot: snapshot(text) }).expect("named");
    state
}

#[test]
fn a_pin_is_dropped_when_it_has_no_name_and_no_clone_needs_it() {
    let mut state = with_snapshot("first");
    let (pin, record) = state.snapshot_named(VOLUME, "first").expect("it is there");
    assert_eq!((pin, record.size), (checkpoint(1, 2, 3), 1 << 30));
    let unpin = |version, token| change(1, version, token, RegisterChange::Unpin(vec![2]));
    assert_eq!(state.apply(&unpin(3, 4)), Err(RegisterError::Pinned.into()), "people need it");
    assert!(state.unneeded_pins(VOLUME).is_empty());
    let clone = SnapshotCommand::Clone { volume: VOLUME, snapshot: name("first"), name: name("vm2") };
    assert_eq!(ask(&mut state, clone.clone()), Ok(Outcome::Volume(VolumeId(2))));
    assert_eq!(ask(&mut state, clone), Err(MetaError::NameTaken));
    ask(&mut state, delete("first", 2_000)).expect("deleted");
    assert_eq!(ask(&mut state, delete("first", 2_000)), Err(MetaError::NoSnapshot));
    assert_eq!(state.apply(&unpin(3, 4)), Err(RegisterError::Pinned.into()), "the clone needs it");
    let retire = change(0, 0, 5, RegisterChange::Retire);
    assert_eq!(state.apply(&retire), Err(RegisterError::Pinned.into()));
    ask(&mut state, SnapshotCommand::Flattened { volume: VolumeId(2) }).expect("noted");
    assert_eq!(state.unneeded_pins(VOLUME), [2]);
    assert_eq!(register_of(state.apply(&unpin(3, 4)).expect("nobody needs it")).pins, []);
    state.check().expect("every rule holds");
}

#[test]
fn a_volume_goes_with_pins_that_nobody_needs() {
    let mut state = with_snapshot("first");
    let retire = change(0, 0, 5, RegisterChange::Retire);
    assert_eq!(state.apply(&retire), Err(RegisterError::Pinned.into()));
    ask(&mut state, delete("first", 0)).expect("deleted");
    assert_eq!(register_of(state.apply(&retire).expect("it goes")).pins, []);
    state.check().expect("every rule holds");
}

#[test]
fn a_clone_is_owned_by_later_generations_than_what_it_begins_with() {
    let mut state = with_snapshot("first");
    let clone = SnapshotCommand::Clone { volume: VOLUME, snapshot: name("first"), name: name("vm2") };
    ask(&mut state, clone).expect("cloned");
    let register = state.volume(VolumeId(2)).expect("it is there").register().clone();
    assert_eq!((register.size, register.checkpoint, register.set), (1 << 30, Some(checkpoint(1, 2, 3)), None));
    let of_clone = |generation, version, token, change| Command::ChangeRegister {
        volume: VolumeId(2),
        generation: Generation(generation),
        version,
        token: xsan_types::ChangeToken(token),
        change,
    };
    let taken = register_of(state.apply(&of_clone(0, 0, 7, RegisterChange::Take)).expect("taken"));
    assert_eq!(taken.generation, Generation(2));
    // Nothing was found that is newer: the parent's checkpoint stays.
    let commit = RegisterChange::Commit { set: set(2, 1), checkpoint: taken.checkpoint };
    state.apply(&of_clone(2, taken.version, 8, commit)).expect("committed");
    let other = RegisterChange::Checkpoint(checkpoint(1, 4, 5));
    assert_eq!(state.apply(&of_clone(2, 2, 9, other)), Err(RegisterError::Invalid.into()), "another one of the parent");
}

#[test]
fn the_clone_of_a_volume_with_grants_has_an_empty_list_from_its_creation() {
    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Grants(Vec<u8>);
    impl raft_meta::Record for Grants {
        const TABLE: raft_meta::Table = raft_meta::Table::Grants;
    }
    let mut state = with_snapshot("first");
    let clone = |text| SnapshotCommand::Clone { volume: VOLUME, snapshot: name("first"), name: name(text) };
    ask(&mut state, clone("open")).expect("cloned");
    let mut grant = raft_meta::Transaction::default();
    grant.put(&state, Some(VOLUME), "", &Grants(vec![7]));
    state.apply(&grant.into()).expect("granted");
    ask(&mut state, clone("restricted")).expect("cloned");
    let grants = [2, 3].map(|id| state.record::<Grants>(Some(VolumeId(id)), "").expect("valid"));
    assert_eq!(grants, [None, Some(Grants(Vec::new()))]);
}

#[test]
fn a_locked_snapshot_is_deleted_by_nobody_before_its_date() {
    let mut state = with_snapshot("first");
    let lock = |until_millis| SnapshotCommand::Lock { volume: VOLUME, name: name("first"), until_millis };
    ask(&mut state, lock(5_000)).expect("locked");
    assert_eq!(ask(&mut state, lock(4_000)), Err(MetaError::SnapshotLocked(5_000)), "a lock is not shortened");
    assert_eq!(ask(&mut state, delete("first", 4_999)), Err(MetaError::SnapshotLocked(5_000)));
    ask(&mut state, delete("first", 5_000)).expect("deleted");
}

#[test]
fn a_deletion_that_is_overtaken_by_a_mapping_is_refused() {
    use raft_meta::{Attachment, AttachmentChange, ClientId};
    let mut state = with_snapshot("first");
    state.apply(&Command::RaiseVersion { version: 24 }).unwrap();
    let command =
        Command::Snapshot(SnapshotCommand::DeleteUnmapped { volume: VOLUME, name: name("first"), now_millis: 7 });
    assert_eq!(command.version(), 24);
    crate::golden::assert_commands("delete-unmapped-v1.bin", std::slice::from_ref(&command));
    let root = state.snapshots_of(VOLUME).next().unwrap().0;
    for (mapped, outcome) in [(root, Err(MetaError::SnapshotMapped)), (root + 1, Ok(Outcome::Done))] {
        let client = ClientId { node: None, key: format!("ro/tcp/host@{mapped}#1") };
        let (mut state, attachment) = (state.clone(), Some(Attachment { description: String::new(), since_millis: 0 }));
        state.apply(&Command::Attachments(vec![AttachmentChange { volume: VOLUME, client, attachment }])).unwrap();
        assert_eq!(state.apply(&command), outcome);
    }
}

#[test]
fn one_snapshot_of_several_volumes_is_named_as_a_whole_or_not() {
    let mut state = state_after(&[whole_cluster(), pinned()].concat());
    let pins = vec![PinId { volume: VOLUME, root: 2 }, PinId { volume: VolumeId(9), root: 1 }];
    let both = SnapshotCommand::Name { pins, snapshot: snapshot("both") };
    assert_eq!(ask(&mut state, both), Err(MetaError::NoVolume(VolumeId(9))));
    assert_eq!(state.snapshots_of(VOLUME).count(), 0);
}

/// Each once, with every kind of field.
pub fn snapshot_commands() -> Vec<SnapshotCommand> {
    let (volume, first) = (VOLUME, || name("first"));
    let schedule = Schedule { every_seconds: 3600, keep: 24, daily: 7, weekly: 4 };
    vec![
        SnapshotCommand::Name { pins: vec![PinId { volume, root: 2 }], snapshot: snapshot("first") },
        SnapshotCommand::Lock { volume, name: first(), until_millis: 5_000 },
        SnapshotCommand::Clone { volume, snapshot: first(), name: name("vm2") },
        SnapshotCommand::Clone { volume, snapshot: first(), name: name("vm3") },
        SnapshotCommand::Flatten { volume: VolumeId(2) },
        SnapshotCommand::Flattened { volume: VolumeId(2) },
        SnapshotCommand::Flatten { volume: VolumeId(3) },
        SnapshotCommand::SetSchedule { volume, schedule: Some(schedule) },
        SnapshotCommand::SetSchedule { volume: VolumeId(2), schedule: None },
        SnapshotCommand::Delete { volume, name: first(), now_millis: 5_000 },
    ]
}
