//! `xsan cluster recover`: restores quorum from the metadata that has survived (docs/recover/quorum.md).

use super::address::with_port;
use super::new_node::device_paths;
use super::start::start_daemon;
use crate::commands::arguments::absolute;
use crate::commands::node_dir::DIR;
use crate::commands::{Failure, Output, node_dir, output};
use clap::Args;
use raft_meta::recover::{History, Plan, Summary, Verdict};
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use xsan_api::client::Client;
use xsan_api::{ApiError, HealthCode, Problem};
use xsan_env::{Env, input, os};
use xsan_host::join::{Place, TokenText};
use xsan_host::recover::{Coordinator, Options, REPEAT, Survivor, explain_wait, is_interrupted, participate};

#[derive(Debug, Args)]
#[command(
    after_help = "Stop the daemon on every surviving host first. Example, after h2 and h3 have lost their system disks:
  h1# xsan cluster recover
  h2# xsan cluster recover TOKEN --peer h1 --device /dev/sdb
  h3# xsan cluster recover TOKEN --peer h1 --device /dev/sdb"
)]
pub(in crate::commands) struct RecoverArgs {
    /// The token that the command printed on the first host. Default with --peer: read from standard input.
    #[arg(requires = "peer")]
    token: Option<TokenText>,
    /// The address of the first host, as HOST or HOST:PORT. Omit it on the first host.
    #[arg(long, value_name = "HOST", conflicts_with_all = ["without", "keep_history_of", "dry_run", "yes", "accept_data_loss"])]
    peer: Option<String>,
    /// Recover without this node. Can be repeated.
    #[arg(long, value_name = "NODE")]
    without: Vec<String>,
    /// After METADATA_DIVERGED: continue with the metadata of this node, and discard the other history.
    #[arg(long, value_name = "NODE")]
    keep_history_of: Option<String>,
    /// Show the plan without changing anything on any host.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation, unless a volume would become suspect.
    #[arg(long)]
    yes: bool,
    /// Do not ask for confirmation, even if volumes may lack recent changes.
    #[arg(long)]
    accept_data_loss: bool,
    /// A data disk of this host. Can be repeated. Default: the disks in xsan.toml.
    #[arg(long, value_name = "PATH")]
    device: Vec<PathBuf>,
    /// The node directory. Default: the directory of the admin socket, or /var/lib/xsan.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The address to listen on for other nodes. Default: unchanged. If the node directory is lost: the node's IP
    /// address, or all addresses if the cluster knows it by a name or an address that this host does not have.
    #[arg(long)]
    listen: Option<SocketAddr>,
    /// The address at which other nodes reach this one, as HOST:PORT. Default: unchanged.
    #[arg(long)]
    address: Option<String>,
    /// Do not start the daemon afterwards.
    #[arg(long)]
    no_start: bool,
}

/// The result of the command.
#[derive(Serialize)]
struct Recovered {
    /// `false` after a dry run.
    recovered: bool,
    /// On the first host only.
    plan: Option<Summary>,
    /// On the first host, if only addresses have changed: the new ones, by node.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    addresses: BTreeMap<String, String>,
}

