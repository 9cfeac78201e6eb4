//! Version 18 of the metadata: suspect volumes, and the stored form of everything that the version adds.

use crate::golden::golden;
use crate::recover::state_with_a_held_volume;
use crate::support::*;
use raft_meta::{Candidacy, ClientId, Command, DiskCommand, ReplicaId, SafeguardCommand, UnprotectedWrites, format};
use xsan_types::{NodeId, PoolId, RegisterChange};

fn mark(reason: &str) -> Command {
    Command::Safeguard(SafeguardCommand::MarkSuspect { volume: VOLUME, reason: reason.into() })
}

#[test]
fn a_suspect_volume_keeps_its_first_reason_until_it_is_cleared_or_deleted() {
    let marked = state_after(&[whole_cluster(), vec![mark(&"ö".repeat(200)), mark("later")]].concat());
    assert_eq!(marked.suspicion(VOLUME), Some("ö".repeat(127).as_str()));
    let clear = Command::Safeguard(SafeguardCommand::ClearSuspect { volume: VOLUME });
    for end in [clear, change(0, 0, 1, RegisterChange::Retire)] {
        let mut state = marked.clone();
        state.apply(&end).unwrap();
        assert_eq!(state.suspicion(VOLUME), None);
    }
}

#[test]
fn a_kind_of_client_can_be_fenced_from_the_version_at_which_all_hosts_enforce_it() {
    let kinds = [("b:1:2:3", 24), ("tcp/10.0.0.1,client=app#0", 25), ("tcp/10.0.0.1#0", 26), ("ro/b:1:2:3", 26)];
    for version in 25..=26 {
        let state = state_after(&[whole_cluster(), vec![Command::RaiseVersion { version }]].concat());
        for (key, since) in kinds {
            let client = ClientId { node: Some(NodeId(1)), key: key.into() };
            assert_eq!(state.can_fence(&client), version >= since, "{key} at version {version}");
        }
    }
}

/// One of each. The first three can be applied to any cluster.
fn commands() -> Vec<Command> {
    let candidacy = Candidacy {
        token: None,
        now_millis: 4_000,
        name: name("h1"),
        host: name("h1.example"),
        rack: None,
        zone: None,
        address: "h1.example:7400".into(),
        public_key: vec![4; 65],
        replica: 0xabcd,
        replaces: true,
    };
    let (blank, moved) = ([(device(1), 1 << 42)].into(), [(device(2), NodeId(2))].into());
    let commands = [
        SafeguardCommand::Enable,
        SafeguardCommand::SetUnprotectedWrites { pool: PoolId(1), to: UnprotectedWrites::Wait },
        SafeguardCommand::Disk(DiskCommand::Witness { node: NodeId(1), stamps: [(device(1), 77)].into() }),
        SafeguardCommand::MarkSuspect { volume: VOLUME, reason: "rot".into() },
        SafeguardCommand::ClearSuspect { volume: VOLUME },
        SafeguardCommand::ReplaceReplica { node: NodeId(2), replica: ReplicaId(9) },
        SafeguardCommand::Disk(DiskCommand::Move { device: device(1), from: NodeId(1), to: NodeId(2) }),
        SafeguardCommand::Disk(DiskCommand::AcceptCopy { device: device(3), stamp: 1 << 42 }),
        SafeguardCommand::Disk(DiskCommand::Admit { candidacy: Box::new(candidacy), blank, moved }),
    ];
    commands.into_iter().map(Command::Safeguard).collect()
}

#[test]
fn the_commands_of_version_18_are_read_and_still_written_alike() {
    crate::golden::assert_commands("safeguard-commands-v1.bin", &commands());
    assert!(commands().iter().all(|command| command.version() == 18));
}

#[test]
fn a_snapshot_of_version_18_is_read_and_still_written_alike() {
    let mut state = state_with_a_held_volume();
    for command in &commands()[..3] {
        state.apply(command).unwrap();
    }
    let bytes = golden("snapshot-v18.bin", || format::encode_snapshot(&state, 20));
    let (read, index) = format::decode_snapshot(&bytes).unwrap();
    assert!(bytes == format::encode_snapshot(&read, index), "the layout of version 18 has changed: make it version 19");
    assert_eq!((read.version(), read.recoveries(), read.witnessed_stamp(device(1))), (18, 1, 77));
    assert_eq!(read.fenced_replicas().collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(read.unprotected_writes(PoolId(1)), UnprotectedWrites::Wait);
    assert!(read.is_held(VOLUME) && read.suspicion(VOLUME).is_some());
}
