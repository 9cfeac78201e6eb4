//! The status of one volume, which needs no facts about the others.

use super::{Observation, compute};
use crate::health::Scope;
use std::path::Path;
use xsan_api::VolumeDetails;
use xsan_cluster::report::Facts;

/// `facts` must cover the volume and its origins. Returns `None` if no volume has this name.
///
/// The condition `POOL_FULL` needs the facts of all volumes for a confirmation, because their garbage counts as free space.
pub fn volume_details(facts: &Facts, name: &str, now_millis: u64, nbd_socket: &Path) -> Option<VolumeDetails> {
    let view = &facts.view;
    let pool = view.pools.get(&view.volume_named(name)?.pool)?;
    let status = compute(&Observation { facts, events: &[], now_millis, nbd: &[], nbd_socket }, Scope::Volumes);
    let redundant = view.pools.values().find(|pool| pool.scheme.tolerates() > 0);
    Some(VolumeDetails {
        pool_usable_bytes: status.pool(pool.name.as_str()).ok()?.room.usable_bytes,
        volume: status.volumes.into_iter().find(|volume| volume.name == name)?,
        pool_tolerates: pool.scheme.tolerates(),
        redundant_pool: redundant.map(|pool| pool.name.to_string()),
        nodes: facts.nodes.len(),
    })
}
