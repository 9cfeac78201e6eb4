//! `xsan dev --processes`: a cluster of real processes on this machine, one per node.
//!
//! The processes end with this one: each reads from a pipe that this one holds open.

use super::{DevArgs, login};
use crate::commands::host::start;
use crate::commands::{Failure, log, output};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio::process::{Child, ChildStdin};
use xsan_api::socket_alias::nbd_socket;
use xsan_api::{ClusterStatus, CreatePool, CreateToken, command};
use xsan_cluster::error::ClusterError;
use xsan_env::os_disk::Backend;
use xsan_env::{Env, os, workers};
use xsan_gateway::uri;
use xsan_host::dev::{NODES_DEFAULT, NODES_MAX, default_scheme};
use xsan_host::join::Place;
use xsan_host::join::identity::Identity;
use xsan_host::settings::Settings;
use xsan_host::{join, settings};
use xsan_storage::files::lock_directory;
use xsan_terminal::signals::Signals;

/// How long a process has to end in order.
const END_FOR: Duration = Duration::from_secs(30);

/// A node's process, and the pipe that keeps it alive: waiting for a child would close its own.
struct Process {
    number: usize,
    child: Child,
    pipe: Option<ChildStdin>,
}

/// The nodes' ports, kept for them before they listen and while they are killed.
///
/// Each is bound and not listened on. Linux lets a node bind it too, and does not hand it out as a free port.
#[derive(Default)]
struct Ports(Vec<TcpSocket>);

impl Ports {
    /// Port 0 is any free one.
    fn keep(&mut self, address: SocketAddr) -> std::io::Result<SocketAddr> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        let kept = socket.local_addr()?;
        self.0.push(socket);
        Ok(kept)
    }
}

pub(super) async fn run(mut wanted: DevArgs) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    let mut signals = Signals::new()?;
    let began = env.now();
    let dir = std::path::absolute(&wanted.dir).map_err(ClusterError::io("cannot resolve the directory"))?;
    let _lock = lock_directory(&env, &dir).await?;
    if dir.join("meta").exists() {
        return Err(Failure::usage(
            format!("{} holds a cluster that runs in a single process", dir.display()),
            "omit `--processes`, or choose another directory",
        ));
    }
    let members = members(&dir);
    let count = match (members, wanted.nodes) {
        (0, asked) => asked.unwrap_or(NODES_DEFAULT),
        // Its creation was interrupted: the default pool is created when all nodes are up.
        (found, Some(asked)) if asked > found && !dir.join("made").exists() => asked,
        (found, Some(asked)) if asked != found => {
            return Err(ClusterError::NodeCount { dir, found, asked }.into());
        }
        (found, _) => found,
    };
    if !(1..=NODES_MAX).contains(&count) {
        return Err(ClusterError::Invalid(format!("a development cluster has 1 to {NODES_MAX} nodes")).into());
    }
    let (mut children, mut ports) = (Vec::new(), Ports::default());
    let what = format!("cannot listen on {} (--console)", wanted.console);
    wanted.console = ports.keep(wanted.console).map_err(ClusterError::io(what))?;
    let started = tokio::select! {
        biased;
        () = signals.wait() => None,
        made = make(&env, &dir, &wanted, members, count, &mut children, &mut ports) => Some(made),
    };
    match started {
        Some(Ok(())) => {
            let first = node_dir(&dir, 1);
            let link = login::link(&env, first.join("admin.sock"), &format!("http://{}", wanted.console)).await;
            let seconds = env.now().since(began).as_secs_f64();
            output::announce!("xsan: {count} processes ready in {seconds:.2} s");
            for number in 1..=count {
                output::announce!("      n{number}  {}", node_dir(&dir, number).display());
            }
            output::announce!(
                "      any of them: {}",
                command!("--admin {} status", first.join("admin.sock").display())
            );
            output::announce!("      NBD          {}", uri::unix("VOLUME", &nbd_socket(&first)));
            output::announce!("      console  {link}");
            watch(&dir, wanted.console, &mut signals, &mut children).await;
        }
        Some(Err(failure)) => {
            end(&env, children).await;
            return Err(failure);
        }
        None => {}
    }
    tracing::info!("shutting down");
    end(&env, children).await;
    Ok(())
}

