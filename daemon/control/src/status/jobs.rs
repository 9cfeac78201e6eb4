//! The list of background jobs and their progress, derived from the rest of the status.

use lsm_block::segment::SEGMENT_BYTES;
use raft_meta::Job;
use std::collections::BTreeMap;
use xsan_api::text::{in_words, names};
use xsan_api::{
    Encryption, EncryptionState, JobStatus, MoveStatus, NodeStatus, PoolMove, Rebuild, RepairWait, TierInfo,
    VolumeInfo, command,
};
use xsan_cluster::report::Facts;
use xsan_types::{VolumeId, format_bytes};

/// Why nothing moves of a device that is to be emptied.
const UNPLANNED: &str = "no destination has been chosen for the data yet; if this persists, see `xsan health`";

/// The jobs that run, wait or are paused.
pub(super) fn list(
    facts: &Facts,
    moves: &[MoveStatus],
    nodes: &[NodeStatus],
    volumes: &[VolumeInfo],
    tiers: &[TierInfo],
) -> Vec<JobStatus> {
    let pause = |job: JobStatus, of: Job| match facts.view.is_paused(of) {
        true => {
            let reason = Some(format!("resume with `{}`", command!("job resume {}", of)));
            JobStatus { state: "paused".into(), reason, rate: None, eta_seconds: None, ..job }
        }
        false => job,
    };
    // A rebuild that runs cannot be paused: data is less safe until it is done.
    let of_move = |it: &MoveStatus| if it.is_rebuilt { moving(it) } else { pause(moving(it), Job::Moves) };
    let mut jobs = Vec::from_iter(moves.iter().map(of_move));
    jobs.extend(nodes.iter().filter_map(|node| rebuild(node, moves)));
    jobs.extend(nodes.iter().filter_map(|node| drain(node, moves)).map(|job| pause(job, Job::Moves)));
    for job in [change_pool, flatten, encrypt] {
        jobs.extend(volumes.iter().filter_map(|volume| Some(unless_blocked(facts, job(volume)?, volume))));
    }
    jobs.extend(tiers.iter().filter_map(|tier| recall(tier, volumes)));
    jobs.extend(repairs(volumes));
    jobs.extend(checks(volumes));
    jobs.extend(nodes.iter().filter_map(scrub).chain(cold_scrub(tiers)).map(|job| pause(job, Job::Scrub)));
    jobs.extend(cleaning(volumes));
    jobs
}

fn moving(reported: &MoveStatus) -> JobStatus {
    let subject = format!("pool {}, device {:.8} of {}", reported.pool, reported.device, reported.node);
    let reason = match (&reported.waits_for, &reported.remedy) {
        (Some(reason), Some(remedy)) => Some(format!("{reason}; {remedy}")),
        (Some(reason), None) => Some(reason.clone()),
        (None, _) => reported.priority_note(),
    };
    JobStatus {
        done_bytes: Some(reported.done_bytes),
        total_bytes: Some(reported.total_bytes).filter(|bytes| *bytes > 0),
        rate: Some(reported.rate).filter(|rate| *rate > 0),
        eta_seconds: reported.eta_seconds,
        ..job(if reported.is_rebuilt { "rebuild" } else { "move" }, subject, reported.waits_for.is_some(), reason)
    }
}

/// Why no owner can work on a volume now.
fn obstacle(volume: &VolumeInfo) -> Option<String> {
    let reason = match volume.reason.as_deref() {
        _ if volume.held => "a cluster recovery keeps the volume closed",
        reason if volume.redundancy == "waiting" || volume.state == "waiting" => {
            reason.unwrap_or("too few hosts or disks are online")
        }
        Some(reason) if volume.state == "idle" && volume.redundancy == "unchecked" => reason,
        _ => return None,
    };
    Some(format!("{reason}; see `xsan health`"))
}

/// A job that copies the data of a volume needs an owner, and all of that data.
fn unless_blocked(facts: &Facts, job: JobStatus, volume: &VolumeInfo) -> JobStatus {
    // The status omits the engine of a volume that is open only for background work.
    let wait = match facts.volume(VolumeId(volume.id)) {
        Some(owner) => owner.engine.copy_waits_for.clone(),
        None if volume.redundancy == "lacking" => Some("hosts or disks are offline or full; see `xsan health`".into()),
        None => Some("it is queued: idle volumes are opened a few at a time".into()),
    };
    let is_stuck = volume.redundancy == "lost" && wait.is_some();
    let loss = is_stuck.then(|| match volume.loss_unconfirmed {
        true => "it has damaged segments, which may hold data that cannot be copied; see `xsan health`".to_owned(),
        false => "lost data cannot be copied; overwrite it or delete the volume".to_owned(),
    });
    match obstacle(volume).or(loss).or(wait.filter(|_| job.reason.is_none())) {
        None => job,
        reason => JobStatus { state: "waits".into(), rate: None, eta_seconds: None, reason, ..job },
    }
}

