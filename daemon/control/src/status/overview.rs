//! What a console shows in addition to the status.

use super::pools::growth;
use crate::health::disks;
use raft_meta::Name;
use xsan_api::{ClusterStatus, Forecast, NodeLocation, Overview, PolicyInfo, Tolerance};
use xsan_cluster::maps::node_name;
use xsan_cluster::report::Facts;
use xsan_types::NodeId;

const DAY_SECONDS: u128 = 24 * 3600;

/// Completes the `status` that was computed from `facts` on node `own`.
pub fn overview(facts: &Facts, own: Option<NodeId>, status: ClusterStatus, policies: Vec<PolicyInfo>) -> Overview {
    let view = &facts.view;
    let location = |id: NodeId| {
        let (node, text) = (view.nodes.get(&id), |name: &Option<Name>| name.as_ref().map(Name::to_string));
        let (rack, zone) = (node.and_then(|node| text(&node.rack)), node.and_then(|node| text(&node.zone)));
        NodeLocation { node: node_name(view, id), rack, zone }
    };
    let forecasts = view.pools.values().zip(&status.pools).filter_map(|(record, pool)| {
        let growth = growth(facts, record)?;
        let per_day = (u128::from(growth.bytes) * DAY_SECONDS).checked_div(growth.seconds.into())?;
        Some(Forecast {
            pool: pool.name.clone(),
            bytes_per_day: u64::try_from(per_day).unwrap_or(u64::MAX),
            measured_seconds: growth.seconds,
            full_in_seconds: pool.space.free_bytes.map(|free| growth.seconds_for(free)),
            rebuildable_for_seconds: pool.space.rebuildable_free_bytes.map(|free| growth.seconds_for(free)),
        })
    });
    Overview {
        age_millis: 0,
        now_millis: None,
        mutes: Vec::new(),
        has_quorum: facts.metadata_answers,
        node: own.map(|own| node_name(view, own)),
        tolerance: Tolerance::of(&status, facts.metadata_answers),
        locations: facts.nodes.iter().map(|node| location(node.id)).collect(),
        disks: disks::health(facts),
        forecasts: forecasts.collect(),
        policies,
        status,
    }
}
