//! What a daemon uses, and how much of it may grow.

use crate::process::{Result, retry};
use raft_meta::raft::format::{
    RAFT_LOG_FILE, RAFT_SNAPSHOT_FILE, decode_raft_log, decode_raft_snapshot, encode_raft_snapshot,
};
use raft_meta::raft::machine::Applied;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const KIB: f64 = 1024.0;
/// The volumes that were deleted last have tombstones in the metadata.
const TOMBSTONES_MAX: f64 = 256.0;
const TOMBSTONE_BYTES: f64 = 256.0;

/// Something that a daemon uses.
pub struct Resource {
    /// With its unit.
    pub name: &'static str,
    /// The amount that the daemon with this process ID and directory uses now.
    pub measure: fn(pid: u32, dir: &Path) -> Result<f64>,
    /// The growth that is tolerated in a quarter of the run, in which so many volumes are deleted.
    pub tolerance: fn(deleted_volumes: f64) -> f64,
}

/// Without the program's code, which the kernel pages in and out.
pub const MEMORY: Resource =
    Resource { name: "memory (MiB)", measure: |pid, _| Ok(status(pid, "RssAnon:")? / KIB), tolerance: |_| 16.0 };

/// The pool of blocking threads grows with the largest burst of work.
pub const THREADS: Resource =
    Resource { name: "threads", measure: |pid, _| status(pid, "Threads:"), tolerance: |_| 8.0 };

/// All that are measured.
pub const RESOURCES: [Resource; 5] = [
    MEMORY,
    Resource {
        name: "descriptors",
        measure: |pid, _| Ok(std::fs::read_dir(format!("/proc/{pid}/fd"))?.count() as f64),
        tolerance: |_| 2.0,
    },
    THREADS,
    Resource {
        name: "metadata (KiB)",
        // The daemon may replace the files while they are read.
        measure: |_, dir| Ok(retry(5, || metadata_bytes(&dir.join("meta")))? as f64 / KIB),
        tolerance: |deleted| 4.0 + deleted.min(TOMBSTONES_MAX) * TOMBSTONE_BYTES / KIB,
    },
    // The metadata log is compacted at 4 MiB, and the shard index has a journal of its own.
    Resource {
        name: "node directory (MiB)",
        measure: |_, dir| Ok(allocated_bytes(dir) as f64 / KIB / KIB),
        tolerance: |_| 32.0,
    },
];

/// The largest resident size that a process has had, including its code.
pub fn peak_resident_mib(pid: u32) -> Result<f64> {
    Ok(status(pid, "VmHWM:")? / KIB)
}

fn status(pid: u32, field: &str) -> Result<f64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let value = text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
    Ok(value.ok_or_else(|| format!("process {pid} has no {field}"))?.parse()?)
}

/// The encoded size of the current metadata. The snapshot alone changes too rarely, so the log is applied to it.
fn metadata_bytes(dir: &Path) -> Result<usize> {
    let mut machine = decode_raft_snapshot(&std::fs::read(dir.join(RAFT_SNAPSHOT_FILE))?)?;
    let log = decode_raft_log(&std::fs::read(dir.join(RAFT_LOG_FILE))?)?;
    if log.header.base_index > machine.index {
        return Err("the metadata log is newer than its snapshot".into());
    }
    for entry in &log.entries {
        if entry.index > machine.index
            && let Applied::Change(steps) = machine.apply(entry)?
        {
            // Only the commands of members are applied. Their roles do not matter here.
            let mut configuration = machine.configuration.clone();
            let joined = steps.iter().map(|step| step.replica).filter(|it| !machine.configuration.contains(*it));
            configuration.learners.extend(joined);
            machine.configure(configuration, &steps);
        }
    }
    Ok(encode_raft_snapshot(&machine).len())
}

/// Files that vanish meanwhile count as empty.
fn allocated_bytes(path: &Path) -> u64 {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => {
            std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| allocated_bytes(&entry.path())).sum()
        }
        found => found.map_or(0, |found| found.blocks() * 512),
    }
}
