//! Notices changes of guests without asking the hypervisor.

use std::os::unix::fs::MetadataExt;

/// Both hypervisors replace a guest's file whenever it changes, and have a file for each guest that runs.
const DIRECTORIES: [&str; 5] =
    ["etc/libvirt/qemu", "run/libvirt/qemu", "etc/pve/qemu-server", "run/qemu-server", "var/lib/libvirt/qemu"];

/// A number that changes when a guest of this host is defined, edited, started or stopped; `None` without a hypervisor. It blocks.
pub fn guests_stamp() -> Option<u64> {
    of(DIRECTORIES.iter().map(|dir| xsan_virt::hypervisor_root().join(dir)))
}

/// Combines the times of the files that exist.
pub(super) fn of(paths: impl Iterator<Item = std::path::PathBuf>) -> Option<u64> {
    let found = paths.filter_map(|path| path.metadata().ok());
    let times = found.map(|it| it.mtime().wrapping_mul(1_000_000_000).wrapping_add(it.mtime_nsec()).cast_unsigned());
    times.reduce(u64::wrapping_add)
}
