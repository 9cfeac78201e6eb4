//! The command line.

mod address;
mod arguments;
mod backup;
mod compliance;
mod consent;
mod debug;
mod dev;
mod explain;
mod host;
mod image;
mod jobs;
mod log;
mod lost;
mod moves;
mod outlook;
mod output;
mod policy;
mod processes;
mod recover;
mod reservable;
mod salvage;
mod serve;
mod service;
mod snapshot;
mod tier;
mod top;
mod trash;
mod virt;
mod virtio;
mod volume;

use self::arguments::{name, on_full, seconds, seconds_or_never};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args, CommandFactory, Parser, Subcommand, ValueEnum};
use hyper::Method;
use raft_meta::{OnFull, UnprotectedWrites};
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use xsan_env::os;
use xsan_host::admin::api::{
    ApiError, ChangePool, ClusterStatus, CreatePool, CreatedPool, DeviceInfo, Done, Maintenance, Outlook, RenameNode,
    StopNode, WhatIf,
};
use xsan_host::admin::client::{Client, ClientError};
use xsan_host::events::Event;
use xsan_host::join::identity;
use xsan_placement::FailureDomain;
use xsan_types::{Scheme, SchemeError};

/// XSAN turns disks into one pool of virtual disks that survive lost nodes.
#[derive(Debug, Parser)]
#[command(
    name = "xsan",
    version,
    after_help = "Examples:
  xsan dev --dir /var/tmp/xsan                      a six-node cluster in this process
  export XSAN_ADMIN=/var/tmp/xsan/admin.sock        where the other commands find it
  xsan volume create vm1 --size 100GiB              a thin virtual disk
  qemu-img info 'nbd+unix:///vm1?socket=/var/tmp/xsan/nbd.sock'
  xsan node stop n3 && xsan status                  lose a node and see what it means"
)]
struct Cli {
    /// Admin socket of the cluster.
    #[arg(long, global = true, env = "XSAN_ADMIN", value_name = "SOCKET")]
    admin: Option<PathBuf>,
    /// How results are printed.
    #[arg(long, global = true, value_enum, default_value_t = Output::Text)]
    output: Output,
    /// Log filter on stderr, for example `info` or `lsm_block=debug` (also RUST_LOG).
    #[arg(long, global = true, value_name = "FILTER")]
    log: Option<String>,
    #[command(subcommand)]
    command: Command,
}

