//! Journal sets and placement groups are planned well; journal calls reach their device and their answers come back.

use crate::cluster::{Cluster, device, schemes, segment};
use crate::fake::{CAPACITY, Stall};
use futures::FutureExt;
use lsm_block::store::{SegmentStore, StoreError};
use std::collections::{BTreeMap, BTreeSet};
use xsan_env::Buf;
use xsan_types::{
    DeviceId, FlushRequest, Generation, Incarnation, MemberRef, Random, RegisterView, Scheme, SetId, VolumeId,
};
use xsan_wire::node::{NodeError, reserve_bytes};

fn rs42() -> Scheme {
    Scheme::rs(4, 2).unwrap()
}

fn member(number: usize, incarnation: u64) -> MemberRef {
    let set = SetId { generation: Generation(1), number: 1 };
    MemberRef { device: device(number), volume: VolumeId(7), set, incarnation: Incarnation(incarnation) }
}

#[tokio::test]
async fn sets_have_one_member_more_than_may_be_lost_and_are_spread_over_all_devices() {
    for scheme in schemes() {
        let cluster = Cluster::new(scheme, 3);
        let mut carried: BTreeMap<DeviceId, usize> = BTreeMap::new();
        for volume in 0..3000 {
            let set = cluster.store.plan_set(VolumeId(volume), &[]).unwrap();
            assert_eq!(set.len(), scheme.tolerates() + 1);
            assert_eq!(cluster.store.set_size(), set.len());
            assert_eq!(set, cluster.store.plan_set(VolumeId(volume), &[]).unwrap(), "the same plan every time");
            set.iter().for_each(|&device| *carried.entry(device).or_default() += 1);
        }
        let mean = 3000 * (scheme.tolerates() + 1) / cluster.nodes.len();
        assert_eq!(carried.len(), cluster.nodes.len());
        assert!(carried.values().all(|&count| count > mean * 8 / 10 && count < mean * 12 / 10), "{carried:?}");
    }
}

#[tokio::test]
async fn a_zone_has_no_more_members_than_copies() {
    let mut cluster = Cluster::new(Scheme::replica(4).unwrap(), 3);
    cluster.update(|view| {
        view.zones = (0..7).map(|number| (device(number), usize::from(number >= 2))).collect();
        view.copies_per_zone = 2;
    });
    for volume in (0..100).map(VolumeId) {
        let set = cluster.store.plan_set(volume, &[]).unwrap();
        assert!(set.len() == 4 && set.contains(&device(0)) && set.contains(&device(1)), "{set:?}");
        assert_eq!(cluster.store.plan_set(volume, &[device(0), device(1)]).unwrap().len(), 2);
    }
}

#[tokio::test]
async fn no_two_members_share_a_failure_domain_and_none_is_one_to_avoid() {
    let mut cluster = Cluster::new(rs42(), 2);
    cluster.update(|view| {
        let names = ["a", "a", "a", "b", "b", "c", "c", "d"];
        view.devices.values_mut().zip(names).for_each(|(device, name)| device.domain = name.into());
    });
    let domain = |device: DeviceId| cluster.view.devices[&device].domain.clone();
    for volume in 0..500 {
        let avoid = [device(7), device((volume % 7) as usize)];
        let set = cluster.store.plan_set(VolumeId(volume), &avoid).unwrap();
        assert!(set.len() == 3 && !set.iter().any(|device| avoid.contains(device)));
        let mut domains: Vec<_> = set.iter().map(|&device| domain(device)).collect();
        domains.sort();
        domains.dedup();
        assert_eq!(domains.len(), 3);
    }
}

#[tokio::test]
async fn sets_shrink_while_domains_are_down_but_never_to_one() {
    let mut cluster = Cluster::new(rs42(), 0);
    for (down, expected) in [(3, Ok(3)), (4, Ok(2)), (5, Err(StoreError::TooFew { found: 1, needed: 2 }))] {
        cluster.take_down(&(0..down).collect::<Vec<_>>());
        assert_eq!(cluster.store.plan_set(VolumeId(1), &[]).map(|set| set.len()), expected);
        assert_eq!(cluster.store.set_size(), 3, "what it will grow to again");
        cluster.bring_up_all();
    }
    let copies = Cluster::new(Scheme::replica(1).unwrap(), 0);
    assert_eq!(copies.store.plan_set(VolumeId(1), &[]), Ok(vec![device(0)]));
}

