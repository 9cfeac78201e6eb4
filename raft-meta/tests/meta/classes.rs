//! Device classes (docs/design/placement.md#device-classes).

use crate::golden::golden;
use crate::support::{GIB, ask, create_pool, device, name, nodes, state_after};
use raft_meta::{ClassCommand, Classes, Command, MetaState, format};
use std::collections::BTreeSet;
use xsan_types::{DeviceId, NodeId, PoolId};

const POOL: PoolId = PoolId(1);

fn hard_disks() -> BTreeSet<DeviceId> {
    (1..=3).map(device).collect()
}

fn ssds() -> BTreeSet<DeviceId> {
    (11..=12).map(device).collect()
}

fn detected(devices: BTreeSet<DeviceId>, class: &str) -> Command {
    ClassCommand::Detected(devices.into_iter().map(|device| (device, name(class))).collect()).into()
}

/// Three hosts with a hard disk each. Two of them also have an SSD.
fn mixed() -> MetaState {
    let mut commands = nodes(3);
    commands.extend((1..=2).map(|node| Command::AddDevice {
        device: device(10 + node),
        node: NodeId(node),
        capacity: 10 * GIB,
    }));
    commands.extend([detected(hard_disks(), "hdd"), detected(ssds(), "ssd")]);
    state_after(&commands)
}

fn classes(data: Option<&str>, journal: Option<&str>) -> Classes {
    Classes { data: data.map(name), journal: journal.map(name) }
}

fn create(scheme: &str, data: Option<&str>, journal: Option<&str>) -> ClassCommand {
    let (scheme, classes) = (scheme.parse().unwrap(), classes(data, journal));
    ClassCommand::CreatePool { name: name("p"), scheme, failure_domain: None, classes }
}

fn hybrid() -> (MetaState, PoolId) {
    let mut state = mixed();
    ask(&mut state, create("2+1", Some("hdd"), Some("ssd"))).unwrap();
    let index = state.index_pool(POOL).unwrap();
    (state, index)
}

fn refusal(state: &mut MetaState, command: impl Into<Command>) -> String {
    ask(state, command).unwrap_err().to_string()
}

#[test]
fn data_and_index_get_positions_only_on_their_class() {
    let (state, index) = hybrid();
    assert_eq!(state.pools[&POOL].table.devices(), hard_disks());
    assert_eq!(state.pools[&index].table.devices(), ssds());
    assert_eq!(state.pools[&index].scheme.tolerates(), state.pools[&POOL].scheme.tolerates());
}

#[test]
fn detection_neither_moves_data_nor_overrides_the_operator() {
    let mut state = state_after(&[nodes(3), vec![create_pool("p", "2+1")]].concat());
    let before = (state.epoch, state.topology_of(POOL));
    ask(&mut state, ClassCommand::SetDevices([device(1)].into(), name("archive"))).unwrap();
    ask(&mut state, detected(hard_disks(), "hdd")).unwrap();
    assert_eq!([1, 2].map(|number| state.class_of(device(number))), [Some(name("archive")), Some(name("hdd"))]);
    assert!(before == (state.epoch, state.topology_of(POOL)));
}

#[test]
fn an_impossible_pool_is_refused_with_the_reason() {
    for (command, reason) in [
        (create("2+1", Some("ssd"), None), "needs 3 host(s) with disks of class ssd, but would have 2"),
        (create("2+1", Some("hdd"), Some("nvme")), "needs 2 host(s) with disks of class nvme, but would have 0"),
        (create("2+1", Some("hdd"), Some("hdd")), "a different class"),
        (create("2+1", None, Some("ssd")), "a different class"),
    ] {
        let said = refusal(&mut mixed(), command);
        assert!(said.contains(reason), "{said}");
    }
}

#[test]
fn a_device_cannot_leave_a_class_that_needs_it() {
    for (number, class) in [(1, "hdd"), (11, "ssd")] {
        let said = refusal(&mut hybrid().0, ClassCommand::SetDevices([device(number)].into(), name("other")));
        assert!(said.starts_with("pool p needs") && said.contains(class), "{said}");
    }
}

