//! `xsan cluster …`, `xsan node join` and `xsan node run`: a host's way into a cluster, and its daemon.

use super::address::{own_address, with_port};
use super::arguments::size;
use super::serve::{Signals, Sockets};
use super::service::Manager;
use super::{Failure, Output, fetch, log, output, warn_of};
use clap::{Args, Subcommand};
use hyper::Method;
use serde::Serialize;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::net::UnixOptions;
use xsan_env::os_disk::Backend;
use xsan_env::{Env, os};
use xsan_gateway::server::{Limits, Server};
use xsan_gateway::tls::Tls;
use xsan_host::ClusterError;
use xsan_host::admin::api::{ClusterStatus, CreateToken, Done, JoinToken, TokenInfo};
use xsan_host::admin::client::Client;
use xsan_host::join::identity;
use xsan_host::join::{self, JoinOptions, Place};
use xsan_host::serving::HostExports;
use xsan_host::settings::{self, NODE_PORT, Settings};
use xsan_host::storage::lasting_name;
use xsan_host::{Host, HostOptions};
use xsan_types::format_bytes;

/// Where a host's node lies, if nobody says otherwise.
pub(super) const DIR: &str = "/var/lib/xsan";
/// How long what was started has to be up.
const START_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(super) enum ClusterCommand {
    /// Make a cluster with this host as its first node, start its daemon and print a token for the others.
    #[command(after_help = "Example, on three hosts:
  h1# xsan cluster init --device /dev/sdb
  h2# xsan node join TOKEN --peer h1 --device /dev/sdb
  h3# xsan node join TOKEN --peer h1 --device /dev/sdb
  h1# xsan pool create --ec 2+1 && xsan volume create vm1 --size 100GiB")]
    Init(Box<NewNode>),
    /// Restore quorum when most or all node directories are lost for good, from a surviving replica or from the data disks.
    Recover(Box<super::recover::RecoverArgs>),
    /// Print a token that lets more hosts in; or list and revoke those that were made.
    #[command(args_conflicts_with_subcommands = true)]
    Token {
        #[command(subcommand)]
        command: Option<TokenCommand>,
        /// How long it is good, in minutes.
        #[arg(long, default_value_t = 60)]
        minutes: u64,
        /// How many hosts it lets in.
        #[arg(long, default_value_t = join::TOKEN_USES)]
        uses: u32,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum TokenCommand {
    /// List tokens by their numbers; their secrets are known to nobody any more.
    List,
    /// Let nobody in with a token from now on. Hosts that are in stay.
    Revoke {
        /// Its number (`xsan cluster token list`), or the token itself.
        #[arg(value_parser = token_number)]
        token: u64,
    },
}

fn token_number(text: &str) -> Result<u64, String> {
    match text.parse() {
        Ok(number) => Ok(number),
        Err(_) => text.parse().map(|token: join::TokenText| token.0.number()),
    }
}

#[derive(Debug, Args)]
pub(super) struct JoinArgs {
    /// What `xsan cluster init` or `xsan cluster token` printed.
    token: join::TokenText,
    /// Any host of the cluster, HOST or HOST:PORT; several are tried in turn.
    #[arg(long, required = true, value_name = "HOST")]
    peer: Vec<String>,
    /// Take over name and devices of the node of this name, which is down and will not return. Its data disks, named
    /// with --device, keep their data.
    #[arg(long)]
    replace: bool,
    /// Replace its disks with blank ones even if volumes lose data, without being asked.
    #[arg(long, requires = "replace")]
    accept_data_loss: bool,
    #[command(flatten)]
    node: NewNode,
}

#[derive(Debug, Args)]
pub(super) struct RunArgs {
    /// The node's settings; the directory they lie in is the node's.
    #[arg(long, default_value = "/var/lib/xsan/xsan.toml")]
    config: PathBuf,
    /// End when stdin ends: for a daemon that must not outlive who started it.
    #[arg(long, hide = true)]
    until_stdin_ends: bool,
}

/// What a new node is like.
#[derive(Debug, Args)]
pub(super) struct NewNode {
    /// A blank block device or file for data, or at a join a data disk of the cluster; several times for several. Without one, a file in the node's directory.
    #[arg(long, value_name = "PATH")]
    device: Vec<PathBuf>,
    /// The node's directory.
    #[arg(long, default_value = DIR)]
    dir: PathBuf,
    /// The node's name; by default the host's.
    #[arg(long)]
    name: Option<String>,
    /// The machine's name; by default what it calls itself. Nodes of one machine fail together.
    #[arg(long)]
    host: Option<String>,
    /// The machine's rack.
    #[arg(long)]
    rack: Option<String>,
    /// The rack's zone.
    #[arg(long)]
    zone: Option<String>,
    /// Where to listen for other nodes.
    #[arg(long, default_value_t = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), NODE_PORT))]
    listen: SocketAddr,
    /// Where other nodes reach this one, HOST:PORT; by default this host's own address.
    #[arg(long)]
    address: Option<String>,
    /// Serve NBD on this TCP address as well.
    #[arg(long, value_name = "ADDR:PORT")]
    nbd: Option<SocketAddr>,
    /// Let Prometheus read `/metrics` on this TCP address. Whoever reaches it may read names and figures.
    #[arg(long, value_name = "ADDR:PORT")]
    metrics_listen: Option<SocketAddr>,
    /// Size of the file in the node's directory; by default a share of the free space.
    #[arg(long, value_parser = size)]
    device_size: Option<u64>,
    /// Do not start the daemon.
    #[arg(long)]
    no_start: bool,
}

/// The result of `cluster init` and `cluster token`.
#[derive(Serialize)]
struct Joined<'a> {
    node: &'a str,
    token: Option<String>,
}

impl RunArgs {
    pub(super) fn workers(&self) -> usize {
        Settings::read(&self.config).map_or(1, |settings| settings.workers.max(1))
    }
}

pub(super) async fn cluster(command: ClusterCommand, client: Option<Client>, output: Output) -> Result<(), Failure> {
    match command {
        ClusterCommand::Init(node) => init(*node, output).await,
        ClusterCommand::Recover(args) => super::recover::run(*args, client, output).await,
        ClusterCommand::Token { command: Some(command), .. } => {
            token(&client.ok_or_else(super::no_admin)?, command, output).await
        }
        ClusterCommand::Token { command: None, minutes, uses } => {
            let client = client.ok_or_else(super::no_admin)?;
            let request = CreateToken { seconds: minutes.saturating_mul(60), uses };
            let token: JoinToken = client.call(Method::POST, "/v1/tokens", &request).await?;
            match output {
                Output::Json => output::json(&token),
                Output::Text => output::put(&token.token),
            }
            Ok(())
        }
    }
}

async fn token(client: &Client, command: TokenCommand, output: Output) -> Result<(), Failure> {
    match command {
        TokenCommand::List => {
            let tokens: Vec<TokenInfo> = client.call(Method::GET, "/v1/tokens", &Done {}).await?;
            match output {
                Output::Json => output::json(&tokens),
                Output::Text => output::tokens(&tokens),
            }
        }
        TokenCommand::Revoke { token } => {
            let done: Done = client.call(Method::DELETE, &format!("/v1/tokens/{token}"), &Done {}).await?;
            output::done(output, &done, &format!("token {token} lets nobody in any more"));
        }
    }
    Ok(())
}

async fn init(node: NewNode, output: Output) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    let place = node.place(None)?;
    let token = join::found(&env, &place, false, join::TOKEN_USES).await?;
    if !node.no_start {
        start_daemon(&env, &place).await?;
    }
    let Settings { name, address, .. } = &place.settings;
    let text = format!(
        "cluster made; {name} is its first node{}\n\
         let other hosts in, for an hour, each with a blank disk of its own in place of /dev/DISK:\n  \
         xsan node join {token} --peer {address} --device /dev/DISK",
        own_file(&place)
    );
    let joined = Joined { node: name, token: Some(token.to_string()) };
    output::done(output, &joined, &text);
    Ok(())
}