#[tokio::test]
async fn a_device_that_is_nearly_full_carries_fewer_sets() {
    let mut cluster = Cluster::new(rs42(), 0);
    cluster.update(|view| view.devices.get_mut(&device(2)).unwrap().free = 1 << 30);
    let carries = |volume: &u64| cluster.store.plan_set(VolumeId(*volume), &[]).unwrap().contains(&device(2));
    assert!((0..1000).filter(carries).count() < 50);
}

#[tokio::test]
async fn one_member_is_on_the_node_of_the_owner_while_that_has_space() {
    let mut cluster = Cluster::new(rs42(), 6);
    let local = [device(2), device(3)];
    cluster.update(|view| local.iter().for_each(|one| view.devices.get_mut(one).unwrap().is_local = true));
    let sets_with = |cluster: &Cluster, members: usize| {
        let sets = (0..1000).map(|volume| cluster.store.plan_set(VolumeId(volume), &[]).unwrap());
        sets.filter(|set| set.iter().filter(|member| local.contains(member)).count() == members).count()
    };
    assert_eq!(sets_with(&cluster, 0), 0);
    assert!(sets_with(&cluster, 2) < 200, "the other members are spread as ever");
    assert!(!cluster.store.plan_set(VolumeId(1), &local).unwrap().iter().any(|member| local.contains(member)));
    cluster.update(|view| local.iter().for_each(|one| view.devices.get_mut(one).unwrap().free = 1 << 30));
    assert!(sets_with(&cluster, 0) > 950);
}

#[tokio::test]
async fn groups_are_spread_evenly_and_whole_ones_come_first() {
    let mut cluster = Cluster::new(rs42(), 4);
    let mut groups: BTreeMap<u32, usize> = BTreeMap::new();
    for number in 0..10_000 {
        *groups.entry(cluster.store.choose_pg(VolumeId(3), number).index).or_default() += 1;
    }
    assert_eq!(groups.len(), 10);
    assert!(groups.values().all(|&count| (850..1150).contains(&count)), "{groups:?}");
    assert!(cluster.store.rows_possible());
    // Groups 0..=3 begin at nodes 0..=3; node 9 is part of groups 4..=9.
    cluster.take_down(&[9]);
    assert!((0..1000).all(|number| cluster.store.choose_pg(VolumeId(3), number).index < 4));
    assert!(cluster.store.rows_possible());
    cluster.take_down(&[5]);
    assert!(!cluster.store.rows_possible());
}

#[tokio::test]
async fn journals_learn_once_of_a_disk_that_another_process_found_full() {
    let mut cluster = Cluster::new(Scheme::rs(2, 1).unwrap(), 3);
    let mut changes = cluster.store.changes();
    for is_announced in [true, false] {
        changes.mark_unchanged();
        cluster.view.devices.values_mut().next().unwrap().is_full = true;
        cluster.pool.set_view(cluster.view.clone().into()).unwrap();
        assert_eq!(changes.has_changed().unwrap(), is_announced);
    }
}

/// Found by trying: a pool of large and small devices could not be cleaned any more, since one of them had used up its reserve.
#[tokio::test]
async fn in_a_full_pool_copies_go_where_most_room_is_left() {
    let mut cluster = Cluster::new(Scheme::rs(2, 1).unwrap(), 3);
    for (number, node) in cluster.nodes.iter().enumerate() {
        // Node 0 has nothing left, the others have most of their reserve.
        node.state().used = if number == 0 { CAPACITY } else { CAPACITY - reserve_bytes(CAPACITY) };
    }
    cluster.update(|view| view.devices.values_mut().for_each(|device| device.is_full = true));
    assert!(cluster.store.is_full());
    assert_eq!(
        cluster.store.pool_space().await.copy_bytes,
        reserve_bytes(CAPACITY) * 3 / 2,
        "3/4 of a reserve on each of two"
    );
    let groups: BTreeSet<u32> = (0..100).map(|number| cluster.store.choose_pg(VolumeId(1), number).index).collect();
    // Groups 4, 5 and 0 have a part on node 0.
    assert!(groups.iter().all(|group| (1..4).contains(group)), "{groups:?}");
}

