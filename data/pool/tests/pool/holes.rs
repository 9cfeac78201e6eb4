//! Positions a seal had to leave out are rebuilt, from verified sources only.

use crate::cluster::{Cluster, device, schemes, segment};
use crate::fake::CAPACITY;
use lsm_block::store::{Holes, SegmentStore, StoreError};
use xsan_types::{Random, Scheme, ShardId, ShardIndex};

#[tokio::test]
async fn holes_are_filled_with_the_very_bytes_a_seal_would_have_written() {
    let mut dice = Random::new(1);
    for scheme in schemes().into_iter().filter(|scheme| scheme.tolerates() > 0) {
        for length in [4096, 100_000, 3_000_000] {
            let mut cluster = Cluster::new(scheme, 1);
            let body = dice.bytes(length);
            cluster.seal(segment(2), &body).await.unwrap();
            cluster.take_down(&dice.choose(scheme.tolerates(), scheme.width()));
            let holes = cluster.seal(segment(1), &body).await.unwrap();
            assert_eq!(holes.0.len(), scheme.tolerates());
            let still = cluster.store.repair_holes(segment(1), length as u64, holes.clone()).await.unwrap();
            assert_eq!(still, holes, "their devices are offline");
            cluster.bring_up_all();
            let still = cluster.store.repair_holes(segment(1), length as u64, holes).await.unwrap();
            assert_eq!(still, Holes::default());
            for index in 0..scheme.width() {
                let (whole, filled) = (cluster.shard(segment(2), index), cluster.shard(segment(1), index));
                let (whole, filled) = (whole.unwrap(), filled.unwrap());
                assert!(whole.bytes == filled.bytes && whole.hash == filled.hash, "{scheme} {length} {index}");
            }
            assert_eq!(cluster.pool.stats().holes_filled, scheme.tolerates() as u64);
        }
    }
}

#[tokio::test]
async fn a_shard_with_a_wrong_hash_is_never_a_source() {
    let mut cluster = Cluster::new(Scheme::rs(4, 2).unwrap(), 0);
    let body = Random::new(2).bytes(2_000_000);
    cluster.seal(segment(2), &body).await.unwrap();
    cluster.take_down(&[4]);
    let holes = cluster.seal(segment(1), &body).await.unwrap();
    cluster.bring_up_all();
    cluster.damage(segment(1), 1, 400_000);
    assert_eq!(cluster.store.repair_holes(segment(1), body.len() as u64, holes).await, Ok(Holes::default()));
    let filled = cluster.shard(segment(1), 4).unwrap();
    assert!(filled.bytes == cluster.shard(segment(2), 4).unwrap().bytes);
    assert_eq!(cluster.pool.stats().bad_sources, 1);
}

#[tokio::test]
async fn too_few_good_sources_are_an_error_and_nothing_is_written() {
    let mut cluster = Cluster::new(Scheme::rs(4, 2).unwrap(), 0);
    let body = Random::new(3).bytes(2_000_000);
    cluster.take_down(&[0, 5]);
    let holes = cluster.seal(segment(1), &body).await.unwrap();
    cluster.bring_up_all();
    cluster.lose_stand_ins();
    cluster.damage(segment(1), 3, 10);
    let filled = cluster.store.repair_holes(segment(1), body.len() as u64, holes.clone()).await;
    assert_eq!(filled, Err(StoreError::Corrupt { segment: segment(1), offset: 0 }));
    assert!(cluster.shard(segment(1), 0).is_none() && cluster.shard(segment(1), 5).is_none());
    cluster.take_down(&[2]);
    let filled = cluster.store.repair_holes(segment(1), body.len() as u64, holes).await;
    assert_eq!(filled, Err(StoreError::TooFew { found: 3, needed: 4 }));
}

#[tokio::test]
async fn a_segment_is_not_lost_if_a_shard_has_arrived_that_was_noted_as_missing() {
    let mut cluster = Cluster::new(Scheme::rs(4, 2).unwrap(), 0);
    let (body, holes) =
        (Random::new(3).bytes(500_000), |holes: &[u8]| Holes(holes.iter().copied().map(ShardIndex).collect()));
    cluster.take_down(&[0, 5]);
    cluster.seal(segment(1), &body).await.unwrap();
    cluster.bring_up_all();
    cluster.lose_stand_ins();
    let fill = |noted| cluster.store.repair_holes(segment(1), body.len() as u64, noted);
    assert_eq!(fill(holes(&[0, 2, 5])).await, Ok(holes(&[0, 5])));
    assert_eq!(fill(holes(&[0, 5])).await, Ok(holes(&[])));
}

fn shard_id(index: usize) -> ShardId {
    ShardId { segment: segment(1), index: ShardIndex(index as u8) }
}

/// Flips bits of a sealed segment at these positions and offsets, and asks for each of its shards.
async fn assert_all_shards_are_computed(scheme: Scheme, flips: impl Iterator<Item = (usize, usize)>) {
    let cluster = Cluster::new(scheme, 0);
    cluster.seal(segment(1), &Random::new(8).bytes(2_000_000)).await.unwrap();
    let right: Vec<_> = (0..scheme.width()).map(|index| cluster.shard(segment(1), index).unwrap()).collect();
    flips.for_each(|(index, offset)| cluster.damage(segment(1), index, offset));
    for (index, right) in right.iter().enumerate() {
        let computed = cluster.pool.compute_shard(shard_id(index), right.bytes.len() as u64).await;
        let (pieces, hash) = computed.unwrap_or_else(|error| panic!("{scheme}, shard {index}: {error}"));
        let bytes: Vec<u8> = pieces.iter().flat_map(|piece| piece.iter().copied()).collect();
        assert!(bytes == right.bytes && hash == right.hash, "{scheme}, shard {index}");
    }
}

