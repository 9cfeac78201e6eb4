//! Which volumes are encrypted (docs/design/security.md#conversion).

use crate::support::{VOLUME, ask, change, checkpoint, create_pool, create_volume, name, state_after, whole_cluster};
use raft_meta::options::{ENCRYPT, POLICY_ENCRYPT, POOL, POOL_ENCRYPT, Tag, Target};
use raft_meta::{Command, MetaError, MetaState, PinId, PolicyCommand, PoolCommand, Snapshot, SnapshotCommand, Terms};
use xsan_types::{PoolId, RegisterChange, VolumeId};

const SECOND: VolumeId = VolumeId(2);

fn set(target: Target, tag: Tag, value: Option<u64>) -> Command {
    Command::SetOptions { target, changes: [(tag, value)].into() }
}

fn cluster() -> MetaState {
    let policy = PolicyCommand::Create { name: name("safe"), terms: Terms::new() }.into();
    state_after(&[whole_cluster(), vec![create_pool("other", "4+2"), policy]].concat())
}

#[test]
fn a_volume_is_marked_by_the_command_that_completes_the_requirement_in_any_order() {
    let (safe, policy) = (Target::Policy(name("safe")), Some(name("safe")));
    let of_volume = Command::from(PolicyCommand::OfVolume { volume: VOLUME, policy: policy.clone() });
    let other_encrypts = set(Target::Pool(PoolId(2)), POOL_ENCRYPT, Some(1));
    let requirements = [
        vec![set(Target::Volume(VOLUME), ENCRYPT, Some(1))],
        vec![set(Target::Pool(PoolId(1)), POOL_ENCRYPT, Some(1))],
        vec![set(safe.clone(), POLICY_ENCRYPT, Some(1)), of_volume.clone()],
        vec![set(safe.clone(), POLICY_ENCRYPT, Some(1)), PolicyCommand::OfPool { pool: PoolId(1), policy }.into()],
        vec![other_encrypts.clone(), PoolCommand::Change { volume: VOLUME, pool: PoolId(2) }.into()],
        vec![other_encrypts, of_volume, set(safe, POOL, Some(2))],
    ];
    for mut commands in requirements {
        for _ in 0..commands.len() {
            commands.rotate_left(1);
            let mut state = cluster();
            for command in &commands {
                assert!(!state.encrypts(VOLUME), "{commands:?}");
                ask(&mut state, command.clone()).unwrap();
            }
            assert!(state.encrypts(VOLUME) && !state.is_converting(VOLUME), "{commands:?}");
        }
    }
}

#[test]
fn a_volume_stays_encrypted_and_its_clones_are_encrypted_too() {
    let mut state = cluster();
    let changes = [RegisterChange::Take, RegisterChange::Checkpoint(checkpoint(1, 7, 8)), RegisterChange::Pin];
    for (version, step) in (0..).zip(changes) {
        ask(&mut state, change(1, version, version.into(), step)).unwrap();
    }
    let snapshot = Snapshot { name: name("s"), created_millis: 0, locked_until_millis: 0, is_scheduled: false };
    let pins = vec![PinId { volume: VOLUME, root: 7 }];
    ask(&mut state, Command::Snapshot(SnapshotCommand::Name { pins, snapshot })).unwrap();
    ask(&mut state, set(Target::Pool(PoolId(1)), POOL_ENCRYPT, Some(1))).unwrap();
    ask(&mut state, create_volume("new")).unwrap();
    assert!(state.is_converting(VOLUME) && state.encrypts(SECOND) && !state.is_converting(SECOND));

    ask(&mut state, set(Target::Pool(PoolId(1)), POOL_ENCRYPT, None)).unwrap();
    ask(&mut state, PoolCommand::Change { volume: VOLUME, pool: PoolId(2) }).unwrap();
    assert_eq!(ask(&mut state, set(Target::Volume(VOLUME), ENCRYPT, None)), Err(MetaError::StaysEncrypted));
    let clone = SnapshotCommand::Clone { volume: VOLUME, snapshot: name("s"), name: name("clone") };
    ask(&mut state, Command::Snapshot(clone)).unwrap();
    ask(&mut state, create_volume("plain")).unwrap();
    assert!(state.encrypts(VolumeId(3)) && state.is_converting(VolumeId(3)), "it reads its parent's plain data");
    assert!(state.encrypts(VOLUME) && !state.encrypts(VolumeId(4)));
}
