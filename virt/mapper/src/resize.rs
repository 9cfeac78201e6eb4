//! Resizes a device that is in use (RFC 0082).
//!
//! Newer kernels wait for all requests in flight, under a lock that also excludes a new socket. That wait must not depend on the
//! cluster, so the queue is drained first, without that lock. Whatever waits in the kernel is a child process: a mapper that is
//! killed while it waits for its own relay could never exit.

use crate::io_error;
use crate::kernel::Device;
use crate::mapping::ExportName;
use crate::relay::{Backlog, HeldReply};
use std::io;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use xsan_api::ApiError;
use xsan_env::Env;

const POLL_EVERY: Duration = Duration::from_millis(20);
/// A process that is in uninterruptible sleep at so many consecutive polls waits for the queue.
const POLLS: u32 = 5;
/// After a slower drain, the marker could time out during the resize.
const DRAINED_WITHIN: Duration = Duration::from_secs(12);

fn spawn(command: &mut Command) -> io::Result<Child> {
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()
}

fn spawn_mapper(name: &ExportName, task: &str) -> io::Result<Child> {
    // The program's own path may have been replaced by an upgrade.
    spawn(Command::new("/proc/self/exe").args(["--log=error", "mapper", &name.to_string(), task]))
}

fn is_blocked(child: &Child) -> bool {
    let read =
        |file| child.id().and_then(|id| std::fs::read_to_string(format!("/proc/{id}/{file}")).ok()).unwrap_or_default();
    let is_loading = || ["folio", "page"].iter().any(|word| read("wchan").contains(word));
    read("stat").rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('D')) && !is_loading()
}

/// Completes when a child has exited, or waits in the kernel while no request needs the daemon.
async fn settled(env: &Env, child: &mut Child, backlog: &Backlog) {
    let mut polls = 0;
    while polls < POLLS && matches!(child.try_wait(), Ok(None)) {
        env.sleep(POLL_EVERY).await;
        polls = if is_blocked(child) && backlog.is_empty() { polls + 1 } else { 0 };
    }
}

/// Keeps new requests out of the kernel's queue for as long as the result lives. Only an answered read is in flight then.
async fn drain(env: &Env, name: &ExportName, device: &Device, backlog: &Backlog) -> io::Result<HeldReply> {
    loop {
        let (held, began) = (backlog.hold_marker(), env.now());
        let mut reader = spawn_mapper(name, "--read-marker")?;
        let marker = tokio::select! {
            biased;
            Ok(marker) = held => marker,
            // The kernel may also have merged the read with another one.
            status = reader.wait() => return Err(io::Error::other(format!("the read of the marker has ended early ({})", status?))),
        };
        // Selecting a scheduler freezes the queue and waits for its requests, even if it is the present one.
        let (file, scheduler) = device.scheduler()?;
        let mut freezer = spawn(Command::new("tee").arg(file))?;
        freezer.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(scheduler.as_bytes()).await?;
        settled(env, &mut freezer, backlog).await;
        match freezer.try_wait()? {
            Some(status) if !status.success() => return Err(io::Error::other("cannot select the I/O scheduler")),
            // An older kernel. No request may be old enough to time out.
            Some(_) => backlog.answered(env).await,
            None => {}
        }
        if env.now().since(began) < DRAINED_WITHIN {
            return Ok(marker);
        }
    }
}

/// `can_time_out` is set while the kernel may close the relay's socket.
pub(crate) async fn run(
    env: &Env,
    (name, device): (&ExportName, &Device),
    backlog: &Backlog,
    can_time_out: &AtomicBool,
    bytes: u64,
) -> Result<(), ApiError> {
    let resize = async {
        let marker = if device.size() > Some(0) { Some(drain(env, name, device, backlog).await?) } else { None };
        // Before the child exists: a request reads the timeout only when it begins to wait.
        device.set_resizing(true)?;
        can_time_out.store(true, Ordering::Relaxed);
        let mut child = spawn_mapper(name, &format!("--resize={bytes}"))?;
        env.timeout(DRAINED_WITHIN, settled(env, &mut child, backlog)).await;
        drop(marker);
        let output = child.wait_with_output().await?;
        let cause = format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
        output.status.success().then_some(()).ok_or_else(|| io::Error::other(cause))
    };
    let resized = resize.await.inspect_err(|_| drop(device.set_resizing(false)));
    can_time_out.store(false, Ordering::Relaxed);
    resized.map_err(io_error("cannot resize the device"))
}
