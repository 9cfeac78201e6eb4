//! Large clusters (docs/design/metadata.md#large-clusters): the cost of a change, tombstones, and placement groups that grow.

use crate::golden::golden;
use crate::support::{GIB, ask, checkpoint, create_pool, create_volume, device, name, nodes, set, state_after};
use raft_meta::format::{SCALE_SINCE, decode_snapshot, encode_snapshot};
use raft_meta::options::{QUOTA, Target};
use raft_meta::tombstones::RECENT_TOMBSTONES;
use raft_meta::{AckPolicy, Command, MetaError, MetaState, Outcome, Rebalance, TrashCommand};
use std::collections::{BTreeMap, BTreeSet};
use xsan_placement::DeviceState;
use xsan_types::{
    ChangeToken, CheckpointRef, DeviceId, Generation, NodeId, PgId, PoolId, RegisterChange, RegisterError, SegmentName,
    VolumeId,
};

const POOL: PoolId = PoolId(1);
const RAISE: Command = Command::RaiseVersion { version: SCALE_SINCE };

fn cluster(hosts: u32) -> MetaState {
    state_after(&[nodes(hosts), vec![create_pool("p", "2+1"), RAISE]].concat())
}

fn create(state: &mut MetaState, name: &str) -> VolumeId {
    let Ok(Outcome::Volume(id)) = state.apply(&create_volume(name)) else { panic!("{name} is not created") };
    id
}

fn change(volume: VolumeId, version: u64, change: RegisterChange) -> Command {
    let token = ChangeToken(u128::MAX - u128::from(version));
    Command::ChangeRegister { volume, generation: Generation(1), version, token, change }
}

fn churn(state: &mut MetaState, count: usize) {
    for _ in 0..count {
        let id = create(state, "churn");
        state.apply(&change(id, 0, RegisterChange::Retire)).unwrap();
    }
}

/// What follows the creation of a volume that is in use.
fn opening(volume: VolumeId) -> [Command; 5] {
    let root = checkpoint(1, 5, 6);
    let root = CheckpointRef { segment: SegmentName { volume, ..root.segment }, ..root };
    [
        change(volume, 0, RegisterChange::Take),
        change(volume, 1, RegisterChange::Set(Some(set(1, 1)))),
        change(volume, 2, RegisterChange::Checkpoint(root)),
        Command::VolumeServed { volume, generation: Generation(1), node: Some(NodeId(1)) },
        Command::SetOptions { target: Target::Volume(volume), changes: [(QUOTA, Some(GIB))].into() },
    ]
}

fn add_volumes(state: &mut MetaState, count: usize) {
    for _ in 0..count {
        let id = create(state, &format!("vm-{}-system-disk", state.volume_names.len()));
        opening(id).iter().for_each(|command| drop(state.apply(command).unwrap()));
    }
}

/// The bytes that are allocated for a volume's life, while a follower holds each previous version and compares it.
fn cost_of_life(state: &mut MetaState) -> u64 {
    let counted = allocation_counter::measure(|| {
        let mut before = state.clone();
        let volume = create(state, "one");
        let delete =
            [TrashCommand::Put { volume, now_millis: 0, seconds: 0 }.into(), change(volume, 3, RegisterChange::Retire)];
        for command in opening(volume).into_iter().chain(delete) {
            state.apply(&command).unwrap();
            assert!(state.same_cluster(&before) && state.changed_volumes(&before) == [volume].into());
            before = state.clone();
        }
    });
    counted.bytes_total
}

#[test]
fn a_change_costs_about_the_same_among_200_and_10000_volumes() {
    let mut state = cluster(100);
    add_volumes(&mut state, 200);
    churn(&mut state, RECENT_TOMBSTONES);
    let few = cost_of_life(&mut state);
    add_volumes(&mut state, 9800);
    let many = cost_of_life(&mut state);
    let snapshot = encode_snapshot(&state, 1).len();
    println!("allocated: {few} bytes among 200 volumes, {many} among 10,000; snapshot: {snapshot} bytes");
    // The trees get deeper.
    assert!(many < 2 * few, "{few} bytes among 200 volumes, {many} among 10,000");
    assert!(snapshot < 4 << 20, "the copy on the data disks is tested with 4 MiB");
}

