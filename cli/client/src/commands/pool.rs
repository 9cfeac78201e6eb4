//! `xsan pool …`

use super::arguments::{erasure_scheme, failure_domain, name, on_full, seconds, seconds_or_never};
use super::{Failure, Output, arguments, classes, outlook, output, policy, tier};
use clap::{ArgGroup, Args, Subcommand};
use xsan_api::client::Client;
use xsan_api::{ChangePool, CreatePool, FailureDomain, OnFull, SetPoolClasses, UnprotectedWrites, command};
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
        group = ArgGroup::new("change").required(true).multiple(true).args([
            "on_full", "unprotected_writes", "rebuild_after", "tier", "cold_after", "no_tier", "policy", "no_policy",
            "encrypt", "no_encrypt", "rebuild_reserve", "no_rebuild_reserve", "class", "journal_class",
        ]),
        after_help = "Examples:
  xsan pool set default --on-full wait           # block writes while the pool is full
  xsan pool set default --rebuild-after 30m      # rebuild a host's data after 30 minutes offline
  xsan pool set default --tier s3://bucket/cold --cold-after 30d
  xsan pool set default --no-tier                # recall all cold data
  xsan pool set default --policy gold            # set the default policy of its volumes"
    )]
    Set {
        /// Pool name.
        #[arg(value_parser = name)]
        name: String,
        /// What happens to writes while the pool is full. `error`: they fail with ENOSPC. `wait`: they wait for free
        /// space, without a time limit.
        #[arg(long, value_name = "ACTION", value_parser = on_full())]
        on_full: Option<OnFull>,
        /// What happens during an outage when there is no space for extra copies of new data. `allow`: writes continue with
        /// less redundancy. `wait`: they wait.
        #[arg(long, value_name = "ACTION", value_parser = arguments::unprotected_writes())]
        unprotected_writes: Option<UnprotectedWrites>,
        /// How long a host or disk may be offline before its data is rebuilt elsewhere, for example 10m, 1h30m or
        /// `never`. If pools share disks, the longest time applies.
        #[arg(long, value_name = "TIME", value_parser = seconds_or_never)]
        rebuild_after: Option<u32>,
        /// Reserve the space that the rebuild of the largest failure domain needs. The pool then counts as full for guests
        /// earlier. Refused if it would be full at once.
        #[arg(long)]
        rebuild_reserve: bool,
        /// Let guests use all space, even if a rebuild would then not fit.
        #[arg(long, conflicts_with = "rebuild_reserve")]
        no_rebuild_reserve: bool,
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
        /// Encrypt all volumes in the pool. Existing data is encrypted online. Needs a cluster key: see `xsan key`.
        #[arg(long)]
        encrypt: bool,
        /// Stop encrypting new volumes. Encrypted volumes stay encrypted.
        #[arg(long, conflicts_with = "encrypt")]
        no_encrypt: bool,
        /// Keep the data only on disks of this class, or on all with `any`. Shows what would move, and asks first.
        #[arg(long)]
        class: Option<String>,
        /// Keep journals and the index on disks of this faster class, or with the data with `none`.
        #[arg(long, value_name = "CLASS")]
        journal_class: Option<String>,
        /// Move data to another class without asking for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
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
    #[arg(long, default_value = "error", value_name = "ACTION", value_parser = on_full())]
    on_full: OnFull,
    /// What happens during an outage when there is no space for extra copies of new data. `allow` (the default): writes
    /// continue with less redundancy. `wait`: they wait.
    #[arg(long, value_name = "ACTION", value_parser = arguments::unprotected_writes())]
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
                (None, Some(n)) => Scheme::replica(n).map_err(|error| Failure::Usage(error.to_string(), None))?,
                (None, None) => return Err(Failure::Usage("specify --ec K+M or --replicas N".into(), None)),
            };
            let CreatePoolArgs { name, failure_domain, on_full, unprotected_writes, encrypt, rebuild_reserve, .. } =
                args;
            let rebuild_after_seconds = args.rebuild_after;
            let request = CreatePool {
                class: args.class,
                journal_class: args.journal_class,
                name,
                scheme,
                failure_domain,
                on_full,
                unprotected_writes,
                rebuild_after_seconds,
                encrypt,
                rebuild_reserve,
            };
            let made = client.create_pool(&request).await?;
            outlook::pool_created(client, &made, output).await?;
        }
        PoolCommand::Set {
            name,
            on_full,
            unprotected_writes,
            rebuild_after,
            rebuild_reserve,
            no_rebuild_reserve,
            tier: place,
            cold_after,
            no_tier,
            policy,
            no_policy,
            encrypt,
            no_encrypt,
            class,
            journal_class,
            yes,
        } => {
            let mut placed = None;
            if class.is_some() || journal_class.is_some() {
                let request =
                    |dry_run| SetPoolClasses { class: class.clone(), journal_class: journal_class.clone(), dry_run };
                let plan = classes::change(|dry_run| client.set_pool_classes(&name, &request(dry_run)), yes).await?;
                let now = client.status().await?.pool(&name)?.classes_in_text();
                placed = Some(format!("class {now}{}", classes::progress_note(&plan)));
            }
            let encrypt = (encrypt || no_encrypt).then_some(encrypt);
            let rebuild_reserve = (rebuild_reserve || no_rebuild_reserve).then_some(rebuild_reserve);
            let request = ChangePool {
                on_full,
                unprotected_writes,
                rebuild_after_seconds: rebuild_after,
                encrypt,
                rebuild_reserve,
            };
            let done = client.change_pool(&name, &request).await?;
            let cold = match no_tier || place.is_some() || cold_after.is_some() {
                true => Some(tier::set(client, &name, place, cold_after.filter(|_| !no_tier), no_tier).await?),
                false => None,
            };
            let held = match policy.is_some() || no_policy {
                true => Some(
                    policy::give(
                        client,
                        xsan_api::op::set_pool_policy(),
                        &name,
                        xsan_api::SetPolicy { policy, allow_less_redundancy: false },
                    )
                    .await?,
                ),
                false => None,
            };
            let full = on_full.map(|on_full| match on_full {
                OnFull::Error => "writes fail while the pool is full".to_owned(),
                OnFull::Wait => "writes wait while the pool is full".to_owned(),
            });
            let away = rebuild_after.map(|seconds| match seconds {
                0 => "automatic rebuild is disabled".to_owned(),
                _ => format!(
                    "data is rebuilt after {} offline, unless a pool on the same disks waits longer",
                    output::duration(seconds.into())
                ),
            });
            let reserve = rebuild_reserve.map(|is_on| match is_on {
                true => format!("the rebuild reserve is on; `{}` shows what it covers", command!("pool stat {}", name)),
                false => "the rebuild reserve is off".to_owned(),
            });
            let unprotected = unprotected_writes.map(|to| format!("unprotected writes: {to}"));
            let encrypted = encrypt.map(|encrypt| match encrypt {
                true => {
                    "volumes are encrypted from now on; `xsan job list` shows the progress for existing data".to_owned()
                }
                false => "encryption is no longer required; encrypted volumes stay encrypted".to_owned(),
            });
            let reported: Vec<String> =
                [placed, full, unprotected, away, reserve, cold, held, encrypted].into_iter().flatten().collect();
            output::done(output, &done, &format!("pool {name}: {}", reported.join("; ")));
        }
        PoolCommand::Delete { name, yes: _ } => {
            let done = client.delete_pool(&name).await?;
            output::done(output, &done, &format!("pool {name} deleted"));
        }
    }
    Ok(())
}
