//! The redundancy of data that only clones or a restore from the trash can reach.

use crate::survival::offline::needs_redundancy;
use std::collections::BTreeMap;
use xsan_api::{Encryption, VolumeInfo};
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::Facts;
use xsan_types::VolumeId;

/// The values of [`VolumeInfo::redundancy`] that a clone can take from a parent, the worst last. Lost and unavailable data
/// reaches it through the verdict on what survives.
const INHERITED: [&str; 6] = ["empty", "whole", "unchecked", "mending", "lacking", "damaged"];

fn rank(redundancy: &str) -> Option<usize> {
    INHERITED.iter().position(|known| *known == redundancy)
}

/// Gives each clone the redundancy of its weakest parent, because its own owner does not check the data that they share.
pub(super) fn inherit_redundancy(facts: &Facts, volumes: &mut [VolumeInfo]) {
    let view = &facts.view;
    let is_weak = |volume: &&VolumeInfo| {
        !matches!(volume.redundancy.as_str(), "empty" | "whole" | "lost")
            && !view.readers_of(VolumeId(volume.id)).is_empty()
    };
    let weak: BTreeMap<VolumeId, VolumeInfo> =
        volumes.iter().filter(is_weak).map(|volume| (VolumeId(volume.id), volume.clone())).collect();
    // Its snapshots may still share what its live data no longer does.
    for clone in volumes.iter_mut().filter(|volume| volume.borrowed_bytes != Some(0) || volume.snapshots > 0) {
        for parent in view.parents_of(VolumeId(clone.id)).filter_map(|parent| weak.get(&parent)) {
            // A parent that cannot be opened cannot be checked.
            let shared = if parent.redundancy == "waiting" { "unchecked" } else { parent.redundancy.as_str() };
            if rank(&clone.redundancy).is_some_and(|own| Some(own) < rank(shared)) {
                shared.clone_into(&mut clone.redundancy);
                clone.lacks = if shared == "unchecked" { Vec::new() } else { parent.lacks.clone() };
                clone.lacks_removed_disk = shared != "unchecked" && parent.lacks_removed_disk;
                clone.repair_waits = parent.repair_waits;
            }
        }
    }
}

/// A volume of the trash as health and jobs name it, if its redundancy counts. Only its checks and repairs are jobs.
pub(super) fn in_trash(facts: &Facts, known: &Known<'_>, info: VolumeInfo) -> Option<VolumeInfo> {
    let volume = facts.view.volume(VolumeId(info.id))?;
    needs_redundancy(&facts.view, known, volume).then(|| VolumeInfo {
        name: format!("{} (in the trash)", info.name),
        pool_move: None,
        flattens: false,
        encryption: Encryption::default(),
        ..info
    })
}
