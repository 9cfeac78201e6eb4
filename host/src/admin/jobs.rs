//! What the cluster does beside serving guests, and how far it is: one list of it, made of what else is told.

use super::api::{JobStatus, MoveStatus, NodeStatus, Rebuild, VolumeInfo};
use super::problems::in_words;
use raft_meta::Job;

/// What runs, waits or is paused. `paused`: those that somebody has paused.
#[must_use]
pub fn all(
    moves: &[MoveStatus],
    nodes: &[NodeStatus],
    volumes: &[VolumeInfo],
    paused: impl Fn(Job) -> bool,
) -> Vec<JobStatus> {
    let pause = |job: JobStatus, of: Job| match paused(of) {
        true => JobStatus { state: "paused".into(), reason: Some(format!("`xsan job resume {of}`")), ..job },
        false => job,
    };
    // A rebuild that runs goes on: data is less safe until it is done.
    let moves = moves.iter().map(|told| if told.is_rebuilt { moving(told) } else { pause(moving(told), Job::Moves) });
    let scrubs = nodes.iter().filter_map(scrub).map(|job| pause(job, Job::Scrub));
    let rebuilds = nodes.iter().filter_map(rebuild);
    let changes = volumes.iter().filter_map(super::homes::job).chain(volumes.iter().filter_map(flatten));
    moves.chain(rebuilds).chain(changes).chain(volumes.iter().filter_map(repair)).chain(scrubs).collect()
}

fn moving(told: &MoveStatus) -> JobStatus {
    let what = if told.is_rebuilt { "rebuild" } else { "move" };
    JobStatus {
        job: what.into(),
        subject: format!(
            "pool {}, device {} of {}",
            told.pool,
            told.device.get(..8).unwrap_or(&told.device),
            told.node
        ),
        state: if told.waits_for.is_some() { "waits" } else { "runs" }.into(),
        done_bytes: Some(told.done_bytes),
        total_bytes: Some(told.total_bytes).filter(|bytes| *bytes > 0),
        rate: Some(told.rate).filter(|rate| *rate > 0),
        eta_seconds: told.eta_seconds,
        reason: told.waits_for.clone().or_else(|| told.gives_way.then(|| "it gives way to guests".to_owned())),
    }
}

/// One that has not begun.
fn rebuild(node: &NodeStatus) -> Option<JobStatus> {
    let Some(Rebuild::Waits { seconds }) = &node.rebuild else { return None };
    Some(JobStatus {
        job: "rebuild".into(),
        subject: format!("node {}", node.name),
        state: "waits".into(),
        reason: Some(format!("begins in {}", in_words(*seconds))),
        ..JobStatus::default()
    })
}

fn flatten(volume: &VolumeInfo) -> Option<JobStatus> {
    let is_held = volume.borrowed_bytes == Some(0) && volume.snapshots > 0;
    let reason = match is_held {
        true => Some("all is copied; its older snapshots still read of others".to_owned()),
        false => volume.engine.as_ref().and_then(|engine| engine.copy_waits_for.clone()),
    };
    volume.flattens.then(|| JobStatus {
        job: "flatten".into(),
        subject: format!("volume {}", volume.name),
        state: if reason.is_some() { "waits" } else { "runs" }.into(),
        done_bytes: volume.live_bytes.zip(volume.borrowed_bytes).map(|(live, left)| live.saturating_sub(left)),
        total_bytes: volume.live_bytes,
        reason,
        ..JobStatus::default()
    })
}

fn repair(volume: &VolumeInfo) -> Option<JobStatus> {
    let engine =
        volume.engine.as_ref().filter(|engine| volume.redundancy == "mending" && engine.segments_with_holes > 0)?;
    Some(JobStatus {
        job: "repair".into(),
        subject: format!("volume {}", volume.name),
        state: "runs".into(),
        reason: Some(format!("{} of {} segments miss parts", engine.segments_with_holes, engine.segments)),
        ..JobStatus::default()
    })
}

fn scrub(node: &NodeStatus) -> Option<JobStatus> {
    let report = node.scrub.as_ref().filter(|report| report.is_running)?;
    Some(JobStatus {
        job: "scrub".into(),
        subject: format!("node {}", node.name),
        state: "runs".into(),
        done_bytes: Some(report.done_bytes),
        total_bytes: Some(report.total_bytes),
        rate: report.rate,
        eta_seconds: report
            .rate
            .and_then(|rate| report.total_bytes.saturating_sub(report.done_bytes).checked_div(rate)),
        reason: None,
    })
}