/// How results are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    /// Tables and sentences.
    Text,
    /// One JSON document with stable field names.
    Json,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a cluster in this process, in the foreground, until SIGTERM or SIGINT.
    Dev(dev::DevArgs),
    /// Show what is up, what is degraded, since when and why. Exits 0 once the cluster can serve, 3 before and while guests wait.
    Status,
    /// List what is not as it should be, with codes and advice. Exits 0 if nothing is listed but INFO, 3 otherwise.
    Health,
    /// Tell what happened in the cluster, as the node that is asked learned it since its start.
    Events {
        /// Go on as things happen, until interrupted.
        #[arg(long, short)]
        follow: bool,
    },
    /// Show which volumes guests use most, and how long they wait for reads and writes. Goes on until interrupted.
    Top(top::TopArgs),
    /// Tell whether each volume is as its pool and its policy say: compliant, changing or not compliant, with the reason.
    /// Exits with 3 if one is not compliant.
    Compliance,
    /// Tell where the time goes that guests wait for a volume: its policy, the gateway, the journal, a slow disk.
    #[command(after_help = "Example:
  xsan explain vm1 --for 1m")]
    Explain(explain::ExplainArgs),
    /// Tell what the loss of nodes would mean: whether all volumes survive it, and whether the others could hold all data again.
    /// Nothing is done. Exits 0 if everything survives, 3 otherwise.
    #[command(after_help = "Example:
  xsan what-if --lose h2,h5          before two hosts are switched off")]
    WhatIf {
        /// Nodes that are lost at once.
        #[arg(long, value_name = "NODES", value_delimiter = ',', required = true, value_parser = name)]
        lose: Vec<String>,
    },
    /// Tell what the cluster does beside serving guests, pause it and let it go on.
    #[command(subcommand)]
    Job(jobs::JobCommand),
    /// Read all data again, to find what is damaged before it is needed. It is done by itself, too, within 14 days.
    #[command(subcommand)]
    Scrub(jobs::ScrubCommand),
    /// See what pools have in their buckets.
    #[command(subcommand)]
    Tier(tier::TierCommand),
    /// Make, look at, change and remove pools.
    #[command(subcommand)]
    Pool(PoolCommand),
    /// Say by name how safe and how fast volumes are: make, look at, change and remove policies.
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Make, look at, change and remove volumes.
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Keep what volumes hold now, and go back to it.
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Keep what volumes hold elsewhere, in an S3 bucket or a directory, and get it back.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Give volumes to guests of libvirt.
    #[command(subcommand)]
    Virt(virt::VirtCommand),
    /// Make a cluster of hosts, and let hosts in.
    #[command(subcommand)]
    Cluster(host::ClusterCommand),
    /// Join, run, look at, stop and start nodes.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Look at devices.
    #[command(subcommand)]
    Device(DeviceCommand),
    /// Read devices and metadata files, changing nothing: for finding out what went wrong.
    #[command(subcommand)]
    Debug(debug::DebugCommand),
    /// Print a shell completion script.
    Completions {
        /// For which shell.
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Subcommand)]
enum PoolCommand {
    /// Make a pool.
    #[command(after_help = "Examples:
  xsan pool create --ec 4+2                           survives two lost nodes at 1.5x space
  xsan pool create fast --replicas 3                  survives two lost nodes at 3x space
  xsan pool create --ec 2+1 --failure-domain rack     survives a lost rack, of at least three")]
    Create(CreatePoolArgs),
    /// List pools, what they hold and what still fits.
    List,
    /// Show one pool.
    #[command(visible_alias = "show")]
    Stat {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Change what becomes of writes while a pool is full, of its data while hosts or disks are away, and of data that nobody touches.
    #[command(
        group = ArgGroup::new("change").required(true).multiple(true).args([
            "on_full", "unprotected_writes", "rebuild_after", "tier", "cold_after", "no_tier", "policy", "no_policy",
        ]),
        after_help = "Examples:
  xsan pool set default --on-full wait           guests wait until there is room
  xsan pool set default --on-full error          their writes are refused, as at first
  xsan pool set default --rebuild-after 30m      a host may be away for half an hour
  xsan pool set default --tier s3://bucket/cold --cold-after 30d    what nobody touches for a month goes there
  xsan pool set default --no-tier                it all comes back
  xsan pool set default --policy gold            what volumes may do that have no policy of their own"
    )]
    Set {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// `error`: writes are refused with ENOSPC. `wait`: they wait until there is room, for as long as it takes.
        #[arg(long, value_parser = on_full())]
        on_full: Option<OnFull>,
        /// What happens during an outage when there is no space for extra copies of new data. `allow`: writes continue with
        /// less redundancy. `wait`: the pool counts as full.
        #[arg(long, value_parser = arguments::unprotected_writes())]
        unprotected_writes: Option<UnprotectedWrites>,
        /// How long a host or disk may be away before its data is rebuilt on the others: 90s, 10m, 2h, or never. If pools share
        /// disks, the longest time counts.
        #[arg(long, value_name = "TIME", value_parser = seconds_or_never)]
        rebuild_after: Option<u32>,
        /// A bucket for data that nobody touches: `s3://BUCKET/PREFIX`, or a directory that all hosts share. It is there alone then.
        #[arg(long, value_name = "PLACE")]
        tier: Option<String>,
        /// Data goes there that nobody has touched for so long: 12h, 30d. 30 days if left out.
        #[arg(long, value_name = "TIME", value_parser = seconds)]
        cold_after: Option<u32>,
        /// All data in the bucket comes back.
        #[arg(long, conflicts_with_all = ["tier", "cold_after"])]
        no_tier: bool,
        /// What volumes are held to that have no policy of their own (`xsan policy`).
        #[arg(long, value_name = "NAME", value_parser = name)]
        policy: Option<String>,
        /// They are held to nothing.
        #[arg(long, conflicts_with = "policy")]
        no_policy: bool,
    },
    /// Remove a pool that has no volumes.
    Delete {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// As for volumes. Of a pool nothing is lost, so nobody is asked.
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("redundancy").required(true).args(["ec", "replicas"]))]
struct CreatePoolArgs {
    /// Its name; by default derived from the scheme (ec-4-2).
    name: Option<String>,
    /// Erasure coding with K data and M parity shards: survives M lost nodes at (K+M)/K times the space.
    #[arg(long, value_name = "K+M", value_parser = erasure_scheme)]
    ec: Option<Scheme>,
    /// N whole copies: survives N-1 lost nodes at N times the space.
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,
    /// What fails together: no two shards of a segment are put into the same one. By default the host. (Nodes of one host always
    /// count as one, except in a cluster that has no other host.)
    #[arg(long, value_name = "DOMAIN", value_parser = failure_domain())]
    failure_domain: Option<FailureDomain>,
    /// What becomes of writes while it is full: `error` (refused with ENOSPC) or `wait` (they wait until there is room).
    #[arg(long, default_value = "error", value_parser = on_full())]
    on_full: OnFull,
    /// What happens during an outage when there is no space for extra copies of new data. `allow` (the default): writes
    /// continue with less redundancy. `wait`: the pool counts as full.
    #[arg(long, value_parser = arguments::unprotected_writes())]
    unprotected_writes: Option<UnprotectedWrites>,
    /// How long a host or disk may be away before its data is rebuilt on the others: 90s, 10m (if left out), 2h, or never.
    #[arg(long, value_name = "TIME", value_parser = seconds_or_never)]
    rebuild_after: Option<u32>,
}

