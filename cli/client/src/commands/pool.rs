//! `xsan pool …`

use super::arguments::{erasure_scheme, failure_domain, name, seconds, seconds_or_never, word};
use super::settings::{self, CHANGE, PoolSettings};
use super::{Failure, Output, classes, outlook, output, policy, tier};
use clap::{ArgGroup, Args, Subcommand};
use xsan_api::client::Client;
use xsan_api::{CreatePool, Done, FailureDomain, OnFull, OptionInfo, SetPoolClasses, UnprotectedWrites, command};
use xsan_types::Scheme;

#[derive(Debug, Subcommand)]
pub enum PoolCommand {
    /// Create a pool.
    #[command(after_help = "Examples:
  xsan pool create --ec 4+2                           # tolerates two host failures, uses 1.5x space
  xsan pool create fast --replicas 3                  # tolerates two host failures, uses 3x space
  xsan pool create --ec 4+2 --class hdd --journal-class ssd
  xsan pool create --ec 4+2 --encrypt                 # needs a cluster key: see `xsan key`
  xsan pool create --ec 2+1 --failure-domain rack     # tolerates one rack failure, needs three racks")]
    Create(CreatePoolArgs),
    /// Compare the usable space and the fault tolerance of common schemes on the present disks.
    ///
    /// Pools share the disks of their class. `usable` assumes that they are empty; `free` is what fits beside their present data.
    Schemes {
        /// Failure domain of the new pool. Default: as for `xsan pool create`.
        #[arg(long, value_name = "DOMAIN", value_parser = failure_domain())]
        failure_domain: Option<FailureDomain>,
        /// Count only the disks of this class.
        #[arg(long)]
        class: Option<String>,
    },
    /// List pools with their redundancy and space usage.
    List,
    /// Show the settings and space usage of a pool.
    #[command(visible_alias = "show")]
    Stat {
        /// Pool name.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Change the settings of a pool.
    #[command(
        override_usage = "xsan pool set <OPTIONS> <NAME>",
        group = ArgGroup::new(CHANGE).required(true).multiple(true).args([
            "tier", "cold_after", "no_tier", "policy", "no_policy", "class", "journal_class",
        ]),
        after_help = "Examples:
  xsan pool set default --on-full wait           # block writes while the pool is full
  xsan pool set default --rebuild-after 30m      # rebuild a host's data after 30 minutes offline
  xsan pool set default --tier s3://bucket/cold --cold-after 30d
  xsan pool set default --no-tier                # recall all cold data
  xsan pool set default --policy gold            # set the default policy of its volumes"
    )]
    Set(SetArgs),
    /// Delete a pool that has no volumes.
    Delete {
        /// Pool name.
        #[arg(value_parser = name)]
        name: String,
        /// No effect: deleting an empty pool needs no confirmation.
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("redundancy").required(true).args(["ec", "replicas"]))]
pub struct CreatePoolArgs {
    /// Pool name. Default: derived from the scheme, for example ec-4-2.
    name: Option<String>,
    /// Use erasure coding with K data and M parity shards. Tolerates M failures and uses (K+M)/K times the space.
    #[arg(long, value_name = "K+M", value_parser = erasure_scheme)]
    ec: Option<Scheme>,
    /// Keep N full replicas. Tolerates N-1 failures and uses N times the space.
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,
    /// Failure domain: the shards of a segment are placed in different ones. Default: host. Nodes on the same host
    /// count as one, unless the cluster has only one host. Zones share the replicas equally if these are a multiple of them.
    #[arg(long, value_name = "DOMAIN", value_parser = failure_domain())]
    failure_domain: Option<FailureDomain>,
    /// What happens to writes while the pool is full. `error`: they fail with ENOSPC. `wait`: they wait for free space,
    /// without a time limit.
    #[arg(long, default_value = "error", value_name = "ACTION", value_parser = word::<OnFull>(&["error", "wait"]))]
    on_full: OnFull,
    /// What happens during an outage when there is no space for extra copies of new data. `allow` (the default): writes
    /// continue with less redundancy. `wait`: they wait.
    #[arg(long, value_name = "ACTION", value_parser = word::<UnprotectedWrites>(&["allow", "wait"]))]
    unprotected_writes: Option<UnprotectedWrites>,
    /// How long a host or disk may be offline before its data is rebuilt elsewhere, for example 90s, 1h30m or `never`.
    /// Default: 10m.
    #[arg(long, value_name = "TIME", value_parser = seconds_or_never)]
    rebuild_after: Option<u32>,
    /// Reserve the space that the rebuild of the largest failure domain needs. The pool then counts as full for guests
    /// earlier.
    #[arg(long)]
    rebuild_reserve: bool,
    /// Encrypt all volumes in the pool. Needs a cluster key: see `xsan key`.
    #[arg(long)]
    encrypt: bool,
    /// Keep the data only on disks of this class (see `xsan device list`). Default: all disks.
    #[arg(long)]
    class: Option<String>,
    /// Keep journals and the index on disks of this faster class. The other disks then get only sealed segments.
    #[arg(long, value_name = "CLASS", requires = "class")]
    journal_class: Option<String>,
}

