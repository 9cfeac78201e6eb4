//! Stored bytes stay readable: files of every format version, sound and damaged, with what must be read from them.
//!
//! The newest version of each is written by this release, so its files are also compared byte by byte with what is written now. A
//! changed layout needs a new version and new files beside the old ones; `XSAN_GOLDEN=write` makes the files of the newest.
#![allow(clippy::disallowed_methods, reason = "writes its own golden files on demand")]

use crate::pool_changes::{pool_commands, served_volumes};
use crate::snapshots::{pinned, snapshot_commands};
use crate::support::{
    VOLUME, change, checkpoint, create_pool, create_volume, device, name, nodes, segment, set, state_after,
    whole_cluster,
};
use crate::trash::trash_commands;
use raft_meta::raft::Machine;
use raft_meta::raft::format::encode_raft_snapshot;
use raft_meta::raft::inspect::{GroupSnapshotReport, inspect_group_snapshot};
use raft_meta::{
    AckPolicy, AddressCommand, Authority, Candidacy, Command, FormatError, Job, MetaState, NodeState, OnFull,
    PolicyCommand, ServiceAddress, ShownToken, Term, Tier, TokenRecord, TrashCommand, format,
};
use std::path::PathBuf;
use xsan_placement::{DeviceState, FailureDomain};
use xsan_types::{ChangeToken, DeviceId, Generation, NodeId, PoolId, RegisterChange, VolumeId};

/// Every command once, with every kind of field.
fn every_command() -> Vec<Command> {
    let (volume, generation) = (VOLUME, Generation(1));
    let mut commands = nodes(6);
    commands.extend([
        create_pool("p", "4+2"),
        Command::CreatePool {
            name: name("copies"),
            scheme: "replica(3)".parse().unwrap(),
            failure_domain: Some(FailureDomain::Device),
            pg_count: Some(5),
            ack: AckPolicy::Persisted,
        },
        create_volume("vm1"),
        Command::CreateVolume { name: name("gone"), pool: PoolId(2), size: 4096, ack: Some(AckPolicy::Replicated) },
        Command::RenameVolume { volume, name: name("db.main_1") },
        Command::SetVolumePolicy { volume, ack: AckPolicy::Persisted },
        change(0, 0, 0xfeed, RegisterChange::Take),
        change(1, 1, 2, RegisterChange::Commit { set: set(1, 1), checkpoint: Some(checkpoint(1, 2, 3)) }),
        change(1, 2, 3, RegisterChange::Set(Some(set(1, 2)))),
        Command::PinCheckpoint { volume, generation, version: 3, token: ChangeToken(4) },
        change(1, 4, 5, RegisterChange::Checkpoint(checkpoint(1, 8, 7))),
        Command::UnpinCheckpoint { volume, generation, version: 5, token: ChangeToken(6), segment: segment(1, 2) },
        Command::PinCheckpoint { volume, generation, version: 6, token: ChangeToken(7) },
        change(1, 7, 8, RegisterChange::Resize(1 << 41)),
        Command::ChangeRegister {
            volume: VolumeId(2),
            generation: Generation(0),
            version: 0,
            token: ChangeToken(u128::MAX),
            change: RegisterChange::Retire,
        },
        Command::SetDeviceState { device: crate::support::device(2), state: DeviceState::Out },
        Command::PlanMove { pool: PoolId(1), holes_allowed: true },
        Command::CancelMove { pool: PoolId(1) },
        Command::PlanMove { pool: PoolId(2), holes_allowed: false },
        Command::FinishMove { pool: PoolId(2) },
        Command::PlanMove { pool: PoolId(1), holes_allowed: true },
        Command::DeletePool { pool: PoolId(2) },
    ]);
    commands
}

fn snapshot() -> Vec<u8> {
    let commands = every_command();
    format::encode_snapshot(&state_after(&commands), commands.len() as u64)
}

pub fn golden(file: &str, now: impl FnOnce() -> Vec<u8>) -> Vec<u8> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(file);
    if std::env::var_os("XSAN_GOLDEN").is_some_and(|wish| wish == "write") {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, now()).unwrap();
    }
    std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The envelopes in a file of commands. It has frames: a header of 24 bytes with their count, then each behind its length.
