//! The command line: its definition, and the dispatch to the module of each command.

mod debug;
mod dev;
mod generate;
mod groups;
mod host;
pub mod key;
mod log;
mod power_cut;
mod serve;
mod service;
#[cfg(test)]
mod suggested;
mod support;
mod virtio;

use self::arguments::name;
use self::device::DeviceCommand;
use self::failure::{Failure, refused};
use self::output::Output;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use std::io::IsTerminal;
use std::process::ExitCode;
use xsan_cluster::schedule::kept_in_order;
use xsan_env::os;
use xsan_terminal::commands::{
    audit, backup, bench, certificate, client, compliance, device, explain, grant, jobs, mapping, node, notify, option,
    output, policy, pool, proxmox, recoveries, replication, snapshot, status, tenant, tier, token, top, virt, volume,
    warnings,
};
use xsan_terminal::endpoint::{Endpoint, GLOBAL};
use xsan_terminal::{arguments, consent, failure, node_dir, stale};

/// XSAN pools the disks of Linux hosts into fault-tolerant virtual disks for KVM guests.
#[derive(Debug, Parser)]
#[command(
    name = "xsan",
    version = crate::version::VERSION,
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
    #[command(flatten)]
    endpoint: Endpoint,
    /// Output format. JSON has stable field names.
    #[arg(long, global = true, help_heading = GLOBAL, value_enum, default_value_t = Output::Text, value_name = "FORMAT")]
    output: Output,
    /// Filter for log messages on stderr, for example `info` or `lsm_block=debug`. Overrides RUST_LOG.
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "FILTER")]
    log: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a test cluster on this machine, in the foreground.
    ///
    /// The cluster runs until it receives SIGTERM or SIGINT.
    Dev(dev::DevArgs),
    /// Show the state of the cluster and of its nodes, pools and volumes.
    #[command(after_help = "Exit codes:
  0  the cluster can serve I/O, even if it is degraded; `xsan health` is stricter
  3  it has no pool or no quorum, a volume cannot be opened or written, or data is lost or suspect
  7  the daemon cannot be reached")]
    Status,
    /// List current problems, with a code and advice for each.
    ///
    /// Exits with 0 if there are none or all have severity INFO, otherwise with 3.
    Health,
    /// Report problems by mail or to webhooks.
    #[command(subcommand)]
    Notify(notify::NotifyCommand),
    /// Show recent cluster events.
    ///
    /// Shows the newest 1000 events of this node. With a filter, it searches the node's entire history. Times are in UTC.
    Events {
        /// Keep printing new events until interrupted.
        #[arg(long, short)]
        follow: bool,
        #[command(flatten)]
        filter: audit::EventFilter,
    },
    /// Show who changed the cluster, and which requests were refused.
    ///
    /// Shows the requests that any node has received, the oldest first. Times are in UTC.
    Audit(audit::AuditArgs),
    /// List and rotate the certificates of nodes.
    #[command(subcommand)]
    Certificate(certificate::CertificateCommand),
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
    /// Measure the IOPS, throughput and latency of a pool.
    ///
    /// Runs workloads from this host on temporary volumes, and deletes them afterwards. Existing volumes are not
    /// touched, but their guests are slower meanwhile. The benchmark always leaves 20 % of the pool free.
    Bench {
        #[command(flatten)]
        args: bench::BenchArgs,
        #[command(flatten)]
        disks: power_cut::PowerCutArgs,
    },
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
    /// Create, check and rotate the cluster key for encryption at rest.
    #[command(subcommand)]
    Key(key::KeyCommand),
    /// Create, list, change, map and delete volumes.
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// List, set and reset the options of a volume, pool or policy.
    #[command(subcommand)]
    Option(option::OptionCommand),
    /// Create, list, delete and roll back snapshots.
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Back up volumes to an S3 bucket or a directory, and restore them.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Replicate volumes to a second site, and fail over to it.
    #[command(subcommand)]
    Replication(replication::ReplicationCommand),
    /// Test whether guests boot from their replicas or backups.
    #[command(subcommand)]
    Drill(recoveries::DrillCommand),
    /// Create, rotate and revoke the certificates of NBD clients.
    #[command(subcommand)]
    Client(client::ClientCommand),
    /// Decide who may open a volume.
    #[command(subcommand)]
    Grant(grant::GrantCommand),
    /// Attach volumes to libvirt guests.
    #[command(subcommand)]
    Virt(virt::VirtCommand),
    /// Create a cluster, manage join tokens and upgrades, and recover quorum.
    #[command(subcommand)]
    Cluster(host::ClusterCommand),
    /// Create, list and revoke tokens for the console and the admin API over HTTPS.
    #[command(subcommand)]
    ApiToken(token::TokenCommand),
    /// Limit API tokens to a set of volumes, with a quota.
    #[command(subcommand)]
    Tenant(tenant::TenantCommand),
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
    /// Serve a mapped device. `xsan volume map` starts this.
    #[command(hide = true)]
    Mapper {
        /// Mapped volume or snapshot.
        name: String,
        /// Only give its device this size.
        #[arg(long, value_name = "BYTES")]
        resize: Option<u64>,
        /// Only make the read that holds the queue during a resize.
        #[arg(long)]
        read_marker: bool,
    },
    /// Execute an operation of the storage plugin for Proxmox VE.
    #[command(hide = true)]
    Proxmox(proxmox::ProxmoxArgs),
    /// Print a shell completion script.
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Subcommand)]
enum VolumeCommand {
    #[command(flatten)]
    Cluster(volume::VolumeCommand),
    #[command(flatten)]
    Mapping(mapping::MappingCommand),
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// Join this host to a cluster and start its daemon.
    Join(Box<host::JoinArgs>),
    /// Run this host's daemon in the foreground.
    ///
    /// The systemd service runs this command. The daemon stops on SIGTERM or SIGINT.
    Run(host::RunArgs),
    #[command(flatten)]
    Client(node::NodeCommand),
}

