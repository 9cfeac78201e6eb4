//! `xsan policy …`, and what `xsan pool set` and `xsan volume set` say about policies.

use super::arguments::{count, erasure_scheme, failure_domain, is_word, name, rate, seconds};
use super::reservable::ReservableArgs;
use super::{Failure, Output, output, reservable};
use clap::{Args, Subcommand};
use xsan_api::client::Client;
use xsan_api::operation::Operation;
use xsan_api::text::counted;
use xsan_api::{
    ChangePolicy, CreatePolicy, CreatePool, Done, FailureDomain, PolicyInfo, PolicyTerms, PoolStatus, SetPolicy,
    parse_percent,
};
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

#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = true)]
pub struct TermArgs {
    /// Pool for the policy's volumes, or `none`. Volumes that have the policy assigned directly move there online.
    #[arg(long, value_name = "NAME", value_parser = name)]
    pool: Option<String>,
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
    /// When writes are acknowledged. `replicated`: once all journal replicas have them; they are durable after the next
    /// flush. `persisted`: once they are durable. `none`: the policy does not set this.
    #[arg(long, value_name = "MODE", value_parser = ["replicated", "persisted", "none"])]
    ack: Option<String>,
    /// Compress new data. Incompressible data is stored uncompressed.
    #[arg(long)]
    compress: bool,
    /// Stop compressing new data. Existing data stays compressed until it is rewritten.
    #[arg(long, conflicts_with = "compress")]
    no_compress: bool,
    /// Encrypt the policy's volumes. Existing data is encrypted online. Needs a cluster key: see `xsan key`.
    #[arg(long)]
    encrypt: bool,
    /// Stop encrypting further volumes. Encrypted volumes stay encrypted.
    #[arg(long, conflicts_with = "encrypt")]
    no_encrypt: bool,
    /// IOPS reserved for each volume, for example 2k, or `none`. See `xsan policy reservable`.
    #[arg(long, value_name = "NUMBER", value_parser = number_or_none)]
    min_iops: Option<u64>,
    /// IOPS limit for each volume (reads plus writes), for example 10k, or `none`. Minimum: 10.
    #[arg(long, value_name = "NUMBER", value_parser = number_or_none)]
    max_iops: Option<u64>,
    /// Throughput limit for each volume (reads plus writes), for example 500MB/s, or `none`. Minimum: 1MiB/s.
    #[arg(long, value_name = "RATE", value_parser = rate_or_none)]
    max_bandwidth: Option<u64>,
    /// How long a volume can accumulate unused allowance to spend in a burst, for example 60s or 5m, or `none`.
    #[arg(long, value_name = "TIME", value_parser = seconds_or_none)]
    burst: Option<u64>,
    /// Space reserved for each volume and its snapshots, as a percentage of the volume's size: 0 to 400, or `none`.
    #[arg(long, value_name = "PERCENT", value_parser = |text: &str| or_none(text, parse_percent))]
    space_reservation: Option<u64>,
}

/// What the API takes for no limit.
const NONE: u64 = 0;

fn or_none(text: &str, parse: impl FnOnce(&str) -> Result<u64, String>) -> Result<u64, String> {
    match text {
        text if is_word(text, "none") => Ok(NONE),
        text => parse(text).map_err(|error| format!("{error}; or use `none`")),
    }
}

fn number_or_none(text: &str) -> Result<u64, String> {
    or_none(text, |text| {
        Some(count::<u64>(text)?)
            .filter(|number| *number > 0)
            .ok_or_else(|| "use a number above 0, for example 10k".to_owned())
    })
}

fn rate_or_none(text: &str) -> Result<u64, String> {
    or_none(text, rate)
}

fn seconds_or_none(text: &str) -> Result<u64, String> {
    or_none(text, |text| seconds(text).map(u64::from))
}

