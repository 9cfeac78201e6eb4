//! Closes the files of a daemon that cannot finish exiting, because a disk does not respond (docs/design/disks.md#the-exit-monitor).
//!
//! The kernel closes a process's files when its last thread ends, and a thread that waits for a disk cannot be killed. Clients
//! would stay connected to a dead daemon, and no new one could take its locks and ports. The monitor is a second process that shares
//! the table of descriptors, so it can close them.
#![allow(unsafe_code)]

use crate::process::Stat;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, getpid, pidfd_open};
use rustix::thread::set_name;
use std::ffi::CStr;
use std::mem::DropGuard;
use std::os::fd::{OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::{fs, io, thread};

/// Names the threads that use nothing but a data disk.
const DISK_THREAD: &CStr = c"xsan-disk";
/// Begins the names of the kernel's threads for io_uring.
const RING_THREAD: &str = "iou-wrk";
/// Not the program's name, so that `pkill xsan` spares the monitor.
const NAME: &CStr = c"exit-monitor";
const CHECK_EVERY: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };
const CLOSE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

/// Starts the monitor of this process. It calls `on_stuck` after it has closed the files, except for the standard streams.
///
/// # Errors
/// The process has started a thread already, or the system refuses the second process.
pub fn start(on_stuck: impl FnOnce()) -> io::Result<()> {
    let daemon = getpid();
    if threads_of(daemon).is_none_or(|threads| threads.len() != 1) {
        return Err(io::Error::other("/proc does not show this process with a single thread"));
    }
    let exited = pidfd_open(daemon, PidfdFlags::empty())?;
    let (flags, none) = (libc::c_long::from(libc::CLONE_FILES | libc::SIGCHLD), std::ptr::null_mut::<u8>());
    // SAFETY: without a new stack this is `fork`, and no other thread can hold a lock. The child never returns to the caller.
    match unsafe { libc::syscall(libc::SYS_clone, flags, none, none, none, none) } {
        -1 => Err(io::Error::last_os_error()),
        0 => {
            // Unwinding would drop the caller's files.
            let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| monitor(daemon, &exited, on_stuck)));
            // SAFETY: no memory is involved.
            unsafe { libc::_exit(0) }
        }
        _ => {
            // It is the monitor's descriptor too.
            std::mem::forget(exited);
            Ok(())
        }
    }
}

/// Runs blocking work that may wait for a data disk, and changes no file that a lock of the daemon's directory protects.
pub fn as_disk_thread<T>(work: impl FnOnce() -> T) -> T {
    let _restore = DropGuard::new(rustix::thread::name().unwrap_or_default(), |name| set_name(&name).unwrap_or(()));
    let _ = set_name(DISK_THREAD);
    work()
}

fn monitor(daemon: Pid, exited: &OwnedFd, on_stuck: impl FnOnce()) {
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM] {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    set_title(daemon);
    let _ = crate::descriptors::raise_soft_limit();
    // Twice, because a healthy disk also takes a moment to finish its requests.
    let mut times_stuck = 0;
    while times_stuck < 2 {
        match poll(&mut [PollFd::new(exited, PollFlags::IN)], Some(&CHECK_EVERY)) {
            Ok(0) | Err(rustix::io::Errno::INTR) => {}
            _ => return,
        }
        let is_exiting = Stat::of(daemon).is_some_and(|main| main.is_exiting);
        times_stuck += u32::from(is_exiting && threads_of(daemon).is_some_and(|all| waits_only_for_disks(&all)));
    }
    close_all();
    on_stuck();
}

/// Replaces the name and the command line, so that `ps` does not show two daemons.
fn set_title(daemon: Pid) -> Option<()> {
    let _ = set_name(NAME);
    let arguments = Stat::of(getpid())?.arguments;
    let mut title = format!("{} {}", NAME.to_string_lossy(), daemon.as_raw_nonzero()).into_bytes();
    title.resize(usize::try_from(arguments.end.checked_sub(arguments.start + 1)?).ok()?, 0);
    fs::File::options().write(true).open("/proc/self/mem").ok()?.write_all_at(&title, arguments.start).ok()
}

/// `None` unless all of them could be read.
fn threads_of(process: Pid) -> Option<Vec<Stat>> {
    let entries = fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero())).ok()?;
    entries.map(|entry| Stat::read(entry.ok()?.path().join("stat"))).collect()
}

/// Any other thread may be in the middle of a change to the metadata or an index, which the locks must outlast.
fn waits_only_for_disks(threads: &[Stat]) -> bool {
    let is_for_disk = |it: &Stat| it.name.as_bytes() == DISK_THREAD.to_bytes() || it.name.starts_with(RING_THREAD);
    let mut blocked = threads.iter().filter(|thread| !thread.is_exiting).peekable();
    blocked.peek().is_some() && blocked.all(is_for_disk)
}

/// A request in the kernel keeps its own reference to its file, so a disk stays locked until no old write can reach it.
fn close_all() {
    let entries = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let descriptors: Vec<RawFd> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    // Each on its own thread, because closing the stalled disk may wait for it. The directory's lock is among the oldest.
    let (closing, closed) = std::sync::mpsc::channel::<()>();
    for descriptor in descriptors.into_iter().rev().filter(|descriptor| *descriptor > libc::STDERR_FILENO) {
        let closing = closing.clone();
        // SAFETY: no thread of the daemon runs again, and this process uses none of its files afterwards.
        let close = move || drop((unsafe { libc::close(descriptor) }, closing));
        if thread::Builder::new().spawn(close.clone()).is_err() {
            close();
        }
    }
    drop(closing);
    let _ = closed.recv_timeout(CLOSE_TIMEOUT);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_stay_open_while_a_thread_may_change_the_daemons_directory() {
        let this_thread = || Stat::read("/proc/thread-self/stat").expect("it is readable");
        let exiting = || Stat { is_exiting: true, ..this_thread() };
        assert!(waits_only_for_disks(&[exiting(), as_disk_thread(this_thread)]));
        assert!(!waits_only_for_disks(&[exiting(), as_disk_thread(this_thread), this_thread()]));
        assert!(!waits_only_for_disks(&[exiting(), as_disk_thread(exiting)]), "it only dumps or frees its memory");
    }
}
