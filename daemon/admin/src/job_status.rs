//! What jobs add to the status of the cluster, and to its events.

use crate::jobs::{self, Job, Work};
use raft_meta::MetaState;
use xsan_api::{ClusterStatus, HealthCode, JobInfo, JobStatus, ObjectKind, Problem, Severity, command};
use xsan_cluster::Facts;
use xsan_control::survival::data_loss;

/// Lists backups and restores, and corrects advice that a job makes wrong. The status already has the work that other jobs follow.
pub(crate) fn add_to(status: &mut ClusterStatus, facts: &Facts) {
    let view = &facts.view;
    for (id, job) in jobs::running(view) {
        for problem in status.problems.iter_mut().filter(|problem| resolves(view, id, &job.work, problem)) {
            problem.job = Some(id.to_owned());
            if let Some(advice) = advice(facts, id, &job) {
                problem.advise(advice);
            }
        }
        if job.work.repository().is_some() {
            let JobInfo { kind, subject, done_bytes, total_bytes, eta_seconds, waits_for: reason, .. } =
                job.info(view, id);
            let state = if reason.is_some() || job.attempts == 0 { "waits" } else { "runs" }.to_owned();
            let node = job.node.and_then(|node| view.node(node)).map_or_default(|node| format!(" on {}", node.name));
            let noun = if matches!(job.work, Work::RestoreGuest { .. }) { "" } else { "volume " };
            let (job, subject) = (kind.in_text().to_owned(), format!("{noun}{subject} (job {id}{node})"));
            status.jobs.push(JobStatus {
                job,
                subject,
                state,
                done_bytes,
                total_bytes,
                rate: None,
                eta_seconds,
                reason,
            });
        }
    }
}

fn describe_failure(view: &MetaState, id: &str, job: &Job) -> String {
    let JobInfo { kind, subject, error, .. } = job.info(view, id);
    let subject = if subject.is_empty() { subject } else { format!(" of {subject}") };
    format!("job {id} ({}{subject}) failed: {}", kind.in_text(), error.map(|error| error.message).unwrap_or_default())
}

/// The event for a requested job that has failed.
pub(crate) fn failure_event(view: &MetaState, id: &str) -> Option<(&'static str, String, String)> {
    let job = jobs::find(view, id).filter(Job::has_failed)?;
    Some(("job_failed", id.to_owned(), describe_failure(view, id, &job)))
}

/// A problem for each failed job that nobody has repeated or dismissed. A schedule has problems of its own.
pub(crate) fn failures(view: &MetaState) -> Vec<Problem> {
    let problem = |(id, job): (&str, Job)| {
        let error = job.info(view, id).error;
        let is_harmless = match job.work {
            // Damage and failed hosts are problems of their own, and the scheduled scrubs continue.
            Work::Scrub { .. } => true,
            Work::Backup { volume, .. } => view.volume(volume).is_none() || view.is_trashed(volume),
            _ => false,
        };
        // A tenant's request must not make the cluster unhealthy.
        let severity = if is_harmless || job.tenant.is_some() { Severity::Info } else { Severity::Warning };
        let advice = format!(
            "{}; then repeat the job, or run `{}` if it is no longer needed",
            error.and_then(|error| error.next_step).as_deref().unwrap_or("correct the cause"),
            command!("job dismiss {}", id)
        );
        Problem::new(HealthCode::JOB_FAILED, severity, id, describe_failure(view, id, &job), advice)
    };
    jobs::unresolved(view).into_iter().map(problem).collect()
}

fn resolves(view: &MetaState, id: &str, work: &Work, problem: &Problem) -> bool {
    let is_about = |kind, name: &str| problem.objects.of(kind) == [name];
    match (work, &problem.code) {
        (
            Work::RemoveDevice { device },
            HealthCode::DEVICE_ERRORS
            | HealthCode::DEVICE_FAILED
            | HealthCode::DEVICE_FAILING
            | HealthCode::DEVICE_MISSING
            | HealthCode::DEVICE_SLOW
            | HealthCode::SMART_WARNING,
        ) => is_about(ObjectKind::Device, &device.to_string()),
        (Work::Restore { token, .. }, HealthCode::VOLUME_IMPORTING | HealthCode::VOLUME_INCOMPLETE) => {
            jobs::restore_target(view, id, *token)
                .is_some_and(|volume| is_about(ObjectKind::Volume, volume.name.as_str()))
        }
        _ => false,
    }
}

/// The advice to keep a disk whose data may be needed is never replaced.
fn advice(facts: &Facts, id: &str, job: &Job) -> Option<String> {
    let follow = |task| {
        format!("job {id} is {task} it; `{}` shows its progress, or what it waits for", command!("job wait {}", id))
    };
    match (&job.work, &job.waits_for) {
        (&Work::RemoveDevice { device }, _) => {
            let is_unneeded = facts.view.is_given_up(device) || data_loss(facts, &[device].into()).is_empty();
            (is_unneeded && job.verdict.is_none()).then(|| follow("removing"))
        }
        _ if job.verdict.is_some() => Some(follow("deleting")),
        (_, Some(reason)) => Some(format!("{reason}; correct the cause, or run `{}`", command!("job cancel {}", id))),
        (_, None) => Some(follow("restoring")),
    }
}
