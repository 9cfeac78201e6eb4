//! The status of cold tiers (docs/design/object-storage.md#cold-tier).

use raft_meta::Volume;
use std::collections::BTreeSet;
use xsan_api::{TierInfo, TierScrub, TierTrouble};
use xsan_cluster::capacity::Held;
use xsan_cluster::cold::{ColdLosses, ColdScrub};
use xsan_cluster::cold_readers::Unshared;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::{Facts, TierReport};

/// Those of all pools.
pub fn infos(facts: &Facts) -> Vec<TierInfo> {
    let known = Known::new(&facts.view, facts.reports());
    let info = |pool: &raft_meta::Pool| {
        let tier = facts.view.tiers.get(&pool.id)?;
        let Held { bytes, live_bytes, unknown } = Held::of(&facts.view, &known, pool);
        // Compressed data comes back compressed.
        let live_bytes = live_bytes.min(bytes);
        let has_cold = |volume: &&Volume| known.space(volume).is_some_and(|space| space.cold_in(pool.id).0 > 0);
        let cold = || facts.view.volumes_in(pool.id).filter(has_cold);
        let clones: BTreeSet<_> = cold().flat_map(|volume| facts.view.readers_of(volume.id)).collect();
        let is_held = |volume: &&Volume| {
            let is_pinned = facts.view.snapshots_of(volume.id).next().is_some()
                || facts.view.readers_of(volume.id).into_iter().next().is_some();
            is_pinned && (volume.pool != pool.id || facts.view.is_converting(volume.id))
        };
        let has_lost = |volume: &&Volume| !ColdLosses::of(&facts.view, volume.id).0.is_empty();
        let reported: Vec<&TierReport> = facts.reports().filter_map(|report| report.tiers.get(&pool.id)).collect();
        let info = TierInfo {
            pool: pool.name.to_string(),
            place: tier.place.clone(),
            cold_after_seconds: tier.cold_after_seconds,
            is_unshared: Unshared::of(&facts.view, pool.id).is_some_and(|it| it.is_recalled),
            bytes,
            live_bytes,
            unknown,
            snapshots: cold().map(|volume| facts.view.snapshots_of(volume.id).count()).sum(),
            clones: clones.into_iter().filter_map(|id| Some(facts.view.volume(id)?.name.to_string())).collect(),
            kept_for: cold().filter(is_held).map(|volume| volume.name.to_string()).collect(),
            recall_reads: 0,
            requests: reported.iter().map(|report| report.requests).sum(),
            troubles: troubles(facts, pool.id),
            lost: facts.view.volumes_in(pool.id).filter(has_lost).map(|volume| volume.name.to_string()).collect(),
            scrub: scrub(ColdScrub::of(&facts.view).unwrap_or_default(), &tier.place),
        };
        Some(TierInfo { recall_reads: info.recall_bytes().div_ceil(xsan_tier::PIECE_BYTES), ..info })
    };
    facts.view.pools.values().filter_map(info).collect()
}

fn scrub(ColdScrub { running, last, .. }: ColdScrub, place: &str) -> TierScrub {
    TierScrub {
        read_bytes: running.map(|pass| pass.read_bytes),
        ended_millis: last.map(|(_, ended_millis)| ended_millis),
        was_full: last.is_some_and(|(pass, _)| pass.is_requested || place.starts_with('/')),
        unchecked_volumes: last.map_or(0, |(pass, _)| pass.unchecked),
    }
}

fn troubles(facts: &Facts, pool: xsan_types::PoolId) -> Vec<TierTrouble> {
    let trouble = |node: &xsan_cluster::report::NodeFacts| {
        let reported = node.reported()?.tiers.get(&pool)?;
        let trouble = reported.reads_fail.clone().or_else(|| reported.writes_fail.clone())?;
        let name = facts.view.nodes.get(&node.id).map_or_else(String::new, |node| node.name.to_string());
        let reads = reported.reads_fail.is_some();
        Some(TierTrouble { node: name, reads, seconds: trouble.seconds, reason: trouble.reason })
    };
    facts.nodes.iter().filter_map(trouble).collect()
}