#[test]
fn deleted_volumes_take_no_space_and_stay_deleted() {
    let mut state = cluster(3);
    let (first, kept) = (create(&mut state, "first"), create(&mut state, "kept"));
    state.apply(&change(first, 0, RegisterChange::Retire)).unwrap();
    churn(&mut state, 2 * RECENT_TOMBSTONES);
    let (early, bytes) = (state.clone(), encode_snapshot(&state, 1).len());
    churn(&mut state, 3000);
    assert_eq!((state.volumes.len(), encode_snapshot(&state, 1).len()), (RECENT_TOMBSTONES + 1, bytes));
    assert_eq!(state.changed_volumes(&early).len(), 3000, "a follower that lags learns of every deletion");

    let (mut read, _) = decode_snapshot(&encode_snapshot(&state, 1)).unwrap();
    assert_eq!(read, state);
    let unused = VolumeId(1 << 20);
    assert_eq!([first, kept, VolumeId(1000), unused].map(|id| read.is_deleted(id)), [true, false, true, false]);
    let fenced = ask(&mut read, change(first, 0, RegisterChange::Set(None)));
    assert!(matches!(fenced, Err(MetaError::Register(RegisterError::NewerOwner { .. }))), "{fenced:?}");
    assert_eq!(ask(&mut read, change(first, 0, RegisterChange::Take)), Err(RegisterError::NotFound.into()));
}

#[test]
fn a_deleted_volume_keeps_its_record_while_a_backup_schedule_lists_it() {
    let mut state = cluster(3);
    let volume = create(&mut state, "vm");
    let settings = raft_meta::BackupSettings {
        volumes: [volume].into(),
        place: "/backups".into(),
        repository: "r".into(),
        key_file: None,
        rule: raft_meta::Schedule { every_seconds: 60, keep: 1, daily: 0, weekly: 0 },
        offset_seconds: 0,
        nodes: BTreeSet::new(),
    };
    ask(&mut state, raft_meta::BackupCommand::Set { name: name("s"), id: 1, settings, now_millis: 0 }).unwrap();
    ask(&mut state, change(volume, 0, RegisterChange::Retire)).unwrap();
    churn(&mut state, RECENT_TOMBSTONES);
    assert!(state.volumes.contains_key(&volume));
    ask(&mut state, raft_meta::BackupCommand::Remove { name: name("s") }).unwrap();
    churn(&mut state, RECENT_TOMBSTONES);
    assert!(!state.volumes.contains_key(&volume) && state.is_deleted(volume));
}

#[test]
fn tombstones_and_groups_are_left_alone_until_version_21() {
    let older = Command::RaiseVersion { version: 20 };
    let mut state = state_after(&[nodes(3), vec![create_pool("p", "2+1"), older]].concat());
    churn(&mut state, RECENT_TOMBSTONES + 10);
    rebalance(&mut state);
    let counts = |state: &MetaState| (state.volumes.len(), state.pools[&POOL].table.positions.len());
    assert_eq!(counts(&state), (RECENT_TOMBSTONES + 10, 32));
    ask(&mut state, RAISE).unwrap();
    rebalance(&mut state);
    assert_eq!(counts(&state), (RECENT_TOMBSTONES, 128));

    let written = encode_snapshot(&state, 40);
    let bytes = golden("snapshot-feature-v21.bin", || written.clone());
    assert!(bytes == written, "the layout of feature version 21, or its planner, has changed");
    assert_eq!(decode_snapshot(&bytes).unwrap(), (state, 40));
}

#[test]
fn the_state_of_one_volume_has_no_other_volumes() {
    let mut state = cluster(3);
    add_volumes(&mut state, 5);
    let id = VolumeId(3);
    let one = state.only(Some(id));
    assert!(one.volumes.keys().eq([&id]) && one.volume_names.values().eq([&id]) && one.quota(id) == Some(GIB));
    assert!(state.only(None).volumes.is_empty() && one.same_cluster(&state));
}