pub(super) async fn join(args: JoinArgs, output: Output) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    let peers: Vec<String> = args.peer.iter().map(|peer| with_port(peer)).collect();
    let place = args.node.place(peers.first().map(String::as_str))?;
    let options = JoinOptions { replaces: args.replace, accept_data_loss: args.accept_data_loss };
    let joined = match join::join_with(&env, &place, &args.token.0, &peers, options).await {
        Err(ClusterError::WouldLoseData(loss)) => {
            super::consent::accept_data_loss(&loss)?;
            let options = JoinOptions { accept_data_loss: true, ..options };
            join::join_with(&env, &place, &args.token.0, &peers, options).await?
        }
        joined => joined?,
    };
    joined.warnings.iter().for_each(|warning| output::remark(&format!("warning: {warning}")));
    let name = &place.settings.name;
    if !args.node.no_start {
        start_daemon(&env, &place).await?;
        warn_of_inheritance(&Client::new(env.clone(), place.dir.join("admin.sock")), name).await;
    }
    let disks = match joined.kept.len() {
        0 => own_file(&place),
        kept => format!(
            "\n{kept} disk(s) keep their data. The daemon reads each of them once before it serves it: see `xsan health`"
        ),
    };
    let text = format!("{name} is a node of the cluster{disks}");
    output::done(output, &Joined { node: name, token: None }, &text);
    Ok(())
}

