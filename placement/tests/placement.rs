//! The promises of placement, on random clusters: fair share, minimal movement, no two positions in one failure domain,
//! independence of the order of input.

use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use xsan_placement::{
    Device, DeviceState, FailureDomain, FormerPositions, PgTable, PlacementError, Position, Shape, Topology, assign,
    assign_with_holes, assign_with_returns, check, divert, redirect, revert,
};
use xsan_types::{DeviceId, NodeId, PoolId};

const PG_COUNT: u32 = 512;

fn shape(width: usize, failure_domain: FailureDomain) -> Shape {
    Shape { pool: PoolId(1), width, failure_domain, pg_count: PG_COUNT }
}

/// `nodes` nodes, one per host, three hosts per rack, with `disks` disks each; `weight(node, disk)` bytes.
fn cluster(nodes: u32, disks: u32, weight: impl Fn(u32, u32) -> u64) -> Vec<Device> {
    let disk = |node: u32, disk: u32| Device {
        id: DeviceId(u128::from(node) * 0x1_0000_0001 + u128::from(disk)),
        node: NodeId(node),
        host: format!("host{node}"),
        rack: format!("rack{}", node / 3),
        zone: String::new(),
        weight: weight(node, disk),
        state: DeviceState::In,
    };
    (0..nodes).flat_map(|node| (0..disks).map(move |number| (node, number))).map(|(n, d)| disk(n, d)).collect()
}

fn topology(devices: &[Device]) -> Topology {
    Topology::new(devices.to_vec()).unwrap()
}

/// Positions by device.
fn loads(table: &PgTable) -> BTreeMap<DeviceId, usize> {
    let mut loads = BTreeMap::new();
    for device in table.positions.iter().flatten().flatten() {
        *loads.entry(*device).or_default() += 1;
    }
    loads
}

/// The positions that change their device, each with the old and the new one.
fn moves(old: &PgTable, new: &PgTable) -> Vec<(Position, Option<DeviceId>, Option<DeviceId>)> {
    old.all_positions().map(|at| (at, old.get(at), new.get(at))).filter(|(_, from, to)| from != to).collect()
}

/// Whether the load of every device, divided by its fair share, is in this range.
fn is_fair(report: &xsan_placement::Report, ratios: std::ops::Range<f64>) -> bool {
    report.loads.iter().all(|load| ratios.contains(&(f64::from(load.positions) / load.fair)))
}

/// The devices of all other hosts, and the positions that those of this one have.
fn without_host(devices: &[Device], table: &PgTable, node: NodeId) -> (Vec<Device>, FormerPositions) {
    let (gone, left): (Vec<Device>, Vec<Device>) = devices.iter().cloned().partition(|device| device.node == node);
    (left, gone.iter().map(|device| (device.id, table.positions_of(device.id).collect())).collect())
}

