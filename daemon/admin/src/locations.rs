//! Where a volume's data lies, and where clients can open it.

use crate::handler::{Admin, Answer, Routes, find_volume};
use crate::paths::Path;
use axum::Json;
use futures::future::join_all;
use std::time::Duration;
use xsan_api::op;
use xsan_api::{DataLocation, Endpoint, NBD_PORT};
use xsan_cluster::PoolAccess;
use xsan_cluster::maps::node_name;

/// How long each device may list shards.
const COUNT_FOR: Duration = Duration::from_secs(1);

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::list_locations(), locations).serve(op::list_endpoints(), endpoints)
}

async fn locations(admin: Admin, Path(name): Path<String>) -> Answer<Vec<DataLocation>> {
    let (view, env) = (&admin.cluster.view(), admin.cluster.env());
    let volume = find_volume(view, &name)?;
    let pool = &PoolAccess::pool(admin.serving()?.volumes(), volume.pool);
    let mut counts = Vec::new();
    for device in view.devices.values() {
        let journal = volume.register().set.iter().flat_map(|set| &set.members).any(|it| it.device == device.id);
        counts.push(async move {
            let (mut bytes, mut complete) = (0, false);
            if let Some(pool) = pool {
                let count = async {
                    let mut after = None;
                    while let Ok(shards) = pool.list(device.id, volume.id, after).await {
                        let Some(last) = shards.last() else { return true };
                        after = Some(last.shard);
                        bytes = shards.iter().map(|held| held.bytes).fold(bytes, u64::saturating_add);
                    }
                    false
                };
                complete = env.timeout(COUNT_FOR, count).await == Some(true);
            }
            DataLocation { device: device.id.to_string(), node: node_name(view, device.node), bytes, complete, journal }
        });
    }
    let mut locations = join_all(counts).await;
    locations.retain(|location| location.bytes > 0 || location.journal || !location.complete);
    locations.sort_by(|one, other| one.node.cmp(&other.node));
    Ok(Json(locations))
}

/// The service address if there is one, and otherwise the NBD ports of the nodes that respond.
async fn endpoints(admin: Admin, Path(name): Path<String>) -> Answer<Vec<Endpoint>> {
    let facts = admin.cluster.facts_of(&|view| Some(view.volume_named(&name)?.id)).await;
    let view = &facts.view;
    if let Some(record) = view.addresses.get(&find_volume(view, &name)?.id) {
        return Ok(Json(vec![Endpoint {
            node: None,
            host: record.place.address.to_string(),
            port: NBD_PORT,
            export: name,
        }]));
    }
    let endpoints = facts.nodes.iter().filter(|node| !view.is_witness(node.id)).filter_map(|node| {
        let listener = node.reported()?.nbd_tcp?;
        let host = match listener.ip().is_unspecified() {
            true => view.hosts.nodes.get(&node.id)?.address.rsplit_once(':')?.0.trim_matches(['[', ']']).to_owned(),
            false => listener.ip().to_string(),
        };
        Some(Endpoint { node: Some(node_name(view, node.id)), host, port: listener.port(), export: name.clone() })
    });
    Ok(Json(endpoints.collect()))
}