fn node_dir(dir: &Path, number: usize) -> PathBuf {
    dir.join(format!("n{number}"))
}

/// Nodes that were made before, without gaps from n1.
fn members(dir: &Path) -> usize {
    (1..=NODES_MAX).take_while(|&number| matches!(Identity::read(&node_dir(dir, number)), Ok(Some(_)))).count()
}

async fn make(
    env: &Env,
    dir: &Path,
    wanted: &DevArgs,
    members: usize,
    count: usize,
    children: &mut Vec<Process>,
    ports: &mut Ports,
) -> Result<(), Failure> {
    let place = |number: usize, ports: &mut Ports| -> Result<Place, Failure> {
        Ok(Place {
            dir: node_dir(dir, number),
            settings: new_settings(number, count, wanted, ports)?,
            device_bytes: wanted.device_size,
            sharers: count,
            backend: Backend::Auto,
        })
    };
    let mut token = None;
    if members == 0 {
        token = Some(join::found(env, &place(1, ports)?, true, u32::try_from(count).unwrap_or(u32::MAX)).await?);
    }
    for number in 1..=members.max(1) {
        let file = node_dir(dir, number).join(settings::FILE);
        let mut settings = Settings::read(&file)?;
        if wanted.change(number, &mut settings) {
            settings.write(&file)?;
        }
        // If it is taken, the node ends and says so.
        let _ = ports.keep(settings.listen);
        children.push(spawn(dir, number, wanted.console)?);
    }
    for number in 1..=members.max(1) {
        unless_one_ends(dir, children, start::wait_until(env, &node_dir(dir, number), |_| true)).await?;
    }
    let client = crate::commands::node_dir::client(&node_dir(dir, 1));
    if members < count {
        let token = match token {
            Some(token) => token,
            None => {
                let request = CreateToken { seconds: 3600, uses: u32::try_from(count).unwrap_or(64) };
                let answer = client.create_join_token(&request).await?;
                answer.token.parse().map_err(|error| Failure::usage(format!("{error}"), ""))?
            }
        };
        let peers = [Settings::read(&node_dir(dir, 1).join(settings::FILE))?.address];
        for number in members.max(1) + 1..=count {
            join::join(false, env, &place(number, ports)?, &token, &peers, join::JoinOptions::default()).await?;
            children.push(spawn(dir, number, wanted.console)?);
        }
    }
    let up = |status: &ClusterStatus| status.nodes.iter().filter(|node| node.state == "up" && node.answers).count();
    // Each node gets the time limit of a start, because all share the cores and one disk.
    for least in 1..=count {
        unless_one_ends(dir, children, start::wait_until(env, &node_dir(dir, 1), |status| up(status) >= least)).await?;
    }
    if client.status().await?.pools.is_empty() && !dir.join("made").exists() {
        let request = CreatePool::new(Some("default".into()), default_scheme(count), None);
        client.create_pool(&request).await?;
    }
    std::fs::write(dir.join("made"), "").map_err(ClusterError::io(format!("cannot write to {}", dir.display())))?;
    Ok(())
}

/// A size in the largest unit that expresses it exactly.
fn size_setting(bytes: u64) -> String {
    let mut units = [("GiB", 30), ("MiB", 20), ("KiB", 10)].into_iter();
    let (unit, shift) = units.find(|(_, shift)| bytes.trailing_zeros() >= *shift).unwrap_or(("B", 0));
    format!("{}{unit}", bytes >> shift)
}

