//! Policies: who has one is held to it, and it stays as long as somebody has it.

use crate::pool_changes::served_volumes;
use crate::support::{VOLUME, ask, create_volume, name, state_after, whole_cluster};
use raft_meta::{AckPolicy, Command, MetaError, MetaState, PolicyCommand, PoolCommand, Term, TrashCommand};
use xsan_types::{PoolId, VolumeId};

const OTHER: VolumeId = VolumeId(2);

fn create(policy: &str, iops: u64) -> PolicyCommand {
    PolicyCommand::Create { name: name(policy), terms: [(Term::MaxIops, iops)].into() }
}

fn give(volume: VolumeId, policy: Option<&str>) -> PolicyCommand {
    PolicyCommand::OfVolume { volume, policy: policy.map(name) }
}

fn delete(policy: &str) -> PolicyCommand {
    PolicyCommand::Delete { name: name(policy) }
}

fn iops(state: &MetaState, volume: VolumeId) -> Option<u64> {
    state.policy_of(volume).map(|(_, terms)| terms[&Term::MaxIops])
}

#[test]
fn volumes_follow_their_policies_to_other_pools_and_acknowledgements() {
    let mut state = state_after(&served_volumes());
    let safe =
        |terms: &[(Term, u64)]| PolicyCommand::Create { name: name("safe"), terms: terms.iter().copied().collect() };
    assert_eq!(ask(&mut state, safe(&[(Term::Pool, 9)])), Err(MetaError::NoPool(PoolId(9))));
    ask(&mut state, safe(&[(Term::Pool, 2), (Term::Ack, 1)])).expect("made");
    assert_eq!(state.policy_steps(), []);
    ask(&mut state, give(VOLUME, Some("safe"))).expect("set");
    ask(&mut state, PolicyCommand::OfPool { pool: PoolId(1), policy: Some(name("safe")) }).expect("set");
    let steps = state.policy_steps();
    let persist = |volume| Command::SetVolumePolicy { volume, ack: AckPolicy::Persisted };
    // The other one has it from its pool, which says nothing about where it is.
    let moves = PoolCommand::Change { volume: VOLUME, pool: PoolId(2) };
    assert_eq!(steps, [moves.into(), persist(VOLUME), persist(OTHER)]);
    steps.iter().for_each(|step| drop(state.apply(step).expect("a step")));
    assert_eq!(state.policy_steps(), [], "all are as they should be");
    assert_eq!(state.apply(&Command::DeletePool { pool: PoolId(3) }).map(drop), Ok(()));
    ask(&mut state, PolicyCommand::Change { name: name("safe"), terms: [(Term::Pool, 1)].into() }).expect("set");
    assert_eq!(state.policy_steps(), [PoolCommand::Change { volume: VOLUME, pool: PoolId(1) }.into()]);
}

#[test]
fn a_volume_has_its_own_policy_or_that_of_its_pool() {
    let mut state = state_after(&[whole_cluster(), vec![create_volume("vm2")]].concat());
    assert_eq!(ask(&mut state, give(VOLUME, Some("gold"))), Err(MetaError::NoPolicy));
    ask(&mut state, create("gold", 100)).expect("made");
    assert_eq!(ask(&mut state, create("gold", 1)), Err(MetaError::NameTaken));
    ask(&mut state, create("slow", 10)).expect("made");
    ask(&mut state, PolicyCommand::OfPool { pool: PoolId(1), policy: Some(name("slow")) }).expect("set");
    ask(&mut state, give(VOLUME, Some("gold"))).expect("set");
    assert_eq!((iops(&state, VOLUME), iops(&state, OTHER)), (Some(100), Some(10)));
    ask(&mut state, PolicyCommand::Change { name: name("gold"), terms: [(Term::MaxIops, 200)].into() }).expect("set");
    assert_eq!(iops(&state, VOLUME), Some(200));
    ask(&mut state, give(VOLUME, None)).expect("set");
    assert_eq!(iops(&state, VOLUME), Some(10));
}

#[test]
fn a_policy_stays_as_long_as_a_volume_has_it_that_is_not_in_the_trash() {
    let mut state = state_after(&[whole_cluster(), vec![create_volume("vm2")]].concat());
    ask(&mut state, create("gold", 100)).expect("made");
    ask(&mut state, give(OTHER, Some("gold"))).expect("set");
    assert_eq!(ask(&mut state, delete("gold")), Err(MetaError::PolicyInUse));
    ask(&mut state, TrashCommand::Put { volume: OTHER, now_millis: 0, seconds: 60 }).expect("in the trash");
    ask(&mut state, delete("gold")).expect("deleted");
    ask(&mut state, TrashCommand::Restore { volume: OTHER, name: name("vm2") }).expect("back");
    assert_eq!(iops(&state, OTHER), None);
}

fn reserve(iops: u64) -> PolicyCommand {
    PolicyCommand::Change { name: name("gold"), terms: [(Term::MinIops, iops)].into() }
}

#[test]
fn no_more_is_reserved_than_may_be_whatever_the_command() {
    let mut state = state_after(&served_volumes());
    let overbooked = |reserved, reservable| Err(MetaError::Overbooked { reserved, reservable });
    ask(&mut state, create("gold", 100)).expect("made");
    ask(&mut state, reserve(1000)).expect("nobody has it");
    assert_eq!(ask(&mut state, give(VOLUME, Some("gold"))), overbooked(1000, 0));
    ask(&mut state, PolicyCommand::SetReservable { iops: 1500 }).expect("set");
    ask(&mut state, give(VOLUME, Some("gold"))).expect("set");
    ask(&mut state, PolicyCommand::OfPool { pool: PoolId(2), policy: Some(name("gold")) }).expect("it is empty");
    let before = state.clone();
    let refused: [Command; 4] = [
        give(OTHER, Some("gold")).into(),
        reserve(2000).into(),
        PoolCommand::Change { volume: OTHER, pool: PoolId(2) }.into(),
        Command::CreateVolume { name: name("vm3"), pool: PoolId(2), size: 4096, ack: None },
    ];
    for command in refused {
        assert_eq!(state.apply(&command), overbooked(2000, 1500), "{command:?}");
    }
    let with =
        |policy| PolicyCommand::CreateVolume { name: name("vm3"), pool: PoolId(2), size: 4096, ack: None, policy };
    assert_eq!(ask(&mut state, with(name("gold"))), overbooked(2000, 1500));
    assert_eq!(state, before);

    ask(&mut state, PolicyCommand::SetReservable { iops: 999 }).expect("hosts may be lost");
    ask(&mut state, create("slow", 10)).expect("made");
    ask(&mut state, with(name("slow"))).expect("its own policy reserves nothing");
}

#[test]
fn a_volume_comes_back_from_the_trash_though_its_reservation_was_given_to_another() {
    let mut state = state_after(&[whole_cluster(), vec![create_volume("vm2")]].concat());
    let commands = [create("gold", 100), reserve(1000), PolicyCommand::SetReservable { iops: 1000 }];
    for command in commands.into_iter().chain([give(OTHER, Some("gold"))]) {
        ask(&mut state, command).expect("set");
    }
    ask(&mut state, TrashCommand::Put { volume: OTHER, now_millis: 0, seconds: 60 }).expect("in the trash");
    ask(&mut state, give(VOLUME, Some("gold"))).expect("it is free");
    ask(&mut state, TrashCommand::Restore { volume: OTHER, name: name("vm2") }).expect("back");
    ask(&mut state, reserve(600)).expect("less is never refused");
    assert_eq!(state.reserved_iops(), 1200);
}
