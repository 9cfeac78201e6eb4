//! What running jobs add to the status of the cluster.

use crate::jobs::{self, Job, Work};
use raft_meta::MetaState;
use xsan_api::{ClusterStatus, JobInfo, JobStatus, ObjectKind, Problem};
use xsan_cluster::Facts;
use xsan_control::survival::data_loss;

/// Lists backups and restores, and corrects advice that a job makes wrong. The status already has the work that other jobs follow.
pub(crate) fn add_to(status: &mut ClusterStatus, facts: &Facts) {
    let view = &facts.view;
    for (id, job) in jobs::running(view) {
        let JobInfo { kind, subject, done_bytes, total_bytes, eta_seconds, waits_for: reason, .. } = job.info(view, id);
        let kind = kind.in_text().to_owned();
        for problem in status.problems.iter_mut().filter(|problem| resolves(view, id, &job.work, problem)) {
            problem.job = Some(id.to_owned());
            if let Some(advice) = advice(facts, id, &job) {
                problem.advice = advice;
            }
        }
        if job.work.repository().is_some() {
            let state = if reason.is_some() || job.attempts == 0 { "waits" } else { "runs" }.to_owned();
            let node = job.node.and_then(|node| view.node(node)).map(|node| format!(" on {}", node.name));
            let subject = format!("volume {subject} (job {id}{})", node.unwrap_or_default());
            status.jobs.push(JobStatus {
                job: kind,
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

fn resolves(view: &MetaState, id: &str, work: &Work, problem: &Problem) -> bool {
    let is_about = |kind, name: &str| problem.objects.of(kind) == [name];
    match (work, problem.code.as_str()) {
        (
            Work::RemoveDevice { device },
            "DEVICE_ERRORS" | "DEVICE_FAILED" | "DEVICE_FAILING" | "DEVICE_MISSING" | "DEVICE_SLOW" | "SMART_WARNING",
        ) => is_about(ObjectKind::Device, &device.to_string()),
        (Work::Restore { token, .. }, "VOLUME_IMPORTING" | "VOLUME_INCOMPLETE") => {
            jobs::restore_target(view, id, *token)
                .is_some_and(|volume| is_about(ObjectKind::Volume, volume.name.as_str()))
        }
        _ => false,
    }
}

/// The advice to keep a disk whose data may be needed is never replaced.
fn advice(facts: &Facts, id: &str, job: &Job) -> Option<String> {
    let follow = |task| format!("job {id} is {task} it; `xsan job wait {id}` shows its progress, or what it waits for");
    match (&job.work, &job.waits_for) {
        (&Work::RemoveDevice { device }, _) => {
            let is_unneeded = facts.view.is_given_up(device) || data_loss(facts, &[device].into()).is_empty();
            (is_unneeded && job.verdict.is_none()).then(|| follow("removing"))
        }
        _ if job.verdict.is_some() => Some(follow("deleting")),
        (_, Some(reason)) => Some(format!("{reason}; correct the cause, or run `xsan job cancel {id}`")),
        (_, None) => Some(follow("restoring")),
    }
}