#[test]
fn the_trash_finds_a_free_name_without_counting_up() {
    let mut state = cluster(3);
    for name in (0..20).map(|number| format!("other{number}")) {
        create(&mut state, &name);
    }
    for _ in 0..11 {
        let volume = create(&mut state, "vm");
        ask(&mut state, TrashCommand::Put { volume, now_millis: 0, seconds: 0 }).unwrap();
    }
    let id = |name| state.trashed_named(name).map(|volume| volume.id.0);
    assert_eq!(["vm-2", "vm-9", "vm-10", "vm-30", "vm"].map(id), [Some(21), Some(28), None, Some(30), Some(31)]);
}

/// Plans and finishes a move, and returns how many positions it moved.
fn rebalance(state: &mut MetaState) -> usize {
    let (before, (full, available)) = (state.pools[&POOL].clone(), Default::default());
    ask(state, Command::Rebalance(Rebalance { pool: POOL, map_epoch: before.map_epoch, full, available })).unwrap();
    let pool = state.pools[&POOL].clone();
    let groups = (0..).take(pool.table.positions.len()).map(|index| PgId { pool: POOL, index });
    assert!(groups.into_iter().all(|pg| before.table.group(pg) == pool.table.group(pg)), "older maps find the origins");
    state.apply(&Command::FinishMove { pool: POOL }).ok();
    pool.table.all_positions().filter(|at| pool.table.get(*at) != pool.places().get(*at)).count()
}

/// A 2+1 pool on three disks gets more hosts, and is filled again after each step. Returns the bytes of the fullest disk in
/// percent of the average.
fn fullest_after_growth(steps: &[u32]) -> (MetaState, u64) {
    let (scheme, ack) = ("2+1".parse().unwrap(), AckPolicy::Replicated);
    let pool = Command::CreatePool { name: name("p"), scheme, failure_domain: None, pg_count: None, ack };
    let mut state = state_after(&[nodes(3), vec![pool, RAISE]].concat());
    let mut shard_bytes: Vec<u64> = Vec::new();
    for &hosts in steps {
        nodes(hosts)[3 * state.nodes.len()..].iter().for_each(|command| drop(state.apply(command).unwrap()));
        rebalance(&mut state);
        shard_bytes.resize(state.pools[&POOL].table.positions.len(), 0);
        let each = (u64::from(hosts) * GIB / 3 - shard_bytes.iter().sum::<u64>()) / shard_bytes.len() as u64;
        shard_bytes.iter_mut().for_each(|bytes| *bytes += each);
    }
    let mut used: BTreeMap<DeviceId, u64> = BTreeMap::new();
    for (group, bytes) in state.pools[&POOL].table.positions.iter().zip(shard_bytes) {
        group.iter().flatten().for_each(|device| *used.entry(*device).or_default() += bytes);
    }
    assert_eq!(used.len(), state.nodes.len());
    (state, used.values().max().unwrap() * 100 / GIB)
}

#[test]
fn a_pool_that_began_on_three_disks_fills_100_hosts_evenly() {
    let one_by_one: Vec<u32> = (3..=100).collect();
    let percents = [&[3, 100][..], &[3, 6, 12, 25, 50, 100], &one_by_one].map(|steps| {
        let (state, percent) = fullest_after_growth(steps);
        assert_eq!(state.pools[&POOL].table.positions.len(), 4096);
        percent
    });
    println!("the fullest disk, in percent of the average: {percents:?}");
    assert!(percents.iter().all(|percent| *percent <= 110), "{percents:?}");
}

#[test]
fn a_split_pool_moves_only_the_positions_of_a_lost_or_new_disk() {
    let (mut state, _) = fullest_after_growth(&[3, 6, 12]);
    let held =
        |state: &MetaState, number| -> BTreeSet<_> { state.pools[&POOL].table.positions_of(device(number)).collect() };
    let lost = held(&state, 5).len();
    ask(&mut state, Command::SetDeviceState { device: device(5), state: DeviceState::Out }).unwrap();
    assert_eq!(rebalance(&mut state), lost);
    nodes(13)[3 * 12..].iter().for_each(|command| drop(state.apply(command).unwrap()));
    let moved = rebalance(&mut state);
    assert_eq!(moved, held(&state, 13).len());
    assert!(moved.abs_diff(lost) <= lost / 10, "it gets {moved} positions, and its share is {lost}");
}