/// Parses the command line and runs the command.
pub fn run() -> ExitCode {
    let cli = match groups::apply(Cli::command()).try_get_matches().and_then(|matches| Cli::from_arg_matches(&matches))
    {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() && wants_json() => return misuse(&error).report(Output::Json),
        Err(error) => error.exit(),
    };
    let output = cli.output;
    let is_server =
        matches!(cli.command, Command::Dev(_) | Command::Node(NodeCommand::Run(_)) | Command::Mapper { .. });
    init_logs(cli.log.as_deref(), is_server);
    // Before any thread is started. Only root can map devices, so other users are not warned.
    if let Some(Err(error)) =
        is_server.then(xsan_env::process::become_io_flusher).filter(|_| rustix::process::geteuid().is_root())
    {
        tracing::info!(%error, "without CAP_SYS_RESOURCE, mapped devices of this host can hang when memory is short");
    }
    if matches!(cli.command, Command::Node(NodeCommand::Run(_))) {
        service::start_exit_monitor();
    }
    if is_server {
        log::Output::detach();
    }
    let runtime = match os::build_runtime(1) {
        Ok(runtime) => runtime,
        Err(error) => return Failure::io("cannot start the I/O runtime")(error).report(output),
    };
    let outcome = runtime.block_on(dispatch(cli));
    // Work on blocking threads (an fsync under way) ends with the process.
    runtime.shutdown_background();
    match outcome {
        Ok(()) => {
            stale::warn();
            ExitCode::SUCCESS
        }
        Err(failure) => failure.report(output),
    }
}

/// Whether a command line that cannot be parsed contains `--output json`.
fn wants_json() -> bool {
    let words: Vec<_> = std::env::args_os().collect();
    words.iter().any(|word| word == "--output=json") || words.windows(2).any(|two| two == ["--output", "json"])
}

/// A wrong command line, in the form of other errors.
fn misuse(error: &clap::Error) -> Failure {
    let text = error.to_string();
    let (message, next) = text.split_once("\n\n").unwrap_or((&text, ""));
    Failure::usage(message.trim_start_matches("error: ").trim(), next.trim())
}

fn init_logs(filter: Option<&str>, server: bool) {
    use tracing_subscriber::EnvFilter;
    let default = if server { "info" } else { "warn" };
    let filter = match filter {
        Some(filter) => EnvFilter::new(filter),
        None => EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default)),
    };
    let stderr = std::sync::Mutex::new(log::Output::default());
    let logs = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr).with_target(false);
    let is_colourful = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|set| set.is_empty());
    let _ = logs.with_ansi(is_colourful).try_init();
}

/// What a command uses of the daemon's host besides the admin API, if anything.
fn local_resource(command: &Command) -> Option<&'static str> {
    match command {
        Command::Bench { disks, .. } if disks.is_given() => None,
        Command::Bench { .. }
        | Command::Proxmox(_)
        | Command::Volume(VolumeCommand::Cluster(
            volume::VolumeCommand::Import(_) | volume::VolumeCommand::Source(_) | volume::VolumeCommand::Export(_),
        ))
        | Command::Backup(backup::BackupCommand::Create(_) | backup::BackupCommand::Restore(_)) => Some("NBD socket"),
        Command::Policy(policy::PolicyCommand::Reservable(args)) if args.measure => Some("NBD socket"),
        Command::Volume(VolumeCommand::Mapping(command)) if command.is_local() => Some("NBD socket"),
        Command::Virt(_) => Some("sockets and libvirt"),
        Command::SupportBundle(_)
        | Command::Device(DeviceCommand::Scan(_))
        | Command::Cluster(host::ClusterCommand::Recover(_)) => Some("files and disks"),
        _ => None,
    }
}

