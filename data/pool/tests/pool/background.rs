//! Work that no guest waits for makes way for guests.

use crate::cluster::{Cluster, segment};
use crate::fake::Stall;
use futures::future::join_all;
use lsm_block::store::{Holes, SegmentStore, Work};
use std::sync::Arc;
use std::time::Duration;
use xsan_types::{Random, Scheme};

const SLOW: Duration = Duration::from_millis(20);
/// One read in eight is timed.
const READS: usize = 64;

#[tokio::test]
async fn work_that_can_wait_rests_the_longer_the_slower_it_makes_guests() {
    let cluster = Cluster::new(Scheme::rs(2, 1).unwrap(), 0);
    rests_when_it_slows_guests(&cluster, &cluster).await;
}

#[tokio::test]
async fn work_in_one_pool_makes_way_for_the_guests_of_another_on_the_same_devices() {
    let loads = Arc::default();
    let pool = || Cluster::with(Scheme::rs(2, 1).unwrap(), 0, |config| config.loads = Arc::clone(&loads));
    rests_when_it_slows_guests(&pool(), &pool()).await;
}

/// Guests read of `cluster`, and `working` cleans. Answers how long that waited for its last turn.
pub(crate) async fn slow_guests_down(cluster: &Cluster, working: &Cluster) -> Duration {
    let body = Random::new(1).bytes(1 << 20);
    cluster.seal(segment(9), &body).await.unwrap();
    let read = || join_all((0..READS).map(|_| cluster.read_blocks(segment(9), &body, 0, 4096)));
    read().await;
    let mut waited = Duration::ZERO;
    for _ in 0..4 {
        let asked = cluster.env.now();
        let turn = working.pool.turn(Work::Cleaning).await;
        waited = cluster.env.now().since(asked);
        let is_slow = |reads| (0..3).for_each(|number| cluster.stall(number, Stall { reads, ..Stall::default() }));
        is_slow(true);
        let release = async {
            cluster.env.sleep(SLOW).await;
            is_slow(false);
        };
        let (found, ()) = futures::join!(read(), release);
        assert!(found.iter().all(Result::is_ok));
        drop(turn);
    }
    waited
}

async fn rests_when_it_slows_guests(cluster: &Cluster, working: &Cluster) {
    let waited = slow_guests_down(cluster, working).await;
    assert!(waited > SLOW * 2, "it rested {waited:?}");
    let urgent = cluster.env.timeout(SLOW / 2, working.pool.turn(Work::UrgentCleaning)).await;
    assert!(urgent.is_some(), "what guests wait for does not rest");
    assert!(working.pool.gives_way());
    let _repair = working.pool.turn(Work::UrgentRepair).await;
    assert!(!working.pool.gives_way(), "urgent repair is said to rest");
}

#[tokio::test]
async fn a_repair_waits_for_no_other_once_a_second_device_of_its_segment_is_away() {
    let mut cluster = Cluster::new(Scheme::rs(4, 2).unwrap(), 0);
    cluster.take_down(&[2]);
    let holes = cluster.seal(segment(1), &Random::new(1).bytes(4096)).await.unwrap();
    cluster.bring_up_all();
    let _all_turns = join_all((0..4).map(|_| cluster.pool.turn(Work::Repair))).await;
    let fill = |cluster: &Cluster| cluster.pool.fill_holes(segment(1), 4096, holes.clone());
    assert_eq!(cluster.env.timeout(SLOW, fill(&cluster)).await, None, "it survives a loss, and can wait");
    cluster.take_down(&[0]);
    assert_eq!(cluster.env.timeout(Duration::from_secs(30), fill(&cluster)).await, Some(Ok(Holes::default())));
}

#[tokio::test]
async fn repair_reads_in_bulk_and_guests_do_not() {
    let mut cluster = Cluster::new(Scheme::rs(2, 1).unwrap(), 0);
    let body = Random::new(1).bytes(1 << 20);
    cluster.take_down(&[2]);
    let holes = cluster.seal(segment(1), &body).await.unwrap();
    cluster.bring_up_all();
    cluster.read_blocks(segment(1), &body, 0, 4096).await.unwrap();
    cluster.pool.fill_holes(segment(1), 1 << 20, holes).await.unwrap();
    let state = cluster.nodes[0].state();
    assert!(state.bulk_reads > 0 && state.reads == state.bulk_reads + 1, "{} of {}", state.bulk_reads, state.reads);
}