/// One that has not begun.
fn rebuild(node: &NodeStatus, moves: &[MoveStatus]) -> Option<JobStatus> {
    let reason = match node.rebuild.as_ref()? {
        Rebuild::Waits { seconds } => format!("starts in {}", in_words(*seconds)),
        Rebuild::ByHand { reason } => format!("will not start automatically: {reason}"),
        Rebuild::Runs if moves.is_empty() => UNPLANNED.to_owned(),
        _ => return None,
    };
    let subject = format!("{}node {}", if node.answers { "a disk of " } else { "" }, node.name);
    Some(job("rebuild", subject, true, Some(reason)))
}

/// One that has not begun.
fn drain(node: &NodeStatus, moves: &[MoveStatus]) -> Option<JobStatus> {
    let is_wanted = node.rebuild != Some(Rebuild::Runs) && node.devices.iter().any(|device| device.state == "leaving");
    (is_wanted && moves.is_empty()).then(|| job("move", format!("node {}", node.name), true, Some(UNPLANNED.into())))
}

fn change_pool(volume: &VolumeInfo) -> Option<JobStatus> {
    let PoolMove { from, total_bytes, left_bytes, rate, eta_seconds, waits_for } = volume.pool_move.clone()?;
    let subject = format!("volume {} from {} to {}", volume.name, from.join(", "), volume.pool);
    let total_bytes = total_bytes.filter(|_| waits_for.is_none());
    Some(JobStatus {
        done_bytes: total_bytes.zip(left_bytes).map(|(total, left)| total - left),
        total_bytes: total_bytes.filter(|total| *total > 0),
        rate: rate.filter(|_| waits_for.is_none()),
        eta_seconds,
        ..job("change-pool", subject, waits_for.is_some(), waits_for)
    })
}

fn encrypt(volume: &VolumeInfo) -> Option<JobStatus> {
    let Encryption { state, plain_bytes, waits_for, .. } = volume.encryption.clone();
    let bytes = volume.live_bytes.zip(plain_bytes).filter(|(live, _)| *live > 0 && waits_for.is_none());
    (state == EncryptionState::Encrypting).then(|| JobStatus {
        done_bytes: bytes.map(|(live, plain)| live.saturating_sub(plain)),
        total_bytes: bytes.map(|(live, _)| live),
        ..job("encrypt", format!("volume {}", volume.name), waits_for.is_some(), waits_for)
    })
}

fn flatten(volume: &VolumeInfo) -> Option<JobStatus> {
    let is_held = volume.borrowed_bytes == Some(0) && volume.snapshots > 0;
    let reason = "all data is copied, but older snapshots still depend on the parent volume; delete them";
    let reason = is_held.then(|| reason.to_owned());
    volume.flattens.then(|| JobStatus {
        done_bytes: volume.live_bytes.zip(volume.borrowed_bytes).map(|(live, left)| live.saturating_sub(left)),
        total_bytes: volume.live_bytes,
        ..job("flatten", format!("volume {}", volume.name), reason.is_some(), reason)
    })
}

/// Of a pool that gives its bucket up.
fn recall(tier: &TierInfo, volumes: &[VolumeInfo]) -> Option<JobStatus> {
    let mut cold = volumes.iter().filter(|volume| volume.pool == tier.pool && volume.cold_bytes > Some(0)).peekable();
    let lost_bytes = |volume: &VolumeInfo| Some(volume.engine.as_ref()?.segments_lost as u64 * SEGMENT_BYTES);
    let is_stuck = cold.peek().is_some() && cold.all(|volume| volume.cold_bytes <= lost_bytes(volume));
    let obstacle = is_stuck.then(|| "some of that data is lost: see `xsan health`".to_owned());
    let obstacle = obstacle.or_else(|| tier.obstacle().filter(|_| tier.live_bytes == 0));
    let why = obstacle.as_ref().map_or_default(|text| format!("; {text}"));
    let reason = format!("{} remaining in {}{why}", format_bytes(tier.recall_bytes()), tier.place);
    let is_waiting = obstacle.is_some() || !tier.troubles.is_empty();
    ((tier.cold_after_seconds == 0 || tier.is_unshared) && tier.recall_bytes() > 0)
        .then(|| job("recall", format!("pool {}", tier.pool), is_waiting, Some(reason)))
}