/// A cluster with enough domains for its width: (devices, width, level).
fn any_cluster() -> impl Strategy<Value = (Vec<Device>, usize, FailureDomain)> {
    let level = prop_oneof![
        Just(FailureDomain::Device),
        Just(FailureDomain::Node),
        Just(FailureDomain::Host),
        Just(FailureDomain::Rack)
    ];
    (6u32..30, 1u32..5, prop::collection::vec(1u64..5, 1..40), level, any::<prop::sample::Index>()).prop_map(
        |(nodes, disks, weights, level, width)| {
            let devices = cluster(nodes, disks, |node, disk| {
                weights[(node * disks + disk) as usize % weights.len()] * 1_000_000_000_000
            });
            let domains = topology(&devices).domain_count(level);
            let width = 1 + width.index(domains.min(12));
            (devices, width, level)
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_group_is_full_in_separate_domains_and_every_device_has_its_share(
        (devices, width, level) in any_cluster()
    ) {
        let topology = topology(&devices);
        let table = assign(&topology, shape(width, level), None).unwrap();
        let report = check(&topology, &table);
        prop_assert_eq!(&report.violations, &[""; 0]);
        prop_assert_eq!(report.holes, 0);
        // With hardly more domains than positions, hashing has few choices and evening out needs chains of swaps.
        let tolerated = if topology.domain_count(level) >= width * 3 / 2 { 0.03 } else { 0.10 };
        for load in &report.loads {
            let off = (f64::from(load.positions) - load.fair).abs();
            prop_assert!(off <= 3.0 + tolerated * load.fair, "{load:?}");
        }
    }

    #[test]
    fn the_order_of_input_changes_nothing((devices, width, level) in any_cluster(), seed in any::<u64>()) {
        let mut shuffled = devices.clone();
        shuffled.sort_by_key(|device| (device.id.0 as u64 ^ seed).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let shape = shape(width, level);
        let table = assign(&topology(&devices), shape, None).unwrap();
        prop_assert_eq!(assign(&topology(&shuffled), shape, None).unwrap(), table.clone());
        // What is fair stays as it is.
        prop_assert_eq!(assign(&topology(&shuffled), shape, Some(&table)).unwrap(), table);
    }

    #[test]
    fn a_host_that_returns_gets_the_positions_that_it_had(
        (devices, width, level) in any_cluster(),
        who in any::<prop::sample::Index>(),
    ) {
        let (shape, all) = (shape(width, level), topology(&devices));
        let before = assign(&all, shape, None).unwrap();
        let (left, former) = without_host(&devices, &before, who.get(&devices).node);
        let Ok(rebuilt) = assign(&topology(&left), shape, Some(&before)) else { return Ok(()) };
        let after = assign_with_returns(&all, shape, width, Some(&rebuilt), &former).unwrap();
        prop_assert_eq!(&check(&all, &after).violations, &[""; 0]);
        let moves = moves(&rebuilt, &after);
        let copied = moves.iter().filter(|(at, _, to)| before.get(*at) != *to);
        prop_assert!(copied.clone().count() <= moves.len() / 10 + 2, "{} of {}", copied.count(), moves.len());
    }

    #[test]
    fn a_host_that_returns_to_a_larger_cluster_gets_its_share_and_no_more(
        (devices, width, level) in any_cluster(),
        who in any::<prop::sample::Index>(),
    ) {
        let (shape, all) = (shape(width, level), topology(&devices));
        let first = &devices[..devices.len() * 2 / 3];
        let Ok(before) = assign(&topology(first), shape, None) else { return Ok(()) };
        let (left, mut former) = without_host(&devices, &before, who.get(first).node);
        let Ok(grown) = assign(&topology(&left), shape, Some(&before)) else { return Ok(()) };
        // What is read from disk may name anything.
        let beyond = [Position { group: PG_COUNT, index: 0 }, Position { group: 0, index: u8::MAX }];
        former.values_mut().for_each(|positions| positions.extend(beyond));
        let after = assign_with_returns(&all, shape, width, Some(&grown), &former).unwrap();
        let report = check(&all, &after);
        prop_assert_eq!((&report.violations[..], report.holes), (&[] as &[String], 0));
        let as_new = loads(&assign(&all, shape, Some(&grown)).unwrap());
        for load in report.loads.iter().filter(|load| former.contains_key(&load.device)) {
            let least = 0.85 * as_new.get(&load.device).copied().unwrap_or(0) as f64 - 3.0;
            prop_assert!((least..=load.fair.ceil()).contains(&f64::from(load.positions)), "{load:?}, {least}");
        }
        let moves = moves(&grown, &after);
        prop_assert!(moves.iter().all(|(.., to)| to.is_some_and(|to| former.contains_key(&to) || !grown.holds(to))));
    }

    #[test]
    fn when_a_device_leaves_only_its_own_positions_are_filled_anew(
        (devices, width, level) in any_cluster(),
        who in any::<prop::sample::Index>(),
        drained in any::<bool>(),
    ) {
        let shape = shape(width, level);
        let before = assign(&topology(&devices), shape, None).unwrap();
        let mut left = devices.clone();
        let who = who.index(devices.len());
        let gone = devices[who].id;
        if drained { left[who].state = DeviceState::Out } else { left.remove(who); }
        let after_topology = topology(&left);
        if after_topology.domain_count(level) < width {
            return Ok(());
        }
        let after = assign(&after_topology, shape, Some(&before)).unwrap();
        let moves = moves(&before, &after);
        prop_assert!(moves.iter().all(|(_, from, _)| *from == Some(gone)));
        prop_assert_eq!(moves.len(), loads(&before).get(&gone).copied().unwrap_or(0));
        let report = check(&after_topology, &after);
        prop_assert_eq!(&report.violations, &[""; 0]);
        prop_assert_eq!(report.holes, 0);
    }

    #[test]
    fn when_a_device_joins_it_takes_its_share_and_nothing_else_moves(
        (devices, width, level) in any_cluster(),
        weight in 1u64..5,
        new_node in any::<bool>(),
    ) {
        let shape = shape(width, level);
        let before = assign(&topology(&devices), shape, None).unwrap();
        let mut more = devices.clone();
        let mut joined = devices[0].clone();
        joined.id = DeviceId(u128::MAX);
        joined.weight = weight * 1_000_000_000_000;
        if new_node {
            (joined.node, joined.host, joined.rack) = (NodeId(1000), "new".into(), "new".into());
        }
        let (joined_id, more_topology) = (joined.id, { more.push(joined); topology(&more) });
        let after = assign(&more_topology, shape, Some(&before)).unwrap();
        let moves = moves(&before, &after);
        prop_assert!(moves.iter().all(|(_, from, to)| *to == Some(joined_id) && from.is_some()));
        let report = check(&more_topology, &after);
        prop_assert_eq!(&report.violations, &[""; 0]);
        let load = report.loads.iter().find(|load| load.device == joined_id).unwrap();
        prop_assert!(f64::from(load.positions) <= load.fair + 1.0, "{load:?}");
        prop_assert!(f64::from(load.positions) >= 0.9 * load.fair - 2.0, "{load:?}");
    }

    #[test]
    fn a_node_that_leaves_and_returns_moves_only_its_share_twice(
        nodes in 5u32..20, disks in 1u32..4, who in any::<prop::sample::Index>()
    ) {
        let devices = cluster(nodes, disks, |_, _| 1 << 40);
        let shape = shape(4, FailureDomain::Host);
        let before = assign(&topology(&devices), shape, None).unwrap();
        let node = NodeId(u32::try_from(who.index(nodes as usize)).unwrap());
        let own: BTreeSet<_> = devices.iter().filter(|device| device.node == node).map(|device| device.id).collect();
        let left: Vec<_> = devices.iter().filter(|device| device.node != node).cloned().collect();
        let without = assign(&topology(&left), shape, Some(&before)).unwrap();
        let out = moves(&before, &without);
        prop_assert!(out.iter().all(|(_, from, _)| own.contains(&from.unwrap())));
        let again = assign(&topology(&devices), shape, Some(&without)).unwrap();
        let back = moves(&without, &again);
        prop_assert!(back.iter().all(|(.., to)| own.contains(&to.unwrap())));
        let share = f64::from(PG_COUNT) * 4.0 / f64::from(nodes);
        prop_assert!((back.len() as f64) <= share + f64::from(disks), "{} of {share}", back.len());
        prop_assert!((back.len() as f64) >= 0.95 * share - f64::from(disks), "{} of {share}", back.len());
        prop_assert_eq!(check(&topology(&devices), &again).violations, [""; 0]);
    }
}

#[test]
fn a_long_life_keeps_shares_fair_and_moves_little() {
    // Nodes of different sizes come and go; the sum of moves stays near the sum of what came and went.
    let shape = shape(6, FailureDomain::Host);
    let mut devices = cluster(12, 2, |node, _| (1 + u64::from(node % 3)) << 40);
    let mut table = assign(&topology(&devices), shape, None).unwrap();
    let (mut moved, mut due) = (0.0, 0.0);
    for round in 0..40u32 {
        if round % 2 == 0 {
            let mut fresh = cluster(100 + round + 1, 2, |node, _| (1 + u64::from(node % 3)) << 40);
            devices.extend(fresh.split_off(fresh.len() - 2));
        } else {
            let gone = devices[(round * 7) as usize % devices.len()].node;
            due += table
                .positions
                .iter()
                .flatten()
                .flatten()
                .filter(|id| devices.iter().any(|device| device.id == **id && device.node == gone))
                .count() as f64;
            devices.retain(|device| device.node != gone);
        }
        let now = topology(&devices);
        let next = assign(&now, shape, Some(&table)).unwrap();
        let report = check(&now, &next);
        assert_eq!(report.violations, [""; 0]);
        assert_eq!(report.holes, 0);
        assert!(is_fair(&report, 0.85..1.15), "round {round}: {report:?}");
        if round % 2 == 0 {
            due += report
                .loads
                .iter()
                .filter(|load| load.device.0 >> 32 == u128::from(100 + round))
                .map(|load| load.fair)
                .sum::<f64>();
        }
        moved += moves(&table, &next).len() as f64;
        table = next;
    }
    assert!(moved <= due * 1.05, "{moved} positions moved, {due} had to");
}

#[test]
fn too_few_domains_say_how_many_there_are_and_are_needed() {
    let devices = cluster(5, 2, |_, _| 1);
    let refused = assign(&topology(&devices), shape(6, FailureDomain::Host), None);
    let expected = PlacementError::TooFewDomains { domain: FailureDomain::Host, found: 5, needed: 6 };
    assert_eq!(refused, Err(expected.clone()));
    assert_eq!(expected.to_string(), "the pool needs 6 hosts with devices, but can use only 5");
    assert!(assign(&topology(&devices), shape(6, FailureDomain::Device), None).is_ok());
}

#[test]
fn a_cluster_without_spare_domains_keeps_holes_and_fills_them_when_a_node_joins() {
    let devices = cluster(6, 1, |_, _| 1);
    let shape = shape(6, FailureDomain::Host);
    let whole = assign(&topology(&devices), shape, None).unwrap();
    let gone = devices[2].id;
    let left: Vec<_> = devices.iter().filter(|device| device.id != gone).cloned().collect();
    assert!(matches!(
        assign(&topology(&left), shape, Some(&whole)),
        Err(PlacementError::TooFewDomains { found: 5, needed: 6, .. })
    ));
    let holed = assign_with_holes(&topology(&left), shape, 4, Some(&whole)).unwrap();
    assert_eq!(check(&topology(&left), &holed).holes, u64::from(PG_COUNT));
    for (before, after) in whole.positions.iter().flatten().zip(holed.positions.iter().flatten()) {
        assert_eq!(*after, before.filter(|id| *id != gone));
    }
    let mut joined = left.clone();
    joined.push(Device { id: DeviceId(77), node: NodeId(77), host: "new".into(), ..devices[2].clone() });
    let full = assign(&topology(&joined), shape, Some(&holed)).unwrap();
    for (before, after) in whole.positions.iter().flatten().zip(full.positions.iter().flatten()) {
        assert_eq!(*after, before.map(|id| if id == gone { DeviceId(77) } else { id }));
    }
}

/// Groups whose positions stand in domains of their own, by the table alone.
fn is_spread(topology: &Topology, table: &PgTable) -> bool {
    table.positions.iter().all(|group| {
        let devices: Vec<_> = group.iter().flatten().filter_map(|id| topology.device(*id)).collect();
        let clash = |a: usize| (0..a).any(|b| topology.share_domain(devices[a], devices[b], table.failure_domain));
        !(0..devices.len()).any(clash)
    })
}

#[test]
fn data_on_its_way_to_a_device_that_leaves_goes_back_or_elsewhere_and_nothing_else_moves() {
    let mut devices = cluster(9, 2, |_, _| 1 << 40);
    let home = assign(&topology(&devices), shape(6, FailureDomain::Host), None).unwrap();
    // Host 8 leaves, and while its data is on its way host 7, to which some of it goes.
    let out = |devices: &mut Vec<Device>, node| {
        devices.iter_mut().filter(|device| device.node == NodeId(node)).for_each(|d| d.state = DeviceState::Out);
    };
    out(&mut devices, 8);
    let first = assign(&topology(&devices), home.shape(), Some(&home)).unwrap();
    out(&mut devices, 7);
    let now = topology(&devices);
    let second = redirect(&now, &first, &[&home], &BTreeSet::new());
    assert!(is_spread(&now, &second));
    assert!(!second.positions.iter().flatten().any(|id| leaves(&now, id)), "seven hosts are enough for six positions");
    let pairs = first.positions.iter().flatten().zip(second.positions.iter().flatten());
    assert!(pairs.filter(|(from, to)| from != to).all(|(from, _)| leaves(&now, from)));
    // The two come back, and host 0 leaves: what had gone to it goes back to where it is.
    devices.iter_mut().for_each(|device| device.state = DeviceState::In);
    out(&mut devices, 0);
    let now = topology(&devices);
    let third = redirect(&now, &second, &[&first, &home], &BTreeSet::new());
    for (pg, group) in third.positions.iter().enumerate() {
        for (position, place) in group.iter().enumerate().filter(|(at, _)| leaves(&now, &second.positions[pg][*at])) {
            let before = [&first, &home].map(|table| table.positions[pg][position]);
            assert!(before.iter().all(|id| leaves(&now, id)) || before.contains(place), "{place:?} {before:?}");
        }
    }
}

#[test]
fn a_position_reverts_only_to_where_it_was_and_never_beside_another_one_of_its_group() {
    let devices = cluster(4, 1, |_, _| 1 << 40);
    let now = topology(&devices);
    let table = |places: [usize; 2]| PgTable {
        positions: vec![places.map(|node| Some(devices[node].id)).to_vec()],
        ..assign(&now, Shape { pg_count: 1, ..shape(2, FailureDomain::Host) }, None).unwrap()
    };
    let returned = [(devices[0].id, [xsan_placement::Position { group: 0, index: 0 }].into())].into();
    let turned = |next, past| revert(&now, &table(next), &[&table(past)], &BTreeSet::new(), &returned);
    assert_eq!(turned([2, 1], [0, 1]), table([0, 1]));
    assert_eq!(turned([2, 1], [3, 1]), table([2, 1]), "its rebuild has ended: that is the next move's");
    assert_eq!(turned([2, 0], [0, 1]), table([2, 0]), "it has got the other position");
}

fn leaves(topology: &Topology, id: &Option<DeviceId>) -> bool {
    id.is_some_and(|id| !topology.device(id).unwrap().takes_data())
}

#[test]
fn no_domain_gets_a_position_of_a_group_while_it_may_have_the_only_copy_of_another_one() {
    let mut devices = cluster(3, 1, |_, _| 1 << 40);
    let id = |node: usize| Some(devices[node].id);
    let table = |places: [usize; 2]| PgTable {
        positions: vec![places.map(id).to_vec()],
        ..assign(&topology(&devices), Shape { pg_count: 1, ..shape(2, FailureDomain::Host) }, None).unwrap()
    };
    // Position 0 is on its way from host 0 to host 2 when host 1 leaves.
    let (home, first, wanted) = (table([0, 1]), table([2, 1]), table([2, 0]));
    let gone = devices[0].id;
    devices[1].state = DeviceState::Out;
    let now = topology(&devices);
    assert_eq!(redirect(&now, &first, &[&home], &BTreeSet::new()), first, "it waits");
    assert_eq!(redirect(&now, &first, &[&home], &[gone].into()), wanted, "host 0 is done");
}

#[test]
fn a_growing_pool_keeps_its_groups_and_a_wrong_previous_table_is_refused() {
    let now = topology(&cluster(9, 1, |_, _| 1));
    let small = Shape { pg_count: 64, ..shape(3, FailureDomain::Host) };
    let before = assign(&now, small, None).unwrap();
    let after = assign(&now, Shape { pg_count: 128, ..small }, Some(&before)).unwrap();
    assert_eq!(after.positions[..64], before.positions[..]);
    let report = check(&now, &after);
    assert!(report.violations.is_empty() && is_fair(&report, 0.0..1.06), "{report:?}");
    for wrong in [Shape { pg_count: 32, ..small }, Shape { width: 4, ..small }, Shape { pool: PoolId(2), ..small }] {
        assert_eq!(assign(&now, wrong, Some(&before)), Err(PlacementError::PreviousShape));
    }
    assert_eq!(assign(&now, Shape { width: 65, ..small }, None), Err(PlacementError::Width { width: 65 }));
    assert_eq!(assign(&now, Shape { pg_count: 0, ..small }, None), Err(PlacementError::PgCount { count: 0 }));
}

#[test]
fn a_host_that_moves_into_the_domain_of_another_gives_up_the_clash() {
    let mut devices = cluster(12, 1, |_, _| 1);
    let shape = shape(3, FailureDomain::Rack);
    let before = assign(&topology(&devices), shape, None).unwrap();
    devices[0].rack = "rack1".into();
    let now = topology(&devices);
    let after = assign(&now, shape, Some(&before)).unwrap();
    assert_eq!(check(&now, &after).violations, [""; 0]);
}

fn checksum(table: &PgTable) -> u32 {
    xsan_types::crc32c(&postcard::to_vec(&table.positions).unwrap()).0
}

/// Hosts with unlike disks. Those of the hosts in `out` take no data.
fn uneven(hosts: u32, out: &[u32]) -> Topology {
    let mut devices = cluster(hosts, 3, |node, disk| u64::from(1 + (node * 7 + disk) % 5) << 40);
    devices.iter_mut().filter(|device| out.contains(&device.node.0)).for_each(|device| device.state = DeviceState::Out);
    topology(&devices)
}

/// Every replica of the metadata computes tables itself, also from an old log. Another rule needs another command.
#[test]
fn the_first_release_plans_the_same_tables() {
    let life = |shape| {
        let made = assign(&uneven(12, &[]), shape, None).unwrap();
        let grown = assign(&uneven(14, &[]), shape, Some(&made)).unwrap();
        let shrunk = assign(&uneven(14, &[3]), shape, Some(&grown)).unwrap();
        [&made, &grown, &shrunk].map(checksum)
    };
    let found = [shape(6, FailureDomain::Host), shape(3, FailureDomain::Rack)].map(life);
    assert_eq!(found, [[0xa31e_f1f6, 0xafe1_e0e2, 0x8e6c_dfa4], [0xfac7_3c5c, 0x112f_fd4e, 0xbf2e_2661]]);
}

/// The same for the commands that came later.
#[test]
fn moves_are_changed_as_they_always_were() {
    let (shape, all, none) = (shape(6, FailureDomain::Host), uneven(13, &[]), BTreeSet::new());
    let made = assign(&uneven(12, &[]), shape, None).unwrap();
    let rebuilt = assign(&uneven(12, &[3]), shape, Some(&made)).unwrap();
    let former = |host| without_host(all.devices(), &made, NodeId(host)).1;
    let [full, new] = [5, 12].map(|host| former(host).into_keys().collect());
    let tables = [
        redirect(&uneven(12, &[3, 4]), &rebuilt, &[&made], &none),
        revert(&all, &rebuilt, &[&made], &none, &former(3)),
        divert(&uneven(13, &[3]), &rebuilt, &[&made], &none, (&full, &new)),
        assign_with_returns(&all, shape, shape.width, Some(&rebuilt), &former(3)).unwrap(),
    ];
    assert!(!tables.contains(&rebuilt), "one of them changes nothing");
    assert_eq!(tables.each_ref().map(checksum), [0x3ca8_951d, 0xa31e_f1f6, 0xb9c6_176b, 0x15ab_148d]);
}

/// Hosts 0 to 2 are in zone a, and the others in b.
fn in_two_zones(devices: &[Device]) -> Topology {
    let place = |it: &Device| Device { zone: if it.node.0 < 3 { "a" } else { "b" }.into(), ..it.clone() };
    Topology::new(devices.iter().map(place).collect()).unwrap().in_zones(vec!["a".into(), "b".into()])
}

#[test]
fn each_zone_keeps_its_copies_on_different_hosts_as_hosts_come_and_go() {
    let (all, none) = (cluster(8, 2, |_, _| 100), BTreeSet::new());
    let hosts = |nodes: &[u32]| {
        let state = |it: &Device| if nodes.contains(&it.node.0) { DeviceState::In } else { DeviceState::Out };
        in_two_zones(&all.iter().map(|it| Device { state: state(it), ..it.clone() }).collect::<Vec<_>>())
    };
    let plan = |topology: &Topology, targets: &PgTable| {
        let holders = xsan_placement::Holders { topology, targets, earlier: &[], emptied: &none };
        xsan_placement::plan(&holders, PG_COUNT, &FormerPositions::new(), &none, &none)
    };
    let mut table = assign(&hosts(&[0, 1, 3, 4]), shape(4, FailureDomain::Host), None).unwrap();
    for nodes in [&[0, 1, 3, 4][..], &[0, 1, 3, 4, 5, 6, 7], &[0, 1, 2, 3, 4, 5, 6, 7], &[0, 2, 5, 7]] {
        let topology = hosts(nodes);
        table = plan(&topology, &table).unwrap();
        assert_eq!((check(&topology, &table).violations, table.devices().len()), (vec![], 2 * nodes.len()));
        for group in &table.positions {
            let zones = group.iter().map(|id| topology.device(id.unwrap()).unwrap().zone.as_str());
            assert_eq!(zones.collect::<String>(), "aabb");
        }
    }
    let short = PlacementError::TooFewInZone { zone: "a".into(), found: 1, needed: 2 };
    assert_eq!(plan(&hosts(&[0, 3, 4, 5, 6, 7]), &table), Err(short));
}
