//! `xsan policy …`, and the flags that assign a policy.

use super::arguments::{erasure_scheme, failure_domain, name};
use super::output::{self, Column, joined, line, number, or_dash, text};
use super::reservable::{self, ReservableArgs};
use super::settings::{CHANGE, PolicySettings};
use super::{Failure, Output};
use clap::{ArgGroup, Args, Subcommand};
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_api::{ChangePolicy, CreatePolicy, CreatePool, FailureDomain, PolicyInfo, PolicyTerms, PoolStatus, SetPolicy};
use xsan_types::{Scheme, format_bytes};

#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Create a storage policy.
    ///
    /// The policy takes effect when you assign it to a volume or pool.
    #[command(after_help = "Examples:
  xsan policy create gold --min-iops 2k --max-iops 20k --max-bandwidth 500MB/s --burst 60s
  xsan policy create safe --ec 4+2 --failure-domain rack --ack persisted
  xsan policy create small --compress
  xsan volume set vm1 --policy gold                # assign it to one volume
  xsan pool set default --policy gold              # make it the default for a pool")]
    #[command(override_usage = "xsan policy create <OPTIONS> <NAME>")]
    Create {
        /// Policy name: letters, digits, `.`, `_` and `-`.
        #[arg(value_parser = name)]
        name: String,
        #[command(flatten)]
        terms: TermArgs,
    },
    /// Change a policy. The change applies immediately to all its volumes.
    #[command(after_help = "Example:
  xsan policy set gold --max-iops none             # remove the IOPS limit")]
    #[command(override_usage = "xsan policy set <OPTIONS> <NAME>")]
    Set {
        /// Policy name.
        #[arg(value_parser = name)]
        name: String,
        #[command(flatten)]
        terms: TermArgs,
        /// Move the policy's volumes although the new pool tolerates fewer failures.
        #[arg(long)]
        allow_less_redundancy: bool,
    },
    /// List policies.
    List,
    /// Show a policy and the pools and volumes that use it.
    #[command(visible_alias = "stat")]
    Show {
        /// Policy name.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Delete a policy that is not in use.
    Delete {
        /// Policy name.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Show or set the total IOPS that policies can reserve.
    #[command(after_help = "Examples:
  xsan policy reservable                           # show reservable and reserved IOPS
  xsan policy reservable --measure                 # run first, and after adding or removing hosts
  xsan policy reservable 50k                       # set the total manually")]
    Reservable(ReservableArgs),
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new(CHANGE).required(true).multiple(true).args(["ec", "replicas", "failure_domain", "class"]))]
pub struct TermArgs {
    #[command(flatten)]
    settings: PolicySettings,
    /// Like --pool, but select the pool with this erasure coding scheme. The pool is created if necessary.
    #[arg(long, value_name = "K+M", value_parser = erasure_scheme, conflicts_with = "pool")]
    ec: Option<Scheme>,
    /// Like --pool, but select the pool with N replicas. The pool is created if necessary.
    #[arg(long, value_name = "N", conflicts_with_all = ["pool", "ec"])]
    replicas: Option<u8>,
    /// Failure domain of the pool that --ec or --replicas selects.
    #[arg(long, value_name = "DOMAIN", value_parser = failure_domain(), conflicts_with = "pool")]
    failure_domain: Option<FailureDomain>,
    /// Like --pool, but select the pool of this device class. With --ec or --replicas, it is created if necessary.
    #[arg(long, value_parser = name, conflicts_with = "pool")]
    class: Option<String>,
}

impl TermArgs {
    async fn terms(self, client: &Client) -> Result<PolicyTerms, Failure> {
        let terms = PolicyTerms::from(&self.settings.0);
        let copies = self.replicas.map(Scheme::replica).transpose();
        let scheme = copies.map_err(|error| Failure::usage(error.to_string(), ""))?.or(self.ec);
        let pool = match (scheme, self.failure_domain, self.class.map(|class| class.to_ascii_lowercase())) {
            (Some(scheme), domain, class) => Some(pool_with(client, scheme, domain, class).await?),
            (None, Some(_), _) => {
                return Err(Failure::usage("--failure-domain requires --ec K+M or --replicas N", ""));
            }
            (None, None, Some(class)) => Some(pool_of_class(client, &class).await?),
            (None, None, None) => terms.pool.clone(),
        };
        Ok(PolicyTerms { pool, ..terms })
    }
}

fn has_class(pool: &PoolStatus, class: Option<&str>) -> bool {
    let is_it = |class| pool.class.as_deref().map_or(xsan_api::NO_CLASS.contains(&class), |own| own == class);
    pool.index_of.is_none() && class.is_none_or(is_it)
}