impl DevArgs {
    /// Enters what is asked for into a node's settings, and tells whether that changed them; what is left out stays as it was.
    fn change(&self, number: usize, settings: &mut Settings) -> bool {
        let old = settings.clone();
        // One address can be listened on by one process.
        settings.nbd = self.listen.filter(|_| number == 1).or(old.nbd);
        settings.nbd_multi_conn |= self.tcp_multi_conn;
        let port = |first: u16| first.saturating_add(u16::try_from(number - 1).unwrap_or(u16::MAX));
        let metrics = self.metrics_listen.map(|first| SocketAddr::new(first.ip(), port(first.port())));
        settings.metrics_listen = metrics.or(old.metrics_listen);
        settings.workers = self.workers.unwrap_or(old.workers);
        settings.block_cache = self.block_cache.map(size_setting).or(settings.block_cache.take());
        settings.memory_budget = self.memory_budget.map(size_setting).or(settings.memory_budget.take());
        settings.socket_mode = self.socket_mode.map_or(old.socket_mode.clone(), |mode| format!("{mode:o}"));
        settings.socket_group = self.socket_group.clone().or(settings.socket_group.take());
        if self.key_file.is_some() {
            (settings.key_file, settings.key_command) = (self.key_file.clone(), None);
        }
        *settings != old
    }
}

fn new_settings(number: usize, count: usize, wanted: &DevArgs, ports: &mut Ports) -> Result<Settings, Failure> {
    let listen = ports.keep((Ipv4Addr::LOCALHOST, 0).into()).map_err(ClusterError::io("cannot find a free port"))?;
    let mut settings = Settings::new(&format!("n{number}"), "localhost", listen, &listen.to_string());
    settings.workers = (workers::default_count() / count).max(1);
    wanted.change(number, &mut settings);
    Ok(settings)
}

fn spawn(dir: &Path, number: usize, console: SocketAddr) -> Result<Process, Failure> {
    let mut command = start::daemon_command(&node_dir(dir, number))?;
    let console = (number == 1).then(|| format!("--console={console}"));
    let child = command.arg("--until-stdin-ends").args(console).stdin(Stdio::piped()).spawn();
    let mut child = child.map_err(Failure::io("cannot start a node"))?;
    let pipe = child.stdin.take();
    Ok(Process { number, child, pipe })
}

/// The number of the next process that ends, and how it ended. There must be one.
async fn next_end(children: &mut [Process]) -> (usize, String) {
    let ends = children.iter_mut().map(|process| Box::pin(async { (process.number, process.child.wait().await) }));
    let ((number, how), _, _) = futures::future::select_all(ends).await;
    (number, how.map_or_else(|error| error.to_string(), |status| status.to_string()))
}

/// Fails as soon as a process ends: the cluster needs all of them to get ready.
async fn unless_one_ends(
    dir: &Path,
    children: &mut [Process],
    waiting: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    tokio::select! {
        biased;
        done = waiting => done,
        (number, how) = next_end(children) => {
            let log = node_dir(dir, number).join(log::FILE);
            let why = start::last_error(&log::tail(&log, 0, start::LOG_TAIL_BYTES).unwrap_or_default()).0;
            Err(Failure::usage(format!("n{number} failed to start ({how}): {why}"), &format!("see {}", log.display())))
        }
    }
}

/// Until a signal; tells of processes that end before.
async fn watch(dir: &Path, console: SocketAddr, signals: &mut Signals, children: &mut Vec<Process>) {
    loop {
        let (ended, how) = tokio::select! {
            biased;
            () = signals.wait() => return,
            end = next_end(children) => end,
        };
        let run = command!("node run --config {}", node_dir(dir, ended).join(settings::FILE).display());
        let run = run.options("console", (ended == 1).then_some(&console));
        output::announce!("xsan: n{ended} has exited ({how}); to restart it: {run}");
        children.retain(|process| process.number != ended);
        if children.is_empty() {
            signals.wait().await;
            return;
        }
    }
}

/// Closes the pipes, and waits.
async fn end(env: &Env, children: Vec<Process>) {
    let ends = children.into_iter().map(|Process { number, mut child, pipe }| async move {
        drop(pipe);
        if env.timeout(END_FOR, child.wait()).await.is_none() {
            tracing::warn!("n{number} did not stop in time and was killed");
            // It is gone either way.
            let _ = child.kill().await;
        }
    });
    futures::future::join_all(ends).await;
}
