//! The command line.

mod address;
mod arguments;
mod backup;
mod compliance;
mod consent;
mod debug;
mod dev;
mod device;
mod explain;
mod generate;
mod host;
mod image;
mod jobs;
mod log;
mod lost;
mod moves;
mod node;
mod option;
mod outlook;
mod output;
mod policy;
mod pool;
mod processes;
mod recover;
mod reservable;
mod salvage;
mod serve;
mod service;
mod snapshot;
mod support;
mod tier;
mod top;
mod trash;
mod virt;
mod virtio;
mod volume;

use self::arguments::name;
use self::device::DeviceCommand;
use self::node::NodeCommand;
use clap::{CommandFactory, Parser, Subcommand, ValueEnum};
use hyper::Method;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use xsan_env::os;
use xsan_host::admin::api::{ApiError, ClusterStatus, Done, Outlook, WhatIf};
use xsan_host::admin::client::{Client, ClientError};
use xsan_host::events::Event;
use xsan_host::join::identity;

/// Heading that keeps the options of all commands apart from those of one command.
const GLOBAL: &str = "Global options";

/// XSAN pools the disks of Linux hosts into fault-tolerant virtual disks for KVM guests.
#[derive(Debug, Parser)]
#[command(
    name = "xsan",
    version = crate::VERSION,
    after_help = "Examples:
  xsan dev --dir /var/tmp/xsan &                    # run a six-node test cluster in one process
  export XSAN_ADMIN=/var/tmp/xsan/admin.sock        # direct the other commands to it
  xsan volume create vm1 --size 100GiB              # create a thin volume
  qemu-img info 'nbd+unix:///vm1?socket=/var/tmp/xsan/nbd.sock'
  xsan node stop n3 && xsan status                  # stop a node and see the effect

Values:
  Sizes      512M, 10G, 10Gi, 1.5TiB. All units are powers of 1024, so 1GB equals 1GiB.
  Durations  90s, 30min, 1h30m, 2d, 1w. A unit is required.
  Rates      100MB/s, 1.5GiB/s. Bytes per second, with the units of sizes.
  Counts     500, 10k, 1.5M. Here k is 1000 and M is 1000000."
)]
struct Cli {
    /// Admin socket of the daemon. Default: /var/lib/xsan/admin.sock.
    #[arg(long, global = true, help_heading = GLOBAL, env = "XSAN_ADMIN", value_name = "SOCKET")]
    admin: Option<PathBuf>,
    /// Output format. JSON has stable field names.
    #[arg(long, global = true, help_heading = GLOBAL, value_enum, default_value_t = Output::Text, value_name = "FORMAT")]
    output: Output,
    /// Filter for log messages on stderr, for example `info` or `lsm_block=debug`. Overrides RUST_LOG.
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "FILTER")]
    log: Option<String>,
    #[command(subcommand)]
    command: Command,
}

