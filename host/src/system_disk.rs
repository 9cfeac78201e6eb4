//! The file system of a host's directory and the metadata replica on it: what a host reports, and the health problems that
//! follow (RFC 0038).

use crate::Facts;
use crate::admin::api::Problem;
use crate::host::Host;
use crate::report::NodeFacts;
use raft_meta::raft::Condition;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;
use xsan_types::format_bytes;

/// Free space is low below this fraction of the file system...
const LOW_DIVISOR: u64 = 10;
/// ...unless this much is free.
const LOW_BYTES_MAX: u64 = 2 << 30;
/// A file system that hangs must not keep the host from reporting.
const STAT_TIMEOUT: Duration = Duration::from_millis(200);

/// What is wrong with a host's system disk. Fields are added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SystemDiskReport {
    /// The host's directory.
    pub dir: PathBuf,
    /// Free and total bytes of its file system, if free space is low.
    pub low_space: Option<(u64, u64)>,
    /// The state of its metadata replica.
    pub replica: Condition,
}

impl SystemDiskReport {
    /// Examines the system disk of `host`; `None` if nothing is wrong.
    pub(crate) async fn of(host: &Host) -> Option<Self> {
        let path = host.dir().to_owned();
        let stat = host.env().blocking(move || rustix::fs::statvfs(&path).ok());
        let space = host
            .env()
            .timeout(STAT_TIMEOUT, stat)
            .await
            .flatten()
            .map(|stat| (stat.f_bavail.saturating_mul(stat.f_frsize), stat.f_blocks.saturating_mul(stat.f_frsize)));
        let low_space = space.filter(|&(free, total)| free < (total / LOW_DIVISOR).min(LOW_BYTES_MAX));
        let replica = host.group().condition();
        let is_healthy = low_space.is_none() && replica == Condition::default();
        (!is_healthy).then(|| Self { dir: host.dir().to_owned(), low_space, replica })
    }

    fn space_problem(&self, name: &str) -> Option<Problem> {
        let dir = self.dir.display();
        let disk = format!("the system disk of node {name} (the file system of {dir})");
        let (code, severity, message) = match self.low_space {
            _ if self.replica.is_out_of_space => (
                "SYSTEM_DISK_FULL",
                "error",
                format!("{disk} is full: its metadata replica has stopped, so {name} cannot open or change volumes"),
            ),
            Some((0, _)) => {
                ("SYSTEM_DISK_FULL", "warning", format!("{disk} is full: its metadata replica is about to stop"))
            }
            Some((free, total)) => {
                let (free, total) = (format_bytes(free), format_bytes(total));
                ("SYSTEM_DISK_LOW", "warning", format!("{disk} has only {free} of {total} free"))
            }
            None => return None,
        };
        let advice = format!(
            "on {name}, free space on that file system, but do not delete anything in {dir}; the node then \
             resumes automatically"
        );
        Some(problem(code, severity, name, message, advice))
    }

    fn replica_problem(&self, name: &str) -> Option<Problem> {
        let meta = self.dir.join("meta");
        let meta = meta.display();
        let damage = self.replica.damage.as_ref()?;
        let message = format!(
            "the metadata replica of node {name} in {meta} is damaged ({damage}); the node repairs it from the \
             other hosts as soon as they have quorum"
        );
        let advice = "start the other hosts, and finish any upgrade in progress; if too many replicas are lost to reach \
             quorum, see docs/recover/metadata-replica.md for `xsan cluster recover`";
        Some(problem("REPLICA_DAMAGED", "warning", name, message, advice.to_owned()))
    }
}

fn problem(code: &str, severity: &str, subject: &str, message: String, advice: String) -> Problem {
    Problem { code: code.to_owned(), severity: severity.to_owned(), subject: subject.to_owned(), message, advice }
}

/// Whether a node reports that its replica is damaged or waits for space. It cannot vote then, although the node runs.
pub(crate) fn has_stopped_replica(node: &NodeFacts) -> bool {
    let report = node.told().and_then(|report| report.system_disk.as_ref());
    report.is_some_and(|report| report.replica != Condition::default())
}

/// Adds the problems of all system disks, and corrects other problems that are only their symptoms.
pub(crate) fn add_problems(facts: &Facts, problems: &mut Vec<Problem>) {
    for node in &facts.nodes {
        let Some(report) = node.told().and_then(|report| report.system_disk.as_ref()) else { continue };
        let Some(name) = facts.view.nodes.get(&node.id).map(|node| node.name.as_str()) else { continue };
        let (space, replica) = (report.space_problem(name), report.replica_problem(name));
        let full = space.as_ref().filter(|_| report.replica.is_out_of_space);
        if let Some(cause) = full.or(replica.as_ref()) {
            for symptom in problems.iter_mut() {
                match symptom.code.as_str() {
                    // The daemon runs: without its replica it only does not know where to send heartbeats.
                    "NODE_DOWN" if symptom.subject == name => {
                        symptom.advice = format!("the node's daemon is running; see {}: {}", cause.code, cause.advice);
                    }
                    "METADATA_SILENT" if full.is_some() => {
                        symptom.message = format!(
                            "the metadata has no quorum, and the system disk of node {name} is full; this report \
                             may be out of date"
                        );
                        symptom.advice = format!("{}. If that does not help: {}", cause.advice, symptom.advice);
                    }
                    _ => {}
                }
            }
        }
        problems.extend(space.into_iter().chain(replica));
    }
}
