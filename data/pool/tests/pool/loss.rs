//! Rows count as never written only while enough disks of their group are known to be well (docs/design/writes.md#lost-rows).

use crate::cluster::{Cluster, device, segment};
use lsm_block::store::{GroupLoss, SegmentStore};
use xsan_types::Scheme;

#[tokio::test]
async fn no_loss_is_called_tolerated_before_the_map_says_what_became_of_disks_that_are_gone() {
    let mut cluster = Cluster::new(Scheme::rs(4, 2).unwrap(), 0);
    let pg = segment(1).pg;
    cluster.take_down(&[0, 1]);
    assert_eq!(cluster.store.group_loss(pg).await, GroupLoss::Tolerated);
    cluster.nodes[2].state().is_down = true;
    assert_eq!(cluster.store.group_loss(pg).await, GroupLoss::Failed(device(0)), "the map has the third one up");
    cluster.take_down(&[2]);
    assert_eq!(cluster.store.group_loss(pg).await, GroupLoss::Failed(device(0)), "the map has it away");
    cluster.update(|view| view.given_up = (0..3).map(|index| (pg.index, index)).collect());
    assert_eq!(cluster.store.group_loss(pg).await, GroupLoss::MarkedLost);
}
