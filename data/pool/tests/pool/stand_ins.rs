//! A segment that is sealed during an outage keeps its redundancy (docs/design/writes.md#stand-ins).

use crate::cluster::{Cluster, aligned, device, segment};
use crate::fake::CAPACITY;
use futures::FutureExt;
use lsm_block::store::stand_ins::{id_of, original};
use lsm_block::store::{CopyOf, Holes, SegmentStore, StoreError};
use std::sync::Arc;
use xsan_pool::{Protection, StandIns, VolumeStore};
use xsan_types::{Incarnation, MemberRef, Random, Scheme, SetId, ShardId, ShardIndex};

const BYTES: usize = 300_000;

struct Outage {
    cluster: Cluster,
    store: VolumeStore,
    body: Vec<u8>,
}

fn holes(positions: &[usize]) -> Holes {
    Holes(positions.iter().map(|&index| ShardIndex(index as u8)).collect())
}

fn rs(k: u8, m: u8) -> Scheme {
    Scheme::rs(k, m).unwrap()
}

impl Outage {
    fn new(scheme: Scheme, spare: usize, offline: &[usize]) -> Self {
        let mut cluster = Cluster::new(scheme, spare);
        cluster.take_down(offline);
        let store = crate::cluster::store_of(&cluster.pool);
        Self { cluster, store, body: Random::new(1).bytes(BYTES) }
    }

    async fn sealed(scheme: Scheme, spare: usize, offline: &[usize]) -> Self {
        let outage = Self::new(scheme, spare, offline);
        assert_eq!(outage.seal().await, Ok(holes(offline)));
        outage
    }

    async fn seal(&self) -> Result<Holes, StoreError> {
        self.store.seal(segment(1), vec![aligned(&self.body)]).await
    }

    async fn fill(&self, missing: &[usize]) -> Result<Holes, StoreError> {
        self.store.repair_holes(segment(1), BYTES as u64, holes(missing)).await
    }

    async fn read(&self) -> Result<(), StoreError> {
        let found = self.cluster.read_whole(segment(1), &self.body, 0, BYTES).await?;
        assert!(*found == *self.body);
        Ok(())
    }

    fn wipe(&self, node: usize) {
        self.cluster.nodes[node].state().shards.clear();
    }

    fn set_used(&self, bytes: u64) {
        self.cluster.nodes.iter().for_each(|node| node.state().used = bytes);
    }

    fn stand_ins(&self) -> usize {
        let count = |node: &Arc<crate::fake::FakeNode>| {
            node.state().shards.keys().filter(|shard| original(shard.segment).is_some()).count()
        };
        self.cluster.nodes.iter().map(count).sum()
    }
}

#[test]
fn the_names_of_stand_ins_are_stable() {
    let mut name = segment(1);
    name.pg.index = (1 << 20) - 1;
    let id = id_of(name, ShardIndex(63));
    assert_eq!(id.segment.pg.index, 0xbf0f_ffff);
    assert_eq!(original(id.segment), Some(ShardId { segment: name, index: ShardIndex(63) }));
    assert_eq!(original(name), None);
}

#[tokio::test]
async fn a_segment_sealed_during_an_outage_survives_the_loss_of_any_m_hosts() {
    let cases = [
        (rs(2, 1), 0, &[2][..], 2),
        (rs(2, 1), 0, &[0], 2),
        (rs(2, 1), 1, &[1], 1),
        (rs(4, 2), 0, &[3], 3),
        (rs(4, 2), 0, &[0, 5], 6),
        (rs(4, 2), 1, &[0, 5], 4),
        (Scheme::replica(2).unwrap(), 1, &[0], 1),
        (Scheme::replica(3).unwrap(), 2, &[0, 1], 2),
    ];
    for (scheme, spare, offline, stand_ins) in cases {
        let (hosts, m) = (scheme.width() + spare, scheme.tolerates());
        for lost in (0u32..1 << hosts).filter(|lost| lost.count_ones() as usize == m) {
            let why = format!("{scheme}, {spare} spare, {offline:?} offline, {lost:b} lost");
            let mut outage = Outage::sealed(scheme, spare, offline).await;
            assert_eq!((outage.stand_ins(), outage.store.protection().survives), (stand_ins, Some(m)), "{why}");
            let lost: Vec<usize> = (0..hosts).filter(|host| lost >> host & 1 == 1).collect();
            lost.iter().for_each(|&host| outage.wipe(host));
            outage.cluster.bring_up_all();
            outage.cluster.check_reads(segment(1), &outage.body, &mut Random::new(2), 2, &why).await;

            let missing: Vec<usize> =
                (0..scheme.width()).filter(|at| offline.contains(at) || lost.contains(at)).collect();
            assert_eq!(outage.fill(&missing).await, Ok(holes(&[])), "{why}");
            assert_eq!((outage.stand_ins(), outage.store.protection()), (0, Protection::default()), "{why}");
            assert_eq!(outage.read().await, Ok(()), "{why}");
        }
    }
}

