//! Other processes of this machine, identified so that a later run of this program can tell whether they have exited.

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use std::fmt;
use std::fs;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

/// Identifies a process across reboots and reused process IDs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    boot: String,
    /// The inode of the PID namespace in which `pid` is valid.
    namespace: u64,
    pid: Pid,
    /// The start time in clock ticks since boot; 0 if `/proc` hides the process.
    started: u64,
}

/// Fields of `/proc/PID/stat`.
pub(crate) struct Stat {
    pub name: String,
    /// The thread has left its last system call.
    pub is_exiting: bool,
    /// A zombie without running threads.
    pub has_exited: bool,
    pub started: u64,
    /// The addresses of its command line.
    pub arguments: std::ops::Range<u64>,
}

impl Process {
    /// The process that has this ID now; `None` if `/proc` is not that of this PID namespace.
    #[must_use]
    pub fn with_id(pid: i32) -> Option<Self> {
        let (pid, (boot, namespace)) = (Pid::from_raw(pid.max(0))?, scope()?);
        Some(Self { boot, namespace, pid, started: Stat::of(pid).map_or(0, |stat| stat.started) })
    }

    /// The inverse of `to_string`.
    pub fn parse(text: &str) -> Option<Self> {
        let [boot, namespace, pid, started] = text.split(':').collect::<Vec<_>>()[..] else { return None };
        let pid = Pid::from_raw(pid.parse::<i32>().ok()?.max(0))?;
        Some(Self { boot: boot.to_owned(), namespace: namespace.parse().ok()?, pid, started: started.parse().ok()? })
    }

    /// Whether both have run in the same boot of one machine, and in one PID namespace.
    pub fn is_beside(&self, other: &Self) -> bool {
        (&self.boot, self.namespace) == (&other.boot, other.namespace)
    }

    /// Whether it still runs; `None` if that is not certain.
    pub fn is_running(&self) -> Option<bool> {
        let (boot, namespace) = scope()?;
        if boot != self.boot {
            return Some(false);
        }
        if namespace != self.namespace {
            return None;
        }
        // Unlike `/proc`, this also works for processes that `hidepid` hides.
        if test_kill_process(self.pid) == Err(Errno::SRCH) {
            return Some(false);
        }
        let now = Stat::of(self.pid).filter(|_| self.started != 0)?;
        Some(now.started == self.started && !now.has_exited)
    }

    /// Its command line; empty if that cannot be read. Blocks while the process changes its memory map.
    pub fn arguments(&self) -> Vec<String> {
        let bytes = fs::read(format!("/proc/{}/cmdline", self.pid.as_raw_nonzero())).unwrap_or_default();
        String::from_utf8_lossy(&bytes).split_terminator('\0').map(str::to_owned).collect()
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}:{}", self.boot, self.namespace, self.pid.as_raw_nonzero(), self.started)
    }
}

/// Tells the kernel that the writeback of block devices depends on this thread, and on those that it starts later. Their
/// allocations then never wait for that writeback.
///
/// # Errors
/// The process lacks CAP_SYS_RESOURCE.
pub fn become_io_flusher() -> std::io::Result<()> {
    Ok(rustix::process::configure_io_flusher_behavior(true)?)
}

/// The boot ID and this process's PID namespace.
fn scope() -> Option<(String, u64)> {
    let is_own = fs::read_link("/proc/self").ok()?.as_os_str() == std::process::id().to_string().as_str();
    Some((boot_id().filter(|_| is_own)?, fs::metadata("/proc/self/ns/pid").ok()?.ino()))
}

fn boot_id() -> Option<String> {
    Some(fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned())
}

/// Identifies the process at the other end of a unix socket in any PID namespace, by the inode of its pidfd. `None` before
/// Linux 6.9, where all pidfds share one inode.
#[allow(unsafe_code, reason = "rustix has no SO_PEERPIDFD")]
pub(crate) fn id_of_peer(socket: &impl AsRawFd) -> Option<String> {
    const PID_FS_MAGIC: rustix::fs::FsWord = 0x5049_4446;
    let mut descriptor: libc::c_int = -1;
    let mut length = libc::socklen_t::try_from(size_of_val(&descriptor)).ok()?;
    // SAFETY: the kernel writes at most `length` bytes. On success they are a new descriptor, which nothing else owns.
    let pidfd = unsafe {
        let into = (&raw mut descriptor).cast();
        let failed = libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_PEERPIDFD, into, &raw mut length);
        (failed == 0).then(|| OwnedFd::from_raw_fd(descriptor))
    }?;
    rustix::fs::fstatfs(&pidfd).ok().filter(|system| system.f_type == PID_FS_MAGIC)?;
    Some(format!("{}:{}", boot_id()?, rustix::fs::fstat(&pidfd).ok()?.st_ino))
}

impl Stat {
    pub fn of(pid: Pid) -> Option<Self> {
        Self::read(format!("/proc/{}/stat", pid.as_raw_nonzero()))
    }

    pub fn read(path: impl AsRef<std::path::Path>) -> Option<Self> {
        // A killed thread waits for its io_uring workers before it gets `PF_EXITING`.
        const EXIT_FLAGS: u64 = (libc::PF_EXITING | libc::PF_SIGNALED) as u64;
        let bytes = fs::read(path).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        // The name may contain spaces and parentheses.
        let (name, fields) = text.split_once('(')?.1.rsplit_once(')')?;
        let fields: Vec<&str> = fields.split_whitespace().collect();
        let number = |index: usize| fields.get(index)?.parse::<u64>().ok();
        Some(Self {
            name: name.to_owned(),
            is_exiting: number(6)? & EXIT_FLAGS != 0,
            has_exited: matches!(*fields.first()?, "Z" | "X") && number(17)? <= 1,
            started: number(19)?,
            arguments: number(45).unwrap_or(0)..number(46).unwrap_or(0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_counts_as_exited_only_if_that_is_certain() {
        let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let process = Process::with_id(child.id().try_into().unwrap()).unwrap();
        let found = [
            Process::parse(&process.to_string()).unwrap(),
            Process { started: process.started + 1, ..process.clone() },
            Process { boot: "earlier".into(), ..process.clone() },
            Process { namespace: 1, ..process.clone() },
            Process { started: 0, ..process.clone() },
        ]
        .map(|process| process.is_running());
        child.kill().and_then(|()| child.wait()).unwrap();
        assert_eq!(found, [Some(true), Some(false), Some(false), None, None]);
        assert_eq!(process.is_running(), Some(false));
    }
}
