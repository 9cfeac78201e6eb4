//! The memory of this machine, and the limit of the daemon's control group.

use std::path::Path;
use xsan_types::parse_bytes;

/// How much memory the daemon can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Machine {
    pub ram: u64,
    /// The lowest limit of its control group and the ancestors; `u64::MAX` if there is none.
    pub cgroup: u64,
}

impl Machine {
    pub fn detect() -> Self {
        Self::from_files(|path| std::fs::read_to_string(path).ok())
    }

    fn from_files(read: impl Fn(&Path) -> Option<String>) -> Self {
        /// Assumed if `/proc` is not mounted.
        const RAM_UNKNOWN: u64 = 4 << 30;
        let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
        let ram = meminfo.lines().find_map(|line| parse_bytes(line.strip_prefix("MemTotal:")?).ok());
        let mut cgroup = u64::MAX;
        for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
            let (mount, names, group): (_, &[&str], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
                [_, "", group] => ("/sys/fs/cgroup", &["memory.max", "memory.high"], group),
                [_, "memory", group] => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group),
                _ => continue,
            };
            let groups = Path::new(group.trim_start_matches('/')).ancestors();
            let files = groups.flat_map(|group| names.iter().map(move |name| Path::new(mount).join(group).join(name)));
            // A file without a limit says `max`.
            cgroup = files.filter_map(|file| read(&file)?.trim().parse().ok()).fold(cgroup, u64::min);
        }
        Self { ram: ram.unwrap_or(RAM_UNKNOWN), cgroup }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_the_control_group_and_its_ancestors_counts() {
        let files = [
            ("/proc/meminfo", "MemTotal:       16777216 kB\nMemFree: 1 kB\n"),
            ("/sys/fs/cgroup/system.slice/xsan.service/memory.max", "max\n"),
            ("/sys/fs/cgroup/system.slice/xsan.service/memory.high", "3000\n"),
            ("/sys/fs/cgroup/system.slice/memory.max", "2000\n"),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "5000\n"),
        ];
        let detect = |groups: &str| {
            let files = files.iter().copied().chain([("/proc/self/cgroup", groups)]).collect::<Vec<_>>();
            Machine::from_files(|path| Some(files.iter().find(|(name, _)| Path::new(name) == path)?.1.to_owned()))
        };
        let groups = ["0::/system.slice/xsan.service\n", "5:cpu:/a\n4:memory:/docker/a\n", "0::/\n", "junk"];
        let limits = [2000, 5000, u64::MAX, u64::MAX];
        assert_eq!(groups.map(detect), limits.map(|cgroup| Machine { ram: 16 << 30, cgroup }));
    }
}