/// A host that replaces another one has its share of the data, and its drain.
async fn warn_of_inheritance(client: &Client, name: &str) {
    warn_of(client, "DEVICE_SMALL", name).await;
    let nodes = fetch(client).await.map(|status| status.nodes).unwrap_or_default();
    if nodes.iter().any(|node| node.name == name && node.state == "draining") {
        output::remark(&format!(
            "warning: {name} is drained, as the host was that it replaces\n  if it is to hold data: `xsan node drain {name} --cancel`"
        ));
    }
}

/// What a host should know that was given no disk.
fn own_file(place: &Place) -> String {
    let [file] = &place.settings.device_paths(&place.dir)[..] else { return String::new() };
    match (&place.settings.devices, std::fs::metadata(file)) {
        (None, Ok(found)) => format!(
            "\nno --device was named: its data goes into {}, which may grow to {}",
            file.display(),
            format_bytes(found.len())
        ),
        _ => String::new(),
    }
}

impl NewNode {
    fn place(&self, peer: Option<&str>) -> Result<Place, Failure> {
        let host = self.host.clone().map_or_else(host_name, Ok)?;
        let address = match &self.address {
            Some(address) => with_port(address),
            None => SocketAddr::new(own_address(self.listen.ip(), peer)?, self.listen.port()).to_string(),
        };
        let devices: std::io::Result<Vec<PathBuf>> =
            self.device.iter().map(|path| std::path::absolute(path).map(lasting_name)).collect();
        let devices = devices.map_err(ClusterError::io("device"))?;
        let settings = Settings {
            name: self.name.clone().unwrap_or_else(|| host.clone()),
            host,
            rack: self.rack.clone(),
            zone: self.zone.clone(),
            listen: self.listen,
            address,
            nbd: self.nbd,
            nbd_multi_conn: false,
            metrics_listen: self.metrics_listen,
            service_interface: None,
            socket_mode: "660".into(),
            socket_group: None,
            devices: Some(devices).filter(|devices| !devices.is_empty()),
            workers: 1,
            block_cache: None,
        };
        let dir = std::path::absolute(&self.dir).map_err(ClusterError::io("directory"))?;
        let device_bytes = self.device_size;
        Ok(Place { dir, settings, device_bytes, sharers: 1, backend: Backend::Auto })
    }
}