fn failure_domain() -> impl TypedValueParser<Value = FailureDomain> {
    PossibleValuesParser::new(["node", "host", "rack", "zone"]).try_map(|name| name.parse::<FailureDomain>())
}

fn erasure_scheme(text: &str) -> Result<Scheme, String> {
    match text.parse::<Scheme>() {
        Ok(scheme) if !scheme.is_replica() => Ok(scheme),
        Ok(_) | Err(SchemeError::Form) => Err("say K+M, for example 4+2; for whole copies: --replicas N".into()),
        Err(error) => Err(error.to_string()),
    }
}

#[derive(Debug, Subcommand)]
enum DeviceCommand {
    /// List the devices of all nodes.
    List,
    /// Make a blank disk of the host that is asked a device. Its share of the data moves there by itself. A data disk of this
    /// cluster keeps its data, also if it comes from another host.
    Add {
        /// A block device or file on that host.
        path: PathBuf,
        /// Accept an older copy of a missing device. Volumes that have a journal on it become suspect.
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// Move a device's data to the others, then forget it. Shows progress. If this command is interrupted, the data
    /// still moves: run it again to finish. A device that is missing is given up: what it held is rebuilt from others.
    Remove {
        /// Its id, or how it begins (`xsan device list`).
        device: String,
        /// Give a missing device up without being asked.
        #[arg(long)]
        yes: bool,
        /// Give it up even if that loses data. `--yes` is not enough for that.
        #[arg(long)]
        accept_data_loss: bool,
        /// Do not wait until its data has moved; give the command again later.
        #[arg(long)]
        no_wait: bool,
    },
    /// Add a disk and move the data of another device to it (and to the rest, as they are due).
    Replace {
        /// The id of the device that goes, or how it begins.
        device: String,
        /// A blank block device or file of the host that is asked.
        path: PathBuf,
        /// Give a missing device up without being asked.
        #[arg(long)]
        yes: bool,
        /// Give it up even if that loses data. `--yes` is not enough for that.
        #[arg(long)]
        accept_data_loss: bool,
        /// Do not wait until its data has moved.
        #[arg(long)]
        no_wait: bool,
    },
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// Make this host a node of a cluster and start its daemon.
    Join(Box<host::JoinArgs>),
    /// Run this host's daemon in the foreground, until SIGTERM or SIGINT: what systemd starts.
    Run(host::RunArgs),
    /// List nodes.
    List,
    /// Show one node: its state, since when, why, and its devices.
    Show {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Give a node another name.
    Rename {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// Its new name.
        #[arg(value_parser = name)]
        new_name: String,
    },
    /// Move all data off a node, so that it can be unplugged without loss of redundancy. Shows progress; goes on if this
    /// command is interrupted. Volumes with a service address move as well; the others stay with their guests.
    #[command(after_help = "Example:
  xsan node drain n3        # names the guests that n3 still serves: move them to other hosts first
  ssh n3 systemctl disable --now xsan && xsan node remove n3")]
    Drain {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// Take it back in: data moves back.
        #[arg(long)]
        cancel: bool,
        /// Do not wait until its data has moved.
        #[arg(long)]
        no_wait: bool,
    },
    /// Say that a node will be away. Volumes with a service address move to others, and what it holds is not rebuilt meanwhile.
    /// Ends when the others have seen it down and it is up again. Exits with 3 if the node may not be stopped yet.
    #[command(after_help = "Example:
  xsan node maintenance h2 --for 30m && ssh h2 reboot")]
    Maintenance {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// How long it may be away: 90s, 10m, 2h.
        #[arg(long = "for", value_name = "TIME", value_parser = seconds, required_unless_present = "end")]
        time: Option<u32>,
        /// It stays after all.
        #[arg(long, conflicts_with = "time")]
        end: bool,
    },
    /// Forget a node that is down for good and holds no positions of placement groups. Asks first.
    Remove {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// Do not ask.
        #[arg(long, short)]
        yes: bool,
    },
    /// Stop a node: its shards are served from the others until it is started again.
    Stop {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// As a crash of its process would: nothing is flushed, calls under way fail.
        #[arg(long)]
        crash: bool,
    },
    /// Start a stopped node.
    Start {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
    },
}

/// What a command ends with when it does not end well.
enum Failure {
    Client(ClientError),
    Cluster(xsan_host::ClusterError),
    /// Wrong use, with the next step.
    Usage(String, Option<String>),
    /// There are problems, which were told already.
    Unhealthy,
}

/// How a command ends that was asked whether all is well, and found that it is not (docs/errors.md).
const UNHEALTHY: u8 = 3;

/// Something that is not so, as the admin API would say it.
fn refused(kind: &str, message: String, next_step: &str) -> Failure {
    let next_step = Some(next_step.to_owned()).filter(|next| !next.is_empty());
    Failure::Client(ClientError::Refused(ApiError { kind: kind.to_owned(), message, next_step }))
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl From<xsan_host::ClusterError> for Failure {
    fn from(error: xsan_host::ClusterError) -> Self {
        Self::Cluster(error)
    }
}

/// Exit codes by kind (docs/errors.md).
fn exit_code(kind: &str) -> u8 {
    match kind {
        "invalid" => 2,
        "not_found" => 4,
        "exists" => 5,
        "no_space" => 6,
        "unavailable" => 7,
        "fenced" => 8,
        "corrupt" => 9,
        "closed" => 10,
        _ => 1,
    }
}

impl Failure {
    /// In the form of the admin API; `None`: it was told already.
    fn error(&self) -> Option<ApiError> {
        let (kind, message, next_step) = match self {
            Self::Unhealthy => return None,
            Self::Client(error @ ClientError::Connect { path, source }) => {
                ("unavailable".to_owned(), error.to_string(), Some(host::how_to_reach(path, source)))
            }
            Self::Client(ClientError::Refused(error)) => {
                (error.kind.clone(), error.message.clone(), error.next_step.clone())
            }
            Self::Client(error) => ("internal".to_owned(), error.to_string(), None),
            Self::Cluster(error) => {
                (xsan_host::admin::server::kind_name(error.kind()).to_owned(), error.to_string(), error.next_step())
            }
            Self::Usage(message, next) => ("invalid".to_owned(), message.clone(), next.clone()),
        };
        Some(ApiError { kind, message, next_step })
    }

    /// The same, with what became of things.
    fn and(self, more: &str) -> Self {
        let with_more = |error: ApiError| ApiError { message: format!("{}; {more}", error.message), ..error };
        self.error().map_or(self, |error| Self::Client(ClientError::Refused(with_more(error))))
    }

    /// Tells it on stderr, and with what the process ends.
    fn report(&self, output: Output) -> ExitCode {
        let Some(error) = self.error() else { return ExitCode::from(UNHEALTHY) };
        output::error(output, &error);
        ExitCode::from(exit_code(&error.kind))
    }
}

/// Parses the command line and does it.
pub fn run() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() && wants_json() => return misuse(&error).report(Output::Json),
        Err(error) => error.exit(),
    };
    let output = cli.output;
    init_logs(cli.log.as_deref(), matches!(cli.command, Command::Dev(_) | Command::Node(NodeCommand::Run(_))));
    let workers = match &cli.command {
        Command::Dev(args) => args.workers(),
        Command::Node(NodeCommand::Run(args)) => args.workers(),
        _ => 1,
    };
    let runtime = match os::build_runtime(workers) {
        Ok(runtime) => runtime,
        Err(error) => {
            return Failure::Cluster(xsan_host::ClusterError::io("cannot start")(error)).report(output);
        }
    };
    let outcome = runtime.block_on(dispatch(cli));
    // Work on blocking threads (an fsync under way) ends with the process.
    runtime.shutdown_background();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(output),
    }
}

