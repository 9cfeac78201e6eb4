//! Repairs are bounded per disk, and use the disks that can work (docs/design/placement.md#rebuild).

use crate::cluster::{Cluster, segment};
use crate::fake::Stall;
use futures::future::join_all;
use lsm_block::store::{Holes, SegmentStore};
use std::time::Duration;
use xsan_types::{PgId, Random, Scheme, SegmentName, ShardIndex, VolumeId};
use xsan_wire::node::Priority;

const BYTES: usize = 300_000;

/// Seals segments while a node is down.
async fn seal_without(cluster: &mut Cluster, node: usize, names: impl IntoIterator<Item = SegmentName>) {
    cluster.take_down(&[node]);
    for name in names {
        cluster.seal(name, &Random::new(1).bytes(BYTES)).await.unwrap();
    }
    cluster.bring_up_all();
}

fn fill(cluster: &Cluster, name: SegmentName, index: u8) -> impl Future<Output = bool> + use<> {
    let filled = cluster.store.repair_holes(name, BYTES as u64, Holes(vec![ShardIndex(index)]));
    async { filled.await == Ok(Holes::default()) }
}

fn reads(cluster: &Cluster) -> Vec<u64> {
    cluster.nodes.iter().map(|node| node.state().reads).collect()
}

#[tokio::test]
async fn a_stalled_disk_holds_up_neither_repairs_on_other_disks_nor_seals() {
    // The memory suffices for the repairs that run, but not for all that wait.
    let mut cluster = Cluster::with(Scheme::rs(2, 1).unwrap(), 3, |config| config.limits.bytes = 4 << 20);
    let elsewhere = SegmentName { pg: PgId { index: 3, ..segment(0).pg }, ..segment(0) };
    seal_without(&mut cluster, 2, (1..=20).map(segment)).await;
    seal_without(&mut cluster, 5, [elsewhere]).await;
    cluster.stall(0, Stall { reads: true, ..Stall::default() });
    let stalled: Vec<_> = (1..=20).map(|number| fill(&cluster, segment(number), 2)).collect();
    cluster.until(|cluster| reads(cluster)[0] >= 4).await;
    assert!(fill(&cluster, elsewhere, 2).await);
    cluster.seal(segment(21), &Random::new(2).bytes(BYTES)).await.unwrap();
    assert_eq!(reads(&cluster)[0], 4, "a disk gets a few shards at a time");
    cluster.stall(0, Stall::default());
    assert!(join_all(stalled).await.into_iter().all(|is_filled| is_filled));
}

#[tokio::test]
async fn a_source_that_does_not_answer_is_avoided() {
    let mut cluster = Cluster::new(Scheme::rs(4, 2).unwrap(), 0);
    seal_without(&mut cluster, 4, (0..4).map(segment)).await;
    cluster.stall(0, Stall { reads: true, ..Stall::default() });
    let _stalled = fill(&cluster, segment(0), 4);
    cluster.until(|cluster| reads(cluster)[0] == 1).await;
    for number in 1..4 {
        assert!(fill(&cluster, segment(number), 4).await);
    }
    assert_eq!(reads(&cluster), [1, 4, 4, 4, 0, 3], "one read per source");
}

#[tokio::test]
async fn no_source_is_read_for_a_shard_that_an_interrupted_repair_has_written() {
    let mut cluster = Cluster::new(Scheme::rs(2, 1).unwrap(), 0);
    seal_without(&mut cluster, 2, [segment(1)]).await;
    for _ in 0..2 {
        assert!(fill(&cluster, segment(1), 2).await);
        assert_eq!(reads(&cluster), [1, 1, 0]);
    }
}

#[tokio::test]
async fn a_shard_at_the_target_counts_as_repaired_only_if_it_is_intact_and_flushed() {
    let mut cluster = Cluster::new(Scheme::rs(2, 1).unwrap(), 0);
    seal_without(&mut cluster, 2, [segment(1)]).await;
    assert!(fill(&cluster, segment(1), 2).await);
    let intact = cluster.shard(segment(1), 2).unwrap().bytes;
    cluster.damage(segment(1), 2, 10);
    assert!(fill(&cluster, segment(1), 2).await);
    assert!(cluster.shard(segment(1), 2).unwrap().bytes == intact);

    // The device shows a shard before its flush.
    cluster.stall(2, Stall { puts: true, ..Stall::default() });
    let unflushed = fill(&cluster, segment(1), 2);
    assert_eq!(cluster.env.timeout(Duration::from_millis(20), unflushed).await, None);
}

#[tokio::test]
async fn a_repair_is_urgent_once_a_second_device_of_its_segment_is_offline() {
    let mut cluster = Cluster::new(Scheme::rs(4, 2).unwrap(), 0);
    seal_without(&mut cluster, 2, [1, 2].map(segment)).await;
    assert!(fill(&cluster, segment(1), 2).await);
    cluster.take_down(&[0]);
    assert!(fill(&cluster, segment(2), 2).await);
    assert_eq!(cluster.nodes[1].state().read_priorities, [Priority::Rebuild, Priority::Urgent]);
}

#[tokio::test]
async fn one_volume_may_use_all_disks_and_several_share_them() {
    let [few, many] = [3, 9].map(|spare| Cluster::new(Scheme::rs(2, 1).unwrap(), spare));
    let alone = many.store.repairs_at_once();
    assert_eq!(alone, 2 * few.store.repairs_at_once());
    let _offered = [1, 2].map(|id| fill(&many, SegmentName { volume: VolumeId(id), ..segment(1) }, 2));
    assert_eq!(many.store.repairs_at_once(), alone / 2);
}

#[tokio::test]
async fn repair_reads_in_bulk_and_guests_do_not() {
    let mut cluster = Cluster::new(Scheme::rs(2, 1).unwrap(), 0);
    seal_without(&mut cluster, 2, [segment(1)]).await;
    cluster.read_blocks(segment(1), &Random::new(1).bytes(BYTES), 0, 4096).await.unwrap();
    assert!(fill(&cluster, segment(1), 2).await);
    let state = cluster.nodes[0].state();
    assert_eq!((state.reads, state.bulk_reads), (2, 1));
}
