//! Resizes a device that is in use (docs/design/ownership.md#mapped-devices).
//!
//! Newer kernels wait for all requests in flight, under a lock that also excludes a new socket. That wait must not depend on the
//! cluster, so the queue is drained first, without that lock. Whatever waits in the kernel is a child process: a mapper that is
//! killed while it waits for its own relay could never exit.

use crate::io_error;
use crate::kernel::Device;
use crate::mapping::ExportName;
use crate::relay::{Backlog, HeldReply, reply_header};
use std::io;
use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use xsan_api::ApiError;
use xsan_env::Env;
use xsan_gateway::nbd::proto::Errno;

const POLL_EVERY: Duration = Duration::from_millis(20);
/// A process that is in uninterruptible sleep at so many consecutive polls waits for the queue.
const POLLS: u32 = 5;
/// After a slower drain, the marker could time out during the resize.
const DRAINED_WITHIN: Duration = Duration::from_secs(12);
/// Tells the resizing child the process IDs of the mapper and of the marker's reader, and the marker's cookie.
const MARKER_VARIABLE: &str = "XSAN_MAPPER_MARKER";

/// A read that is answered only when this is dropped.
struct Marker {
    reply: HeldReply,
    reader: Child,
}

fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    command
}

fn mapper_command(name: &ExportName, task: &str) -> Command {
    // The program's own path may have been replaced by an upgrade.
    let mut command = command("/proc/self/exe");
    command.args(["--log=error", "mapper", &name.to_string(), task]);
    command
}

/// Whether a process or thread waits in the kernel.
fn is_blocked(id: u32) -> bool {
    let read = |file| std::fs::read_to_string(format!("/proc/{id}/{file}")).unwrap_or_default();
    let is_loading = || ["folio", "page"].iter().any(|word| read("wchan").contains(word));
    read("stat").rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('D')) && !is_loading()
}

/// Completes when a child has exited, or waits in the kernel while no request needs the daemon.
async fn settled(env: &Env, child: &mut Child, backlog: &Backlog) {
    let mut polls = 0;
    while polls < POLLS && matches!(child.try_wait(), Ok(None)) {
        env.sleep(POLL_EVERY).await;
        polls = if child.id().is_some_and(is_blocked) && backlog.is_empty() { polls + 1 } else { 0 };
    }
}

/// Keeps new requests out of the kernel's queue for as long as the result lives. Only an answered read is in flight then.
async fn drain(env: &Env, name: &ExportName, device: &Device, backlog: &Backlog) -> io::Result<Marker> {
    let (held, began) = (backlog.hold_marker(), env.now());
    let mut reader = mapper_command(name, "--read-marker").spawn()?;
    let reply = tokio::select! {
        biased;
        Ok(reply) = held => reply,
        // The kernel may also have merged the read with another one.
        status = reader.wait() => return Err(io::Error::other(format!("the read of the marker has ended early ({})", status?))),
    };
    // Selecting a scheduler freezes the queue and waits for its requests, even if it is the present one.
    let (file, scheduler) = device.scheduler()?;
    let mut freezer = command("tee").arg(file).spawn()?;
    freezer.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(scheduler.as_bytes()).await?;
    settled(env, &mut freezer, backlog).await;
    match freezer.try_wait()? {
        Some(status) if !status.success() => return Err(io::Error::other("cannot select the I/O scheduler")),
        // An older kernel. No request may be old enough to time out.
        Some(_) => backlog.answered(env).await,
        None => {}
    }
    let is_timely = env.now().since(began) < DRAINED_WITHIN;
    is_timely.then_some(Marker { reply, reader }).ok_or_else(|| io::Error::other("its requests are too slow"))
}

/// `socket` is the relay's. `can_time_out` is set while the kernel may close it.
pub(crate) async fn run(
    env: &Env,
    (name, device, socket): (&ExportName, &Device, &OwnedFd),
    backlog: &Backlog,
    can_time_out: &AtomicBool,
    bytes: u64,
) -> Result<(), ApiError> {
    let resize = async {
        let marker = if device.size() > Some(0) { Some(drain(env, name, device, backlog).await?) } else { None };
        can_time_out.store(true, Ordering::Relaxed);
        let describe = |it: &Marker| Some(format!("{} {} {}", std::process::id(), it.reader.id()?, it.reply.cookie));
        // The child keeps the socket open, so no request begins to wait for the next mapper before the timeouts are set.
        let mut child = mapper_command(name, &format!("--resize={bytes}"))
            .stdin(socket.try_clone()?)
            .env(MARKER_VARIABLE, marker.as_ref().and_then(describe).unwrap_or_default())
            .spawn()?;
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

/// The part of the child, on its main thread.
pub(crate) fn in_child(device: &Device, bytes: u64) -> io::Result<()> {
    let watched = device.clone();
    std::thread::Builder::new().spawn(move || answer_orphaned_marker(&watched))?;
    device.set_resizing(true)?;
    device.resize(bytes)
}

/// Lets the resize finish if the mapper dies. While the marker is the only request in flight, the socket has no partial reply.
fn answer_orphaned_marker(device: &Device) -> Option<()> {
    let text = std::env::var(MARKER_VARIABLE).ok()?;
    let [mapper, reader, cookie] = text.split(' ').collect::<Vec<_>>()[..] else { return None };
    let (mapper, reader, mut polls): (u32, u32, _) = (mapper.parse().ok()?, reader.parse().ok()?, 0);
    while polls < POLLS {
        std::thread::sleep(POLL_EVERY);
        let is_orphaned = std::os::unix::process::parent_id() != mapper;
        let is_due = is_orphaned && is_blocked(std::process::id()) && is_blocked(reader) && device.has_only_one_read();
        polls = if is_due { polls + 1 } else { 0 };
    }
    rustix::io::write(io::stdin(), &reply_header(Errno::Io as u32, cookie.parse().ok()?)).ok().map(drop)
}