/// Whether `--output json` was said, on a command line that is wrong elsewhere.
fn wants_json() -> bool {
    let words: Vec<_> = std::env::args_os().collect();
    words.iter().any(|word| word == "--output=json") || words.windows(2).any(|two| two == ["--output", "json"])
}

/// A wrong command line, in the form of other errors.
fn misuse(error: &clap::Error) -> Failure {
    let text = error.to_string();
    let (message, next) = text.split_once("\n\n").unwrap_or((&text, ""));
    let next = Some(next.trim().to_owned()).filter(|next| !next.is_empty());
    Failure::Usage(message.trim_start_matches("error: ").trim().to_owned(), next)
}

fn init_logs(filter: Option<&str>, server: bool) {
    use tracing_subscriber::EnvFilter;
    let default = if server { "info" } else { "warn" };
    let filter = match filter {
        Some(filter) => EnvFilter::new(filter),
        None => EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default)),
    };
    let stderr = std::sync::Mutex::new(log::Log::default());
    let logs = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr).with_target(false);
    let is_colourful = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|set| set.is_empty());
    let _ = logs.with_ansi(is_colourful).try_init();
}

async fn dispatch(cli: Cli) -> Result<(), Failure> {
    let admin = cli.admin;
    let client = || -> Result<Client, Failure> {
        let socket = admin.clone().or_else(installed_socket).ok_or_else(no_admin)?;
        let is_waiting = || output::remark("no answer yet; `xsan health` says whether something is waited for");
        Ok(Client::new(os::OsRuntime::current(), socket).telling(is_waiting))
    };
    match cli.command {
        Command::Dev(args) => dev::run(args).await,
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "xsan", &mut script);
            output::write(&script);
            Ok(())
        }
        Command::Debug(command) => debug::run(command, cli.output).await,
        Command::Status => status(&client()?, cli.output).await,
        Command::Health => health(&client()?, cli.output).await,
        Command::Explain(args) => explain::run(&client()?, args, cli.output).await,
        Command::Compliance => compliance::run(&client()?, cli.output).await,
        Command::Top(args) => top::run(&client()?, args, cli.output).await,
        Command::WhatIf { lose } => what_if(&client()?, lose, cli.output).await,
        Command::Events { follow } => events(&client()?, follow, cli.output).await,
        Command::Device(DeviceCommand::List) => devices(&client()?, cli.output).await,
        Command::Device(command) => moves::device(&client()?, command, cli.output).await,
        Command::Job(command) => jobs::job(&client()?, command, cli.output).await,
        Command::Scrub(command) => jobs::scrub(&client()?, command, cli.output).await,
        Command::Pool(command) => pool(&client()?, command, cli.output).await,
        Command::Policy(command) => policy::run(&client()?, command, cli.output).await,
        Command::Tier(command) => tier::run(&client()?, command, cli.output).await,
        Command::Volume(command) => volume::run(&client()?, command, cli.output).await,
        Command::Snapshot(command) => snapshot::run(&client()?, command, cli.output).await,
        Command::Backup(command) => backup::run(client(), command, cli.output).await,
        Command::Virt(command) => virt::run(&client()?, command, cli.output).await,
        Command::Cluster(command) => host::cluster(command, client().ok(), cli.output).await,
        Command::Node(NodeCommand::Join(args)) => host::join(*args, cli.output).await,
        Command::Node(NodeCommand::Run(args)) => host::run(args).await,
        Command::Node(command) => node(&client()?, command, cli.output).await,
    }
}

