//! Disks that move, are replaced or are restored (docs/design/disks.md#moved-and-replaced-disks).

use crate::support::{VOLUME, change, device, name, set, state_after, whole_cluster};
use raft_meta::disks::{STAMP_ERA, superseding_stamp};
use raft_meta::{Candidacy, Command, DiskCommand, MetaError, MetaState, NodeState, Outcome, SafeguardCommand};
use std::collections::BTreeMap;
use xsan_types::{NodeId, PoolId, RegisterChange};

fn apply(state: &mut MetaState, command: DiskCommand) -> Result<Outcome, MetaError> {
    let before = state.clone();
    let outcome = state.apply(&Command::Safeguard(SafeguardCommand::Disk(command)));
    assert!(outcome.is_ok() || *state == before, "a refused command changes nothing");
    state.check().unwrap();
    outcome
}

fn witness(node: u32, of: u32, stamp: u64) -> DiskCommand {
    DiskCommand::Witness { node: NodeId(node), stamps: BTreeMap::from([(device(of), stamp)]) }
}

#[test]
fn only_the_node_of_a_device_raises_its_stamp_and_only_a_new_era_changes_the_map() {
    let mut state = state_after(&whole_cluster());
    let epoch = state.epoch;
    for late_or_foreign in [witness(1, 1, 5), witness(1, 1, 4), witness(2, 1, 9)] {
        apply(&mut state, late_or_foreign).unwrap();
        assert_eq!((state.witnessed_stamp(device(1)), state.epoch), (5, epoch));
    }
    apply(&mut state, witness(1, 1, STAMP_ERA)).unwrap();
    assert!(state.epoch > epoch && state.device_era(device(1)) == 1);
}

#[test]
fn a_moved_device_shares_a_failure_domain_until_the_next_move_has_ended() {
    let mut state = state_after(&whole_cluster());
    let (pool, moved) =
        (PoolId(1), |from, to| DiskCommand::Move { device: device(6), from: NodeId(from), to: NodeId(to) });
    let shared = |state: &MetaState| state.shared_positions(&state.pools[&pool]);
    assert_eq!(shared(&state), 0);
    apply(&mut state, moved(6, 1)).unwrap();
    apply(&mut state, moved(6, 1)).expect("a repeat");
    assert_eq!(apply(&mut state, moved(6, 2)), Err(MetaError::Outdated), "n1 was not asked");
    state.apply(&Command::AddDevice { device: device(7), node: NodeId(6), capacity: 100 << 30 }).unwrap();
    state.apply(&Command::PlanMove { pool, holes_allowed: false }).unwrap();
    assert_eq!(shared(&state), 1);
    state.apply(&Command::FinishMove { pool }).unwrap();
    assert_eq!(shared(&state), 0);
    state.apply(&Command::LoseDevice { device: device(6) }).unwrap();
    assert_eq!(apply(&mut state, moved(1, 2)), Err(MetaError::DeviceLost(device(6))));
}

#[test]
fn accepting_a_copy_marks_the_volumes_with_a_journal_on_it_once() {
    let mut state = state_after(&whole_cluster());
    state.apply(&change(0, 0, 1, RegisterChange::Take)).unwrap();
    let version = state.volumes[&VOLUME].register().version;
    state.apply(&change(1, version, 2, RegisterChange::Commit { set: set(1, 1), checkpoint: None })).unwrap();
    let accept = |of| DiskCommand::AcceptCopy { device: device(of), stamp: superseding_stamp(0) };
    apply(&mut state, accept(4)).unwrap();
    assert_eq!(state.suspicion(VOLUME), None);
    apply(&mut state, accept(1)).unwrap();
    assert!(state.suspicion(VOLUME).is_some());
    state.apply(&Command::Safeguard(SafeguardCommand::ClearSuspect { volume: VOLUME })).unwrap();
    apply(&mut state, accept(1)).unwrap();
    assert_eq!(state.suspicion(VOLUME), None, "a late repeat");
}

#[test]
fn a_replacement_is_recorded_with_the_admission_or_not_at_all() {
    let mut state = state_after(&whole_cluster());
    let candidacy = Candidacy {
        token: None,
        now_millis: 0,
        name: name("n1"),
        host: name("host1"),
        rack: Some(name("r1")),
        zone: None,
        address: "host1:7400".into(),
        public_key: vec![1],
        replica: 5,
        replaces: true,
    };
    let stamp = superseding_stamp(0);
    let (blank, moved) = (BTreeMap::from([(device(1), stamp)]), BTreeMap::from([(device(2), NodeId(2))]));
    let admit = DiskCommand::Admit { candidacy: Box::new(candidacy), blank, moved };
    assert_eq!(apply(&mut state, admit.clone()), Err(MetaError::NotDown(NodeId(1))));
    state.apply(&Command::SetNodeState { node: NodeId(1), state: NodeState::Down }).unwrap();
    for _ in 0..2 {
        assert_eq!(apply(&mut state, admit.clone()), Ok(Outcome::Node(NodeId(7))));
        assert_eq!(state.devices_of(NodeId(7)).count(), 2);
        assert_eq!((state.witnessed_stamp(device(1)), state.witnessed_stamp(device(2))), (stamp, 0));
    }
}