/// One job for each volume that has counted its degraded segments, and one for all others that wait for the same thing.
fn repairs(volumes: &[VolumeInfo]) -> Vec<JobStatus> {
    let job = |subject, wait: Option<RepairWait>, count: Option<String>| {
        let remedy = wait.filter(|wait| *wait == RepairWait::NoTarget).map(RepairWait::advice);
        let reasons: Vec<&str> =
            count.as_deref().into_iter().chain(wait.map(RepairWait::reason)).chain(remedy).collect();
        let is_waiting = !matches!(wait, None | Some(RepairWait::Checking));
        job("repair", subject, is_waiting, (!reasons.is_empty()).then(|| reasons.join("; ")))
    };
    let (mut jobs, mut uncounted) = (Vec::new(), BTreeMap::<_, Vec<&str>>::new());
    let is_due =
        |volume: &&VolumeInfo| volume.redundancy == "mending" || volume.repair_waits == Some(RepairWait::NoTarget);
    for volume in volumes.iter().filter(is_due) {
        match volume.engine.as_ref().filter(|engine| engine.segments_with_holes > 0) {
            Some(engine) => {
                // Open segments can be degraded too, and are not among `segments`.
                let degraded = engine.segments_with_holes;
                let count = format!("{degraded} of {} segments degraded", engine.segments.max(degraded));
                jobs.push(job(format!("volume {}", volume.name), volume.repair_waits, Some(count)));
            }
            None => uncounted.entry(volume.repair_waits).or_default().push(volume.name.as_str()),
        }
    }
    jobs.extend(uncounted.into_iter().map(|(wait, volumes)| job(format!("volume {}", names(&volumes)), wait, None)));
    jobs
}

/// Without these jobs, the time before a repair would look like its end.
fn checks(volumes: &[VolumeInfo]) -> Vec<JobStatus> {
    let mut groups = BTreeMap::<_, Vec<&str>>::new();
    for volume in volumes.iter().filter(|volume| volume.redundancy == "unchecked") {
        groups.entry(obstacle(volume)).or_default().push(&volume.name);
    }
    let check = |(obstacle, volumes): (Option<String>, Vec<&str>)| {
        let is_waiting = obstacle.is_some();
        let reason = obstacle.unwrap_or_else(|| "checking for missing shards".into());
        job("check", format!("volume {}", names(&volumes)), is_waiting, Some(reason))
    };
    groups.into_iter().map(check).collect()
}

/// Cleaning is listed only while it slows guests.
fn cleaning(volumes: &[VolumeInfo]) -> Option<JobStatus> {
    let engines = volumes.iter().filter_map(|volume| Some((volume.name.as_str(), volume.engine.as_ref()?)));
    let (paced, copied): (Vec<&str>, Vec<u64>) =
        engines.filter(|(_, engine)| engine.is_paced).map(|(name, engine)| (name, engine.copied_bytes)).unzip();
    let reason = "writes are slowed to the rate at which cleaning frees space; add disks or delete data";
    (!paced.is_empty()).then(|| JobStatus {
        done_bytes: Some(copied.into_iter().fold(0, u64::saturating_add)),
        ..job("clean", format!("volume {}", names(&paced)), false, Some(reason.to_owned()))
    })
}

fn scrub(node: &NodeStatus) -> Option<JobStatus> {
    let report = node.scrub.as_ref().filter(|report| report.is_running)?;
    Some(JobStatus {
        done_bytes: Some(report.done_bytes),
        total_bytes: Some(report.total_bytes),
        rate: report.rate,
        eta_seconds: report.eta_seconds,
        ..job("scrub", format!("node {}", node.name), false, None)
    })
}

fn cold_scrub(tiers: &[TierInfo]) -> Option<JobStatus> {
    let done_bytes = Some(tiers.first()?.scrub.read_bytes?);
    Some(JobStatus { done_bytes, ..job("scrub", "cold tier".into(), false, None) })
}

/// A job without figures of its progress.
fn job(kind: &str, subject: String, is_waiting: bool, reason: Option<String>) -> JobStatus {
    let state = if is_waiting { "waits" } else { "runs" }.into();
    JobStatus { job: kind.into(), subject, state, reason, ..JobStatus::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cold_data_that_comes_back_is_a_job_until_all_is_here() {
        let jobs = |cold_after_seconds, live_bytes| {
            let tier = TierInfo { cold_after_seconds, bytes: live_bytes, live_bytes, ..TierInfo::default() };
            recall(&tier, &[]).is_some()
        };
        assert_eq!([jobs(60, 4096), jobs(0, 4096), jobs(0, 0)], [false, true, false]);
    }
}