async fn dispatch(cli: Cli) -> Result<(), Failure> {
    if let Some(resource) = local_resource(&cli.command) {
        cli.endpoint.require_local(resource)?;
    }
    let client = || cli.endpoint.client().map(|client| client.on_stale_response(stale::note));
    match cli.command {
        Command::Dev(args) => dev::run(args).await,
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "xsan", &mut script);
            output::write(&script);
            Ok(())
        }
        Command::Debug(command) => debug::run(command, cli.output).await,
        Command::SupportBundle(args) => support::run(args, cli.endpoint.admin.clone(), cli.output).await,
        Command::Generate(command) => generate::run(Cli::command(), command),
        // These two report a missing quorum as a problem.
        Command::Status => status::status(&cli.endpoint.client()?, cli.output).await,
        Command::Health => status::health(&cli.endpoint.client()?, cli.output).await,
        Command::Explain(args) => explain::run(&client()?, args, cli.output).await,
        Command::Bench { disks, .. } if disks.is_given() => disks.run(cli.output).await,
        Command::Bench { args, .. } => bench::run(&client()?, args, cli.output).await,
        Command::Compliance => compliance::run(&client()?, cli.output).await,
        Command::Top(args) => top::run(&client()?, args, cli.output).await,
        Command::WhatIf { lose } => status::what_if(&client()?, lose, cli.output).await,
        Command::Events { follow, filter } => status::events(&client()?, follow, filter, cli.output).await,
        Command::Audit(args) => audit::run(&client()?, args, cli.output).await,
        Command::Certificate(command) => certificate::run(&client()?, command, cli.output).await,
        Command::Device(DeviceCommand::Scan(args)) => host::scan::run(args, client().ok(), cli.output).await,
        Command::Device(command) => device::run(&client()?, command, cli.output).await,
        Command::Job(command) => jobs::job(&client()?, command, cli.output).await,
        Command::Scrub(command) => jobs::scrub(&client()?, command, cli.output).await,
        Command::Pool(command) => pool::run(&client()?, command, cli.output).await,
        Command::Policy(command) => policy::run(&client()?, command, cli.output).await,
        Command::Key(command) => key::run(client(), command, cli.output).await,
        Command::Option(command) => option::run(&client()?, command, cli.output).await,
        Command::Tier(command) => tier::run(&client()?, command, cli.output).await,
        Command::Replication(command) => replication::run(&client()?, command, cli.output).await,
        Command::Drill(command) => recoveries::drill(&client()?, command, cli.output).await,
        Command::Notify(command) => notify::run(&client()?, command, cli.output).await,
        Command::Volume(VolumeCommand::Cluster(command)) => volume::run(&client()?, command, cli.output).await,
        Command::Volume(VolumeCommand::Mapping(command)) => mapping::run(client(), command, cli.output).await,
        Command::Mapper { name, resize, read_marker } => mapping::serve(name.parse()?, resize, read_marker).await,
        Command::Proxmox(args) => proxmox::run(cli.endpoint.client()?, args).await,
        Command::Snapshot(command) => snapshot::run(&client()?, command, cli.output).await,
        Command::Backup(command) => backup::run(client(), command, kept_in_order, cli.output).await,
        Command::Client(command) => client::run(&client()?, command, cli.output).await,
        Command::Grant(command) => grant::run(&client()?, command, cli.output).await,
        Command::Virt(command @ virt::VirtCommand::Resume { follow: true }) => {
            let (env, daemon) = (os::OsRuntime::current(), client()?.on_slow_response(|| {}));
            tokio::select! {
                biased;
                ended = virt::run(client(), command, cli.output) => ended,
                never = xsan_host::deputy::run(&env, &daemon) => never,
            }
        }
        Command::Virt(command) => virt::run(client(), command, cli.output).await,
        Command::Tenant(command) => tenant::run(&client()?, command, cli.output).await,
        Command::ApiToken(command) => token::run(&client()?, command, cli.output).await,
        Command::Cluster(command) => host::cluster(command, client(), cli.output).await,
        Command::Node(NodeCommand::Join(args)) => host::join(*args, cli.output).await,
        Command::Node(NodeCommand::Run(args)) => host::run(args).await,
        Command::Node(NodeCommand::Client(command)) => node::run(&client()?, command, cli.output).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_api::ApiError;
    use xsan_cluster::ClusterError;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_client_reports_a_missing_object_as_the_daemon_does() {
        let name = || "x".to_owned();
        let errors = [
            ("volume", ClusterError::NoVolume(name())),
            ("pool", ClusterError::NoPool(name())),
            ("node", ClusterError::NoNode(name())),
            ("device", ClusterError::NoDevice(name())),
        ];
        for (noun, error) in errors {
            assert_eq!(Failure::from(error).error(), Some(ApiError::not_found(noun, "x")));
        }
    }

    #[test]
    fn the_client_reports_its_own_errors_as_the_daemon_does() {
        use std::io::ErrorKind as K;
        for kind in [K::NotFound, K::PermissionDenied, K::StorageFull, K::TimedOut, K::InvalidInput, K::Other] {
            let expected = ApiError::from(ClusterError::io("cannot write")(kind.into()));
            assert_eq!(Failure::io("cannot write")(kind.into()).error(), Some(expected));
        }
        let expected = ApiError::from(ClusterError::WouldLoseData("vm1".into()));
        assert_eq!(Failure::would_lose_data("vm1", xsan_api::AVOID_DATA_LOSS).error(), Some(expected));
    }
}