#[tokio::test]
async fn every_shard_is_computed_though_many_blocks_have_flipped_bits_in_several_shards() {
    // Two in each block leave too many choices. Three leave no right one.
    for shards in [2_usize, 3] {
        let in_block = |block: usize| (0..shards).map(move |nth| ((block + nth) % 6, block * 4096 + nth * 100));
        assert_all_shards_are_computed(Scheme::rs(4, 2).unwrap(), (0..6).flat_map(in_block)).await;
    }
}

#[tokio::test]
async fn every_shard_is_computed_though_all_are_damaged_in_different_blocks() {
    for scheme in schemes().into_iter().filter(|scheme| scheme.tolerates() > 0) {
        assert_all_shards_are_computed(scheme, (0..scheme.width()).map(|index| (index, index * 8192 + 5))).await;
    }
}

#[tokio::test]
async fn a_hole_is_filled_beside_damage_as_long_as_every_block_has_k_right_shards() {
    let mut cluster = Cluster::new(Scheme::rs(4, 2).unwrap(), 0);
    let body = Random::new(9).bytes(2_000_000);
    cluster.seal(segment(2), &body).await.unwrap();
    cluster.take_down(&[1]);
    let holes = cluster.seal(segment(1), &body).await.unwrap();
    cluster.bring_up_all();
    cluster.lose_stand_ins();
    // A long run, a flipped bit, and a sector that cannot be read.
    (0..40).for_each(|block| cluster.damage(segment(1), 0, block * 4096));
    cluster.damage(segment(1), 3, 300_000);
    cluster.nodes[5].state().unreadable.insert((shard_id(5), 100));

    cluster.damage(segment(1), 4, 300_001);
    let filled = cluster.store.repair_holes(segment(1), body.len() as u64, holes.clone()).await;
    assert_eq!(filled, Err(StoreError::Corrupt { segment: segment(1), offset: 0 }), "one block has three right ones");
    assert!(cluster.shard(segment(1), 1).is_none());

    // The bit is flipped back.
    cluster.damage(segment(1), 4, 300_001);
    assert_eq!(cluster.store.repair_holes(segment(1), body.len() as u64, holes).await, Ok(Holes::default()));
    assert!(cluster.shard(segment(1), 1).unwrap().bytes == cluster.shard(segment(2), 1).unwrap().bytes);
}

#[tokio::test]
async fn a_source_that_fails_on_the_way_is_replaced() {
    // The question about its shard fails, or the read.
    for call in 1..=2 {
        let mut cluster = Cluster::new(Scheme::rs(4, 2).unwrap(), 0);
        let body = Random::new(4).bytes(1 << 20);
        cluster.take_down(&[4]);
        let holes = cluster.seal(segment(1), &body).await.unwrap();
        cluster.bring_up_all();
        {
            let mut state = cluster.nodes[2].state();
            state.calls = 0;
            state.fail_call = Some((call, xsan_wire::node::NodeError::Unavailable));
        }
        assert_eq!(cluster.store.repair_holes(segment(1), body.len() as u64, holes).await, Ok(Holes::default()));
        cluster.take_down(&[0, 1]);
        cluster.check_reads(segment(1), &body, &mut Random::new(5), 3, "after filling").await;
    }
}

#[tokio::test]
async fn a_hole_is_filled_on_the_device_that_took_the_position_over() {
    let mut cluster = Cluster::new(Scheme::replica(3).unwrap(), 1);
    let body = Random::new(6).bytes(1_000_000);
    cluster.take_down(&[1]);
    let holes = cluster.seal(segment(1), &body).await.unwrap();
    assert_eq!(holes, Holes(vec![ShardIndex(1)]));
    cluster.update(|view| view.table[0][1] = Some(device(3)));
    assert_eq!(cluster.store.repair_holes(segment(1), body.len() as u64, holes).await, Ok(Holes::default()));
    assert!(cluster.shard(segment(1), 1).unwrap().bytes[..1_000_000] == *body);
    assert_eq!(cluster.node_of(segment(1), 1), 3);
}

#[tokio::test]
async fn nothing_is_read_for_a_device_without_space_for_what_it_misses() {
    let mut cluster = Cluster::new(Scheme::rs(4, 2).unwrap(), 0);
    let body = Random::new(7).bytes(2_000_000);
    cluster.take_down(&[4]);
    let holes = cluster.seal(segment(1), &body).await.unwrap();
    cluster.bring_up_all();
    (cluster.nodes[4].state().is_full, cluster.nodes[4].state().used) = (true, CAPACITY);
    assert_eq!(cluster.store.repair_holes(segment(1), body.len() as u64, holes.clone()).await, Ok(holes.clone()));
    assert_eq!(cluster.nodes.iter().map(|node| node.state().reads).sum::<u64>(), 0);
    (cluster.nodes[4].state().is_full, cluster.nodes[4].state().used) = (false, 0);
    assert_eq!(cluster.store.repair_holes(segment(1), body.len() as u64, holes).await, Ok(Holes::default()));
}
