//! The status of one volume, which needs no facts about the others.

use super::volumes::volume_infos;
use crate::survival::{Scenario, assess_with};
use std::path::Path;
use xsan_api::VolumeDetails;
use xsan_cluster::capacity::Room;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::Facts;

/// `facts` must cover the volume and its origins. Returns `None` if no volume has this name.
#[must_use]
pub fn volume_details(facts: &Facts, name: &str, now_millis: u64, nbd_socket: &Path) -> Option<VolumeDetails> {
    let view = &facts.view;
    let pool = view.pools.get(&view.volume_named(name)?.pool)?;
    let known = Known::new(view, facts.reports());
    let survival = assess_with(facts, &known, &Scenario::default());
    let mut volumes = volume_infos(facts, &known, &survival, now_millis, nbd_socket).into_iter();
    let redundant = view.pools.values().find(|pool| pool.scheme.tolerates() > 0);
    Some(VolumeDetails {
        volume: volumes.find(|volume| volume.name == name)?,
        pool_usable_bytes: Some(Room::of(view, &known, pool).usable_bytes),
        pool_tolerates: pool.scheme.tolerates(),
        redundant_pool: redundant.map(|pool| pool.name.to_string()),
        nodes: facts.nodes.len(),
    })
}
