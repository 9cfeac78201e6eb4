//! The progress of volumes that move to another pool (RFC 0020).

use raft_meta::{MetaState, Volume};
use xsan_api::{JobStatus, PoolMove, VolumeInfo};
use xsan_cluster::report::VolumeReport;

/// How far a volume is, if it has data in other pools than its own. `told`: by whoever serves it, or looks after it.
pub fn pool_move(view: &MetaState, volume: &Volume, told: Option<&VolumeReport>) -> Option<PoolMove> {
    let leaving = view.leaving.get(&volume.id)?;
    let name = |pool| view.pools.get(pool).map(|pool| pool.name.to_string());
    let from = leaving.pools.iter().filter_map(name).collect();
    let Some(told) = told.and_then(|told| told.home_move.clone()) else {
        return Some(PoolMove { from, ..PoolMove::default() });
    };
    let rate = Some(told.rate).filter(|rate| *rate > 0);
    Some(PoolMove {
        from,
        total_bytes: Some(told.total_bytes),
        left_bytes: Some(told.left_bytes),
        rate,
        eta_seconds: rate.filter(|_| !told.is_held && told.waits_for.is_none()).map(|rate| told.left_bytes / rate),
        waits_for: if told.is_held { held_by(view, volume) } else { told.waits_for },
    })
}

/// Who needs what is left when nothing of it is alive.
fn held_by(view: &MetaState, volume: &Volume) -> Option<String> {
    if view.snapshots_of(volume.id).next().is_some() {
        return Some("snapshots still need data in the old pool".to_owned());
    }
    let clone = view.readers_of(volume.id).into_iter().find_map(|clone| view.volume(clone))?;
    Some(format!("clone {0} still needs data in the old pool; run `xsan volume flatten {0}`", clone.name))
}

/// The same among the cluster's jobs.
pub fn job(volume: &VolumeInfo) -> Option<JobStatus> {
    let told = volume.pool_move.as_ref()?;
    let bytes = |bytes: Option<u64>| bytes.filter(|_| told.waits_for.is_none());
    Some(JobStatus {
        job: "change-pool".into(),
        subject: format!("volume {} from {} to {}", volume.name, told.from.join(", "), volume.pool),
        state: if told.waits_for.is_some() { "waits" } else { "runs" }.into(),
        done_bytes: bytes(told.total_bytes.zip(told.left_bytes).map(|(total, left)| total - left)),
        total_bytes: bytes(told.total_bytes).filter(|total| *total > 0),
        rate: told.rate.filter(|_| told.waits_for.is_none()),
        eta_seconds: told.eta_seconds,
        reason: told.waits_for.clone(),
    })
}
