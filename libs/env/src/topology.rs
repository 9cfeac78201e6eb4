//! The CPUs and NUMA nodes of the machine, and the node on which each worker runs (docs/design/scheduling.md#workers).

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::OnceLock;

/// The CPUs of the process; set before the first thread is restricted to a node.
static PROCESS_CPUS: OnceLock<BTreeSet<usize>> = OnceLock::new();

/// A NUMA node and those of its CPUs that the process may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NumaNode {
    pub(crate) id: usize,
    cpus: BTreeSet<usize>,
}

impl NumaNode {
    /// Restricts the calling thread to this node.
    pub(crate) fn bind_thread(&self) {
        PROCESS_CPUS.get_or_init(affinity);
        set_affinity(&self.cpus);
    }
}

/// Lets the calling thread use all CPUs of the process. A new thread inherits the restriction of the worker that started it.
pub(crate) fn unbind_thread() {
    if let Some(cpus) = PROCESS_CPUS.get() {
        set_affinity(cpus);
    }
}

/// The node of each of `workers` workers on this machine.
pub(crate) fn nodes_of_workers(workers: usize) -> Vec<Option<NumaNode>> {
    distribute(&read_nodes(Path::new("/sys/devices/system/node")), &affinity(), workers)
}

/// The node to which the device with this sysfs directory is attached.
pub(crate) fn node_of_device(directory: &Path) -> Option<usize> {
    let directory = directory.canonicalize().ok()?;
    let text = directory.ancestors().find_map(|parent| std::fs::read_to_string(parent.join("numa_node")).ok())?;
    // An unknown node is -1.
    text.trim().parse().ok()
}

/// Divides workers among the nodes in proportion to their allowed CPUs. Workers of one node have consecutive numbers. A single worker,
/// or workers on a single node, are left to the kernel.
fn distribute(
    nodes: &BTreeMap<usize, BTreeSet<usize>>,
    allowed: &BTreeSet<usize>,
    workers: usize,
) -> Vec<Option<NumaNode>> {
    let nodes = nodes.iter().map(|(&id, cpus)| NumaNode { id, cpus: cpus & allowed });
    let nodes: Vec<NumaNode> = nodes.filter(|node| !node.cpus.is_empty()).collect();
    if nodes.len() < 2 || workers < 2 {
        return vec![None; workers];
    }
    let by_cpu: Vec<&NumaNode> = nodes.iter().flat_map(|node| std::iter::repeat_n(node, node.cpus.len())).collect();
    (0..workers).map(|worker| Some(by_cpu[(2 * worker + 1) * by_cpu.len() / (2 * workers)].clone())).collect()
}

/// The CPUs of each node; empty on a kernel without NUMA.
fn read_nodes(directory: &Path) -> BTreeMap<usize, BTreeSet<usize>> {
    let read = |entry: std::fs::DirEntry| {
        let id = entry.file_name().to_str()?.strip_prefix("node")?.parse().ok()?;
        Some((id, parse_cpu_list(&std::fs::read_to_string(entry.path().join("cpulist")).ok()?)?))
    };
    std::fs::read_dir(directory).into_iter().flatten().flatten().filter_map(read).collect()
}

/// Parses a list such as `0-3,8`.
fn parse_cpu_list(text: &str) -> Option<BTreeSet<usize>> {
    let mut cpus = BTreeSet::new();
    for range in text.trim().split_terminator(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        cpus.extend(first.parse().ok()?..=last.parse::<usize>().ok()?.min(CpuSet::MAX_CPU - 1));
    }
    Some(cpus)
}

/// The CPUs of the calling thread; empty if the machine has more than [`CpuSet::MAX_CPU`].
fn affinity() -> BTreeSet<usize> {
    sched_getaffinity(None).map_or_default(|set| (0..CpuSet::MAX_CPU).filter(|&cpu| set.is_set(cpu)).collect())
}

fn set_affinity(cpus: &BTreeSet<usize>) {
    let mut set = CpuSet::new();
    cpus.range(..CpuSet::MAX_CPU).for_each(|&cpu| set.set(cpu));
    if let Err(error) = sched_setaffinity(None, &set) {
        tracing::debug!(%error, "cannot set the CPU affinity of a thread");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    fn cpus(list: &str) -> BTreeSet<usize> {
        parse_cpu_list(list).expect("a list")
    }

    fn write(path: &Path, text: &str) {
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("created");
        std::fs::write(path, text).expect("written");
    }

    #[test]
    fn workers_are_divided_among_numa_nodes_by_their_allowed_cpus() {
        let sysfs = TempDir::with_prefix("topology").expect("a directory");
        // Node 1 has only memory.
        for (name, list) in [("node0", "0-3,8-11\n"), ("node1", "\n"), ("node2", "4-7,12-15\n"), ("power", "0\n")] {
            write(&sysfs.path().join(name).join("cpulist"), list);
        }
        let nodes = read_nodes(sysfs.path());
        let ids = |allowed, workers| -> Vec<_> {
            distribute(&nodes, &cpus(allowed), workers).into_iter().map(|node| node.map(|node| node.id)).collect()
        };
        assert_eq!(ids("0-15", 4), [0, 0, 2, 2].map(Some));
        assert_eq!(ids("1-4", 4), [0, 0, 0, 2].map(Some));
        assert_eq!(ids("3-4", 4), [0, 0, 2, 2].map(Some));
        assert_eq!(ids("0-3", 2), [None, None]);
        assert_eq!(ids("0-15", 1), [None]);
        assert_eq!(distribute(&nodes, &cpus("2-5,9"), 2)[0], Some(NumaNode { id: 0, cpus: cpus("2-3,9") }));
        assert_eq!(distribute(&read_nodes(&sysfs.path().join("absent")), &cpus("0-15"), 2), [None, None]);
    }

    #[test]
    fn a_disk_is_on_the_numa_node_of_its_controller() {
        let sysfs = TempDir::with_prefix("controllers").expect("a directory");
        for (controller, text, node) in [("a", "1\n", Some(1)), ("b", "-1\n", None)] {
            let partition = sysfs.path().join(controller).join("nvme/nvme0n1/nvme0n1p1");
            write(&partition.join("size"), "1\n");
            write(&sysfs.path().join(controller).join("numa_node"), text);
            assert_eq!(node_of_device(&partition), node);
        }
    }

    #[test]
    fn a_bound_thread_uses_only_the_cpus_of_its_node_until_it_is_unbound() {
        let all = affinity();
        let node = NumaNode { id: 0, cpus: all.iter().copied().take(1).collect() };
        node.bind_thread();
        assert_eq!(affinity(), node.cpus);
        unbind_thread();
        assert_eq!(affinity(), all);
    }
}