#[derive(Debug, Args)]
pub struct SetArgs {
    /// Pool name.
    #[arg(value_parser = name)]
    name: String,
    #[command(flatten)]
    settings: PoolSettings,
    /// Move cold data to `s3://BUCKET/PREFIX`, or to a directory that all hosts share. The tier then holds the only
    /// copy of that data.
    #[arg(long, value_name = "PLACE")]
    tier: Option<String>,
    /// Time without access after which data counts as cold, for example 12h or 2w. Default for a new tier: 30d.
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    cold_after: Option<u32>,
    /// Recall all data from the cold tier to the pool's disks.
    #[arg(long, conflicts_with_all = ["tier", "cold_after"])]
    no_tier: bool,
    /// Default policy for volumes that have none of their own (see `xsan policy`).
    #[arg(long, value_name = "NAME", value_parser = name)]
    policy: Option<String>,
    /// Remove the pool's default policy.
    #[arg(long, conflicts_with = "policy")]
    no_policy: bool,
    /// Keep the data only on disks of this class, or on all with `any`. Shows what would move, and asks first.
    #[arg(long)]
    class: Option<String>,
    /// Keep journals and the index on disks of this faster class, or with the data with `none`.
    #[arg(long, value_name = "CLASS")]
    journal_class: Option<String>,
    /// Move data to another class without asking for confirmation.
    #[arg(long, short)]
    yes: bool,
}

pub async fn run(client: &Client, command: PoolCommand, output: Output) -> Result<(), Failure> {
    match command {
        PoolCommand::Schemes { failure_domain, class } => {
            outlook::schemes(client, failure_domain, class, output).await?;
        }
        PoolCommand::List => {
            let pools = client.status().await?.pools;
            output::show(output, &pools, || output::pool_list(&pools));
        }
        PoolCommand::Stat { name } => {
            let status = client.status().await?;
            let pool = status.pool(&name)?;
            output::show(output, pool, || output::pool(pool));
        }
        PoolCommand::Create(args) => {
            let scheme = match (args.ec, args.replicas) {
                (Some(scheme), _) => scheme,
                (None, Some(n)) => Scheme::replica(n).map_err(|error| Failure::usage(error.to_string(), ""))?,
                (None, None) => return Err(Failure::usage("specify --ec K+M or --replicas N", "")),
            };
            let CreatePoolArgs { class, journal_class, on_full, unprotected_writes, encrypt, rebuild_reserve, .. } =
                args;
            let plain = CreatePool {
                rebuild_after_seconds: args.rebuild_after,
                ..CreatePool::new(args.name, scheme, args.failure_domain)
            };
            let request =
                CreatePool { class, journal_class, on_full, unprotected_writes, encrypt, rebuild_reserve, ..plain };
            let made = client.create_pool(&request).await?;
            outlook::pool_created(client, &made, output).await?;
        }
        PoolCommand::Set(args) => set(client, args, output).await?,
        PoolCommand::Delete { name, yes: _ } => {
            let done = client.delete_pool(&name).await?;
            output::done(output, &done, &format!("pool {name} deleted"));
        }
    }
    Ok(())
}

async fn set(client: &Client, args: SetArgs, output: Output) -> Result<(), Failure> {
    let SetArgs { name, class, journal_class, .. } = args;
    let mut done = Vec::new();
    if class.is_some() || journal_class.is_some() {
        let request = |dry_run| SetPoolClasses { class: class.clone(), journal_class: journal_class.clone(), dry_run };
        let plan = classes::change(|dry_run| client.set_pool_classes(&name, &request(dry_run)), args.yes).await?;
        let now = client.status().await?.pool(&name)?.classes_in_text();
        done.push(format!("class {now}{}", classes::progress_note(&plan)));
    }
    let options = settings::apply(client, "pool", &name, &args.settings.0).await?;
    done.extend(options.iter().map(|option| describe(&name, option)));
    if args.no_tier || args.tier.is_some() || args.cold_after.is_some() {
        done.push(tier::set(client, &name, args.tier, args.cold_after, args.no_tier).await?);
    }
    if let Some((request, text)) = policy::assignment(args.policy, args.no_policy, false) {
        client.set_pool_policy(&name, &request).await?;
        done.push(text);
    }
    output::done(output, &Done {}, &format!("pool {name}: {}", done.join("; ")));
    Ok(())
}

/// What the new value of an option means.
fn describe(pool: &str, OptionInfo { name, value, number, .. }: &OptionInfo) -> String {
    match (name.as_str(), number.unwrap_or(0)) {
        ("on-full", 0) => "writes fail while the pool is full".to_owned(),
        ("on-full", _) => "writes wait while the pool is full".to_owned(),
        ("rebuild-after", 0) => "automatic rebuild is disabled".to_owned(),
        ("rebuild-after", seconds) => format!(
            "data is rebuilt after {} offline, unless a pool on the same disks waits longer",
            output::duration(seconds)
        ),
        ("rebuild-reserve", 0) => "the rebuild reserve is off".to_owned(),
        ("rebuild-reserve", _) => {
            format!("the rebuild reserve is on; `{}` shows what it covers", command!("pool stat {}", pool))
        }
        ("encrypt", 0) => "encryption is no longer required; encrypted volumes stay encrypted".to_owned(),
        ("encrypt", _) => {
            "volumes are encrypted from now on; `xsan job list` shows the progress for existing data".to_owned()
        }
        _ => format!("{}: {value}", name.replace('-', " ")),
    }
}