#[test]
fn an_index_pool_follows_its_pool_and_is_deleted_with_it() {
    let (mut state, pool) = hybrid();
    for command in [
        Command::CreateVolume { name: name("vm1"), pool, size: GIB, ack: None },
        Command::DeletePool { pool },
        ClassCommand::SetPool(pool, Classes::default()).into(),
    ] {
        assert!(refusal(&mut state, command).contains("specify pool p instead"));
    }
    ask(&mut state, Command::SetRebuildAfter { pool: POOL, seconds: 7 }).unwrap();
    assert_eq!(state.rebuild_after(pool), state.rebuild_after(POOL));
    ask(&mut state, ClassCommand::SetPool(POOL, classes(Some("hdd"), None))).unwrap();
    assert_eq!(state.classes_of(pool), classes(Some("hdd"), None));
    ask(&mut state, Command::DeletePool { pool: POOL }).unwrap();
    assert!(state.pools.is_empty() && !state.uses_classes());
}

#[test]
fn commands_and_records_of_classes_keep_their_format() {
    let commands = [
        detected(ssds(), "ssd"),
        ClassCommand::SetDevices(ssds(), name("nvme")).into(),
        ClassCommand::SetPool(POOL, classes(Some("hdd"), None)).into(),
        create("2+1", Some("hdd"), Some("ssd")).into(),
    ];
    assert!(commands.iter().all(|command| command.version() == 24));
    crate::golden::assert_commands("class-commands-v1.bin", &commands);

    let bytes = golden("snapshot-classes-v24.bin", || format::encode_snapshot(&hybrid().0, 20));
    let (read, _) = format::decode_snapshot(&bytes).unwrap();
    assert_eq!(read.classes_of(POOL), classes(Some("hdd"), Some("ssd")));
    assert_eq!((read.index_pool(POOL), read.class_of(device(11))), (Some(PoolId(2)), Some(name("ssd"))));
}

#[test]
fn a_pool_and_its_index_keep_their_zones_and_their_format() {
    let mut commands = Vec::new();
    for (node, zone) in (1..).zip(["a", "a", "b", "b", "b", "c"]) {
        let (id, host) = (NodeId(node), name(&format!("h{node}")));
        commands.push(Command::AddNode { name: host.clone(), host, rack: None, zone: Some(name(zone)) });
        commands.extend([node, 10 + node].map(|number| Command::AddDevice {
            device: device(number),
            node: id,
            capacity: GIB,
        }));
        commands.push(Command::SetNodeState { node: id, state: raft_meta::NodeState::Up });
    }
    commands.extend([detected((1..=6).map(device).collect(), "hdd"), detected((11..=16).map(device).collect(), "ssd")]);
    let mut state = state_after(&commands);
    let create = |zones: [&str; 2]| {
        let (scheme, classes) = (xsan_types::Scheme::replica(4).unwrap(), classes(Some("hdd"), None));
        Command::from(ClassCommand::CreateInZones { name: name("p"), scheme, zones: zones.map(name).into(), classes })
    };
    assert!(refusal(&mut state, create(["b", "c"])).contains("2 hosts with devices in zone c"));
    let command = create(["a", "b"]);
    assert_eq!(command.version(), 25);
    crate::golden::assert_commands("zone-commands-v1.bin", std::slice::from_ref(&command));
    ask(&mut state, command).unwrap();
    ask(&mut state, ClassCommand::SetPool(POOL, classes(Some("hdd"), Some("ssd")))).unwrap();
    for pool in state.pools.values() {
        assert_eq!(
            (state.zones_of(pool.id).len(), pool.table.devices().len(), state.misplaced_positions(pool)),
            (2, 5, 0)
        );
        assert!(!state.is_eligible(pool.id, device(6)) && !state.is_eligible(pool.id, device(16)));
    }
    assert!(refusal(&mut state, ClassCommand::SetDevices([device(1)].into(), name("ssd"))).contains("in zone a"));
    let (read, _) =
        format::decode_snapshot(&golden("snapshot-zones-v25.bin", || format::encode_snapshot(&state, 20))).unwrap();
    assert_eq!(read.zones_of(POOL), ["a", "b"].map(name));
    ask(&mut state, Command::DeletePool { pool: POOL }).unwrap();
    assert!(state.zones_of(POOL).is_empty());
}