pub(super) async fn run(mut args: RecoverArgs, client: Option<Client>, output: Output) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    if args.peer.is_some() {
        args.token = Some(xsan_terminal::secret::or_from_input(args.token, "token")?);
    }
    let of_socket = client.as_ref().and_then(|client| client.socket().parent()).map(|dir| Path::new(".").join(dir));
    let dir = absolute(&args.dir.clone().or(of_socket).unwrap_or_else(|| DIR.into()))?;
    let (devices, address) = (device_paths(&args.device)?, args.address.as_deref().map(with_port));
    let options = Options { dir, devices, listen: args.listen, address };
    refuse_running(&options.dir).await?;
    let survivor = Survivor::survey(&env, options, &output::remark).await?;
    let mut addresses = BTreeMap::new();
    let (place, plan) = match args.token.as_ref().zip(args.peer.as_deref()) {
        Some((token, peer)) => (participate(survivor, &token.0, &with_port(peer), &output::remark).await?, None),
        None => {
            let mut coordinator = Coordinator::new(survivor)?.keeping_history_of(args.keep_history_of.clone());
            let agreed = agree(&env, &mut coordinator, &args, output).await;
            addresses = coordinator.moved_nodes();
            match agreed {
                Err(_) if !addresses.is_empty() => (relocate(coordinator, &addresses, args.dry_run).await?, None),
                Ok(plan) if args.dry_run => {
                    coordinator.cancel(None, &output::remark).await;
                    (None, Some(plan.summary))
                }
                Ok(plan) => (Some(coordinator.apply(&plan, &output::remark).await?), Some(plan.summary)),
                Err(failure) => {
                    let reason = failure.error().map(|error| error.message).unwrap_or_default();
                    coordinator.cancel(Some(&reason), &output::remark).await;
                    return Err(failure);
                }
            }
        }
    };
    let text = match &place {
        None => "dry run: nothing was changed".to_owned(),
        Some(place) if args.no_start => {
            format!("{} is recovered; start its daemon, then see `xsan health`", place.settings.name)
        }
        Some(place) => {
            start(&env, place).await?;
            format!("{} is recovered and running; see `xsan health`", place.settings.name)
        }
    };
    output::done(output, &Recovered { recovered: place.is_some(), plan, addresses }, &text);
    Ok(())
}

/// Nothing is discarded, so this needs no consent.
async fn relocate(
    coordinator: Coordinator,
    moved: &BTreeMap<String, String>,
    dry_run: bool,
) -> Result<Option<Place>, Failure> {
    let moved: Vec<String> = moved.iter().map(|(name, address)| format!("{name} is now at {address}")).collect();
    output::remark(&format!("the metadata is intact, so the hosts need only the new addresses: {}", moved.join(", ")));
    if dry_run {
        coordinator.cancel(None, &output::remark).await;
        return Ok(None);
    }
    Ok(Some(coordinator.relocate(&output::remark).await?))
}

/// The daemon comes up only with a quorum, so it depends on the command having succeeded on the other hosts.
async fn start(env: &Env, place: &Place) -> Result<(), Failure> {
    let advice = format!("If the command was interrupted or has failed on another host, {REPEAT}");
    let reason = || format!("{} is recovered; waiting for its daemon to reach a quorum. {advice}", place.settings.name);
    explain_wait(env, start_daemon(env, place), &output::remark, reason).await.map_err(|failure| match failure {
        Failure::Error(ApiError { message, next_step: Some(next), .. }) => {
            Failure::usage(message, &format!("{next}. {advice}"))
        }
        failure => failure,
    })
}

/// A daemon cannot start on what an interrupted recovery has left.
pub(super) fn refuse_interrupted(dir: &Path) -> Result<(), Failure> {
    match is_interrupted(dir) {
        true => Err(Failure::usage("a cluster recovery was interrupted on this host", REPEAT)),
        false => Ok(()),
    }
}

async fn refuse_running(dir: &Path) -> Result<(), Failure> {
    let Ok(status) = node_dir::client(dir).status().await else { return Ok(()) };
    let lacks_quorum =
        |problem: &Problem| matches!(problem.code, HealthCode::METADATA_SILENT | HealthCode::METADATA_DIVERGED);
    if !status.problems.iter().any(lacks_quorum) {
        return Err(Failure::usage("the cluster still has quorum and needs no recovery", "see `xsan health`"));
    }
    let next = "stop it on every surviving host (`systemctl stop xsan`), then run this command again";
    Err(Failure::usage("the daemon is running on this host", next))
}