/// The socket of the daemon that is installed on this host, if there is one; it need not run.
fn installed_socket() -> Option<PathBuf> {
    let dir = PathBuf::from(host::DIR);
    let socket = dir.join("admin.sock");
    (dir.join(identity::FILE).exists() || socket.exists()).then_some(socket)
}

fn no_admin() -> Failure {
    Failure::Usage(
        "which cluster? this host is no node of one, and no admin socket was named".into(),
        Some(
            "make it a node with `xsan cluster init` or `xsan node join`; or pass --admin DIR/admin.sock, or set XSAN_ADMIN"
                .into(),
        ),
    )
}

async fn fetch(client: &Client) -> Result<ClusterStatus, Failure> {
    Ok(client.call(Method::GET, "/v1/status", &Done {}).await?)
}

/// Tells on stderr what `xsan health` has against the command that was just given. That is done either way.
async fn warn_of(client: &Client, code: &str, subject: &str) {
    let problems = fetch(client).await.map(|status| status.problems).unwrap_or_default();
    for problem in problems.iter().filter(|problem| problem.code == code && problem.subject == subject) {
        output::remark(&format!("warning: {}\n  {}", problem.message, problem.advice));
    }
}

async fn status(client: &Client, output: Output) -> Result<(), Failure> {
    let status = fetch(client).await?;
    match output {
        Output::Json => output::json(&status),
        Output::Text => output::status(&status),
    }
    let serves = status.health != "stalled" && !status.pools.is_empty();
    if serves { Ok(()) } else { Err(Failure::Unhealthy) }
}

