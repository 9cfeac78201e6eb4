//! A volume may change its pool at any time, and its old pools stay as long as it may have data there.

use crate::support::{VOLUME, ask, create_pool, create_volume, state_after, whole_cluster};
use raft_meta::{Command, MetaError, MetaState, PoolCommand};
use xsan_types::{ChangeToken, Generation, PoolId, RegisterChange, VolumeId};

const OTHER: VolumeId = VolumeId(2);

fn take(volume: VolumeId) -> Command {
    let (generation, token) = (Generation(0), ChangeToken(volume.0.into()));
    Command::ChangeRegister { volume, generation, version: 0, token, change: RegisterChange::Take }
}

/// Three pools, and two volumes of the first one that were written to.
pub fn served_volumes() -> Vec<Command> {
    let mut commands = whole_cluster();
    commands.extend([create_volume("vm2"), create_pool("copies", "replica(3)"), create_pool("more", "3+2")]);
    commands.extend([take(VOLUME), take(OTHER)]);
    commands
}

fn to(volume: VolumeId, pool: u32) -> PoolCommand {
    PoolCommand::Change { volume, pool: PoolId(pool) }
}

/// What its owner says that sees it now.
fn settled(state: &MetaState, volume: VolumeId) -> PoolCommand {
    PoolCommand::Settled { volume, since: state.leaving[&volume].since }
}

/// One moves on before it has settled, the other has settled.
pub fn pool_commands() -> Vec<PoolCommand> {
    let before = state_after(&served_volumes()).epoch;
    let since = before.next().next();
    vec![to(VOLUME, 2), to(OTHER, 2), PoolCommand::Settled { volume: OTHER, since }, to(VOLUME, 3)]
}

fn pools(state: &MetaState, volume: VolumeId) -> Vec<u32> {
    state.pools_of(&state.volumes[&volume]).map(|pool| pool.0).collect()
}

fn delete_pool(state: &mut MetaState, pool: u32) -> Result<(), MetaError> {
    state.apply(&Command::DeletePool { pool: PoolId(pool) }).map(drop)
}

#[test]
fn a_pool_stays_until_the_last_volume_has_left_it() {
    let mut state = state_after(&served_volumes());
    ask(&mut state, to(OTHER, 2)).expect("it moves");
    let there = settled(&state, OTHER);
    ask(&mut state, there).expect("it is there");
    ask(&mut state, to(VOLUME, 2)).expect("it moves");
    assert_eq!(pools(&state, VOLUME), [2, 1]);
    assert_eq!(delete_pool(&mut state, 1), Err(MetaError::PoolInUse(VOLUME)));
    // It goes back and forth: what was seen before says nothing any more.
    let outdated = settled(&state, VOLUME);
    ask(&mut state, to(VOLUME, 1)).expect("it moves back");
    ask(&mut state, to(VOLUME, 2)).expect("it moves again");
    assert_eq!(ask(&mut state, outdated), Err(MetaError::Outdated));
    assert_eq!(delete_pool(&mut state, 1), Err(MetaError::PoolInUse(VOLUME)));
    let there = settled(&state, VOLUME);
    ask(&mut state, there).expect("it is there");
    delete_pool(&mut state, 1).expect("nobody needs it");
    state.check().expect("all fits");
}

#[test]
fn a_volume_goes_to_a_pool_that_is_there_and_stays_where_it_is_without_a_word() {
    let mut state = state_after(&[whole_cluster(), vec![create_pool("copies", "replica(3)")]].concat());
    assert_eq!(ask(&mut state, to(VOLUME, 9)), Err(MetaError::NoPool(PoolId(9))));
    assert_eq!(ask(&mut state, to(VolumeId(9), 2)), Err(MetaError::NoVolume(VolumeId(9))));
    ask(&mut state, to(VOLUME, 1)).expect("nothing to do");
    assert!(state.leaving.is_empty());
}

#[test]
fn a_deleted_volume_leaves_all_its_pools() {
    let mut state = state_after(&served_volumes());
    ask(&mut state, to(VOLUME, 2)).expect("it moves");
    let (version, token) = (1, ChangeToken(99));
    let retire = RegisterChange::Retire;
    let generation = Generation(1);
    state.apply(&Command::ChangeRegister { volume: VOLUME, generation, version, token, change: retire }).expect("gone");
    state.check().expect("all fits");
    assert!(state.leaving.is_empty());
}