#[tokio::test]
async fn data_whose_stand_in_may_be_offline_is_not_called_lost() {
    let mut outage = Outage::sealed(rs(2, 1), 1, &[2]).await;
    outage.cluster.bring_up_all();
    outage.wipe(0);
    outage.cluster.take_down(&[3]);
    assert_eq!(outage.read().await, Err(StoreError::Unavailable { device: device(3) }));
    assert_eq!(outage.fill(&[0, 2]).await, Err(StoreError::Unavailable { device: device(3) }));
    outage.cluster.bring_up_all();
    assert_eq!(outage.read().await, Ok(()));
    outage.wipe(3);
    assert_eq!(outage.read().await, Err(StoreError::NotFound));
}

#[tokio::test]
async fn a_damaged_copy_whose_stand_in_is_offline_is_not_called_corrupt() {
    let mut outage = Outage::sealed(Scheme::replica(2).unwrap(), 1, &[1]).await;
    outage.cluster.bring_up_all();
    outage.cluster.damage(segment(1), 0, 5);
    outage.cluster.take_down(&[2]);
    assert_eq!(outage.read().await, Err(StoreError::Unavailable { device: device(2) }));
    outage.cluster.bring_up_all();
    assert_eq!(outage.read().await, Ok(()));
}

#[tokio::test]
async fn another_disk_of_the_same_host_stands_in_for_a_failed_one() {
    let mut outage = Outage::new(Scheme::replica(2).unwrap(), 1, &[1]);
    outage.cluster.update(|view| view.devices.get_mut(&device(2)).unwrap().domain = "host-1".into());
    assert_eq!(outage.seal().await, Ok(holes(&[1])));
    assert_eq!(outage.fill(&[1]).await, Ok(holes(&[1])));
    assert_eq!((outage.stand_ins(), outage.store.protection().survives), (1, Some(1)));
    outage.wipe(0);
    assert_eq!(outage.read().await, Ok(()));
}

#[tokio::test]
async fn a_damaged_stand_in_is_passed_over_and_can_be_computed() {
    let outage = Outage::sealed(rs(2, 1), 0, &[1]).await;
    let id = id_of(segment(1), ShardIndex(1));
    let right = outage.cluster.nodes[0].state().shards[&id].clone();
    let computed = outage.cluster.pool.compute_shard(id, right.bytes.len() as u64).await;
    assert_eq!(computed.map(|(_, hash)| hash), Ok(right.hash));
    outage.cluster.nodes[0].state().shards.get_mut(&id).unwrap().bytes[5] ^= 1;
    outage.cluster.nodes[2].state().shards.retain(|shard, _| *shard == id);
    assert_eq!(outage.read().await, Ok(()));
}

#[tokio::test]
async fn a_seal_that_would_survive_no_failure_is_refused() {
    let outage = Outage::new(Scheme::replica(2).unwrap(), 0, &[1]);
    assert_eq!(outage.seal().await, Err(StoreError::TooFew { found: 1, needed: 2 }));
}

impl Outage {
    /// Begins a guest's segment 1 under a waiver.
    fn waive(&self) {
        self.cluster.pool.waive_stand_ins(true);
        let xsan_types::SegmentName { volume, generation, .. } = segment(1);
        // Until the first write, all seals count as those of a takeover.
        let member =
            MemberRef { device: device(0), volume, set: SetId { generation, number: 0 }, incarnation: Incarnation(0) };
        drop(self.store.append(member, segment(1), 0, aligned(&[0; 4096]), false));
        self.store.choose_pg(segment(1).volume, 1);
    }

    async fn copy(&self, number: u64, source: u64) -> Result<Holes, StoreError> {
        let of = CopyOf { sources: vec![segment(source)], unsealed_bytes: 0 };
        self.store.seal_copy(segment(number), vec![aligned(&self.body)], of).await
    }
}

