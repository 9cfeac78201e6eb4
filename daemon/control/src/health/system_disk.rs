//! Problems of a host's system disk and of the metadata replica on it (docs/design/metadata.md#the-system-disk).

use super::Seen;
use xsan_api::{HealthCode, Problem, Severity};
use xsan_cluster::report::SystemDiskReport;
use xsan_types::format_bytes;

const CONSEQUENCE: &str = "its metadata replica has stopped and does not vote, and its daemon cannot restart. Its guests \
     continue while the other hosts have a quorum";

fn disk_problem(report: &SystemDiskReport, name: &str) -> Option<Problem> {
    let dir = report.dir.display();
    let disk = format!("the system disk of node {name} (the file system of {dir})");
    if let Some(error) = &report.replica.write_error {
        let message = format!("{disk} cannot be written ({error}): {CONSEQUENCE}");
        let advice = format!(
            "on {name}, see `dmesg`, and repair the disk or its file system; the node then resumes automatically"
        );
        return Some(HealthCode::SYSTEM_DISK_FAILED.problem(name, message, advice));
    }
    let advice = format!(
        "on {name}, free space on that file system, but do not delete anything in {dir}; the node then \
         resumes automatically"
    );
    let full = |severity, effect| {
        Problem::new(HealthCode::SYSTEM_DISK_FULL, severity, name, format!("{disk} is full: {effect}"), &advice)
    };
    if report.replica.is_out_of_space {
        return Some(full(Severity::Error, CONSEQUENCE));
    }
    Some(match report.low_space? {
        (0, _) => full(Severity::Warning, "its metadata replica is about to stop"),
        (free, total) => {
            let message = format!("{disk} has only {} of {} free", format_bytes(free), format_bytes(total));
            HealthCode::SYSTEM_DISK_LOW.problem(name, message, advice)
        }
    })
}

fn replica_problem(report: &SystemDiskReport, name: &str) -> Option<Problem> {
    let meta = report.dir.join("meta");
    let meta = meta.display();
    let damage = report.replica.damage.as_ref()?;
    let message = format!(
        "the metadata replica of node {name} in {meta} is damaged ({damage}); the node repairs it from the \
             other hosts as soon as they have quorum"
    );
    let advice = "start the other hosts, and finish any upgrade in progress; if too many replicas are lost to reach \
             quorum, see docs/recover/metadata-replica.md for `xsan cluster recover`";
    Some(HealthCode::REPLICA_DAMAGED.problem(name, message, advice))
}

/// Adds the problems of all system disks, and corrects other problems that are only their symptoms.
pub(super) fn check(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    for (name, report) in seen.reports().filter_map(|(name, report)| Some((name, report.system_disk.as_ref()?))) {
        let (disk, replica) = (disk_problem(report, name), replica_problem(report, name));
        let state = if report.replica.is_out_of_space { "is full" } else { "has failed" };
        let stopped = disk.as_ref().filter(|_| report.replica.is_out_of_space || report.replica.write_error.is_some());
        if let Some(cause) = stopped.or(replica.as_ref()) {
            for symptom in &mut *found {
                match symptom.code {
                    // The daemon runs: without its replica it only does not know where to send heartbeats.
                    HealthCode::NODE_DOWN if symptom.subject == name => {
                        symptom.advise(format!("the node's daemon is running; see {}: {}", cause.code, cause.advice));
                    }
                    HealthCode::METADATA_SILENT if stopped.is_some() => {
                        symptom.message = format!(
                            "the metadata has no quorum, and the system disk of node {name} {state}; this report \
                             may be out of date"
                        );
                        symptom.advise(format!("{}. If that does not help: {}", cause.advice, symptom.advice));
                    }
                    _ => {}
                }
            }
        }
        found.extend(disk.into_iter().chain(replica));
    }
}