#[tokio::test]
async fn pressure_begins_long_before_the_pool_is_short_of_space_and_wakes_idle_volumes_once() {
    let cluster = Cluster::new(rs42(), 0);
    let shortages = cluster.store.shortages();
    let need_at = async |percent: u64| {
        cluster.nodes[0].state().used = CAPACITY / 100 * percent;
        (cluster.store.pool_space().await, *shortages.borrow())
    };
    let (need, wakeups) = need_at(92).await;
    assert!(need.pressure <= 0.0 && wakeups == 0, "{need:?}");
    let (need, wakeups) = need_at(93).await;
    assert!(need.pressure > 0.0 && need.spare_bytes > 0 && wakeups == 0, "{need:?}");
    for _ in 0..2 {
        let (need, wakeups) = need_at(95).await;
        assert!(need.pressure >= 1.0 && need.spare_bytes == 0 && need.shortage <= 0.0 && wakeups == 1, "{need:?}");
    }
}

#[tokio::test]
async fn a_device_that_is_offline_takes_no_space_from_copies_though_it_was_full() {
    let mut cluster = Cluster::new(rs42(), 0);
    for (number, node) in cluster.nodes.iter().enumerate() {
        node.state().used = if number == 0 { CAPACITY } else { CAPACITY - reserve_bytes(CAPACITY) };
    }
    assert_eq!(cluster.store.pool_space().await.copy_bytes, 0, "every group lies on it");
    cluster.take_down(&[0]);
    assert_eq!(
        cluster.store.pool_space().await.copy_bytes,
        reserve_bytes(CAPACITY) * 3,
        "3/4 of a reserve on each of four"
    );
}

/// Not to the devices that carry its journal: three devices would hold all of a large volume.
#[tokio::test]
async fn copies_of_a_volume_are_spread_over_all_devices() {
    let cluster = Cluster::new(Scheme::replica(3).unwrap(), 5);
    let groups: BTreeSet<u32> = (0..100).map(|number| cluster.store.choose_pg(VolumeId(1), number).index).collect();
    assert_eq!(groups.len(), 8);
}

#[tokio::test]
async fn journal_calls_reach_their_device_and_refusals_say_what_they_mean() {
    let cluster = Cluster::new(rs42(), 0);
    let set = SetId { generation: Generation(1), number: 1 };
    let made = cluster.store.create_member(device(2), VolumeId(7), set, Vec::new()).await.unwrap();
    assert_eq!((made.incarnation, made.sector), (Incarnation(1), 4096));
    let append =
        |incarnation| cluster.store.append(member(2, incarnation), segment(1), 8192, Buf::copied(&[0; 4096]), false);
    assert_eq!(append(1).await.map(|appended| appended.length), Ok(12288));
    assert_eq!(append(2).await, Err(StoreError::Closed { device: device(2) }), "another process");
    for (refusal, meaning) in [
        (NodeError::Unavailable, StoreError::Unavailable { device: device(2) }),
        (NodeError::DeviceFailed, StoreError::Unavailable { device: device(2) }),
        (NodeError::Closed, StoreError::Closed { device: device(2) }),
        (NodeError::NotFound, StoreError::Closed { device: device(2) }),
        (NodeError::Invalid, StoreError::Internal),
    ] {
        let at = cluster.nodes[2].state().calls + 1;
        cluster.nodes[2].state().fail_call = Some((at, refusal));
        assert_eq!(append(1).await, Err(meaning));
    }
    let read = cluster.store.read_replica(device(2), VolumeId(7), set, segment(1), 0, 4096).await;
    assert_eq!(read.unwrap_err(), StoreError::NotFound, "not there is not the same as closed for a reader");
    let unknown = device(99);
    let gone = cluster.store.confirm(MemberRef { device: unknown, ..member(0, 1) }).await;
    assert_eq!(gone, Err(StoreError::Unavailable { device: unknown }));
    let request = FlushRequest {
        device: device(3),
        incarnation: Incarnation(1),
        member: Some(member(3, 1)),
        replicas: vec![(segment(1), 4096)],
        shards: Vec::new(),
    };
    cluster.store.flush(request.clone()).await.unwrap();
    assert_eq!(cluster.nodes[3].state().flushed, [request]);
}