fn host_name() -> Result<String, Failure> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").map_err(ClusterError::io("host name"))?;
    Ok(name.trim().to_owned())
}

/// Starts the daemon of a new node: by systemd where its unit is installed, else as a process of its own; waits until it is up.
pub(super) async fn start_daemon(env: &Env, Place { dir, settings, .. }: &Place) -> Result<(), Failure> {
    let by_systemd = dir == Path::new(DIR)
        && Path::new("/run/systemd/system").exists()
        && ["/etc/systemd/system/xsan.service", "/usr/lib/systemd/system/xsan.service"]
            .iter()
            .any(|unit| Path::new(unit).exists());
    let log = if by_systemd {
        // How it goes is seen below.
        let start = ["enable", "--now", "--no-block", "xsan"];
        let started = tokio::process::Command::new("systemctl").args(start).status().await;
        let started = started.map_err(ClusterError::io("systemctl"))?;
        if !started.success() {
            return Err(Failure::Usage("systemctl could not start xsan".into(), Some("see what it said".into())));
        }
        "`journalctl -u xsan`".to_owned()
    } else {
        spawn_daemon(dir)?;
        dir.join(log::FILE).display().to_string()
    };
    // One that replaces a drained node is drained itself.
    let is_up = |status: &ClusterStatus| {
        status.nodes.iter().any(|node| node.name == settings.name && ["up", "draining"].contains(&node.state.as_str()))
    };
    wait_until(env, dir, is_up).await.map_err(|_| {
        let message = format!("{} is a node now, and is not up after {} s", settings.name, START_FOR.as_secs());
        let next = format!(
            "see {log}; if the other hosts do not reach it at {}: open that port, or correct `address` in {}, and start it again",
            settings.address,
            dir.join(settings::FILE).display()
        );
        Failure::Usage(message, Some(next))
    })
}

fn spawn_daemon(dir: &Path) -> Result<(), Failure> {
    use std::os::unix::process::CommandExt;
    let log = dir.join(log::FILE);
    let open = || std::fs::OpenOptions::new().create(true).append(true).open(&log);
    let what = || ClusterError::io(format!("cannot write {}", log.display()));
    let program = std::env::current_exe().map_err(ClusterError::io("this program"))?;
    std::process::Command::new(program)
        .args(["node", "run", "--config"])
        .arg(dir.join(settings::FILE))
        .stdin(std::process::Stdio::null())
        .stdout(open().map_err(what())?)
        .stderr(open().map_err(what())?)
        .process_group(0)
        .spawn()
        .map_err(ClusterError::io("cannot start the daemon"))?;
    Ok(())
}

/// Until the daemon in `dir` tells of a cluster that is as wanted.
pub(super) async fn wait_until(env: &Env, dir: &Path, wanted: impl Fn(&ClusterStatus) -> bool) -> Result<(), Failure> {
    let client = Client::new(env.clone(), dir.join("admin.sock"));
    let told = async {
        loop {
            match client.call::<ClusterStatus>(Method::GET, "/v1/status", &Done {}).await {
                Ok(status) if wanted(&status) => return,
                _ => env.sleep(Duration::from_millis(50)).await,
            }
        }
    };
    env.timeout(START_FOR, told).await.ok_or_else(|| {
        let message = format!("the daemon in {} is not up after {} s", dir.display(), START_FOR.as_secs());
        Failure::Usage(message, Some(format!("see {}", dir.join(log::FILE).display())))
    })
}

