//! What running jobs add to the status of the cluster.

use crate::jobs::{self, Work};
use raft_meta::MetaState;
use xsan_api::{ClusterStatus, JobInfo, JobStatus, ObjectKind, Problem};

/// Lists backups and restores, and corrects advice that a job makes wrong. The status already has the work that other jobs follow.
pub(crate) fn add_to(status: &mut ClusterStatus, view: &MetaState) {
    for (id, job) in jobs::running(view) {
        let JobInfo { kind, subject, done_bytes, total_bytes, eta_seconds, waits_for: reason, .. } = job.info(view, id);
        let kind = kind.in_text().to_owned();
        for problem in &mut status.problems {
            let is_about = |kind| problem.objects.of(kind) == std::slice::from_ref(&subject);
            match (&job.work, problem.code.as_str(), &reason) {
                (Work::RemoveDevice { .. }, ..)
                    if is_about(ObjectKind::Device) && is_manual_removal(problem, &subject) =>
                {
                    problem.advice = format!(
                        "job {id} is removing it; `xsan job wait {id}` shows its progress, or what it waits for"
                    );
                }
                (Work::Restore { .. }, "VOLUME_IMPORTING", Some(reason)) if problem.subject == subject => {
                    problem.advice = format!("{reason}; correct the cause, or run `xsan job cancel {id}`");
                }
                _ => {}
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

fn is_manual_removal(problem: &Problem, device: &str) -> bool {
    problem.advice.starts_with(&format!("run `xsan device remove {device}`"))
}
