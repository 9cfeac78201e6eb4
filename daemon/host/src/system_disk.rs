//! Checks the file system of a host's directory, and the metadata replica on it (docs/design/metadata.md#the-system-disk).

use raft_meta::raft::Condition;
use std::path::Path;
use std::time::Duration;
use xsan_cluster::Member;
use xsan_cluster::report::SystemDiskReport;
use xsan_env::blocking::Queue;

/// Free space is low below this fraction of the file system...
const LOW_DIVISOR: u64 = 10;
/// ...unless this much is free.
const LOW_BYTES_MAX: u64 = 2 << 30;
/// A file system that hangs must not keep the host from reporting.
const STAT_TIMEOUT: Duration = Duration::from_millis(200);

/// Examines the system disk, which holds `dir`; `None` if nothing is wrong.
pub(crate) async fn examine(member: &Member, dir: &Path) -> Option<SystemDiskReport> {
    let (path, queue) = (dir.to_owned(), Queue::named(&dir.to_string_lossy()));
    let stat = member.env.blocking_in(&queue, move || rustix::fs::statvfs(&path).ok());
    let space = member
        .env
        .timeout(STAT_TIMEOUT, stat)
        .await
        .flatten()
        .map(|stat| (stat.f_bavail.saturating_mul(stat.f_frsize), stat.f_blocks.saturating_mul(stat.f_frsize)));
    let low_space = space.filter(|&(free, total)| free < (total / LOW_DIVISOR).min(LOW_BYTES_MAX));
    let replica = member.group.condition();
    let is_healthy = low_space.is_none() && replica == Condition::default();
    (!is_healthy).then(|| SystemDiskReport { dir: dir.to_owned(), low_space, replica })
}
