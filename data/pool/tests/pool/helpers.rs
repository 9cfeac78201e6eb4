//! Nodes compute the shards that they miss, and the owner does what they do not (docs/design/placement.md#helpers).

use crate::cluster::{Cluster, device, segment};
use futures::future::join_all;
use lsm_block::store::{Holes, SegmentStore, StoreError};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use xsan_env::BufPool;
use xsan_env::runtime::BoxFuture;
use xsan_pool::{Helper, Order, Pool, PoolConfig};
use xsan_types::{Epoch, PoolId, Random, Scheme, ShardIndex};

const BYTES: u64 = 300_000;
/// The node that was offline.
const LACKING: usize = 4;

/// Takes orders as it is told to.
struct Taking<F>(F);

impl<F: Fn(Order) -> BoxFuture<'static, Option<Holes>> + Send + Sync + 'static> Helper for Taking<F> {
    fn repair(&self, order: Order, _: Duration) -> BoxFuture<'static, Option<Holes>> {
        self.0(order)
    }
}

fn carried_out_by(pool: &Arc<Pool>) -> impl Fn(Order) -> BoxFuture<'static, Option<Holes>> + use<> {
    let pool = Arc::clone(pool);
    move |order| {
        let pool = Arc::clone(&pool);
        Box::pin(async move { pool.help(order).await })
    }
}

fn missing() -> Holes {
    Holes(vec![ShardIndex(LACKING as u8)])
}

/// Segment 0 is whole. So many others have the same bytes, and miss a position.
async fn with_holes(segments: u64) -> Cluster {
    let mut cluster = Cluster::new(Scheme::rs(4, 2).unwrap(), 0);
    let body = Random::new(1).bytes(BYTES as usize);
    cluster.seal(segment(0), &body).await.unwrap();
    cluster.take_down(&[LACKING]);
    for number in 1..=segments {
        assert_eq!(cluster.seal(segment(number), &body).await, Ok(missing()));
    }
    cluster.bring_up_all();
    cluster
}

impl Cluster {
    /// The pool of another process, under the same map.
    fn other_pool(&self) -> Arc<Pool> {
        let config = PoolConfig::new(PoolId(1), "other", self.pool.scheme());
        Arc::new(Pool::new(self.env.clone(), config, Arc::new(self.view.clone()), BufPool::new(0, 4 << 20)).unwrap())
    }

    /// Under the same epoch.
    fn set_helper(&self, of: &Arc<Pool>, helper: impl Helper) {
        let mut view = self.view.clone();
        view.devices.get_mut(&device(LACKING)).unwrap().helper = Some(Arc::new(helper));
        of.set_view(Arc::new(view)).unwrap();
    }

    fn is_filled(&self, number: u64) -> bool {
        self.shard(segment(number), LACKING)
            .is_some_and(|shard| shard.bytes == self.shard(segment(0), LACKING).unwrap().bytes)
    }
}

#[tokio::test]
async fn the_owner_reads_nothing_of_a_segment_that_a_helper_fills() {
    let cluster = with_holes(1).await;
    cluster.set_helper(&cluster.pool, Taking(carried_out_by(&cluster.other_pool())));
    assert_eq!(cluster.store.repair_holes(segment(1), BYTES, missing()).await, Ok(Holes::default()));
    assert!(cluster.is_filled(1));
    assert_eq!(cluster.pool.stats().shard_reads, 0);
}

#[tokio::test]
async fn the_owner_fills_what_a_helper_refuses_or_leaves() {
    let cluster = with_holes(2).await;
    for (number, answer) in [(1, None), (2, Some(missing()))] {
        cluster.set_helper(&cluster.pool, Taking(move |_| Box::pin(std::future::ready(answer.clone())) as _));
        assert_eq!(cluster.store.repair_holes(segment(number), BYTES, missing()).await, Ok(Holes::default()));
        assert!(cluster.is_filled(number));
    }
}

#[tokio::test]
async fn a_segment_that_is_lost_is_called_so_though_there_is_a_helper() {
    let cluster = with_holes(1).await;
    cluster.lose_stand_ins();
    cluster.set_helper(&cluster.pool, Taking(carried_out_by(&cluster.other_pool())));
    [0, 1].into_iter().for_each(|index| cluster.damage(segment(1), index, 10));
    let filled = cluster.store.repair_holes(segment(1), BYTES, missing()).await;
    assert_eq!(filled, Err(StoreError::Corrupt { segment: segment(1), offset: 0 }));
}