async fn health(client: &Client, output: Output) -> Result<(), Failure> {
    let status = fetch(client).await?;
    match output {
        Output::Json => output::json(&status.problems),
        Output::Text => output::problems(&status.problems),
    }
    if status.problems.iter().any(|problem| problem.affects_health()) { Err(Failure::Unhealthy) } else { Ok(()) }
}

/// Begins a node's maintenance, or ends it. Scripts stop the node after exit code 0. So it fails if guests would then wait.
async fn maintenance(client: &Client, name: String, time: Option<u32>, output: Output) -> Result<(), Failure> {
    let request = Maintenance { seconds: time.unwrap_or(0) };
    let done: Done = client.call(Method::POST, &format!("/v1/nodes/{name}/maintenance"), &request).await?;
    if time.is_none() {
        output::done(output, &done, &format!("node {name} is in no maintenance any more"));
        return Ok(());
    }
    outlook::may_stop(client, &name, output).await
}

async fn what_if(client: &Client, mut lose: Vec<String>, output: Output) -> Result<(), Failure> {
    lose.sort();
    lose.dedup();
    let names = lose.join(", ");
    let outlook: Outlook = client.call(Method::POST, "/v1/what-if", &WhatIf { lose }).await?;
    match output {
        Output::Json => output::json(&outlook),
        Output::Text => output::outlook(&names, &outlook),
    }
    if outlook.survives == Some(true) { Ok(()) } else { Err(Failure::Unhealthy) }
}

