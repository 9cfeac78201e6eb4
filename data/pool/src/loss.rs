//! Whether a placement group has lost more disks than its scheme tolerates (docs/design/writes.md#lost-rows).

use crate::view::View;
use futures::future::join_all;
use lsm_block::store::GroupLoss;
use std::sync::Arc;
use xsan_types::{DeviceId, PgId, Scheme};

/// Positions none of whose places was marked lost.
fn kept(view: &View, scheme: Scheme, pg: PgId) -> impl Iterator<Item = usize> {
    (0..scheme.width()).filter(move |index| !view.map.given_up.contains(&(view.row(pg), *index)))
}

/// Whether rows may be opened in a group. A disk that was marked lost before they were written must not count against them.
pub(crate) fn takes_rows(view: &View, scheme: Scheme, pg: PgId) -> bool {
    kept(view, scheme, pg).count() == scheme.width()
}

/// See `SegmentStore::group_loss`.
pub(crate) async fn of_group(view: Arc<View>, scheme: Scheme, pg: PgId) -> GroupLoss {
    if kept(&view, scheme, pg).count() < scheme.k() {
        return GroupLoss::MarkedLost;
    }
    let failed = join_all(kept(&view, scheme, pg).map(|index| failed_holder(&view, pg, index))).await;
    let well = failed.iter().filter(|failed| failed.is_none()).count();
    match failed.into_iter().flatten().next() {
        Some(device) if well < scheme.k() => GroupLoss::Failed(device),
        _ => GroupLoss::Tolerated,
    }
}

/// A place of a position, present or past, whose node does not say that its disk is well.
/// One that is offline counts: its node may have heard that it was marked lost before this map has.
async fn failed_holder(view: &View, pg: PgId, index: usize) -> Option<DeviceId> {
    let mut holders = view.former_holders(pg, index);
    holders.extend(view.position(pg, index));
    for link in holders {
        let reported = if link.up { link.node.devices().await.unwrap_or_default() } else { Vec::new() };
        if !reported.iter().any(|status| status.device == link.device && !status.failed) {
            return Some(link.device);
        }
    }
    None
}
