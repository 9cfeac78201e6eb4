//! `xsan cluster …`, `xsan node join` and `xsan node run`: setting up this host as a node, and running its daemon.

mod address;
mod new_node;
mod recover;
pub(super) mod scan;
pub(super) mod start;

use self::address::with_port;
use self::new_node::NewNode;
use self::start::start_daemon;
use super::arguments::{absolute, count, seconds};
use super::serve::{Sockets, start_workers};
use super::service::Manager;
use super::{Failure, Output, consent, node_dir, output, warnings};
use clap::{Args, Subcommand};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_api::{ConfirmedHistory, CreateToken, HealthCode, command};
use xsan_cluster::error::ClusterError;
use xsan_cluster::shutdown::Step;
use xsan_env::net::UnixOptions;
use xsan_env::{Env, descriptors, os};
use xsan_gateway::server::{Limits, Server};
use xsan_gateway::tls::Tls;
use xsan_host::join::{JoinOptions, Place, preflight, unfinished};
use xsan_host::settings::Settings;
use xsan_host::{Host, HostOptions, join, settings};
use xsan_terminal::commands::{shutdown, upgrade};
use xsan_terminal::signals::Signals;
use xsan_types::format_bytes;

/// How long systemd lets a daemon stop, in addition to the time limit of a cluster shutdown.
const STOP_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(super) enum ClusterCommand {
    /// Create a cluster with this host as its first node, start the daemon, and print a join token.
    ///
    /// Ports, address and disks are checked before anything is changed. If the command fails, correct the cause and run it again.
    #[command(after_help = "Example, on three hosts:
  h1# xsan cluster init --device /dev/sdb
  h2# xsan node join TOKEN --peer h1 --device /dev/sdb
  h3# xsan node join TOKEN --peer h1 --device /dev/sdb
  h1# xsan pool create --ec 2+1 && xsan volume create vm1 --size 100GiB")]
    Init(Box<NewNode>),
    /// Restore quorum when most or all node directories are lost for good, from a surviving replica or from the data disks.
    ///
    /// If the metadata is intact and the hosts have new addresses, it only tells them where the others are.
    Recover(Box<recover::RecoverArgs>),
    /// Stop the daemons of all hosts in order, for example before the power is switched off.
    ///
    /// The machines keep running, and so does a witness. Start the daemons again in any order, by a reboot or with `systemctl start xsan`. Exits with 0 if
    /// every online host has stopped cleanly, with 3 if one has not, and with 2 if nothing was stopped because clients are connected.
    #[command(after_help = "Example, in the script of a UPS, after the guests were shut down:
  xsan cluster shutdown --yes --force --timeout 60s")]
    Shutdown(shutdown::ShutdownArgs),
    /// Confirm that no host was restored from an image, so that deleted data is freed although a host is missing.
    ///
    /// It ends the warning HISTORY_UNCONFIRMED, and does nothing without it.
    #[allow(clippy::doc_markdown, reason = "the text of --help")]
    ConfirmHistory {
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Create a join token for another host, or list and revoke tokens.
    #[command(args_conflicts_with_subcommands = true)]
    Token {
        #[command(subcommand)]
        command: Option<TokenCommand>,
        /// How long the token is valid: a number of minutes, or a time such as 2h or 1d.
        #[arg(long = "minutes", value_name = "MINUTES", default_value = "60", value_parser = validity)]
        seconds: u64,
        /// How many hosts can join with it.
        #[arg(long, default_value_t = 1, value_parser = count::<u32>)]
        uses: u32,
    },
    /// Show the progress of an upgrade, keep a downgrade possible, or finalize the upgrade.
    ///
    /// Without a hold, a downgrade becomes impossible at most ten minutes after the last host is upgraded.
    Upgrade {
        #[command(subcommand)]
        command: Option<upgrade::UpgradeCommand>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum TokenCommand {
    /// List tokens by number. The cluster does not store the tokens themselves.
    List,
    /// Revoke a token. Hosts that have joined with it remain members.
    Revoke {
        /// The token's number (see `xsan cluster token list`), or the token itself.
        #[arg(value_parser = token_number)]
        token: u64,
    },
}

/// In seconds.
fn validity(text: &str) -> Result<u64, String> {
    text.parse::<u64>().map(|minutes| minutes.saturating_mul(60)).or_else(|_| seconds(text).map(u64::from))
}

fn token_number(text: &str) -> Result<u64, String> {
    text.parse().or_else(|_| text.parse().map(|token: join::TokenText| token.0.number()))
}

#[derive(Debug, Args)]
pub(super) struct JoinArgs {
    /// The join token, from `xsan cluster init` or `xsan cluster token`. Default: read from standard input, which hides it from
    /// other users.
    token: Option<join::TokenText>,
    /// Any host of the cluster, as HOST or HOST:PORT. If repeated, the hosts are tried in order.
    #[arg(long, required = true, value_name = "HOST")]
    peer: Vec<String>,
    /// Replace the failed node of the same name, and take over its devices. Its data disks keep their data if you specify them
    /// with --device.
    #[arg(long)]
    replace: bool,
    /// Join as the witness of two hosts: a small machine that votes, serves no volumes, and holds new writes only while a host is
    /// offline. With --replace, it takes the name and the place of the failed witness.
    #[arg(long, conflicts_with = "nbd")]
    witness: bool,
    /// Do not ask before replacing its disks with blank ones, even if volumes lose data.
    #[arg(long, requires = "replace")]
    accept_data_loss: bool,
    #[command(flatten)]
    node: NewNode,
}

#[derive(Debug, Args)]
pub(super) struct RunArgs {
    /// The node's settings file. The directory that contains it is the node's directory.
    #[arg(long, default_value = "/var/lib/xsan/xsan.toml")]
    config: PathBuf,
    /// Exit when stdin is closed, so that the daemon does not outlive its parent.
    #[arg(long, hide = true)]
    until_stdin_ends: bool,
    /// Also serve the console on this loopback address, with plain HTTP, for `xsan dev --processes`.
    #[arg(long, hide = true)]
    console: Option<std::net::SocketAddr>,
}

/// Not all commands need the `client`.
pub(super) async fn cluster(
    command: ClusterCommand,
    client: Result<Client, Failure>,
    output: Output,
) -> Result<(), Failure> {
    match command {
        ClusterCommand::Init(node) => init(*node, output).await?,
        ClusterCommand::Recover(args) => recover::run(*args, client.ok(), output).await?,
        ClusterCommand::Shutdown(args) => shutdown::run(&client?, args, output).await?,
        ClusterCommand::Upgrade { command } => upgrade::run(&client?, command, output).await?,
        ClusterCommand::ConfirmHistory { yes } => {
            let client = client?;
            consent::confirm(yes, &format!("{} Free the kept data?", ConfirmedHistory::RISK))?;
            let confirmed = client.confirm_history().await?;
            output::done(output, &confirmed, &confirmed.describe());
        }
        ClusterCommand::Token { command: None, seconds, uses } => {
            let token = client?.create_join_token(&CreateToken { seconds, uses }).await?;
            output::done(output, &token, &token.token);
        }
        ClusterCommand::Token { command: Some(TokenCommand::List), .. } => {
            let tokens = client?.list_join_tokens().await?;
            output::show(output, &tokens, || output::tokens(&tokens));
        }
        ClusterCommand::Token { command: Some(TokenCommand::Revoke { token }), .. } => {
            let done = client?.revoke_join_token(&token.to_string()).await?;
            output::done(output, &done, &format!("token {token} revoked"));
        }
    }
    Ok(())
}

async fn init(node: NewNode, output: Output) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    let mut place = node.place(None)?;
    // Only the daemon can create another token.
    let token = if !node.no_start && node.resume(&env, &mut place, None).await? {
        start_daemon(&env, &place).await?;
        let request = CreateToken { seconds: join::TOKEN_FOR.as_secs(), uses: join::TOKEN_USES };
        node_dir::client(&place.dir).create_join_token(&request).await?.token
    } else {
        preflight::check_first(&env, &place, node.skip_network_checks).await?;
        let token = join::found(&env, &place, false, join::TOKEN_USES).await?;
        if !node.no_start {
            unfinished::mark(&place.dir)?;
            start_daemon(&env, &place).await?;
        }
        token.to_string()
    };
    let Settings { name, address, .. } = &place.settings;
    let text = format!(
        "created the cluster, with {name} as its first node{}\n\
         the token ends in one hour, or when you create the first pool; if you omit it, the command asks for it\n\
         to add a host, run this on it, with a blank disk in place of /dev/DISK:\n  \
         {}",
        own_file(&place),
        command!("node join {} --peer {} --device /dev/DISK", token, address)
    );
    output::done(output, &json!({ "node": name, "token": token }), &text);
    Ok(())
}

pub(super) async fn join(mut args: JoinArgs, output: Output) -> Result<(), Failure> {
    let token = xsan_terminal::secret::or_from_input(args.token.take(), "join token")?;
    let env = os::OsRuntime::current();
    let peers: Vec<String> = args.peer.iter().map(|peer| with_port(peer)).collect();
    let mut place = args.node.place(peers.first().map(String::as_str))?;
    let kept = match args.node.resume(&env, &mut place, Some(token.0.cluster())).await? {
        true => 0,
        false => enter(&env, &args, &token, &peers, &mut place).await?,
    };
    let name = &place.settings.name;
    if !args.node.no_start {
        start_daemon(&env, &place).await?;
        warn_of_inheritance(&node_dir::client(&place.dir), name).await;
    }
    let disks = match kept {
        0 => own_file(&place),
        kept => format!(
            "\nfound data of this cluster on {}. The daemon checks each disk before serving it: see `xsan health`",
            counted(kept, "disk")
        ),
    };
    let role = if args.witness { " as its witness" } else { "" };
    let text = format!("{name} has joined the cluster{role}{disks}");
    output::done(output, &json!({ "node": name, "token": null }), &text);
    Ok(())
}

/// Checks the host and makes it a member. Returns how many of its disks keep their data.
async fn enter(
    env: &Env,
    args: &JoinArgs,
    join::TokenText(token): &join::TokenText,
    peers: &[String],
    place: &mut Place,
) -> Result<usize, Failure> {
    let warn = |warning: &String| output::warning!("{warning}");
    if args.witness && args.replace && args.node.intent(true).default_name {
        preflight::copy_witness_names(env, place, token, peers).await?;
    }
    preflight::check_joining(env, place, token, peers, args.node.intent(args.replace)).await?.iter().for_each(warn);
    let options = JoinOptions { replaces: args.replace, accept_data_loss: args.accept_data_loss };
    let joined = match join::join(args.witness, env, place, token, peers, options).await {
        Err(ClusterError::WouldLoseData(loss)) => {
            consent::accept_data_loss(&loss, xsan_api::AVOID_DATA_LOSS)?;
            join::join(args.witness, env, place, token, peers, JoinOptions { accept_data_loss: true, ..options })
                .await?
        }
        joined => joined?,
    };
    joined.warnings.iter().for_each(warn);
    if !args.node.no_start {
        unfinished::mark(&place.dir)?;
    }
    Ok(joined.kept.len())
}

/// A host that replaces another one has its share of the data, and its drain.
async fn warn_of_inheritance(client: &Client, name: &str) {
    warnings::warn_of(client, HealthCode::DEVICE_SMALL, name).await;
    let nodes = client.status().await.map(|status| status.nodes).unwrap_or_default();
    if nodes.iter().any(|node| node.name == name && node.state == "draining") {
        output::warning!(
            "{name} is drained, like the host that it replaces\n  to store data on it again: `{}`",
            command!("node drain {} --cancel", name)
        );
    }
}

/// What a host should know that was given no disk.
fn own_file(place: &Place) -> String {
    let [file] = &place.settings.device_paths(&place.dir)[..] else { return String::new() };
    match (&place.settings.devices, std::fs::metadata(file)) {
        (None, Ok(found)) => format!(
            "\nno --device was specified: the node stores its data in {}, which may grow to {}",
            file.display(),
            format_bytes(found.len())
        ),
        _ => String::new(),
    }
}

pub(super) async fn run(args: RunArgs) -> Result<(), Failure> {
    descriptors::raise_limit();
    let mut signals = Signals::new()?;
    let manager = Manager::of_environment();
    let config = absolute(&args.config)?;
    let dir = config.parent().unwrap_or(Path::new("/")).to_owned();
    recover::refuse_interrupted(&dir)?;
    let settings = Settings::read(&config)?;
    let env = start_workers(settings.workers)?;
    let began = env.now();
    let unix = UnixOptions { mode: settings.mode()?, group: settings.socket_group.clone() };
    let is_for_qemu = settings.is_socket_for_qemu();
    let tcp = settings.nbd.map(|address| (address, Tls::off()));
    let metrics = settings.metrics_listen;
    let https = settings.admin_listen.map(|address| (address, Some(settings.admin_certificate_source())));
    let web = https.into_iter().chain(args.console.map(|address| (address, None))).collect();
    let limits = Limits { tcp_multi_conn: settings.nbd_multi_conn, ..Limits::default() };
    let mut stdin = Box::pin(async {
        match args.until_stdin_ends {
            // An error is an end as well.
            true => drop(env.blocking(|| std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink())).await),
            false => std::future::pending().await,
        }
    });
    let stop = async {
        tokio::select! {
            biased;
            () = signals.wait() => {}
            () = &mut stdin => {}
        }
    };
    let Some(host) = Host::open(&env, &dir, &config, settings, HostOptions::default(), stop).await? else {
        return Ok(());
    };
    drop(env.spawn("memory", xsan_env::allocator::release_regularly(env.clone(), host.buffers().clone())));
    let gateway = Server::new(env.clone(), host.buffers().clone(), host.serving().clone(), limits);
    host.set_gateway(gateway.clone());
    let sockets = Sockets { dir: dir.clone(), unix, for_qemu: is_for_qemu, tcp, metrics, web };
    let serving = sockets.serve(&env, Arc::<Host>::clone(&host), &gateway).await;
    let serving = serving.map_err(|failure| match &host.settings().socket_group {
        Some(group) if failure.error().is_some_and(|error| error.kind == "not_found") => {
            failure.and(&format!("create the group {group:?}, or correct `socket_group` in {}", config.display()))
        }
        _ => failure,
    })?;
    let pid = dir.join("pid");
    std::fs::write(&pid, format!("{}\n", std::process::id())).map_err(ClusterError::io("cannot write the pid file"))?;
    let seconds = env.now().since(began).as_secs_f64();
    let name = &host.settings().name;
    output::announce!("xsan: node {name} ready in {seconds:.2} s ({})", host.backend());
    serving.introduce();
    let readiness = env.spawn("readiness", manager.clone().notify_when_ready(Arc::clone(&host)));
    let mut replica = host.group().status();
    let refused_setting = async {
        let applied = settings::changes::apply(host.member(), host.node_id(), host.settings(), host.dir()).await;
        unfinished::clear(&dir);
        match applied {
            Ok(()) => std::future::pending().await,
            Err(refusal) => refusal,
        }
    };
    let mut fatal = None;
    let is_faulty = tokio::select! {
        biased;
        advice = xsan_host::recover::fence::fenced(host.member(), host.node_id(), host.settings(), host.dir()) => {
            fatal = Some(advice);
            false
        }
        refusal = refused_setting => {
            fatal = Some(refusal);
            false
        }
        () = signals.wait() => false,
        () = stdin => false,
        () = host.shutdown().ordered() => false,
        // A halted host keeps running, to tell the operator and the other hosts.
        stopped = replica.wait_for(|status| status.faulty && !host.group().known_history().has_diverged()) => stopped.is_ok(),
    };
    tracing::info!(is_faulty, "shutting down");
    readiness.abort();
    let cluster_limit = host.shutdown().time_for(Step::Exit, env.now());
    let micros = (STOP_WITHIN + cluster_limit.unwrap_or_default()).as_micros();
    manager.notify(&format!("STOPPING=1\nSTATUS=handing over volumes\nEXTEND_TIMEOUT_USEC={micros}"));
    let mut stop = std::pin::pin!(async {
        // Clients at service addresses go on elsewhere: they are not told that this is the end.
        host.serving().addresses().release_all().await;
        host.volumes().stop_waiting_for_space();
        serving.end(&gateway).await;
        host.close().await;
    });
    tokio::select! {
        biased;
        () = &mut stop => {}
        // The machine is going down, and cannot wait for the other hosts.
        () = signals.wait() => {
            host.shutdown().open();
            stop.await;
        }
    }
    // Gone already if somebody tidied up.
    let _ = std::fs::remove_file(pid);
    host.unlock().await;
    if let Some(error) = fatal {
        return Err(error.into());
    }
    if is_faulty {
        let next = "the log has the reason; if the cluster uses a newer release, upgrade this host";
        return Err(Failure::usage("this node's metadata replica has stopped", next));
    }
    if cluster_limit.is_some() {
        manager.stay_stopped();
    }
    Ok(())
}