#[tokio::test]
async fn a_new_map_ends_an_order_and_only_a_segment_that_is_urgent_then_keeps_its_turn() {
    for (offline, left) in [(&[][..], missing()), (&[0][..], Holes::default())] {
        let mut cluster = with_holes(1).await;
        let asked = Arc::new(Notify::new());
        let hears = Arc::clone(&asked);
        let silent = move |_| {
            hears.notify_one();
            Box::pin(std::future::pending()) as _
        };
        cluster.set_helper(&cluster.pool, Taking(silent));
        let fill = cluster.store.repair_holes(segment(1), BYTES, missing());
        asked.notified().await;
        cluster.take_down(offline);
        assert_eq!(cluster.env.timeout(Duration::from_secs(60), fill).await, Some(Ok(left)));
    }
}

#[tokio::test]
async fn a_helper_writes_nothing_under_another_map_or_for_an_order_that_makes_no_sense() {
    let cluster = with_holes(1).await;
    let epoch = cluster.view.epoch;
    let order = Order { segment: segment(1), segment_bytes: BYTES, missing: missing().0, epoch };
    for wrong in [
        Order { epoch: Epoch(epoch.0 - 1), ..order.clone() },
        Order { epoch: epoch.next(), ..order.clone() },
        Order { segment_bytes: u64::MAX, ..order.clone() },
        Order { segment_bytes: 0, ..order.clone() },
        Order { segment_bytes: BYTES * 2, ..order.clone() },
        Order { missing: vec![ShardIndex(200)], ..order.clone() },
        Order { missing: (0..6).map(ShardIndex).collect(), ..order.clone() },
    ] {
        let left = cluster.pool.help(wrong.clone()).await.map_or(missing().0, |left| left.0);
        assert!(left == missing().0 && cluster.shard(segment(1), LACKING).is_none(), "{wrong:?}");
    }
    assert_eq!(cluster.pool.help(order).await, Some(Holes::default()));
}

#[tokio::test]
async fn two_owners_that_help_each_other_do_not_wait_for_each_other() {
    let cluster = with_holes(32).await;
    let pools = [Arc::clone(&cluster.pool), cluster.other_pool()];
    let answers = Arc::new(std::sync::Mutex::new(Vec::new()));
    for (owner, helper) in [(0, 1), (1, 0)] {
        let (help, answers) = (carried_out_by(&pools[helper]), Arc::clone(&answers));
        let noted = move |order| {
            let (filled, answers) = (help(order), Arc::clone(&answers));
            Box::pin(async move { filled.await.inspect(|filled| answers.lock().unwrap().push(filled.clone())) }) as _
        };
        cluster.set_helper(&pools[owner], Taking(noted));
    }
    let stores = pools.each_ref().map(crate::cluster::store_of);
    join_all((1..=32).map(|number| stores[number as usize % 2].repair_holes(segment(number), BYTES, missing()))).await;
    assert_eq!(answers.lock().unwrap().len(), 32, "helpers have run out of time");
    assert!((1..=32).all(|number| cluster.is_filled(number)));
}

#[tokio::test]
async fn the_nodes_of_the_sources_share_the_computing_and_spare_the_link_of_the_target() {
    let cluster = with_holes(5).await;
    let (asked, mut view) = (Arc::new(std::sync::Mutex::new(Vec::new())), cluster.view.clone());
    for (node, device) in view.devices.values_mut().enumerate() {
        let (help, asked) = (carried_out_by(&cluster.other_pool()), Arc::clone(&asked));
        device.helper = Some(Arc::new(Taking(move |order| {
            asked.lock().unwrap().push(node);
            help(order)
        })));
    }
    cluster.pool.set_view(Arc::new(view)).unwrap();
    for number in 1..=5 {
        assert_eq!(cluster.store.repair_holes(segment(number), BYTES, missing()).await, Ok(Holes::default()));
        assert!(cluster.is_filled(number));
    }
    assert_eq!(*asked.lock().unwrap(), [1, 2, 3, 5, 0]);
}