fn envelopes(bytes: &[u8]) -> Vec<&[u8]> {
    let (mut reader, mut envelopes) = (xsan_types::bytes::Reader::new(bytes), Vec::new());
    while let Some(header) = reader.take(24) {
        envelopes.extend((0..header[16]).map(|_| reader.sized().unwrap()));
    }
    envelopes
}

fn assert_envelopes(bytes: &[u8], commands: &[Command]) {
    let stored = envelopes(bytes);
    assert_eq!(Vec::from_iter(stored.iter().map(|it| format::decode_command(it, 0).unwrap())), commands);
    assert!(commands.iter().map(format::encode_command).eq(stored), "commands are encoded differently");
}

/// Checks that a file holds these commands, byte for byte. It is never made anew; a new command gets a file with only its envelope.
pub fn assert_commands(file: &str, commands: &[Command]) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(file);
    assert_envelopes(&std::fs::read(path).unwrap(), commands);
}

/// What `xsan debug meta` shows of the state in a snapshot.
pub fn inspect_snapshot(bytes: &[u8]) -> GroupSnapshotReport {
    inspect_group_snapshot(&encode_raft_snapshot(&Machine::new(format::decode_snapshot(bytes).unwrap().0)))
}

#[test]
fn the_first_commands_are_read_and_still_written_alike() {
    assert_envelopes(&include_bytes!("../golden/log-v1.bin")[32..], &every_command());
}