/// How results are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    // No doc comments: clap would list the values at length in the help of every command.
    Text,
    Json,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a test cluster on this machine, in the foreground.
    ///
    /// The cluster runs until it receives SIGTERM or SIGINT.
    Dev(dev::DevArgs),
    /// Show the state of the cluster and of its nodes, pools and volumes.
    ///
    /// Exits with 0 if the cluster can serve I/O, even if it is degraded. Exits with 3 if it has no pool yet, if I/O is
    /// blocked, or if data is lost.
    Status,
    /// List current problems, with a code and advice for each.
    ///
    /// Exits with 0 if there are none or all have severity INFO, otherwise with 3.
    Health,
    /// Show recent cluster events.
    ///
    /// Shows the events that this node has seen since its daemon started. Times are in UTC.
    Events {
        /// Keep printing new events until interrupted.
        #[arg(long, short)]
        follow: bool,
    },
    /// Show the IOPS, throughput and latency of active volumes.
    ///
    /// On a terminal, the table is refreshed every second until interrupted.
    Top(top::TopArgs),
    /// Check whether each volume complies with its pool and policy.
    ///
    /// Reports each volume as compliant, changing or not compliant, with the reason. Exits with 3 if any volume is not
    /// compliant.
    Compliance,
    /// Analyze the latency of a volume.
    ///
    /// Measures the volume's current I/O and shows how much time it spends in throttling, the gateway, the journal and
    /// the disks.
    #[command(after_help = "Example:
  xsan explain vm1 --for 1m")]
    Explain(explain::ExplainArgs),
    /// Predict the effect of losing nodes, without changing anything.
    ///
    /// Shows whether all volumes would stay available, and whether the remaining nodes could rebuild the data. Exits
    /// with 0 if all volumes would stay available, otherwise with 3.
    #[command(after_help = "Example:
  xsan what-if --lose h2,h5          # before shutting down two hosts")]
    WhatIf {
        /// Nodes that fail at the same time, separated by commas.
        #[arg(long, value_name = "NODES", value_delimiter = ',', required = true, value_parser = name)]
        lose: Vec<String>,
    },
    /// List, pause and resume background jobs such as rebalancing and scrubbing.
    #[command(subcommand)]
    Job(jobs::JobCommand),
    /// Verify stored data and repair damage.
    ///
    /// Each node also scrubs all its data automatically within 14 days.
    #[command(subcommand)]
    Scrub(jobs::ScrubCommand),
    /// Show the cold tiers of pools.
    #[command(subcommand)]
    Tier(tier::TierCommand),
    /// Create, list, change and delete pools.
    #[command(subcommand)]
    Pool(pool::PoolCommand),
    /// Manage storage policies: redundancy, compression and QoS.
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Create, list, change and delete volumes.
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// List, set and reset the options of a volume, pool or policy.
    #[command(subcommand)]
    Option(option::OptionCommand),
    /// Create, list, delete and roll back snapshots.
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Back up volumes to an S3 bucket or a directory, and restore them.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Attach volumes to libvirt guests.
    #[command(subcommand)]
    Virt(virt::VirtCommand),
    /// Create a cluster, manage join tokens and recover quorum.
    #[command(subcommand)]
    Cluster(host::ClusterCommand),
    /// Add, inspect, maintain and remove nodes.
    #[command(subcommand)]
    Node(NodeCommand),
    /// List, add, remove and replace disks.
    #[command(subcommand)]
    Device(DeviceCommand),
    /// Inspect on-disk structures for troubleshooting (read-only).
    #[command(subcommand)]
    Debug(debug::DebugCommand),
    /// Collect this host's status, settings, events and logs into an archive.
    ///
    /// The archive contains no keys, join tokens, S3 credentials or guest data. It does contain names and addresses. The
    /// command also works if the daemon is stopped or has no quorum, and lists what it could not collect. Run it as root
    /// on each affected host.
    SupportBundle(support::SupportArgs),
    /// Generate documentation, for packaging.
    #[command(subcommand, hide = true)]
    Generate(generate::GenerateCommand),
    /// Print a shell completion script.
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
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
            return Failure::Cluster(xsan_host::ClusterError::io("cannot start the I/O runtime")(error)).report(output);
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
        let is_waiting =
            || output::remark("still waiting for the daemon; `xsan health` shows whether the cluster is blocked");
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
        Command::SupportBundle(args) => support::run(args, admin.clone(), cli.output).await,
        Command::Generate(command) => generate::run(command),
        Command::Status => status(&client()?, cli.output).await,
        Command::Health => health(&client()?, cli.output).await,
        Command::Explain(args) => explain::run(&client()?, args, cli.output).await,
        Command::Compliance => compliance::run(&client()?, cli.output).await,
        Command::Top(args) => top::run(&client()?, args, cli.output).await,
        Command::WhatIf { lose } => what_if(&client()?, lose, cli.output).await,
        Command::Events { follow } => events(&client()?, follow, cli.output).await,
        Command::Device(DeviceCommand::Scan(args)) => host::scan::run(args, client().ok(), cli.output).await,
        Command::Device(DeviceCommand::List) => device::list(&client()?, cli.output).await,
        Command::Device(command) => moves::device(&client()?, command, cli.output).await,
        Command::Job(command) => jobs::job(&client()?, command, cli.output).await,
        Command::Scrub(command) => jobs::scrub(&client()?, command, cli.output).await,
        Command::Pool(command) => pool::run(&client()?, command, cli.output).await,
        Command::Policy(command) => policy::run(&client()?, command, cli.output).await,
        Command::Option(command) => option::run(&client()?, command, cli.output).await,
        Command::Tier(command) => tier::run(&client()?, command, cli.output).await,
        Command::Volume(command) => volume::run(&client()?, command, cli.output).await,
        Command::Snapshot(command) => snapshot::run(&client()?, command, cli.output).await,
        Command::Backup(command) => backup::run(client(), command, cli.output).await,
        Command::Virt(command) => virt::run(client(), command, cli.output).await,
        Command::Cluster(command) => host::cluster(command, client().ok(), cli.output).await,
        Command::Node(NodeCommand::Join(args)) => host::join(*args, cli.output).await,
        Command::Node(NodeCommand::Run(args)) => host::run(args).await,
        Command::Node(command) => node::run(&client()?, command, cli.output).await,
    }
}

/// The socket of the daemon that is installed on this host, if there is one; it need not run.
fn installed_socket() -> Option<PathBuf> {
    let dir = PathBuf::from(host::DIR);
    let socket = dir.join("admin.sock");
    (dir.join(identity::FILE).exists() || socket.exists() || xsan_host::recover::is_interrupted(&dir)).then_some(socket)
}

fn no_admin() -> Failure {
    Failure::Usage(
        "no cluster found: this host is not a cluster node, and no admin socket was specified".into(),
        Some(
            "run `xsan cluster init` or `xsan node join`; for another cluster, pass --admin DIR/admin.sock or set XSAN_ADMIN"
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
        let page = include_str!("../../../docs/errors.md");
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
            let row = page.lines().find(|line| line.starts_with(&format!("| {kind:?} |"))).expect("a row for the kind");
            assert_eq!(row.split('|').nth(4).map(str::trim), Some(&*code.to_string()), "{row}");
        }
    }
}