async fn events(client: &Client, follow: bool, output: Output) -> Result<(), Failure> {
    // To wait is what it is asked for.
    let client = &client.clone().telling(|| {});
    let (mut after, wait) = (0, if follow { 30 } else { 0 });
    loop {
        let path = format!("/v1/events?after={after}&wait={wait}");
        let events: Vec<Event> = client.call(Method::GET, &path, &Done {}).await?;
        for event in &events {
            match output {
                // One document a line: a stream has no end to close a list at.
                Output::Json => output::put(&serde_json::to_string(event).unwrap_or_default()),
                Output::Text => output::event(event),
            }
        }
        if !follow {
            return Ok(());
        }
        after = events.last().map_or(after, |event| event.number);
    }
}

async fn devices(client: &Client, output: Output) -> Result<(), Failure> {
    let nodes = fetch(client).await?.nodes;
    let devices: Vec<_> = nodes.iter().flat_map(|node| node.devices.iter().map(move |device| (node, device))).collect();
    match output {
        Output::Json => {
            #[derive(serde::Serialize)]
            struct Listed<'a> {
                node: &'a str,
                #[serde(flatten)]
                device: &'a DeviceInfo,
            }
            output::json(&devices.iter().map(|(node, device)| Listed { node: &node.name, device }).collect::<Vec<_>>());
        }
        Output::Text => output::devices(&devices),
    }
    Ok(())
}

async fn pool(client: &Client, command: PoolCommand, output: Output) -> Result<(), Failure> {
    match command {
        PoolCommand::List => {
            let pools = fetch(client).await?.pools;
            match output {
                Output::Json => output::json(&pools),
                Output::Text => output::pool_list(&pools),
            }
            Ok(())
        }
        PoolCommand::Stat { name } => {
            let pools = fetch(client).await?.pools;
            let pool = pools.iter().find(|pool| pool.name == name);
            let pool = pool.ok_or_else(|| xsan_host::ClusterError::NoPool(name.clone()))?;
            match output {
                Output::Json => output::json(pool),
                Output::Text => output::pool(pool),
            }
            Ok(())
        }
        PoolCommand::Create(args) => {
            let scheme = match (args.ec, args.replicas) {
                (Some(scheme), _) => scheme,
                (None, Some(n)) => Scheme::replica(n).map_err(|error| Failure::Usage(error.to_string(), None))?,
                (None, None) => return Err(Failure::Usage("say --ec K+M or --replicas N".into(), None)),
            };
            let CreatePoolArgs { name, failure_domain, on_full, unprotected_writes, .. } = args;
            let rebuild_after_seconds = args.rebuild_after;
            let request =
                CreatePool { name, scheme, failure_domain, on_full, unprotected_writes, rebuild_after_seconds };
            let made: CreatedPool = client.call(Method::POST, "/v1/pools", &request).await?;
            outlook::pool_created(client, &made, output).await
        }
        PoolCommand::Set {
            name,
            on_full,
            unprotected_writes,
            rebuild_after,
            tier: place,
            cold_after,
            no_tier,
            policy,
            no_policy,
        } => {
            let request = ChangePool { on_full, unprotected_writes, rebuild_after_seconds: rebuild_after };
            let done: Done = client.call(Method::PATCH, &format!("/v1/pools/{name}"), &request).await?;
            let cold = match no_tier || place.is_some() || cold_after.is_some() {
                true => Some(tier::set(client, &name, place, cold_after.filter(|_| !no_tier), no_tier).await?),
                false => None,
            };
            let held = match policy.is_some() || no_policy {
                true => Some(policy::give(client, "pools", &name, policy).await?),
                false => None,
            };
            let full = on_full.map(|on_full| match on_full {
                OnFull::Error => "writes are refused while it is full".to_owned(),
                OnFull::Wait => "writes wait while it is full".to_owned(),
            });
            let away = rebuild_after.map(|seconds| match seconds {
                0 => "what is away is rebuilt when somebody says so".to_owned(),
                _ => format!("what is away for {seconds} s is rebuilt on the others, unless another pool waits longer"),
            });
            let unprotected = unprotected_writes.map(|to| format!("unprotected writes: {to}"));
            let told: Vec<String> = full.into_iter().chain(unprotected).chain(away).chain(cold).chain(held).collect();
            output::done(output, &done, &format!("pool {name}: {}", told.join("; ")));
            Ok(())
        }
        PoolCommand::Delete { name, yes: _ } => {
            let done: Done = client.call(Method::DELETE, &format!("/v1/pools/{name}"), &Done {}).await?;
            output::done(output, &done, &format!("pool {name} deleted"));
            Ok(())
        }
    }
}