#[tokio::test]
async fn without_space_the_setting_decides_and_either_outcome_is_reported() {
    let mut outage = Outage::new(rs(2, 1), 0, &[2]);
    outage.waive();
    assert_eq!(outage.seal().await, Ok(holes(&[2])));
    assert_eq!(outage.store.protection(), Protection { survives: Some(0), unprotected: 1, is_waiting: false });

    outage.cluster.update(|view| view.stand_ins = StandIns::Required);
    outage.set_used(CAPACITY - 4096);
    assert_eq!(outage.seal().await, Err(StoreError::NoSpace));
    assert!(outage.store.protection().is_waiting);
    outage.set_used(CAPACITY / 100 * 95);
    assert_eq!(outage.seal().await, Ok(holes(&[2])));
    assert_eq!(outage.store.protection(), Protection { survives: Some(1), unprotected: 0, is_waiting: false });
}

#[tokio::test]
async fn a_waiver_applies_neither_to_the_index_nor_to_a_segment_that_was_begun_before_it() {
    let outage = Outage::new(rs(2, 1), 0, &[2]);
    outage.waive();
    outage.store.choose_index_pg(segment(2).volume, 2);
    for (number, survives) in [(0, 1), (1, 0), (2, 1)] {
        outage.store.seal(segment(number), vec![aligned(&outage.body)]).await.unwrap();
        assert_eq!(outage.store.redundancy(segment(number)), survives, "segment {number}");
    }
}

#[tokio::test]
async fn a_copy_lacks_stand_ins_only_if_its_sources_do() {
    let (outage, complete) = (Outage::new(rs(2, 1), 0, &[2]), 9);
    outage.waive();
    outage.seal().await.unwrap();
    outage.set_used(CAPACITY - (200 << 20));
    assert_eq!(outage.copy(2, complete).await, Err(StoreError::NoSpace), "the rest of the reserve is for checkpoints");
    outage.set_used(CAPACITY - (500 << 20));
    for (number, source, survives) in [(3, complete, 1), (4, 3, 1), (5, 1, 0)] {
        assert_eq!(outage.copy(number, source).await, Ok(holes(&[2])));
        assert_eq!(outage.store.redundancy(segment(number)), survives, "the copy of {source}");
    }
}

#[tokio::test]
async fn two_replicas_never_replace_three() {
    let outage = Outage::sealed(Scheme::replica(3).unwrap(), 0, &[2]).await;
    assert!(matches!(outage.copy(2, 9).await, Err(StoreError::TooFew { .. })));
    assert_eq!(outage.copy(3, 1).await, Ok(holes(&[2])));
}

#[tokio::test]
async fn stand_ins_are_added_when_the_waiver_ends() {
    let outage = Outage::new(rs(2, 1), 0, &[2]);
    outage.waive();
    outage.seal().await.unwrap();
    outage.cluster.pool.waive_stand_ins(false);
    assert_eq!(outage.fill(&[2]).await, Ok(holes(&[2])));
    assert_eq!(outage.store.protection(), Protection { survives: Some(1), unprotected: 0, is_waiting: false });
    outage.wipe(0);
    assert_eq!(outage.read().await, Ok(()));
}

#[tokio::test]
async fn a_full_pool_keeps_its_stand_ins() {
    let mut outage = Outage::sealed(rs(2, 1), 0, &[2]).await;
    outage.set_used(CAPACITY);
    outage.cluster.update(|view| view.devices.values_mut().filter(|it| it.up).for_each(|it| it.is_full = true));
    outage.waive();
    // Fake nodes answer at once: the first poll gets as far as the wait.
    assert!(outage.store.wait_for_space().now_or_never().is_none());
    assert_eq!((outage.stand_ins(), outage.store.protection().unprotected), (2, 0));
}

#[tokio::test]
async fn stand_ins_are_deleted_with_their_segment() {
    let outage = Outage::sealed(rs(2, 1), 0, &[2]).await;
    outage.store.delete(vec![segment(1)]).await.unwrap();
    assert_eq!((outage.stand_ins(), outage.store.protection()), (0, Protection::default()));
}

#[tokio::test]
async fn a_shard_outside_its_position_keeps_a_segment_from_being_lost() {
    let outage = Outage::sealed(rs(2, 1), 1, &[]).await;
    let moved = outage.cluster.shard(segment(1), 1).unwrap();
    [1, 2].into_iter().for_each(|node| outage.wipe(node));
    assert!(outage.read().await.is_err());
    outage.cluster.nodes[3].state().shards.insert(ShardId { segment: segment(1), index: ShardIndex(1) }, moved);
    assert_eq!(outage.read().await, Ok(()));
    assert_eq!(outage.fill(&[1, 2]).await, Ok(holes(&[])));
}