#[test]
fn a_snapshot_of_version_1_is_read_as_one_without_hosts() {
    // Of an older release: never made anew.
    let bytes = std::fs::read(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden/snapshot-v1.bin")).unwrap();
    let (state, index) = format::decode_snapshot(&bytes).unwrap();
    let mut expected = state_after(&every_command());
    // To that release a node whose devices are out was up.
    expected.nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Up;
    assert_eq!((state, index), (expected, every_command().len() as u64));
    let report = inspect_snapshot(&bytes);
    assert_eq!(report.fault, None);
    let text = report.to_string();
    for expected in ["node6 n6 on host6 up", "p1 p rs(4,2) over host, 32 groups, moving", "v1 db.main_1 Open 2 TiB g1"]
    {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    // As text: a `Value` cannot hold the 128 bits of a token.
    let json = serde_json::to_string(&report).unwrap();
    assert!(
        json.contains(r#""2":{"id":2,"name":"gone","pool":2,"ack":"replicated","register":{"register":{"version":1"#),
        "{json}"
    );
}

/// Every command about hosts.
fn host_commands() -> Vec<Command> {
    let token = TokenRecord { secret_hash: [7; 32], expires_millis: 5_000, uses_left: 2 };
    let candidacy = Candidacy {
        token: Some(ShownToken { number: 9, secret_hash: [7; 32] }),
        now_millis: 4_000,
        name: name("h1"),
        host: name("h1.example"),
        rack: Some(name("r1")),
        zone: None,
        address: "h1.example:7400".into(),
        public_key: vec![4; 65],
        replica: 0xabcd,
        replaces: false,
    };
    let spare = TokenRecord { secret_hash: [8; 32], expires_millis: 6_000, uses_left: 1 };
    let node = NodeId(7);
    vec![
        Command::SetAuthority(Authority { certificate: "certificate".into(), key: "hidden".into() }),
        Command::AddToken { number: 9, token, now_millis: 1_000 },
        Command::AddToken { number: 10, token: spare, now_millis: 1_000 },
        Command::RevokeToken { number: 10 },
        Command::AdmitNode(candidacy),
        Command::SetNodeAddress { node, address: "10.0.0.1:7400".into() },
        Command::RenameNode { node, name: name("h7") },
        Command::ReportNode {
            node,
            term: 1,
            from: NodeState::Joining,
            to: NodeState::Up,
            now_millis: 4_500,
            reason: "heard".into(),
        },
        Command::VolumeServed { volume: VOLUME, generation: Generation(1), node: Some(node) },
    ]
}

/// A cluster whose pool moves.
fn moving() -> Vec<Command> {
    let mut commands = nodes(8);
    commands.push(Command::AddDevice { device: DeviceId(0x77), node: NodeId(7), capacity: 1 << 40 });
    commands.push(create_pool("p", "4+2"));
    commands.push(Command::SetDeviceState { device: device(8), state: DeviceState::Out });
    commands.push(Command::SetDeviceState { device: device(7), state: DeviceState::Out });
    commands.push(Command::PlanMove { pool: PoolId(1), holes_allowed: false });
    commands
}

fn move_commands() -> Vec<Command> {
    let state = state_after(&moving());
    let pool = &state.pools[&PoolId(1)];
    let device = *state.devices_to_empty(pool).first().expect("the pool moves");
    let unused = Command::AddDevice { device: DeviceId(0x78), node: NodeId(7), capacity: 1 << 40 };
    vec![
        Command::PlaceEmptied { pool: pool.id, map_epoch: pool.map_epoch, device },
        unused,
        Command::RemoveDevice { device: DeviceId(0x78) },
    ]
}

fn commands_with_moves() -> Vec<Command> {
    moving().into_iter().chain(move_commands()).collect()
}

#[test]
fn a_snapshot_of_version_3_is_read_as_one_without_addresses_and_lost_devices() {
    // Of an older release: never made anew.
    let bytes = std::fs::read(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden/snapshot-v3.bin")).unwrap();
    let (state, index) = format::decode_snapshot(&bytes).unwrap();
    let commands = commands_with_moves();
    assert_eq!((&state, index), (&state_after(&commands), commands.len() as u64));
    assert_eq!(state.emptied[&PoolId(1)].len(), 1);
}

fn address_and_loss_commands() -> Vec<Command> {
    let four = ServiceAddress { interface: Some("eth1".into()), ..place("10.0.0.50/24") };
    let clients = vec!["10.0.0.7:41000".parse().unwrap(), "[fd00::7]:41001".parse().unwrap()];
    let (volume, other) = (VOLUME, VolumeId(2));
    [
        AddressCommand::Set { volume, place: Some(four) },
        AddressCommand::Set { volume: other, place: Some(place("fd00::50/64")) },
        AddressCommand::Clients { volume, generation: Generation(3), clients },
        AddressCommand::Set { volume: other, place: None },
        AddressCommand::Set { volume: other, place: Some(place("fd00::51/64")) },
    ]
    .map(Command::ServiceAddress)
    .into_iter()
    .chain([Command::LoseDevice { device: DeviceId(0x77) }])
    .collect()
}

fn place(text: &str) -> ServiceAddress {
    text.parse().unwrap()
}

fn snapshot_with_addresses() -> Vec<u8> {
    let mut commands = commands_with_moves();
    commands.extend([create_volume("vm1"), create_volume("vm2")]);
    commands.extend(address_and_loss_commands());
    format::encode_snapshot(&state_after(&commands), commands.len() as u64)
}

#[test]
fn a_snapshot_of_version_4_is_read_and_still_written_alike() {
    let bytes = golden("snapshot-v4.bin", snapshot_with_addresses);
    let (state, _) = format::decode_snapshot(&bytes).unwrap();
    assert!(bytes == snapshot_with_addresses(), "the layout of version 4 has changed: make it version 5");
    assert_eq!(state.addresses[&VOLUME].place.to_string(), "10.0.0.50/24");
    assert_eq!(state.addresses[&VOLUME].clients.len(), 2);
    assert_eq!(state.addresses[&VolumeId(2)].place, place("fd00::51/64"));
    assert!(state.lost_devices.iter().eq([&DeviceId(0x77)]));
}

fn share(volume: VolumeId, shared: bool) -> Command {
    Command::ShareVolume { volume, shared }
}

fn share_commands() -> Vec<Command> {
    vec![share(VOLUME, true), share(VolumeId(2), true), share(VolumeId(2), false)]
}

fn snapshot_with_shared_volumes() -> Vec<u8> {
    let mut commands = whole_cluster();
    commands.push(create_volume("vm2"));
    commands.extend(share_commands());
    format::encode_snapshot(&state_after(&commands), commands.len() as u64)
}

#[test]
fn a_snapshot_of_version_5_is_read_and_still_written_alike() {
    let bytes = golden("snapshot-v5.bin", snapshot_with_shared_volumes);
    let (state, _) = format::decode_snapshot(&bytes).unwrap();
    assert!(bytes == snapshot_with_shared_volumes(), "the layout of version 5 has changed: make it version 6");
    assert!(state.is_shared(VOLUME) && !state.is_shared(VolumeId(2)));
}

fn limit_commands() -> Vec<Command> {
    let on_full = |pool, on_full| Command::SetOnFull { pool: PoolId(pool), on_full };
    vec![
        on_full(1, OnFull::Wait),
        on_full(2, OnFull::Wait),
        on_full(2, OnFull::Error),
        Command::SetQuota { volume: VOLUME, bytes: Some(50 << 30) },
        Command::SetQuota { volume: VolumeId(2), bytes: Some(4096) },
        Command::SetQuota { volume: VolumeId(2), bytes: None },
    ]
}

fn snapshot_with_limits() -> Vec<u8> {
    let mut commands = whole_cluster();
    commands.extend([create_volume("vm2"), create_pool("q", "2+1"), share(VOLUME, true)]);
    commands.extend(limit_commands());
    format::encode_snapshot(&state_after(&commands), commands.len() as u64)
}

#[test]
fn a_snapshot_of_version_6_is_read_and_still_written_alike() {
    let bytes = golden("snapshot-v6.bin", snapshot_with_limits);
    let (state, _) = format::decode_snapshot(&bytes).unwrap();
    assert!(bytes == snapshot_with_limits(), "the layout of version 6 has changed: make it version 7");
    assert_eq!((state.on_full(PoolId(1)), state.on_full(PoolId(2))), (OnFull::Wait, OnFull::Error));
    assert_eq!((state.quota(VOLUME), state.quota(VolumeId(2))), (Some(50 << 30), None));
    assert!(state.is_shared(VOLUME));
}

#[test]
fn commands_about_limits_are_read_and_still_written_alike() {
    assert_commands("limit-commands-v1.bin", &limit_commands());
}

fn absence_commands() -> Vec<Command> {
    let commands = [
        Command::SetRebuildAfter { pool: PoolId(1), seconds: 600 },
        Command::SetRebuildAfter { pool: PoolId(2), seconds: 60 },
        Command::SetRebuildAfter { pool: PoolId(2), seconds: 0 },
        Command::SetMaintenance { node: NodeId(3), seconds: 1800 },
        Command::PauseJob { job: Job::Scrub, paused: true },
        Command::PauseJob { job: Job::Moves, paused: true },
        Command::PauseJob { job: Job::Moves, paused: false },
    ];
    // Nothing of this changes the map.
    let epoch = state_after(&with_two_pools()).epoch;
    commands.into_iter().chain([Command::AutoOut { devices: [device(2)].into(), epoch }]).collect()
}

fn with_two_pools() -> Vec<Command> {
    let mut commands = whole_cluster();
    commands.push(create_pool("q", "2+1"));
    commands
}

fn snapshot_with_absences() -> Vec<u8> {
    let commands = [with_two_pools(), absence_commands()].concat();
    format::encode_snapshot(&state_after(&commands), commands.len() as u64)
}

#[test]
fn a_snapshot_of_version_7_is_read_and_still_written_alike() {
    let bytes = golden("snapshot-v7.bin", snapshot_with_absences);
    let (state, _) = format::decode_snapshot(&bytes).unwrap();
    assert!(bytes == snapshot_with_absences(), "the layout of version 7 has changed: make it version 8");
    assert_eq!(
        (state.rebuild_after(PoolId(1)).map(|time| time.as_secs()), state.rebuild_after(PoolId(2))),
        (Some(600), None)
    );
    assert_eq!(state.maintenance(NodeId(3)).map(|time| time.as_secs()), Some(1800));
    assert!(state.auto_out.iter().eq([&device(2)]));
    assert_eq!((state.is_paused(Job::Scrub), state.is_paused(Job::Moves)), (true, false));
}

#[test]
fn commands_about_absences_are_read_and_still_written_alike() {
    assert_commands("absence-commands-v1.bin", &absence_commands());
}

fn redirect_commands() -> Vec<Command> {
    vec![
        Command::SetDeviceState { device: device(7), state: DeviceState::Out },
        Command::RedirectMove { pool: PoolId(1) },
    ]
}

fn snapshot_with_redirected_move() -> Vec<u8> {
    let mut commands = nodes(9);
    commands.extend([
        create_pool("p", "4+2"),
        Command::SetDeviceState { device: device(8), state: DeviceState::Out },
        Command::PlanMove { pool: PoolId(1), holes_allowed: false },
    ]);
    commands.extend(redirect_commands());
    format::encode_snapshot(&state_after(&commands), commands.len() as u64)
}

#[test]
fn a_snapshot_of_version_8_is_read_and_still_written_alike() {
    let bytes = golden("snapshot-v8.bin", snapshot_with_redirected_move);
    let (state, _) = format::decode_snapshot(&bytes).unwrap();
    assert!(bytes == snapshot_with_redirected_move(), "the layout of version 8 has changed: make it version 9");
    let tables = state.tables_before(&state.pools[&PoolId(1)]);
    assert_eq!((tables.len(), tables[0].holds(device(8)), tables[1].holds(device(8))), (2, false, true));
}

#[test]
fn commands_about_redirected_moves_are_read_and_still_written_alike() {
    assert_commands("redirect-commands-v1.bin", &redirect_commands());
}

fn snapshot_with_snapshots() -> Vec<u8> {
    let mut commands = [whole_cluster(), pinned()].concat();
    // All but the last one, which would leave the pin without its name.
    commands.extend(snapshot_commands().into_iter().rev().skip(1).rev().map(Command::Snapshot));
    format::encode_snapshot(&state_after(&commands), commands.len() as u64)
}

#[test]
fn a_snapshot_of_version_9_is_read_and_still_written_alike() {
    let bytes = golden("snapshot-v9.bin", snapshot_with_snapshots);
    let (state, _) = format::decode_snapshot(&bytes).unwrap();
    assert!(bytes == snapshot_with_snapshots(), "the layout of version 9 has changed: make it version 10");
    assert!(state.snapshot_named(VOLUME, "first").is_some() && state.is_clone(VolumeId(3)));
    assert_eq!((state.flattening.len(), state.schedules[&VOLUME].keep), (1, 24));
}

fn set_tier() -> Command {
    let tier = Tier { place: "s3://bucket/cold".to_owned(), cold_after_seconds: 2_592_000 };
    Command::SetTier { pool: PoolId(1), tier: Some(tier) }
}

fn snapshot_with_trash() -> Vec<u8> {
    let mut commands = [whole_cluster(), vec![create_volume("vm2"), create_volume("vm3")]].concat();
    commands.push(Command::ServiceAddress(AddressCommand::Set { volume: VOLUME, place: Some(place("10.0.0.50/24")) }));
    commands.extend(trash_commands().into_iter().map(Command::Trash));
    commands.push(set_tier());
    format::encode_snapshot(&state_after(&commands), commands.len() as u64)
}

#[test]
fn a_snapshot_of_version_10_is_read_and_still_written_alike() {
    let bytes = golden("snapshot-v10.bin", snapshot_with_trash);
    let (state, _) = format::decode_snapshot(&bytes).unwrap();
    assert!(bytes == snapshot_with_trash(), "the layout of version 10 has changed: make it version 11");
    let trashed = &state.trash[&VOLUME];
    assert_eq!((trashed.deleted_millis, trashed.left_seconds), (1_000, 85_800));
    assert_eq!((&trashed.address, trashed.is_given_up), (&Some(place("10.0.0.50/24")), false));
    assert!(state.trash[&VolumeId(3)].is_given_up);
    assert!(state.volume_named("vm1").is_none() && state.volume_named("back").is_some());
    assert_eq!(state.tiers[&PoolId(1)].place, "s3://bucket/cold");
}

fn policy_commands() -> Vec<PolicyCommand> {
    let terms = |terms: &[(Term, u64)]| terms.iter().copied().collect();
    let all = terms(&[(Term::MaxIops, 20_000), (Term::MaxBandwidth, 500_000_000), (Term::Burst, 60)]);
    vec![
        PolicyCommand::Create { name: name("gold"), terms: terms(&[]) },
        PolicyCommand::Create { name: name("slow"), terms: terms(&[(Term::MaxIops, 100)]) },
        PolicyCommand::Create { name: name("unused"), terms: terms(&[]) },
        PolicyCommand::Change { name: name("gold"), terms: all },
        PolicyCommand::OfPool { pool: PoolId(1), policy: Some(name("slow")) },
        PolicyCommand::OfVolume { volume: VOLUME, policy: Some(name("gold")) },
        PolicyCommand::OfVolume { volume: VolumeId(2), policy: None },
        PolicyCommand::Delete { name: name("unused") },
    ]
}

fn snapshot_with_policies() -> Vec<u8> {
    let mut commands = [whole_cluster(), vec![create_volume("vm2")]].concat();
    commands.extend(policy_commands().into_iter().map(Command::Policy));
    format::encode_snapshot(&state_after(&commands), commands.len() as u64)
}

#[test]
fn a_snapshot_of_version_11_is_read_and_still_written_alike() {
    let bytes = golden("snapshot-v11.bin", snapshot_with_policies);
    let (state, _) = format::decode_snapshot(&bytes).unwrap();
    assert!(bytes == snapshot_with_policies(), "the layout of version 11 has changed: make it version 12");
    let policy = |volume| state.policy_of(volume).map(|(name, terms)| (name.as_str(), terms[&Term::MaxIops]));
    assert_eq!((policy(VOLUME), policy(VolumeId(2))), (Some(("gold", 20_000)), Some(("slow", 100))));
}

fn snapshot_with_leaving() -> Vec<u8> {
    let mut commands = [served_volumes(), pool_commands().into_iter().map(Command::Pool).collect()].concat();
    let terms = [(Term::Pool, 2), (Term::Ack, 1)].into();
    commands.push(PolicyCommand::Create { name: name("safe"), terms }.into());
    format::encode_snapshot(&state_after(&commands), commands.len() as u64)
}

#[test]
fn a_snapshot_of_version_12_is_read_and_still_written_alike() {
    let bytes = golden("snapshot-v12.bin", snapshot_with_leaving);
    let (state, _) = format::decode_snapshot(&bytes).unwrap();
    assert!(bytes == snapshot_with_leaving(), "the layout of version 12 has changed: make it version 13");
    let pools = |volume| state.pools_of(&state.volumes[&volume]).collect::<Vec<_>>();
    assert_eq!((pools(VOLUME), pools(VolumeId(2))), (vec![PoolId(3), PoolId(1), PoolId(2)], vec![PoolId(2)]));
}

fn reservation_commands() -> Vec<Command> {
    let ack = Some(AckPolicy::Persisted);
    let commands = [
        PolicyCommand::SetReservable { iops: 30_000 },
        PolicyCommand::Create { name: name("gold"), terms: [(Term::MinIops, 2000)].into() },
        PolicyCommand::OfVolume { volume: VOLUME, policy: Some(name("gold")) },
        PolicyCommand::CreateVolume { name: name("vm2"), pool: PoolId(1), size: 4096, ack, policy: name("gold") },
    ];
    commands.map(Command::Policy).into()
}

fn snapshot_with_reservations() -> Vec<u8> {
    let commands = [whole_cluster(), reservation_commands()].concat();
    format::encode_snapshot(&state_after(&commands), commands.len() as u64)
}

#[test]
fn a_snapshot_of_version_13_is_read_and_still_written_alike() {
    let bytes = golden("snapshot-v13.bin", snapshot_with_reservations);
    let (state, _) = format::decode_snapshot(&bytes).unwrap();
    assert!(bytes == snapshot_with_reservations(), "the layout of version 13 has changed: make it version 14");
    assert_eq!((state.version(), state.reservable_iops, state.reservation(VOLUME)), (13, 30_000, Some(2000)));
}

fn snapshot_with_compression() -> Vec<u8> {
    let compress = PolicyCommand::Change { name: name("gold"), terms: [(Term::Compress, 1)].into() };
    let commands = [whole_cluster(), reservation_commands(), vec![compress.into()]].concat();
    format::encode_snapshot(&state_after(&commands), commands.len() as u64)
}

#[test]
fn a_snapshot_of_version_14_is_read_and_still_written_alike() {
    let bytes = golden("snapshot-v14.bin", snapshot_with_compression);
    let (state, _) = format::decode_snapshot(&bytes).unwrap();
    assert!(bytes == snapshot_with_compression(), "the layout of version 14 has changed: make it version 15");
    assert_eq!((state.version(), state.compresses(VOLUME)), (14, true));
}

#[test]
fn a_snapshot_of_version_15_and_its_command_are_read_and_still_written_alike() {
    let commands = [whole_cluster(), vec![Command::AllowBands]].concat();
    let written = || format::encode_snapshot(&state_after(&commands), commands.len() as u64);
    let bytes = golden("snapshot-v15.bin", written);
    assert!(bytes == written(), "the layout of version 15 has changed: make it version 16");
    assert_eq!(format::decode_snapshot(&bytes).unwrap().0.version(), 15);
    let bytes = golden("bands-command-v1.bin", || format::encode_command(&Command::AllowBands));
    assert_eq!(format::decode_command(&bytes, 0).unwrap(), Command::AllowBands);
    assert!(
        bytes == format::encode_command(&Command::AllowBands),
        "commands are encoded differently: make a new version"
    );
}

#[test]
fn a_snapshot_of_version_16_and_its_command_are_read_and_still_written_alike() {
    let commands = [with_two_pools(), vec![Command::RememberPositions], absence_commands()].concat();
    let written = || format::encode_snapshot(&state_after(&commands), commands.len() as u64);
    let bytes = golden("snapshot-v16.bin", written);
    assert!(bytes == written(), "the layout of version 16 has changed: make it version 17");
    let (state, _) = format::decode_snapshot(&bytes).unwrap();
    assert_eq!((state.version(), state.has_former_positions(PoolId(1), device(2))), (16, true));
    let written = || format::encode_command(&Command::RememberPositions);
    let bytes = golden("returns-command-v1.bin", written);
    assert_eq!(format::decode_command(&bytes, 0).unwrap(), Command::RememberPositions);
    assert!(bytes == written(), "commands are encoded differently: make a new version");
}

#[test]
fn a_snapshot_of_version_17_and_its_commands_are_read_and_still_written_alike() {
    let revert = Command::RevertMove { pool: PoolId(1) };
    let commands = [with_two_pools(), vec![revert.clone()], absence_commands()].concat();
    let written = || format::encode_snapshot(&state_after(&commands), commands.len() as u64);
    let bytes = golden("snapshot-v17.bin", written);
    assert!(bytes == written(), "the layout of version 17 has changed: make it version 18");
    assert_eq!(format::decode_snapshot(&bytes).unwrap().0.version(), 17);
    let written = || format::encode_command(&revert);
    let bytes = golden("turn-back-command-v1.bin", written);
    assert_eq!(format::decode_command(&bytes, 0).unwrap(), revert);
    assert!(bytes == written(), "commands are encoded differently: make a new version");
    let divert = Command::Divert { pool: PoolId(1), from: [device(1)].into(), to: [device(2), device(3)].into() };
    let bytes = golden("divert-command-v1.bin", || format::encode_command(&divert));
    assert_eq!(format::decode_command(&bytes, 0).unwrap(), divert);
    assert!(bytes == format::encode_command(&divert), "commands are encoded differently: make a new version");
}

#[test]
fn commands_about_reservations_are_read_and_still_written_alike() {
    assert_commands("reservation-commands-v1.bin", &reservation_commands());
}

#[test]
fn commands_about_homes_are_read_and_still_written_alike() {
    let commands = || pool_commands().into_iter().map(Command::Pool).collect::<Vec<_>>();
    assert_commands("home-commands-v1.bin", &commands());
}

#[test]
fn commands_about_policies_are_read_and_still_written_alike() {
    let commands = || policy_commands().into_iter().map(Command::Policy).collect::<Vec<_>>();
    assert_commands("policy-commands-v1.bin", &commands());
}

#[test]
fn commands_about_buckets_are_read_and_still_written_alike() {
    let commands = || vec![set_tier(), Command::SetTier { pool: PoolId(2), tier: None }];
    assert_commands("tier-commands-v1.bin", &commands());
}

#[test]
fn commands_about_the_trash_are_read_and_still_written_alike() {
    let commands = || trash_commands().into_iter().map(Command::Trash).collect::<Vec<_>>();
    assert_commands("trash-commands-v1.bin", &commands());
}

#[test]
fn commands_about_snapshots_are_read_and_still_written_alike() {
    let commands = || snapshot_commands().into_iter().map(Command::Snapshot).collect::<Vec<_>>();
    assert_commands("snapshot-commands-v1.bin", &commands());
}

#[test]
fn changes_of_registers_for_snapshots_are_read_and_still_written_alike() {
    let changes = [RegisterChange::Pin, RegisterChange::Unpin(vec![2, 1 << 40]), roll_back()];
    let commands: Vec<Command> = (1..).zip(changes).map(|(at, wanted)| change(1, at, at.into(), wanted)).collect();
    assert_commands("pin-changes-v1.bin", &commands);
    assert!(commands.iter().all(|command| command.version() == format::SNAPSHOTS_SINCE), "older hosts stop at them");
}

fn roll_back() -> RegisterChange {
    RegisterChange::RollBack { checkpoint: checkpoint(1, 8, 7), size: 1 << 30 }
}

#[test]
fn a_snapshot_is_of_the_oldest_version_that_holds_it() {
    let version = |state: &MetaState| format::encode_snapshot(state, 1)[8];
    let mut state = state_after(&whole_cluster());
    assert_eq!(version(&state), 4, "older hosts must be able to read it");
    state.apply(&share(VOLUME, true)).unwrap();
    assert_eq!(version(&state), 5, "older hosts must not believe that they can");
    state.apply(&share(VOLUME, false)).unwrap();
    assert_eq!(version(&state), 5, "the log still has commands that they do not know");
    state.apply(&Command::SetQuota { volume: VOLUME, bytes: None }).unwrap();
    assert_eq!(version(&state), 6, "the same of hosts between the two");
    state.apply(&Command::SetRebuildAfter { pool: PoolId(1), seconds: 0 }).unwrap();
    assert_eq!(version(&state), 7, "the same of hosts between the two");
    state.apply(&Command::Trash(TrashCommand::Pass { seconds: 1 })).unwrap();
    assert_eq!(version(&state), 10, "the same of hosts between the two");
    let (read, _) = format::decode_snapshot(&format::encode_snapshot(&state, 1)).unwrap();
    assert_eq!(read, state);
}

#[test]
fn commands_about_shared_volumes_are_read_and_still_written_alike() {
    assert_commands("share-commands-v1.bin", &share_commands());
}

/// Of every release: each has files of its commands.
#[test]
fn commands_that_older_hosts_do_not_know_say_so() {
    let files = std::fs::read_dir(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden")).unwrap();
    let files = files.map(|file| file.unwrap().path());
    for path in files.filter(|path| path.to_string_lossy().ends_with("commands-v1.bin")) {
        let bytes = std::fs::read(&path).unwrap();
        for envelope in envelopes(&bytes) {
            let command = format::decode_command(envelope, 0).unwrap();
            // Hosts that do not say what they know stop at everything behind `LoseDevice`.
            let is_known = envelope[2] <= 26;
            assert_eq!(command.version() <= format::SNAPSHOT_VERSION_UNREPORTED, is_known, "{command:?}");
        }
    }
}

#[test]
fn commands_about_addresses_and_lost_devices_are_read_and_still_written_alike() {
    assert_commands("address-commands-v1.bin", &address_and_loss_commands());
}

#[test]
fn commands_about_moves_are_read_and_still_written_alike() {
    assert_commands("move-commands-v1.bin", &move_commands());
}

#[test]
fn a_snapshot_of_version_2_is_read_as_one_without_moves() {
    // Of an older release: never made anew.
    let bytes = std::fs::read(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden/snapshot-v2.bin")).unwrap();
    let (state, _) = format::decode_snapshot(&bytes).unwrap();
    assert!(state.emptied.is_empty());
    let record = &state.hosts.nodes[&NodeId(7)];
    assert_eq!((record.address.as_str(), record.replica, record.since_millis), ("10.0.0.1:7400", 0xabcd, 4_500));
    assert_eq!(state.node_named("h7").map(|node| node.state), Some(NodeState::Up));
    assert_eq!(state.hosts.tokens[&9].uses_left, 1);
    assert_eq!(state.hosts.served[&VOLUME].node, NodeId(7));
    assert_eq!(state.hosts.authority.as_ref().map(|authority| authority.key.as_str()), Some("hidden"));
    let report = inspect_snapshot(&bytes);
    let shown = format!("{report}{report:?}{}", serde_json::to_string(&report).unwrap());
    assert!(!shown.contains("hidden"), "a secret is shown");
}

#[test]
fn commands_about_hosts_are_read_and_still_written_alike() {
    assert_commands("host-commands-v1.bin", &host_commands());
}

#[test]
fn what_a_newer_release_wrote_is_refused_with_its_version() {
    let mut bytes = snapshot();
    bytes[8] = 20;
    assert!(matches!(format::decode_snapshot(&bytes), Err(FormatError::Version { found: 20, newest: 19, .. })));
    let mut newer = format::encode_command(&create_volume("x"));
    newer[0] = 7;
    assert!(matches!(format::decode_command(&newer, 0), Err(FormatError::Version { found: 7, .. })));
}

#[test]
fn a_flipped_bit_in_a_snapshot_is_an_error_and_never_another_state() {
    let bytes = snapshot();
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1 << (at % 8);
        assert!(format::decode_snapshot(&damaged).is_err(), "byte {at}");
    }
}