#[tokio::test]
async fn appends_start_when_called_not_when_waited_for() {
    let cluster = Cluster::new(rs42(), 0);
    let pending = cluster.store.append(member(1, 1), segment(1), 0, Buf::copied(&[0; 4096]), false);
    assert_eq!(cluster.nodes[1].state().calls, 1);
    drop(pending);
}

#[tokio::test]
async fn every_node_hears_of_deletes_and_registers_even_if_one_is_deaf() {
    let cluster = Cluster::new(rs42(), 3);
    cluster.seal(segment(1), &Random::new(1).bytes(100_000)).await.unwrap();
    cluster.nodes[0].state().is_down = true;
    cluster.store.delete(vec![segment(1)]).await.unwrap();
    let view = RegisterView { volume: VolumeId(7), generation: Generation(2), set: None, deleted: false };
    cluster.store.registered(view).await.unwrap();
    for node in &cluster.nodes[1..] {
        let state = node.state();
        assert_eq!((&*state.deleted, &*state.registered), (&[segment(1)][..], &[view][..]));
        assert!(state.shards.is_empty());
    }
}

#[tokio::test]
async fn a_node_whose_disk_hangs_is_told_and_not_waited_for_once_it_is_called_down() {
    let mut cluster = Cluster::new(rs42(), 0);
    cluster.stall(2, Stall { frees: true, ..Stall::default() });
    let view = RegisterView { volume: VolumeId(7), generation: Generation(2), set: None, deleted: false };
    let mut early = cluster.store.registered(view);
    assert!((&mut early).now_or_never().is_none(), "a node that is up is waited for");
    cluster.update(|map| map.devices.get_mut(&device(2)).unwrap().up = false);
    for reported in [early, cluster.store.registered(view), cluster.store.delete(vec![segment(1)])] {
        assert!(matches!(reported.now_or_never(), Some(Ok(()))));
    }
    let state = cluster.nodes[2].state();
    assert_eq!((state.registered.len(), state.deleted.len()), (2, 1));
}

#[tokio::test]
async fn devices_that_fail_together_count_once() {
    let mut cluster = Cluster::new(rs42(), 0);
    let three = [device(0), device(1), device(2)];
    assert_eq!(cluster.store.domains(&three), 3);
    let rack = cluster.view.devices[&device(0)].domain.clone();
    cluster.view.devices.get_mut(&device(1)).unwrap().domain = rack;
    cluster.pool.set_view(std::sync::Arc::new(cluster.view.clone())).unwrap();
    assert_eq!(cluster.store.domains(&three), 2);
}

#[tokio::test]
async fn owners_hear_of_changes_but_not_of_free_space() {
    let mut cluster = Cluster::new(rs42(), 0);
    let mut changes = cluster.store.changes();
    cluster.take_down(&[1]);
    assert!(changes.has_changed().unwrap());
    changes.borrow_and_update();
    cluster.view.devices.get_mut(&device(0)).unwrap().free = 5;
    cluster.pool.set_view(std::sync::Arc::new(cluster.view.clone())).unwrap();
    assert!(!changes.has_changed().unwrap());
    let mut old = cluster.view.clone();
    old.epoch = xsan_types::Epoch(1);
    cluster.pool.set_view(std::sync::Arc::new(old)).unwrap();
    assert!(
        !changes.has_changed().unwrap() && cluster.store.map_epoch() == cluster.view.epoch,
        "an older map is no news"
    );
}

#[tokio::test]
async fn a_map_that_does_not_fit_is_refused_and_the_old_one_stays() {
    let mut cluster = Cluster::new(rs42(), 0);
    let good = cluster.view.clone();
    cluster.view.table[1].pop();
    assert!(cluster.pool.set_view(std::sync::Arc::new(cluster.view.clone())).is_err());
    cluster.view.table.clear();
    assert!(cluster.pool.set_view(std::sync::Arc::new(cluster.view.clone())).is_err());
    cluster.view = good;
    cluster.seal(segment(1), &[1; 5000]).await.unwrap();
}