async fn node(client: &Client, command: NodeCommand, output: Output) -> Result<(), Failure> {
    match command {
        NodeCommand::List => {
            let nodes = fetch(client).await?.nodes;
            match output {
                Output::Json => output::json(&nodes),
                Output::Text => output::nodes(&nodes),
            }
        }
        NodeCommand::Join(_) | NodeCommand::Run(_) => unreachable!("done without a client"),
        NodeCommand::Show { name } => {
            let nodes = fetch(client).await?.nodes;
            let node = nodes.iter().find(|node| node.name == name);
            let node = node.ok_or_else(|| xsan_host::ClusterError::NoNode(name.clone()))?;
            match output {
                Output::Json => output::json(node),
                Output::Text => output::node(node),
            }
        }
        NodeCommand::Rename { name, new_name } => {
            let request = RenameNode { name: new_name.clone() };
            let done: Done = client.call(Method::PATCH, &format!("/v1/nodes/{name}"), &request).await?;
            output::done(output, &done, &format!("node {name} is {new_name} now"));
        }
        NodeCommand::Remove { name, yes } => {
            volume::confirm(yes, &format!("Forget node {name}? It is not let in again."))?;
            let done: Done = client.call(Method::DELETE, &format!("/v1/nodes/{name}"), &Done {}).await?;
            output::done(output, &done, &format!("node {name} removed"));
        }
        NodeCommand::Maintenance { name, time, end: _ } => maintenance(client, name, time, output).await?,
        NodeCommand::Drain { name, cancel, no_wait } => moves::drain(client, &name, cancel, no_wait, output).await?,
        NodeCommand::Stop { name, crash } => {
            let path = format!("/v1/nodes/{name}/stop");
            let done: Done = client.call(Method::POST, &path, &StopNode { crash }).await?;
            output::done(output, &done, &format!("node {name} stopped; start it again with `xsan node start {name}`"));
        }
        NodeCommand::Start { name } => {
            let done: Done = client.call(Method::POST, &format!("/v1/nodes/{name}/start"), &Done {}).await?;
            output::done(output, &done, &format!("node {name} started"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_kind_has_its_documented_exit_code() {
        use xsan_types::ErrorKind as K;
        let kinds = [
            (K::Invalid, 2),
            (K::NotFound, 4),
            (K::Exists, 5),
            (K::NoSpace, 6),
            (K::Unavailable, 7),
            (K::Fenced, 8),
            (K::Corrupt, 9),
            (K::Closed, 10),
            (K::Internal, 1),
        ];
        for (kind, code) in kinds {
            assert_eq!(exit_code(xsan_host::admin::server::kind_name(kind)), code);
        }
    }
}
