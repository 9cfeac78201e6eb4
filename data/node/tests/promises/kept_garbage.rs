//! A device frees nothing that another history of the metadata may need, and catches up afterwards.

use super::*;
use std::sync::atomic::{AtomicBool, Ordering};
use xsan_node::GarbagePolicy;

const STAND_IN: u64 = 9;

struct Switch(AtomicBool);

impl GarbagePolicy for Switch {
    fn keeps(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    fn is_reusable(&self, name: SegmentName) -> bool {
        name.number == STAND_IN
    }
}

async fn has(node: &Node, number: u64) -> bool {
    node.shard_info(DEVICE, shard(number).shard).await.is_ok()
}

#[test]
fn no_request_frees_older_data_while_garbage_is_kept_and_none_is_forgotten() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let (node, switch) = (bench.open(&env).await, Arc::new(Switch(AtomicBool::new(true))));
        let at = member(&node).await.unwrap();
        for number in [1, 2, STAND_IN] {
            node.put_shard(shard(number)).await.unwrap();
        }
        node.set_garbage_policy(Arc::<Switch>::clone(&switch));

        node.delete_segments(vec![segment(1), segment(STAND_IN)]).await.unwrap();
        node.put_shard(shard(3)).await.unwrap();
        node.delete_segments(vec![segment(3)]).await.unwrap();
        node.free_misplaced(DEVICE, vec![shard(2).shard], Epoch(1)).await.expect_err("it is kept");
        let taken = RegisterView { volume: VOLUME, generation: Generation(2), set: None, deleted: false };
        for view in [taken, RegisterView { deleted: true, ..taken }, taken] {
            node.registered(view).await.unwrap();
            node.confirm(at).await.expect_err("the former owner is stopped all the same");
        }
        assert!(has(&node, 1).await && has(&node, 2).await && !has(&node, 3).await && !has(&node, STAND_IN).await);
        let status = node.devices().await.unwrap()[0];
        assert!(status.members == 1 && status.used > 0, "kept garbage takes space");

        switch.0.store(false, Ordering::Relaxed);
        let freed = async {
            while has(&node, 1).await || has(&node, 2).await || node.devices().await.unwrap()[0].members > 0 {
                env.sleep(Duration::from_millis(20)).await;
            }
        };
        env.timeout(Duration::from_secs(60), freed).await.expect("everything is freed");
    });
}
