//! The progress of volumes that move to another pool (docs/design/index.md#changing-pools).

use raft_meta::{MetaState, Volume};
use xsan_api::{JobStatus, PoolMove, VolumeInfo, command};
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::Facts;

/// The progress of a volume, if it has data in other pools than its own.
pub fn pool_move(facts: &Facts, known: &Known<'_>, volume: &Volume) -> Option<PoolMove> {
    let view = &facts.view;
    let leaving = view.leaving.get(&volume.id)?;
    let name = |pool| view.pools.get(pool).map(|pool| pool.name.to_string());
    let from = leaving.pools.iter().filter_map(name).collect();
    let Some(reported) = facts.volume(volume.id).and_then(|reported| reported.home_move.clone()) else {
        // Nobody opens an idle volume for data that only snapshots need.
        let is_held = !known.is_served(volume) && known.space(volume).is_some_and(|it| it.is_held_elsewhere(volume));
        let waits_for = held_by(view, volume).filter(|_| is_held);
        return Some(PoolMove { from, waits_for, ..PoolMove::default() });
    };
    let rate = Some(reported.rate).filter(|rate| *rate > 0);
    Some(PoolMove {
        from,
        total_bytes: Some(reported.total_bytes),
        left_bytes: Some(reported.left_bytes),
        rate,
        eta_seconds: rate
            .filter(|_| !reported.is_held && reported.waits_for.is_none())
            .map(|rate| reported.left_bytes / rate),
        waits_for: if reported.is_held { held_by(view, volume) } else { reported.waits_for },
    })
}

/// Who needs what is left when nothing of it is alive.
fn held_by(view: &MetaState, volume: &Volume) -> Option<String> {
    if view.snapshots_of(volume.id).next().is_some() {
        return Some(format!("snapshots still need data in the old pool; {}", snapshot_remedy(view, volume)));
    }
    let clone = view.readers_of(volume.id).into_iter().find_map(|clone| view.volume(clone))?;
    Some(format!(
        "clone {} still needs data in the old pool; run `{}`",
        clone.name,
        command!("volume flatten {}", clone.name)
    ))
}

/// How to free what the snapshots of a volume hold.
pub(super) fn snapshot_remedy(view: &MetaState, volume: &Volume) -> String {
    match view.is_trashed(volume.id) {
        true => "they are deleted with the volume (see `xsan volume trash`)".to_owned(),
        false => format!("delete them (see `{}`)", command!("snapshot list {}", volume.name)),
    }
}

/// The same among the cluster's jobs.
pub fn job(volume: &VolumeInfo) -> Option<JobStatus> {
    let reported = volume.pool_move.as_ref()?;
    let bytes = |bytes: Option<u64>| bytes.filter(|_| reported.waits_for.is_none());
    Some(JobStatus {
        job: "change-pool".into(),
        subject: format!("volume {} from {} to {}", volume.name, reported.from.join(", "), volume.pool),
        state: if reported.waits_for.is_some() { "waits" } else { "runs" }.into(),
        done_bytes: bytes(reported.total_bytes.zip(reported.left_bytes).map(|(total, left)| total - left)),
        total_bytes: bytes(reported.total_bytes).filter(|total| *total > 0),
        rate: reported.rate.filter(|_| reported.waits_for.is_none()),
        eta_seconds: reported.eta_seconds,
        reason: reported.waits_for.clone(),
    })
}