impl TermArgs {
    async fn terms(self, client: &Client) -> Result<PolicyTerms, Failure> {
        let copies = self.replicas.map(Scheme::replica).transpose();
        let scheme = copies.map_err(|error| Failure::Usage(error.to_string(), None))?.or(self.ec);
        let pool = match (scheme, self.failure_domain, self.class.map(|class| class.to_ascii_lowercase())) {
            (Some(scheme), domain, class) => Some(pool_with(client, scheme, domain, class).await?),
            (None, Some(_), _) => {
                return Err(Failure::Usage("--failure-domain requires --ec K+M or --replicas N".into(), None));
            }
            (None, None, Some(class)) => Some(pool_of_class(client, &class).await?),
            (None, None, None) => self.pool,
        };
        Ok(PolicyTerms {
            min_iops: self.min_iops,
            max_iops: self.max_iops,
            max_bandwidth: self.max_bandwidth,
            burst_seconds: self.burst,
            space_reservation_percent: self.space_reservation,
            pool,
            ack: self.ack,
            compress: (self.compress || self.no_compress).then_some(self.compress),
            encrypt: (self.encrypt || self.no_encrypt).then_some(self.encrypt),
        })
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
    Err(Failure::Usage(text, Some(advice.into())))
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
            client.create_policy(&request).await?;
            let made = client.policy(&name).await?;
            output::done(output, &made, &format!("policy {name}: {}", in_text(&made.terms)));
        }
        PolicyCommand::Set { name, terms, allow_less_redundancy } => {
            let request = ChangePolicy { terms: terms.terms(client).await?, allow_less_redundancy };
            client.change_policy(&name, &request).await?;
            let now = client.policy(&name).await?;
            let reported =
                format!("policy {name}: {}; used by {}", in_text(&now.terms), counted(now.volumes.len(), "volume"));
            output::done(output, &now, &reported);
        }
        PolicyCommand::List => {
            let policies = client.list_policies().await?;
            output::show(output, &policies, || list(&policies));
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

fn in_text(terms: &PolicyTerms) -> String {
    let reserved = terms.min_iops.map(|least| format!("{least} IOPS reserved per volume"));
    let space = terms.space_reservation_percent.map(|percent| format!("{percent} % of each volume's size reserved"));
    let iops = terms.max_iops.map(|most| format!("at most {most} IOPS"));
    let bytes = terms.max_bandwidth.map(|most| format!("at most {}/s", format_bytes(most)));
    let burst = terms.burst_seconds.map(|time| format!("burst allowance of {}", output::duration(time)));
    let pool = terms.pool.as_ref().map(|pool| format!("in pool {pool}"));
    let ack = terms.ack.as_ref().map(|ack| format!("writes are acknowledged when they are {ack}"));
    let compress = (terms.compress == Some(true)).then(|| "new data is compressed".to_owned());
    let encrypt = (terms.encrypt == Some(true)).then(|| "volumes are encrypted".to_owned());
    let reported: Vec<String> =
        [pool, compress, encrypt, space, reserved, iops, bytes, burst, ack].into_iter().flatten().collect();
    if reported.is_empty() { "no settings".to_owned() } else { reported.join(", ") }
}

fn list(policies: &[PolicyInfo]) {
    if policies.is_empty() {
        return output::put("no policies; create one with `xsan policy create NAME --max-iops 20k`");
    }
    let or_none = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let row = |policy: &PolicyInfo| {
        let PolicyTerms { min_iops, max_iops, max_bandwidth, burst_seconds, pool, ack, compress, encrypt, .. } =
            policy.terms.clone();
        vec![
            policy.name.clone(),
            or_none(pool),
            or_none(ack),
            or_none(compress.filter(|compress| *compress).map(|_| "yes".to_owned())),
            or_none(encrypt.filter(|encrypt| *encrypt).map(|_| "yes".to_owned())),
            or_none(min_iops.map(|least| least.to_string())),
            or_none(max_iops.map(|most| most.to_string())),
            or_none(max_bandwidth.map(|most| format!("{}/s", format_bytes(most)))),
            or_none(burst_seconds.map(output::duration)),
            or_none(policy.terms.space_reservation_percent.map(|percent| format!("{percent} %"))),
            or_none(Some(policy.pools.join(", ")).filter(|pools| !pools.is_empty())),
            policy.volumes.len().to_string(),
        ]
    };
    let header = [
        "policy",
        "pool",
        "ack",
        "compress",
        "encrypt",
        "min IOPS",
        "max IOPS",
        "max bandwidth",
        "burst",
        "reserved space",
        "default for",
        "volumes",
    ];
    output::table(&header, &[5, 6, 7, 8, 9, 11], policies.iter().map(row).collect());
}

fn show(policy: &PolicyInfo) {
    let names = |names: &[String]| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    output::put(&format!("policy      {}", policy.name));
    output::put(&format!("settings    {}", in_text(&policy.terms)));
    output::put(&format!("pools       {}", names(&policy.pools)));
    output::put(&format!("volumes     {}", names(&policy.volumes)));
}

/// Sets or removes the policy of a pool or a volume, and says which.
pub(super) async fn give(
    client: &Client,
    operation: Operation<(), SetPolicy, Done>,
    name: &str,
    request: SetPolicy,
) -> Result<String, Failure> {
    let reported = match &request.policy {
        Some(policy) => format!("policy set to {policy}"),
        None => "policy removed".to_owned(),
    };
    client.call(operation, &[name], &request).await?;
    Ok(reported)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_a_number_with_its_unit_or_none() {
        assert_eq!(rate_or_none("500MB/s"), Ok(500 << 20));
        assert_eq!((rate_or_none("none"), number_or_none("none"), seconds_or_none("none")), (Ok(0), Ok(0), Ok(0)));
        assert_eq!((number_or_none("200"), seconds_or_none("1m")), (Ok(200), Ok(60)));
        for wrong in ["0", "-1", "", "many"] {
            assert!(number_or_none(wrong).is_err(), "{wrong:?}");
        }
    }
}