/// What to do when nobody answers at a daemon's admin socket.
pub(super) fn how_to_reach(socket: &Path, error: &std::io::Error) -> String {
    let dir = socket.parent().unwrap_or(Path::new("."));
    if error.kind() == std::io::ErrorKind::PermissionDenied {
        "only the user that the daemon runs as may ask it: try sudo".into()
    } else if xsan_host::recover::is_interrupted(dir) {
        format!("a cluster recovery was interrupted on this host: {}", xsan_host::recover::REPEAT)
    } else if !dir.join(identity::FILE).exists() {
        let tried = socket.display();
        format!(
            "start it with `xsan dev --dir DIR`, or name its socket: --admin DIR/admin.sock, with --processes DIR/n1/admin.sock (tried {tried})"
        )
    } else if dir == Path::new(DIR) {
        "start this host's daemon: `systemctl start xsan`, or `xsan node run` where there is no systemd".into()
    } else {
        format!("start this node's daemon: `xsan node run --config {}`", dir.join(settings::FILE).display())
    }
}

pub(super) async fn run(args: RunArgs) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    let mut signals = Signals::new()?;
    let manager = Manager::of_environment();
    let began = env.now();
    let config = std::path::absolute(&args.config).map_err(ClusterError::io("settings"))?;
    let dir = config.parent().unwrap_or(Path::new("/")).to_owned();
    super::recover::refuse_interrupted(&dir)?;
    let settings = Settings::read(&config)?;
    let unix = UnixOptions { mode: settings.mode()?, group: settings.socket_group.clone() };
    let is_for_qemu = settings.is_socket_for_qemu();
    let tcp = settings.nbd.map(|address| (address, Tls::off()));
    let metrics = settings.metrics_listen;
    let limits = Limits { tcp_multi_conn: settings.nbd_multi_conn, ..Limits::default() };
    let host = Host::open(&env, &dir, settings, HostOptions::default()).await?;
    let exports = Arc::new(HostExports(Arc::clone(&host)));
    let gateway = Server::new(env.clone(), host.buffers().clone(), exports, limits);
    host.set_gateway(gateway.clone());
    let sockets = Sockets { dir: dir.clone(), unix, for_qemu: is_for_qemu, tcp, metrics };
    let serving = sockets.serve(&env, Arc::<Host>::clone(&host), &gateway).await?;
    let pid = dir.join("pid");
    std::fs::write(&pid, format!("{}\n", std::process::id())).map_err(ClusterError::io("cannot write the pid"))?;
    let seconds = env.now().since(began).as_secs_f64();
    let name = &host.settings().name;
    output::announce!("xsan: node {name} ready in {seconds:.2} s ({})", host.backend());
    serving.introduce();
    let readiness = env.spawn("readiness", manager.clone().tell_when_ready(Arc::clone(&host)));
    let mut replica = host.group().status();
    let stdin = async {
        match args.until_stdin_ends {
            true => stdin_ends(&env).await,
            false => std::future::pending().await,
        }
    };
    let mut fenced = None;
    let is_faulty = tokio::select! {
        biased;
        advice = xsan_host::recover::fence::fenced(&host) => {
            fenced = Some(advice);
            false
        }
        () = signals.wait() => false,
        () = stdin => false,
        // What it holds of the metadata cannot be written any more: started anew, it may.
        stopped = replica.wait_for(|status| status.faulty) => stopped.is_ok(),
    };
    tracing::info!(is_faulty, "shutting down");
    readiness.abort();
    manager.tell("STOPPING=1\nSTATUS=hands its volumes over");
    // Clients at service addresses go on elsewhere: they are not told that this is the end.
    host.leave_addresses().await;
    host.volumes().wait_no_longer();
    serving.end(&gateway).await;
    host.close().await;
    // Gone already if somebody tidied up.
    let _ = std::fs::remove_file(pid);
    if let Some(advice) = fenced {
        return Err(advice.into());
    }
    if is_faulty {
        let next = "see its log: the disk of its directory failed or is full; what starts it (systemd) starts it again";
        return Err(Failure::Usage("this node's replica of the metadata has stopped".into(), Some(next.into())));
    }
    Ok(())
}

async fn stdin_ends(env: &Env) {
    // An error is an end as well.
    let read = env.blocking(|| std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink()));
    drop(read.await);
}