/// Makes the plan, shows it, and gets consent unless this is a dry run.
async fn agree(env: &Env, coordinator: &mut Coordinator, args: &RecoverArgs, output: Output) -> Result<Plan, Failure> {
    let plan = coordinator.plan(&args.without, &output::remark).await?;
    let doubtful = plan.summary.volumes.iter().filter(|volume| volume.state != Verdict::Current);
    let unknown = plan.summary.unknown_volumes.iter().map(ToString::to_string);
    let doubtful = doubtful.map(|volume| volume.name.clone()).chain(plan.summary.volumes_at_risk.iter().cloned());
    let discarded = plan.summary.discarded.iter().flatten().flat_map(|history| history.volumes.clone());
    let doubtful =
        Vec::from_iter(doubtful.chain(unknown).chain(discarded).collect::<std::collections::BTreeSet<String>>());
    let is_agreed = args.dry_run || args.accept_data_loss || (args.yes && doubtful.is_empty());
    let asks = !is_agreed && std::io::stdin().is_terminal();
    match output {
        Output::Text => output::put(&describe(&plan.summary)),
        Output::Json if asks => output::remark(&describe(&plan.summary)),
        Output::Json => {}
    }
    if is_agreed || (asks && confirm(env).await) {
        return Ok(plan);
    }
    let (message, flag) = match doubtful.is_empty() {
        true => ("the recovery was not confirmed".to_owned(), "--yes"),
        false => (
            format!("the recovery was not confirmed: it may lose recent changes of {}", doubtful.join(", ")),
            "--accept-data-loss",
        ),
    };
    Err(Failure::usage(message, &format!("nothing was changed; to apply the plan, run the command with {flag}")))
}

async fn confirm(env: &Env) -> bool {
    output::remark("Type \"recover\" to apply this plan:");
    // Participants are answered meanwhile.
    env.blocking(input::answer).await.is_some_and(|line| line == "recover")
}

fn describe(plan: &Summary) -> String {
    let kind = if plan.source_is_replica { "replica" } else { "copy" };
    let mut lines = vec![
        format!("metadata: the {kind} on {}, up to log entry {}", plan.source, plan.source_index),
        format!("members: {}, with new certificates; all join and API tokens are revoked", plan.members.join(", ")),
    ];
    if !plan.source_is_replica {
        lines.push(
            "a copy has no secrets: the definitions of replicated guests may be missing until the next recovery point"
                .into(),
        );
    }
    lines.extend(plan.lost_targets.iter().map(|name| format!("notification target {name}: add it again afterwards")));
    if !plan.left_out.is_empty() {
        lines.push(format!(
            "left out: {}. Keep them powered off or stopped until they rejoin with `xsan node join --replace`.\n  \
             Changes that only they have are discarded.",
            plan.left_out.join(", ")
        ));
    }
    lines.extend(plan.discarded.iter().flatten().map(|history| {
        format!(
            "DISCARDED: {}",
            History { volumes_at_risk: Vec::new(), ..history.clone() }.in_words(xsan_api::text::time_of)
        )
    }));
    if plan.discarded.is_some() && !plan.volumes_at_risk.is_empty() {
        lines.push(
            "to keep a version of each volume, export the other history's first; see docs/recover/restored-host.md"
                .to_owned(),
        );
    }
    if plan.discarded.is_some() && !plan.left_out.is_empty() {
        lines.push("the left-out nodes may have another history, so they can rejoin only with blank disks".to_owned());
    }
    lines.extend(plan.missing_devices.iter().map(|(device, node)| match plan.given_up_devices.contains(device) {
        true => format!("given up: device {device} of {node}. Its data is rebuilt from the other disks where possible"),
        false => format!("missing, or an older copy: device {device} of {node}. Volumes that need it wait for it"),
    }));
    let at_risk = |name| {
        format!("volume {name}: may LOSE DATA, because the remaining disks or the cold tier may not hold all of it")
    };
    lines.extend(plan.volumes_at_risk.iter().map(at_risk));
    lines.extend(plan.volumes.iter().map(|volume| match &volume.reason {
        Some(reason) => format!("volume {}: SUSPECT, {reason}", volume.name),
        None => format!("volume {}: its metadata is current", volume.name),
    }));
    let unknown = |id| format!("volume {id}: not in this metadata. Its data stays on the disks, but cannot be read");
    lines.extend(plan.unknown_volumes.iter().map(unknown));
    lines.join("\n")
}
