//! An object is created together with its settings, or not at all.

use crate::support::{GIB, VOLUME, ask, name, state_after, whole_cluster};
use raft_meta::format::{CREATION_SINCE, encode_command};
use raft_meta::options::{ENCRYPT, POLICY_ENCRYPT, POOL_ENCRYPT, Tag, Target};
use raft_meta::{AckPolicy, AddressCommand, Command, Creation, MetaError, NewObject, Outcome, ServiceAddress, Terms};
use xsan_types::{PoolId, VolumeId};

fn with_flag(object: NewObject, tag: Tag) -> Creation {
    Creation { name: name("a"), object, options: [(tag, Some(1))].into() }
}

fn volume(address: Option<ServiceAddress>) -> NewObject {
    NewObject::Volume { pool: PoolId(1), size: GIB, ack: None, policy: None, mark: None, address }
}

fn pool() -> NewObject {
    NewObject::Pool { scheme: "4+2".parse().unwrap(), failure_domain: None, ack: AckPolicy::Replicated }
}

#[test]
fn one_command_creates_an_encrypted_volume_pool_or_policy() {
    let (new_volume, new_pool) = (VolumeId(2), PoolId(2));
    for (object, tag, outcome, target) in [
        (volume(None), ENCRYPT, Outcome::Volume(new_volume), Target::Volume(new_volume)),
        (pool(), POOL_ENCRYPT, Outcome::Pool(new_pool), Target::Pool(new_pool)),
        (NewObject::Policy(Terms::new()), POLICY_ENCRYPT, Outcome::Done, Target::Policy(name("a"))),
    ] {
        let mut state = state_after(&whole_cluster());
        assert_eq!(ask(&mut state, with_flag(object, tag)), Ok(outcome));
        assert!(state.flag(target, tag) && !state.is_converting(new_volume) && !state.encrypts(VOLUME));
        assert_eq!(state.version(), CREATION_SINCE);
    }
}

#[test]
fn a_refused_setting_leaves_no_object() {
    let mut state = state_after(&whole_cluster());
    let place = |text: &str| Some(text.parse::<ServiceAddress>().unwrap());
    let taken = place("10.0.0.1/24");
    ask(&mut state, Command::ServiceAddress(AddressCommand::Set { volume: VOLUME, place: taken.clone() })).unwrap();
    assert_eq!(ask(&mut state, with_flag(volume(taken), ENCRYPT)), Err(MetaError::AddressTaken(VOLUME)));
    assert!(ask(&mut state, with_flag(pool(), ENCRYPT)).is_err());
    ask(&mut state, with_flag(volume(place("10.0.0.2/24")), ENCRYPT)).unwrap();
    assert!(state.addresses.contains_key(&VolumeId(2)));
}

#[test]
fn the_command_has_its_documented_bytes() {
    let bytes = |object, tag| encode_command(&with_flag(object, tag).into());
    let object = [0, 1, 0x80, 0x80, 0x80, 0x80, 4, 0, 0, 0, 0];
    assert_eq!(bytes(volume(None), ENCRYPT), [&[1, 0, 53, 1, b'a'][..], &object, &[1, 13, 1, 1]].concat());
    let scheme = postcard::to_vec(&"4+2".parse::<xsan_types::Scheme>().unwrap()).unwrap();
    assert_eq!(bytes(pool(), POOL_ENCRYPT), [&[1, 0, 53, 1, b'a', 1][..], &scheme, &[0, 0, 1, 14, 1, 1]].concat());
    assert_eq!(bytes(NewObject::Policy(Terms::new()), POLICY_ENCRYPT), [1, 0, 53, 1, b'a', 2, 0, 1, 15, 1, 1]);
}
