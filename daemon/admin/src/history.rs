//! Ends the wait for hosts that may have a newer history of the metadata (docs/design/history.md).

use crate::handler::{Admin, Answer, Routes};
use axum::Json;
use std::collections::BTreeSet;
use xsan_api::ConfirmedHistory;
use xsan_api::op;
use xsan_cluster::maps::node_name;

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::confirm_history(), confirm)
}

async fn confirm(admin: Admin) -> Answer<ConfirmedHistory> {
    let facts = admin.cluster.facts().await;
    let doubting = || facts.reports().filter(|report| !report.unmet.is_empty());
    if let (Some(until), Some(serving)) = (doubting().map(|report| report.missed_at).max(), admin.cluster.serving()) {
        serving.member().group.known_history().confirm(until);
        // The greeting before each request carries the confirmation.
        admin.cluster.facts().await;
    }
    let unmet = BTreeSet::from_iter(doubting().flat_map(|report| &report.unmet));
    Ok(Json(ConfirmedHistory { nodes: unmet.into_iter().map(|node| node_name(&facts.view, *node)).collect() }))
}