/// The only pool of a class.
async fn pool_of_class(client: &Client, class: &str) -> Result<String, Failure> {
    let pools = client.status().await?.pools.into_iter().filter(|pool| has_class(pool, Some(class)));
    let (text, advice) = match &pools.map(|pool| pool.name).collect::<Vec<_>>()[..] {
        [pool] => return Ok(pool.clone()),
        [] => (format!("no pool has the class {class}"), "add --ec K+M or --replicas N to create one"),
        pools => (format!("several pools have the class {class}: {}", pools.join(", ")), "select one with --pool"),
    };
    Err(Failure::usage(text, advice))
}

/// The pool with this redundancy and class; it is made if there is none.
async fn pool_with(
    client: &Client,
    scheme: Scheme,
    domain: Option<FailureDomain>,
    class: Option<String>,
) -> Result<String, Failure> {
    let is_it = |pool: &PoolStatus| {
        pool.scheme == scheme
            && has_class(pool, class.as_deref())
            && domain.is_none_or(|domain| {
                pool.failure_domain == domain || domain == FailureDomain::Zone && !pool.zones.is_empty()
            })
    };
    if let Some(pool) = client.status().await?.pools.into_iter().find(is_it) {
        return Ok(pool.name);
    }
    let made = client.create_pool(&CreatePool { class, ..CreatePool::new(None, scheme, domain) }).await?;
    Ok(made.name)
}

pub async fn run(client: &Client, command: PolicyCommand, output: Output) -> Result<(), Failure> {
    match command {
        PolicyCommand::Create { name, terms } => {
            let request = CreatePolicy { name: name.clone(), terms: terms.terms(client).await? };
            let made = client.create_policy(&request).await?;
            output::done(output, &made, &format!("policy {name}: {}", made.terms));
        }
        PolicyCommand::Set { name, terms, allow_less_redundancy } => {
            let request = ChangePolicy { terms: terms.terms(client).await?, allow_less_redundancy };
            client.change_policy(&name, &request).await?;
            let now = client.policy(&name).await?;
            let reported = format!("policy {name}: {}; used by {}", now.terms, counted(now.volumes.len(), "volume"));
            output::done(output, &now, &reported);
        }
        PolicyCommand::List => {
            let none = "no policies; create one with `xsan policy create NAME --max-iops 20k`";
            output::list(output, &client.list_policies().await?, none, COLUMNS);
        }
        PolicyCommand::Show { name } => {
            let policy = client.policy(&name).await?;
            output::show(output, &policy, || show(&policy));
        }
        PolicyCommand::Delete { name } => {
            let done = client.delete_policy(&name).await?;
            output::done(output, &done, &format!("policy {name} deleted"));
        }
        PolicyCommand::Reservable(args) => reservable::run(client, args, output).await?,
    }
    Ok(())
}

const COLUMNS: &[Column<PolicyInfo>] = &[
    text("policy", |it| it.name.clone()),
    text("pool", |it| or_dash(it.terms.pool.as_ref())),
    text("ack", |it| or_dash(it.terms.ack.as_ref())),
    text("compress", |it| or_dash((it.terms.compress == Some(true)).then_some("yes"))),
    text("encrypt", |it| or_dash((it.terms.encrypt == Some(true)).then_some("yes"))),
    number("min IOPS", |it| or_dash(it.terms.min_iops)),
    number("max IOPS", |it| or_dash(it.terms.max_iops)),
    number("max bandwidth", |it| or_dash(it.terms.max_bandwidth.map(|most| format!("{}/s", format_bytes(most))))),
    number("burst", |it| or_dash(it.terms.burst_seconds.map(output::duration))),
    number("reserved space", |it| or_dash(it.terms.space_reservation_percent.map(|percent| format!("{percent} %")))),
    text("default for", |it| joined(&it.pools)),
    number("volumes", |it| it.volumes.len().to_string()),
];

fn show(policy: &PolicyInfo) {
    let names = |names: &[String]| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    line!("policy      {}", policy.name);
    line!("settings    {}", policy.terms);
    line!("pools       {}", names(&policy.pools));
    line!("volumes     {}", names(&policy.volumes));
}

/// The request that `--policy` or `--no-policy` asks for, and what it does in words.
pub(super) fn assignment(
    policy: Option<String>,
    no_policy: bool,
    allow_less_redundancy: bool,
) -> Option<(SetPolicy, String)> {
    let done = policy.as_ref().map(|policy| format!("policy set to {policy}"));
    Some((SetPolicy { policy, allow_less_redundancy }, done.or(no_policy.then(|| "policy removed".to_owned()))?))
}
