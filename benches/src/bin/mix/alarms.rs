//! Finds false alarms in health, events and logs. The mix never loses or damages data, and never exceeds what its pools tolerate.

use crate::world::{TIME_LIMIT, World};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Seek};
use std::time::{Duration, Instant};
use xsan_benches::cluster::items;
use xsan_benches::process::Result;

const NAME: &str = "alarms";
/// Warnings that are true of a host or disk that is merely slow, as on a loaded machine. They must clear.
const OF_SLOW_HOSTS: [&str; 5] =
    ["NODE_SILENT", "DEVICE_SLOW", "JOURNAL_SHORT", "POSITIONS_MISSING", "REPLICATION_PEER_SILENT"];
/// Further warnings that are true while a host has failed.
const OF_FAILURES: [&str; 5] =
    ["NODE_DOWN", "VOLUME_UNSERVED", "MOVE_WAITS", "VOLUME_INCOMPLETE", "COLD_SCRUB_INCOMPLETE"];
/// Warnings and errors that are true while its disks reject writes. The directory of the cold tier then rejects its uploads too.
const OF_DISK_FAULTS: [&str; 7] = [
    "DEVICE_FAILED",
    "DEVICE_FULL",
    "DEVICE_INDEX_FAILED",
    "DEVICE_MISSING",
    "METADATA_COPY_STALE",
    "SYSTEM_DISK_FAILED",
    "TIER_SILENT",
];
const FALSE_EVENTS: [&str; 5] = ["data_lost", "damage_found", "volume_write_conflict", "volume_full", "device_full"];
const FALSE_LOG_LINES: [&str; 3] = ["panicked", "is corrupt", "TLS handshake failed"];

/// The warnings and errors that a host reports.
pub fn problems(world: &World, host: usize) -> Result<Vec<Value>> {
    let all = world.xsan("", host, "health").answer()?.json();
    Ok(items(&all)
        .iter()
        .filter(|problem| problem["severity"] == "warning" || problem["severity"] == "error")
        // True while a host is drained, which leaves no spare one.
        .filter(|problem| problem["code"] != "REBUILD_SPACE_LOW")
        // True after a host has failed during a scrub. The steps check the results of their own jobs.
        .filter(|problem| problem["code"] != "JOB_FAILED")
        // True while a client has paused the copies. Its step waits for their end.
        .filter(|problem| problem["code"] != "VOLUME_FETCH_WAITS")
        // True between the promotion and the deletion of a group at the second site.
        .filter(|problem| {
            let is_offer = problem["advice"].as_str().is_some_and(|it| it.contains("xsan replication invite"));
            problem["code"] != "REPLICATION_FAILED" || !is_offer
        })
        // True while the keeper's guest changes or lacks a disk.
        .filter(|problem| crate::virt::EXPECTED_PROBLEMS.iter().all(|code| problem["code"] != *code))
        // True of the strangers.
        .filter(|problem| problem["code"] != "CLIENT_REFUSED")
        // True from the return of a fenced device or TCP guest until the end of its step.
        .filter(|problem| {
            let is_device = problem["subject"].as_str().is_some_and(|it| it.starts_with("mapped-"));
            let is_remote = problem["advice"].as_str().is_some_and(|it| it.contains("--client 127.0.0.1"));
            problem["code"] != "CLIENT_FENCED" || !(is_device || is_remote)
        })
        .cloned()
        .collect())
}

/// Asks the hosts in turn, until the time is up.
pub fn watch(world: &World) -> Result<()> {
    let mut seen_since: BTreeMap<String, Instant> = BTreeMap::new();
    let mut reported = BTreeSet::new();
    let mut logs = Logs::open(world)?;
    // A shutdown of the cluster exceeds what any pool tolerates.
    while !world.has_completed(crate::operator::SHUTDOWN) && !world.is_time_up() {
        world.pause(Duration::from_secs(1))?;
    }
    for host in (0..world.nodes()).cycle().take_while(|_| !world.is_time_up()) {
        let asked = Instant::now();
        let problems = problems(world, host)?;
        let code_of = |problem: &Value| problem["code"].as_str().unwrap_or_default().to_owned();
        seen_since.retain(|code, _| problems.iter().any(|problem| code_of(problem) == *code));
        for problem in &problems {
            let code = code_of(problem);
            let since = *seen_since.entry(code.clone()).or_insert_with(|| {
                world.note(NAME, format_args!("n{host}: {code}: {}", problem["message"]));
                asked
            });
            let is_true = (OF_SLOW_HOSTS.contains(&&*code) && since.elapsed() < TIME_LIMIT)
                || (OF_FAILURES.contains(&&*code) && world.has_failure_since(asked));
            let is_of_disks = OF_DISK_FAULTS.contains(&&*code) && world.has_disk_fault_since(asked);
            if (!is_true || problem["severity"] == "error") && !is_of_disks && reported.insert(code) {
                world.report(NAME, &format!("false alarm at n{host}: {problem}"));
            }
        }
        logs.check(world)?;
        world.pause(Duration::from_secs(2))?;
    }
    Ok(())
}

/// Checks the complete history of all hosts.
pub fn check_history(world: &World) -> Result<()> {
    for host in 0..world.nodes() {
        for kind in FALSE_EVENTS {
            if let Some(event) = world.xsan("", host, format!("events --kind {kind}")).run()?.documents.first() {
                world.report(NAME, &format!("false event at n{host}: {event}"));
            }
        }
    }
    Logs::open(world)?.check(world)
}

/// The daemons' logs, as far as they have not been read.
struct Logs(Vec<BufReader<std::fs::File>>);

impl Logs {
    fn open(world: &World) -> Result<Self> {
        let open = |host| std::fs::File::open(world.daemon_log(host)).map(BufReader::new);
        Ok(Self((0..world.nodes()).map(open).collect::<std::io::Result<_>>()?))
    }

    /// Reports the first false line of each.
    fn check(&mut self, world: &World) -> Result<()> {
        for (host, log) in self.0.iter_mut().enumerate() {
            let mut end = log.stream_position()?;
            let lines = log.lines().collect::<std::io::Result<Vec<_>>>()?;
            let is_false = |line: &&String| {
                end += line.len() as u64 + 1;
                FALSE_LOG_LINES.iter().any(|text| line.contains(text))
                    || line.contains(" ERROR ") && !world.had_disk_fault_at(host, end - 1)
            };
            if let Some(line) = lines.iter().find(is_false) {
                world.report(NAME, &format!("in the log of n{host}: {line}"));
            }
        }
        Ok(())
    }
}
