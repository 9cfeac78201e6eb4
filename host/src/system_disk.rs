//! The file system of a host's directory and the metadata replica on it: what a host reports, and the health problems that
//! follow (RFC 0038).

use crate::host::Host;
use raft_meta::raft::Condition;
use std::time::Duration;
pub use xsan_cluster::report::SystemDiskReport;

/// Free space is low below this fraction of the file system...
const LOW_DIVISOR: u64 = 10;
/// ...unless this much is free.
const LOW_BYTES_MAX: u64 = 2 << 30;
/// A file system that hangs must not keep the host from reporting.
const STAT_TIMEOUT: Duration = Duration::from_millis(200);

/// Examines the system disk of `host`; `None` if nothing is wrong.
pub(crate) async fn examine(host: &Host) -> Option<SystemDiskReport> {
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
    (!is_healthy).then(|| SystemDiskReport { dir: host.dir().to_owned(), low_space, replica })
}
