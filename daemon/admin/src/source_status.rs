//! What volumes with a source add to the status of the cluster.

use crate::jobs;
use raft_meta::MetaState;
use xsan_api::text::in_words;
use xsan_api::{ClusterStatus, HealthCode, JobStatus, Problem, Severity, SourceInfo, SourceLocation, command};
use xsan_cluster::maps::node_name;
use xsan_cluster::sources::{Source, job_of};
use xsan_types::{VolumeId, format_bytes};

/// The source of a volume, if it has one.
pub(crate) fn describe(view: &MetaState, volume: VolumeId) -> Option<(SourceInfo, SourceLocation)> {
    let id = job_of(view, volume)?;
    let (source, job) = (Source::of_job(view, &id)?, jobs::find(view, &id).map(|job| job.info(view, &id)));
    let info = SourceInfo {
        location: Some(source.location.to_string()),
        node: source.node.filter(|_| !source.is_shared()).map(|node| node_name(view, node)),
        done_bytes: job.as_ref().and_then(|job| job.done_bytes).unwrap_or(0),
        total_bytes: source.identity.bytes,
        eta_seconds: job.as_ref().and_then(|job| job.eta_seconds),
        waits_for: job.and_then(|job| job.waits_for),
        job: id,
    };
    Some((info, source.location))
}

/// Describes the sources and their jobs, and returns a problem for each.
pub(crate) fn add_to(status: &mut ClusterStatus, view: &MetaState) -> Vec<Problem> {
    let mut problems = Vec::new();
    for volume in &mut status.volumes {
        let Some((info, location)) = describe(view, VolumeId(volume.id)) else { continue };
        status.jobs.push(JobStatus {
            job: "restore".to_owned(),
            subject: format!("volume {} (job {})", volume.name, info.job),
            state: if info.waits_for.is_some() { "waits" } else { "runs" }.to_owned(),
            done_bytes: Some(info.done_bytes),
            total_bytes: Some(info.total_bytes),
            rate: None,
            eta_seconds: info.eta_seconds,
            reason: info.waits_for.clone(),
        });
        problems.push(Problem { job: Some(info.job.clone()), ..problem(&volume.name, &location, &info) });
        volume.source = Some(info);
    }
    problems
}

fn problem(name: &str, location: &SourceLocation, info: &SourceInfo) -> Problem {
    let left = format_bytes(info.total_bytes.saturating_sub(info.done_bytes));
    let node = info.node.as_ref().map(|node| format!(" on node {node}")).unwrap_or_default();
    let message = format!("up to {left} of volume {name} is still only in {location}{node}");
    let Some(reason) = &info.waits_for else {
        let eta = info.eta_seconds.map(|seconds| format!("; about {} left", in_words(seconds))).unwrap_or_default();
        let advice =
            format!("keep the source available and unchanged until `{}` returns", command!("job wait {}", info.job));
        return Problem::new(HealthCode::VOLUME_FETCHING, Severity::Notice, name, message + &eta, advice);
    };
    let relocate = match location {
        SourceLocation::Backup { .. } => command!("volume source set {} --from PLACE", name),
        _ => command!("volume source set {} IMAGE-OR-URI", name),
    };
    let advice = format!(
        "correct the cause, and the copy continues; to use an unchanged copy of the source, run `{relocate}` on a host that can read it; \
         if it is lost, `{}` makes the rest zeroes",
        command!("volume source give-up {}", name)
    );
    Problem::new(HealthCode::VOLUME_FETCH_WAITS, Severity::Warning, name, format!("{message}, and {reason}"), advice)
}
